"""Tests for the node identity file: round trips, incarnations and corruption detection."""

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
INCARNATION_IDS = {3: "aa" * 8, 4: "bb" * 8}
IDENTITY = NodeIdentity(N1, "00ff" * 4, "0123456789abcdef", {N2: "b:2"}, INCARNATION_IDS)
RESTORED = RestoredDataMetadata("cd" * 32, SnapshotMeta(Index(7), Term(2), 99), ("fedcba9876543210",))


def test_identity_reads_back_unchanged_and_leaves_no_temporary_file(tmp_path: Path) -> None:
    files = OsFileSystem()
    assert read_identity(files, tmp_path) is None
    for identity in (IDENTITY, NodeIdentity(N1, "00ff" * 4, starting_data=RESTORED)):
        write_identity(files, tmp_path, identity)
        assert read_identity(files, tmp_path) == identity
    assert files.list_directory(tmp_path) == [IDENTITY_NAME]


def test_incarnations_get_unique_ids_and_those_before_registered_one_are_dropped(tmp_path: Path) -> None:
    files = OsFileSystem()
    identity = replace(IDENTITY, runs={})
    for number in range(1, 6):
        identity = record_incarnation(files, tmp_path, identity, number, registered_number=2)
    assert list(identity.runs) == [2, 3, 4, 5]
    assert len(set(identity.runs.values())) == 4
    assert identity.incarnation == Incarnation("00ff" * 4, 5, identity.runs[5])
    assert read_identity(files, tmp_path) == identity


@pytest.mark.parametrize("number", [1, 4])
def test_non_increasing_incarnation_is_rejected_as_older_log_copy(number: int, tmp_path: Path) -> None:
    with pytest.raises(FatalNodeError, match=r"older copy.*raftkv member replace n1") as raised:
        record_incarnation(OsFileSystem(), tmp_path, IDENTITY, number)
    assert raised.value.exit_code == 65
    assert OsFileSystem().list_directory(tmp_path) == []


@pytest.mark.slow
def test_corrupt_or_truncated_identity_file_never_yields_wrong_identity(tmp_path: Path) -> None:
    files = OsFileSystem()
    path = tmp_path / IDENTITY_NAME
    write_identity(files, tmp_path, IDENTITY)
    intact = path.read_bytes()
    errors: list[FatalNodeError] = []
    for position in range(len(intact)):
        for value in (intact[position] ^ 1, 0xFF):
            path.write_bytes(intact[:position] + bytes([value]) + intact[position + 1 :])
            try:
                identity = read_identity(files, tmp_path)
            except FatalNodeError as error:
                errors.append(error)
            else:
                assert identity == IDENTITY  # only whitespace between fields changed
        path.write_bytes(intact[:position])
        if position < len(intact) - 1:  # the last byte is a newline
            with pytest.raises(FatalNodeError):
                read_identity(files, tmp_path)
    assert len(errors) > len(intact)
    assert all(error.exit_code == 65 and str(path) in str(error) for error in errors)


def test_identity_file_with_newer_format_version_is_rejected(tmp_path: Path) -> None:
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


def test_writing_identity_to_missing_directory_fails_with_exit_code_73(tmp_path: Path) -> None:
    with pytest.raises(FatalNodeError, match="can't be written") as caught:
        write_identity(OsFileSystem(), tmp_path / "missing", IDENTITY)
    assert caught.value.exit_code == 73
