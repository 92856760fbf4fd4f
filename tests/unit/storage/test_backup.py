"""Backup files, whole and broken."""

from __future__ import annotations

import gzip
from collections.abc import Iterable
from pathlib import Path
from random import Random

import pytest

from raftkv.consensus.types import Index, NodeId, SnapshotMeta, Term
from raftkv.errors import FatalNodeError
from raftkv.sim.world.files import SimFileSystem
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.snapshot import SnapshotChecker
from raftkv.storage.backup import BackupSummary, CorruptBackupError, check_backup, read_backup_chunks
from raftkv.storage.segment import OwningNode
from raftkv.storage.snapshot import SnapshotEncoder
from tests.support.scale import spread
from tests.support.storage.samples import CLUSTER, NODE

OLD = OwningNode(CLUSTER, NodeId("n2"))
NEW = OwningNode("fedcba9876543210", NODE)
META = SnapshotMeta(Index(4711), Term(9), 12_345)
FILE = Path("/backups/tuesday")

# By default, only every seventh position of a file is tried. The deep tests try the others.
STRIDE = 7


def machine(keys: int = 2_500) -> KvMachine:
    machine = KvMachine()
    for number in range(keys):
        machine.store.put(b"k%05d" % number, bytes(40), None)
    return machine


def backup_of(chunks: Iterable[bytes], meta: SnapshotMeta = META) -> bytes:
    encoder = SnapshotEncoder(OLD, meta)
    parts = [encoder.encode_header(b"")]
    parts += [encoder.encode_chunk(chunk) for chunk in chunks if chunk]
    return b"".join([*parts, encoder.encode_trailer()])


def files_with(content: bytes, seed: int = 1) -> SimFileSystem:
    files = SimFileSystem(Random(seed))
    files.put_durable_file(FILE, content)
    return files


def checked(files: SimFileSystem) -> tuple[BackupSummary, SnapshotChecker]:
    survey = SnapshotChecker()
    summary = check_backup(FILE, files.open(FILE), survey.feed)
    survey.finish()
    return summary, survey


def test_a_backup_says_what_it_is() -> None:
    content = backup_of(machine().export())
    summary, survey = checked(files_with(content))
    assert (summary.source, summary.meta, summary.size_bytes) == (OLD, META, len(content))
    assert (survey.key_count, survey.revision) == (2_500, 2_500)
    other, _ = checked(files_with(backup_of(machine(2_499).export())))
    assert other.digest != summary.digest


@pytest.mark.parametrize("first", spread(range(STRIDE), STRIDE))
def test_a_backup_cut_anywhere_is_refused_with_the_place(first: int) -> None:
    content = backup_of(machine(30).export())
    for cut in range(first, len(content), STRIDE):
        with pytest.raises(
            CorruptBackupError, match=rf"^{FILE}: damaged at byte \d+: the file ends "
        ) as refused:
            checked(files_with(content[:cut]))
        assert refused.value.exit_code == 65
        assert refused.value.offset <= cut


@pytest.mark.parametrize("first", spread(range(STRIDE), STRIDE))
def test_a_backup_with_any_byte_changed_is_refused(first: int) -> None:
    content = backup_of(machine(30).export())
    for at in range(first, len(content), STRIDE):
        changed = content[:at] + bytes([content[at] ^ 4]) + content[at + 1 :]
        with pytest.raises(CorruptBackupError, match="damaged at byte"):
            checked(files_with(changed))


@pytest.mark.parametrize(
    ("content", "hint"),
    [
        (gzip.compress(b"raftkvSN"), "decompress it first"),
        (bytes(16) + bytes.fromhex("edda0ced") + bytes(4096), "raftkv import etcd-snapshot"),
        (b"# Notes", "is not a raftkv backup"),
    ],
    ids=["gzip", "etcd", "text"],
)
def test_another_kind_of_file_is_not_called_damaged(content: bytes, hint: str) -> None:
    with pytest.raises(FatalNodeError, match=f"{hint}$"):
        checked(files_with(content))


def test_chunks_that_are_no_machines_are_refused_where_they_begin() -> None:
    head, first, *_ = chunks = [chunk for chunk in machine().export() if chunk]
    content = backup_of([*chunks, b"more"])
    with pytest.raises(CorruptBackupError, match="can't be decoded") as refused:
        checked(files_with(content))
    assert refused.value.offset == content.index(b"more") - 12
    with pytest.raises(CorruptBackupError, match=r"byte 524: a chunk can't be decoded"):
        checked(files_with(backup_of([b"", *[b"\xc1"]])))
    with pytest.raises(ValueError, match="of 2500 changes were found"):
        checked(files_with(backup_of([head, first])))
    with pytest.raises(CorruptBackupError, match="it contains no data"):
        checked(files_with(backup_of(chunks, SnapshotMeta(Index(0), Term(0), 0))))


def test_a_backup_that_changed_since_it_was_checked_is_refused() -> None:
    files = files_with(backup_of(machine().export()))
    summary, _ = checked(files)
    assert b"".join(read_backup_chunks(FILE, files.open(FILE), summary.digest)) == b"".join(
        machine().export()
    )
    files.put_durable_file(FILE, backup_of(machine(2_499).export()))
    with pytest.raises(CorruptBackupError, match="the file was changed"):
        list(read_backup_chunks(FILE, files.open(FILE), summary.digest))
