"""The data for ``raftkv wal dump_wal`` and ``raftkv wal verify_data_dir``. Read-only, and without a lock.

``verify_data_dir`` uses the code of recovery, so it reports the same errors as a start. ``dump_wal`` shows all intact
records up to the first damage. In the directory of a running node, the last segment may end in the middle of
a write, which looks like a torn tail.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from raftkv.consensus.types import NO_SNAPSHOT, SnapshotMeta
from raftkv.errors import FatalNodeError
from raftkv.storage.bootstrap import read_checked_identity
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import read_identity
from raftkv.storage.manifest import Manifest, TruncatedLogError, check_log_not_truncated, try_read_manifest
from raftkv.storage.record import (
    RecordType,
    UnknownFormatError,
    WalRecord,
    decode_boot_record,
    decode_commit,
    decode_entry,
    decode_hard_state,
    decode_lost_log_end,
    decode_position,
)
from raftkv.storage.recovery import RecoveredLog, WalRecovery, scan_segments
from raftkv.storage.repair import plan_repair
from raftkv.storage.salvage import NotRepairable
from raftkv.storage.scan import SegmentScan
from raftkv.storage.segment import CorruptionError, FileOwner, newer_format_error, translate_disk_errors
from raftkv.storage.snapshot_files import SnapshotStore
from raftkv.storage.startup import choose_snapshot

_TYPES = frozenset(RecordType)


@dataclass(frozen=True, slots=True)
class WalDumpRow:
    """A record of a committed batch; also used for COMMIT records."""

    # The name of the segment.
    file: str
    # The position of the record's header.
    offset: int
    # The size includes the header and the padding.
    size_bytes: int
    batch: int
    type: RecordType
    detail: Mapping[str, int | str | bytes | None]
    """BOOT: incarnation. HARD_STATE: term, voted_for. ENTRY: index, term, kind, time_ms, data.
    POSITION, BOUNDARY: index, term, time_ms. LOST: term, last_index. COMMIT: records, sparse_sectors."""


def dump_wal(directory: Path, files: FileSystem | None = None) -> Iterator[WalDumpRow]:
    """Every record of every committed batch, in order. Raises ``FatalNodeError`` at the first damage."""
    files = files or OsFileSystem()
    last: SegmentScan | None = None
    incarnation = 0
    with translate_disk_errors(directory, "reading the log", "check the path and its permissions"):
        manifest, _ = try_read_manifest(files, directory, None)
        for last in scan_segments(files, directory, None):
            for batch in last.batches():
                for record in (*batch.records, batch.commit):
                    yield _describe_record(last.path, batch.number, record)
                    if record.type == RecordType.BOOT:
                        incarnation = decode_boot_record(record)
        _check_live_log_end(files, directory, manifest, last, incarnation)


def _check_live_log_end(
    files: FileSystem, directory: Path, manifest: Manifest | None, last: SegmentScan | None, incarnation: int
) -> None:
    """Like ``check_log_not_truncated``. ``manifest`` was read before the log, and a running node may have replaced it."""
    try:
        check_log_not_truncated(directory, manifest, last, incarnation)
    except TruncatedLogError:
        if try_read_manifest(files, directory, None)[0] == manifest:
            raise


def _describe_record(path: Path, batch: int, record: WalRecord) -> WalDumpRow:
    try:
        if record.type not in _TYPES:
            raise UnknownFormatError(f"a record of type {record.type}")
        kind = RecordType(record.type)
        detail = _decode_record_fields(kind, record)
    except UnknownFormatError as unknown:
        raise newer_format_error(path, record.offset, str(unknown)) from None
    size_bytes = record.end - record.offset
    return WalDumpRow(path.name, record.offset, size_bytes, batch, kind, detail)


def _decode_record_fields(kind: RecordType, record: WalRecord) -> Mapping[str, int | str | bytes | None]:
    match kind:
        case RecordType.BOOT:
            return {"incarnation": decode_boot_record(record)}
        case RecordType.HARD_STATE:
            hard_state = decode_hard_state(record)
            return {"term": hard_state.current_term, "voted_for": hard_state.voted_for}
        case RecordType.ENTRY:
            entry = decode_entry(record)
            return {
                "index": entry.index,
                "term": entry.term,
                "kind": entry.kind.name,
                "time_ms": entry.time_ms,
                "data": entry.data,
            }
        case RecordType.POSITION | RecordType.BOUNDARY:
            return asdict(decode_position(record))
        case RecordType.LOST:
            return decode_lost_log_end(record)._asdict()
        case RecordType.COMMIT:
            commit = decode_commit(record)
            return {"records": commit.records, "sparse_sectors": commit.sparse_sectors}


def verify_data_dir(directory: Path, files: FileSystem | None = None) -> dict[str, Any]:
    """Read everything like a start. Returns the content up to any damage, as JSON types.

    ``damage`` is the first problem that prevents a start: file, offset, problem, and what to do. A damaged
    snapshot isn't one if an older snapshot can be used. ``repairable`` is the same without the advice, if a
    start would repair it. ``manifest_corruption`` doesn't prevent a start, which replaces that file.
    """
    files = files or OsFileSystem()
    recovery = WalRecovery()
    # The owner stays None if there is no segment with a readable header.
    owner: FileOwner | None = None
    used: SnapshotMeta | None = None
    damage: str | None = None
    repairable: str | None = None
    manifest_damage = ""
    is_shortened = False
    try:
        with translate_disk_errors(directory, "reading the log", "check the path and its permissions"):
            manifest, manifest_damage = try_read_manifest(files, directory, None)
            for scan in scan_segments(files, directory, None):
                owner = scan.header.owner
                recovery.replay_segment(scan)
            _check_live_log_end(files, directory, manifest, recovery.last_scan, recovery.incarnation)
            used = choose_snapshot(SnapshotStore(files, directory, owner), recovery).snapshot
            if owner is not None:
                read_checked_identity(files, directory, owner.node_id)
    except FatalNodeError as error:
        damage, is_shortened = str(error), isinstance(error, TruncatedLogError)
        if isinstance(error, CorruptionError) and _can_be_repaired(files, directory):
            repairable = error.finding
    snapshots = SnapshotStore(files, directory, owner)
    try:
        paths = snapshots.list_paths()
    except FatalNodeError:
        # The directory can't be read, which is already in the report.
        paths = []
    return {
        "node": owner.node_id if owner else None,
        "cluster_id": owner.cluster_id if owner else None,
        "incarnation": recovery.incarnation,
        # Only segments with an intact header are counted.
        "segments": len(recovery.segments),
        "batches": recovery.batches,
        "records": recovery.records,
        "total_bytes": recovery.total_bytes,
        "log": _describe_log(recovery.log),
        "snapshots": [_describe_snapshot(snapshots, path, used) for path in paths],
        "torn_tail_bytes": 0 if is_shortened else recovery.torn_tail_bytes,
        "torn_tail": None if is_shortened else recovery.torn_tail or None,
        "manifest_damage": manifest_damage if manifest_damage and recovery.segments else None,
        "damage": damage,
        "repairable": repairable,
        "repairing": recovery.log.is_repairing,
    }


def _can_be_repaired(files: FileSystem, directory: Path) -> bool:
    try:
        identity = read_identity(files, directory)
        if identity is None or not identity.cluster_id:
            return False
        plan_repair(files, directory, identity)
    except (NotRepairable, FatalNodeError):
        return False
    return True


def _describe_log(log: RecoveredLog) -> dict[str, Any]:
    first, last = (log.entries[0], log.entries[-1]) if log.entries else (NO_SNAPSHOT, NO_SNAPSHOT)
    return {
        "term": log.hard_state.current_term,
        "voted_for": log.hard_state.voted_for,
        "begins_after_index": log.boundary.index,
        "begins_after_term": log.boundary.term,
        "entries": len(log.entries),
        "first_index": first.index,
        "last_index": last.index,
        "last_term": last.term,
    }


def _describe_snapshot(snapshots: SnapshotStore, path: Path, used: SnapshotMeta | None) -> dict[str, Any]:
    """Describes a snapshot file. Its chunks and bytes are counted up to any damage.

    ``used`` is the snapshot that a start would use.
    """
    meta: SnapshotMeta | None = None
    chunks = size_bytes = 0
    damage: str | None = None
    try:
        with snapshots.open_path(path) as reader:
            meta = reader.meta
            try:
                for _ in reader:
                    chunks += 1
            finally:
                size_bytes = reader.offset
    except FatalNodeError as error:
        # The advice is left out, because the node may not need this file.
        damage = error.finding if isinstance(error, CorruptionError) else str(error)
    return {
        **(dict.fromkeys(("index", "term", "time_ms")) if meta is None else asdict(meta)),
        "file": path.name,
        "chunks": chunks,
        "size_bytes": size_bytes,
        "damage": damage,
        "used": used is not None and meta == used,
    }
