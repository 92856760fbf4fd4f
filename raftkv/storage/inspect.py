"""Read-only inspection of a data directory, for ``raftkv wal dump`` and ``raftkv wal verify``.

``verify_data_dir`` reuses the recovery code, so it finds the same corruption in the log and snapshots as
startup. ``dump_wal`` lists the intact records up to the first corruption.

The write-ahead log (WAL) consists of *segment* files. Records are written in *batches*, each ending with a
COMMIT record, and an incomplete last batch is a *torn tail*. The *manifest* is a separate file that records
where the log ends. A node's *incarnation* counts its starts.

The directory is not locked. If a node is running in it, a write in progress may show up as a torn tail.
"""

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from raftkv.consensus.types import NO_SNAPSHOT, SnapshotMeta
from raftkv.errors import FatalNodeError
from raftkv.storage.bootstrap import read_and_verify_identity
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import read_identity
from raftkv.storage.manifest import TruncatedLogError, WalManifest, check_log_not_truncated, try_read_manifest
from raftkv.storage.record import (
    RecordType,
    UnknownFormatError,
    WalRecord,
    decode_boot_record,
    decode_commit_record,
    decode_entry,
    decode_hard_state_record,
    decode_lost_log_end_record,
    decode_position_record,
)
from raftkv.storage.recovery import RecoveredLog, WalRecoveryState, scan_segments
from raftkv.storage.repair import plan_repair
from raftkv.storage.salvage import UnrepairableLogError
from raftkv.storage.scan import SegmentScanner
from raftkv.storage.segment import CorruptionError, OwningNode, make_newer_format_error, translate_disk_errors
from raftkv.storage.snapshot_files import SnapshotStore
from raftkv.storage.startup import choose_snapshot

_KNOWN_RECORD_TYPES = frozenset(RecordType)


@dataclass(frozen=True, slots=True)
class WalDumpRow:
    """One row of ``raftkv wal dump``: a record of a complete batch, which may be its COMMIT record."""

    # The segment's file name.
    file: str
    # The file offset of the record's header.
    offset: int
    # The record's size, including header and padding.
    size_bytes: int
    # The number of the record's batch.
    batch: int
    type: RecordType
    detail: Mapping[str, int | str | bytes | None]
    """The decoded fields, which depend on the record type (see ``RecordType`` for their meaning):

    - BOOT: incarnation
    - HARD_STATE: term, voted_for
    - ENTRY: index, term, kind, time_ms, data
    - POSITION, BOUNDARY: index, term, time_ms
    - LOST: term, last_index
    - COMMIT: records, sparse_sectors
    """


def dump_wal(directory: Path, files: FileSystem | None = None) -> Iterator[WalDumpRow]:
    """Yield the records of all complete batches in order. Raises ``FatalNodeError`` on corruption."""
    files = files or OsFileSystem()
    last_scan: SegmentScanner | None = None
    incarnation = 0
    with translate_disk_errors(directory, "reading the log", "check the path and its permissions"):
        manifest, _ = try_read_manifest(files, directory, owner=None)
        for scanner in scan_segments(files, directory, owner=None):
            last_scan = scanner
            for batch in scanner.read_batches():
                for record in (*batch.records, batch.commit_record):
                    yield _build_dump_row(scanner.path, batch.number, record)
                    if record.type == RecordType.BOOT:
                        incarnation = decode_boot_record(record)
        _check_truncation_unless_manifest_changed(files, directory, manifest, last_scan, incarnation)


def _check_truncation_unless_manifest_changed(
    files: FileSystem,
    directory: Path,
    manifest: WalManifest | None,
    last_scan: SegmentScanner | None,
    incarnation: int,
) -> None:
    """Call ``check_log_not_truncated``, but ignore its error if the manifest has changed.

    ``manifest`` was read before the log, so a running node may have rewritten it in the meantime.
    """
    try:
        check_log_not_truncated(directory, manifest, last_scan, incarnation)
    except TruncatedLogError:
        current_manifest, _ = try_read_manifest(files, directory, owner=None)
        if current_manifest == manifest:
            raise


def _build_dump_row(path: Path, batch_number: int, record: WalRecord) -> WalDumpRow:
    try:
        if record.type not in _KNOWN_RECORD_TYPES:
            raise UnknownFormatError(f"a record of type {record.type}")
        record_type = RecordType(record.type)
        detail = _decode_record_fields(record_type, record)
    except UnknownFormatError as error:
        raise make_newer_format_error(path, record.offset, str(error)) from None
    size_bytes = record.end - record.offset
    return WalDumpRow(path.name, record.offset, size_bytes, batch_number, record_type, detail)


def _decode_record_fields(
    record_type: RecordType, record: WalRecord
) -> Mapping[str, int | str | bytes | None]:
    match record_type:
        case RecordType.BOOT:
            return {"incarnation": decode_boot_record(record)}
        case RecordType.HARD_STATE:
            hard_state = decode_hard_state_record(record)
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
            return asdict(decode_position_record(record))
        case RecordType.LOST:
            return decode_lost_log_end_record(record)._asdict()
        case RecordType.COMMIT:
            commit = decode_commit_record(record)
            return {"records": commit.record_count, "sparse_sectors": commit.sparse_sectors}


