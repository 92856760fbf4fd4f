"""The node identity file: written whole or not at all, read as it was written, and damage found."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import google_crc32c
import pytest

from raftkv.consensus.types import Incarnation, Index, NodeId, SnapshotMeta, Term
from raftkv.errors import FatalNodeError
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.identity import (
    IDENTITY_NAME,
    NodeIdentity,
    RestoredDataMetadata,
    read_identity,
    record_incarnation,
    write_identity,
)

N1 = NodeId("n1")
N2 = NodeId("n2")
RUNS = {3: "aa" * 8, 4: "bb" * 8}
IDENTITY = NodeIdentity(N1, "00ff" * 4, "0123456789abcdef", {N2: "b:2"}, RUNS)
RESTORED = RestoredDataMetadata("cd" * 32, SnapshotMeta(Index(7), Term(2), 99), ("fedcba9876543210",))


def test_it_is_read_as_it_was_written(tmp_path: Path) -> None:
    files = OsFileSystem()
    assert read_identity(files, tmp_path) is None
    for identity in (IDENTITY, NodeIdentity(N1, "00ff" * 4, starting_data=RESTORED)):
        write_identity(files, tmp_path, identity)
        assert read_identity(files, tmp_path) == identity
    assert files.list_directory(tmp_path) == [IDENTITY_NAME]


def test_each_start_is_noted_with_an_id_of_its_own(tmp_path: Path) -> None:
    files = OsFileSystem()
    identity = replace(IDENTITY, runs={})
    for number in range(1, 6):
        identity = record_incarnation(files, tmp_path, identity, number, registered_number=2)
    assert list(identity.runs) == [2, 3, 4, 5]
    assert len(set(identity.runs.values())) == 4
    assert identity.incarnation == Incarnation("00ff" * 4, 5, identity.runs[5])
    assert read_identity(files, tmp_path) == identity


@pytest.mark.parametrize("number", [1, 4])
def test_a_log_that_counts_fewer_starts_is_an_older_copy(number: int, tmp_path: Path) -> None:
    with pytest.raises(FatalNodeError, match=r"older copy.*raftkv member replace n1") as refused:
        record_incarnation(OsFileSystem(), tmp_path, IDENTITY, number)
    assert refused.value.exit_code == 65
    assert OsFileSystem().list_directory(tmp_path) == []


def test_every_damaged_byte_is_found(tmp_path: Path) -> None:
    files = OsFileSystem()
    path = tmp_path / IDENTITY_NAME
    write_identity(files, tmp_path, IDENTITY)
    sound = path.read_bytes()
    complaints: list[FatalNodeError] = []
    for position in range(len(sound)):
        for value in (sound[position] ^ 1, 0xFF):
            path.write_bytes(sound[:position] + bytes([value]) + sound[position + 1 :])
            try:
                found = read_identity(files, tmp_path)
            except FatalNodeError as error:
                complaints.append(error)
            else:
                assert found == IDENTITY  # a blank between the fields
        path.write_bytes(sound[:position])
        if position < len(sound) - 1:  # the last is a line's end
            with pytest.raises(FatalNodeError):
                read_identity(files, tmp_path)
    assert len(complaints) > len(sound)
    assert all(error.exit_code == 65 and str(path) in str(error) for error in complaints)


def test_one_of_a_newer_release(tmp_path: Path) -> None:
    files = OsFileSystem()
    path = tmp_path / IDENTITY_NAME
    write_identity(files, tmp_path, IDENTITY)
    document = json.loads(path.read_bytes())
    document["identity"]["version"] = 2
    plain = json.dumps(document["identity"], sort_keys=True, separators=(",", ":")).encode()
    document["crc32c"] = google_crc32c.value(plain)
    path.write_text(json.dumps(document))
    with pytest.raises(FatalNodeError, match="version 2"):
        read_identity(files, tmp_path)


def test_a_directory_that_cannot_be_written(tmp_path: Path) -> None:
    with pytest.raises(FatalNodeError, match="can't be written") as caught:
        write_identity(OsFileSystem(), tmp_path / "missing", IDENTITY)
    assert caught.value.exit_code == 73
