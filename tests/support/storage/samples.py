"""Small logs to damage, and short ways to say what is in one."""

from __future__ import annotations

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


def entry(index: int, data: bytes = b"value", term: int = 1) -> Entry:
    return Entry(Index(index), Term(term), EntryKind.BATCH, index * 10, data)


def position(index: int, term: int = 1) -> SnapshotMeta:
    """Of ``entry(index, term=term)``."""
    return SnapshotMeta(Index(index), Term(term), index * 10)


def write(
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
    """Open a log as ``open_storage`` does, but don't require snapshots of the entries that it has dropped."""
    owner = OwningNode(cluster_id, node_id)
    recovery, _ = recover_log_and_check_truncation(files, directory, owner)
    return Wal.open_for_append(files, directory, owner, recovery, segment_bytes), recovery


def segments_in(files: FileSystem, directory: Path = DIRECTORY) -> list[Path]:
    """The oldest first."""
    return require_consecutive_segments(directory, files.list_directory(directory))


def written(files: FileSystem, path: Path) -> bytes:
    """The content of an intact segment, without the unused space at its end."""
    data = files.read(path)
    *_, (last, _) = find_commit_records(data, FILE_HEADER_BYTES, decode_segment_header(data, path).salt)
    return data[: last.end]


def apply(log: RecoveredLog, writes: Sequence[StorageWrite]) -> RecoveredLog:
    """The model: what ``log`` becomes by ``writes``, said in the plainest way."""
    hard_state = log.hard_state
    boundary = log.boundary
    entries = log.entries
    for one in writes:
        hard_state = one.hard_state or hard_state
        if one.boundary is not None:
            ends = [boundary, *(SnapshotMeta(e.index, e.term, e.time_ms) for e in entries)]
            if all((e.index, e.term) != (one.boundary.index, one.boundary.term) for e in ends):
                boundary = one.boundary
                entries = []
        for new in one.entries:
            entries = [*(old for old in entries if old.index < new.index), new]
    return RecoveredLog(hard_state, boundary, entries)


def indexes(recovered: WalRecoveryState) -> list[int]:
    return [e.index for e in recovered.log.entries]