def verify_data_dir(directory: Path, files: FileSystem | None = None) -> dict[str, Any]:
    """Run the startup checks, and return a JSON-compatible report on the contents up to any corruption.

    These keys of the report describe problems:

    - ``damage``: the first problem that prevents a normal startup, with file, offset and advice. A corrupt
      snapshot doesn't count if an older snapshot is usable.
    - ``repairable``: the same text without the advice, if startup would repair the problem.
    - ``manifest_damage``: a problem with the manifest. It doesn't prevent startup, which replaces that file.
    - ``repairing``: whether the node has yet to get back the entries that it lost to earlier corruption.
    """
    files = files or OsFileSystem()
    recovery = WalRecoveryState()
    # The cluster and node ids from the segment headers; None if no header is readable.
    owner: OwningNode | None = None
    chosen_snapshot: SnapshotMeta | None = None
    problem: str | None = None
    repairable_problem: str | None = None
    manifest_problem = ""
    is_truncated = False
    try:
        with translate_disk_errors(directory, "reading the log", "check the path and its permissions"):
            manifest, manifest_problem = try_read_manifest(files, directory, owner=None)
            for scanner in scan_segments(files, directory, owner=None):
                owner = scanner.header.owner
                recovery.replay_segment(scanner)
            _check_truncation_unless_manifest_changed(
                files, directory, manifest, recovery.last_scan, recovery.incarnation
            )
            chosen_snapshot = choose_snapshot(SnapshotStore(files, directory, owner), recovery).snapshot
            if owner is not None:
                # Called only for its checks, which raise if the identity file is lost or corrupt.
                read_and_verify_identity(files, directory, owner.node_id)
    except FatalNodeError as error:
        problem = str(error)
        is_truncated = isinstance(error, TruncatedLogError)
        if isinstance(error, CorruptionError) and _can_be_repaired(files, directory):
            repairable_problem = error.finding
    snapshots = SnapshotStore(files, directory, owner)
    try:
        paths = snapshots.list_paths()
    except FatalNodeError:
        # The directory is unreadable, which has already been recorded as the problem.
        paths = []
    return {
        "node": owner.node_id if owner else None,
        "cluster_id": owner.cluster_id if owner else None,
        "incarnation": recovery.incarnation,
        # Only segments with an intact header are counted.
        "segments": len(recovery.segments),
        "batches": recovery.batch_count,
        "records": recovery.record_count,
        "total_bytes": recovery.total_bytes,
        "log": _describe_log(recovery.log),
        "snapshots": [_describe_snapshot(snapshots, path, chosen_snapshot) for path in paths],
        # The incomplete batch at the end of a truncated log is data loss, not a harmless torn tail.
        "torn_tail_bytes": 0 if is_truncated else recovery.torn_tail_bytes,
        "torn_tail": None if is_truncated else (recovery.torn_tail_description or None),
        "manifest_damage": manifest_problem if manifest_problem and recovery.segments else None,
        "damage": problem,
        "repairable": repairable_problem,
        "repairing": recovery.log.is_repairing,
    }


def _can_be_repaired(files: FileSystem, directory: Path) -> bool:
    try:
        identity = read_identity(files, directory)
        if identity is None or not identity.cluster_id:
            return False
        plan_repair(files, directory, identity)
    except UnrepairableLogError, FatalNodeError:
        return False
    return True


def _describe_log(log: RecoveredLog) -> dict[str, Any]:
    # An empty log reports index and term 0, which are the values of ``NO_SNAPSHOT``.
    first = log.entries[0] if log.entries else NO_SNAPSHOT
    last = log.entries[-1] if log.entries else NO_SNAPSHOT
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


def _describe_snapshot(snapshots: SnapshotStore, path: Path, chosen: SnapshotMeta | None) -> dict[str, Any]:
    """Describe a snapshot file, counting its chunks and bytes up to any corruption.

    ``chosen`` is the snapshot that startup would use.
    """
    meta: SnapshotMeta | None = None
    chunk_count = size_bytes = 0
    problem: str | None = None
    try:
        with snapshots.open_path(path) as reader:
            meta = reader.meta
            try:
                for _ in reader:
                    chunk_count += 1
            finally:
                size_bytes = reader.offset
    except FatalNodeError as error:
        # Omit the advice, because the node may not need this snapshot.
        problem = error.finding if isinstance(error, CorruptionError) else str(error)
    position = {"index": None, "term": None, "time_ms": None} if meta is None else asdict(meta)
    return {
        **position,
        "file": path.name,
        "chunks": chunk_count,
        "size_bytes": size_bytes,
        "damage": problem,
        "used": chosen is not None and meta == chosen,
    }
