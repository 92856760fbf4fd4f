"""Tests for checking and reading intact and corrupt backup files."""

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
from tests.support.scale import sample_cases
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


def encode_backup(chunks: Iterable[bytes], meta: SnapshotMeta = META) -> bytes:
    encoder = SnapshotEncoder(OLD, meta)
    parts = [encoder.encode_header(b"")]
    parts += [encoder.encode_chunk(chunk) for chunk in chunks if chunk]
    return b"".join([*parts, encoder.encode_trailer()])


def files_with(content: bytes, seed: int = 1) -> SimFileSystem:
    files = SimFileSystem(Random(seed))
    files.put_durable_file(FILE, content)
    return files


def check_backup_file(files: SimFileSystem) -> tuple[BackupSummary, SnapshotChecker]:
    checker = SnapshotChecker()
    summary = check_backup(FILE, files.open(FILE), checker.feed)
    checker.finish()
    return summary, checker


def test_check_backup_reports_source_metadata_size_and_digest() -> None:
    content = encode_backup(machine().export())
    summary, checker = check_backup_file(files_with(content))
    assert (summary.source, summary.meta, summary.size_bytes) == (OLD, META, len(content))
    assert (checker.key_count, checker.revision) == (2_500, 2_500)
    other, _ = check_backup_file(files_with(encode_backup(machine(2_499).export())))
    assert other.digest != summary.digest


@pytest.mark.slow
@pytest.mark.parametrize("first", sample_cases(range(STRIDE), STRIDE))
def test_truncated_backup_is_rejected_with_byte_offset(first: int) -> None:
    content = encode_backup(machine(30).export())
    for cut in range(first, len(content), STRIDE):
        with pytest.raises(
            CorruptBackupError, match=rf"^{FILE}: corrupt at byte \d+: the file ends "
        ) as raised:
            check_backup_file(files_with(content[:cut]))
        assert raised.value.exit_code == 65
        assert raised.value.offset <= cut


@pytest.mark.slow
@pytest.mark.parametrize("first", sample_cases(range(STRIDE), STRIDE))
def test_backup_with_flipped_bit_is_rejected_as_corrupt(first: int) -> None:
    content = encode_backup(machine(30).export())
    for offset in range(first, len(content), STRIDE):
        changed = content[:offset] + bytes([content[offset] ^ 4]) + content[offset + 1 :]
        with pytest.raises(CorruptBackupError, match="corrupt at byte"):
            check_backup_file(files_with(changed))


@pytest.mark.parametrize(
    ("content", "hint"),
    [
        (gzip.compress(b"raftkvSN"), "decompress it first"),
        (bytes(16) + bytes.fromhex("edda0ced") + bytes(4096), "raftkv import etcd-snapshot"),
        (b"# Notes", "is not a raftkv backup"),
    ],
    ids=["gzip", "etcd", "text"],
)
def test_non_backup_file_is_rejected_with_format_specific_hint(content: bytes, hint: str) -> None:
    with pytest.raises(FatalNodeError, match=f"{hint}$"):
        check_backup_file(files_with(content))


def test_backup_with_undecodable_or_missing_chunks_is_rejected() -> None:
    head, first, *_ = chunks = [chunk for chunk in machine().export() if chunk]
    content = encode_backup([*chunks, b"more"])
    with pytest.raises(CorruptBackupError, match="can't be decoded") as raised:
        check_backup_file(files_with(content))
    assert raised.value.offset == content.index(b"more") - 12
    with pytest.raises(CorruptBackupError, match=r"byte 524: a chunk can't be decoded"):
        check_backup_file(files_with(encode_backup([b"", *[b"\xc1"]])))
    with pytest.raises(ValueError, match="of 2500 changes were found"):
        check_backup_file(files_with(encode_backup([head, first])))
    with pytest.raises(CorruptBackupError, match="it contains no data"):
        check_backup_file(files_with(encode_backup(chunks, SnapshotMeta(Index(0), Term(0), 0))))


def test_backup_modified_after_check_is_rejected_on_read() -> None:
    files = files_with(encode_backup(machine().export()))
    summary, _ = check_backup_file(files)
    assert b"".join(read_backup_chunks(FILE, files.open(FILE), summary.digest)) == b"".join(
        machine().export()
    )
    files.put_durable_file(FILE, encode_backup(machine(2_499).export()))
    with pytest.raises(CorruptBackupError, match="the file was changed"):
        list(read_backup_chunks(FILE, files.open(FILE), summary.digest))
