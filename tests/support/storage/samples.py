"""Helpers that build and inspect small write-ahead logs, for example to test corruption."""

from collections.abc import Sequence
from pathlib import Path

from raftkv.consensus.types import (
    Entry,
    EntryKind,
    HardState,
    Index,
    NodeId,
    SnapshotMeta,
    StorageWrite,
    Term,
)
from raftkv.storage.files import FileSystem
from raftkv.storage.record import find_commit_records
from raftkv.storage.recovery import RecoveredLog, WalRecoveryState
from raftkv.storage.segment import (
    FILE_HEADER_BYTES,
    OwningNode,
    decode_segment_header,
    require_consecutive_segments,
)
from raftkv.storage.startup import recover_log_and_check_truncation
from raftkv.storage.wal import Wal

DIRECTORY = Path("/data")
CLUSTER = "0123456789abcdef"
NODE = NodeId("n1")


def make_entry(index: int, data: bytes = b"value", term: int = 1) -> Entry:
    return Entry(Index(index), Term(term), EntryKind.BATCH, index * 10, data)


def make_snapshot_meta(index: int, term: int = 1) -> SnapshotMeta:
    """Return the snapshot metadata that matches ``make_entry(index, term=term)``."""
    return SnapshotMeta(Index(index), Term(term), index * 10)


def make_write(
    *entries: Entry,
    term: int | None = None,
    vote: str | None = None,
    boundary: SnapshotMeta | None = None,
) -> StorageWrite:
    hard_state = None if term is None else HardState(Term(term), NodeId(vote) if vote else None)
    return StorageWrite(hard_state, entries, boundary)


def open_wal(
    files: FileSystem,
    directory: Path = DIRECTORY,
    segment_bytes: int = 16 << 10,
    *,
    cluster_id: str = CLUSTER,
    node_id: NodeId = NODE,
) -> tuple[Wal, WalRecoveryState]:
    """Open a log as ``open_storage`` does, but don't require a snapshot that covers compacted entries."""
    owner = OwningNode(cluster_id, node_id)
    recovery, _ = recover_log_and_check_truncation(files, directory, owner)
    return Wal.open_for_append(files, directory, owner, recovery, segment_bytes), recovery


def list_segments(files: FileSystem, directory: Path = DIRECTORY) -> list[Path]:
    """List the segments, oldest first."""
    return require_consecutive_segments(directory, files.list_directory(directory))


def read_used_bytes(files: FileSystem, path: Path) -> bytes:
    """Read an intact segment, without the unused space at its end."""
    data = files.read(path)
    *_, (last, _) = find_commit_records(data, FILE_HEADER_BYTES, decode_segment_header(data, path).salt)
    return data[: last.end]


def apply_writes(log: RecoveredLog, writes: Sequence[StorageWrite]) -> RecoveredLog:
    """Return the expected state of ``log`` after ``writes``. This is the reference model of the WAL."""
    hard_state = log.hard_state
    boundary = log.boundary
    entries = log.entries
    for update in writes:
        hard_state = update.hard_state or hard_state
        if update.boundary is not None:
            positions = [boundary, *(SnapshotMeta(e.index, e.term, e.time_ms) for e in entries)]
            if all((e.index, e.term) != (update.boundary.index, update.boundary.term) for e in positions):
                boundary = update.boundary
                entries = []
        for new in update.entries:
            entries = [*(old for old in entries if old.index < new.index), new]
    return RecoveredLog(hard_state, boundary, entries)


def get_entry_indexes(recovered: WalRecoveryState) -> list[int]:
    return [e.index for e in recovered.log.entries]
