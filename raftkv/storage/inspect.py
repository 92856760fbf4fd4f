"""The data for ``raftkv wal dump`` and ``raftkv wal verify``. Read-only, and without a lock.

``verify`` uses the code of recovery, so it reports the same errors as a start. ``dump`` shows all intact
records up to the first damage. In the directory of a running node, the last segment may end in the middle of
a write, which looks like a torn tail.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from raftkv.consensus.types import NO_SNAPSHOT, GroupId, HardState, Index, SnapshotMeta, Term
from raftkv.errors import StartError
from raftkv.storage.files import Files
from raftkv.storage.os_files import OsFiles
from raftkv.storage.record import (
    Record,
    RecordType,
    UnknownFormatError,
    decode_boot,
    decode_commit,
    decode_entry,
    decode_hard_state,
    decode_position,
)
from raftkv.storage.recovery import Recovery, scans
from raftkv.storage.segment import FileOwner, disk_failed, newer
from raftkv.storage.snapshot_files import SnapshotFiles
from raftkv.storage.start import SnapshotChoice, choose_snapshot

_TYPES = frozenset(RecordType)


@dataclass(frozen=True, slots=True)
class RecordLine:
    """A record of a committed batch; also used for COMMIT records."""

    file: str  # the segment's name
    offset: int  # position of the record's header
    size_bytes: int  # including header and padding
    batch: int
    group: int
    type: RecordType
    detail: Mapping[str, int | str | bytes | None]
    """BOOT: incarnation. HARD_STATE: term, voted_for. ENTRY: index, term, kind, time_ms, data.
    POSITION, BOUNDARY: index, term, time_ms. COMMIT: records, sparse_sectors."""


@dataclass(frozen=True, slots=True)
class GroupReport:
    group: GroupId
    hard_state: HardState
    boundary: SnapshotMeta  # the log begins after this entry
    entries: int
    first_index: Index  # 0 without entries
    last_index: Index
    last_term: Term


@dataclass(frozen=True, slots=True)
class SnapshotReport:
    file: str
    meta: SnapshotMeta | None  # None if it can't be read; see ``damage``
    chunks: int  # number of intact chunks
    size_bytes: int  # up to any damage
    damage: str | None  # file, offset and problem


@dataclass(frozen=True, slots=True)
class WalReport:
    """The content of the log, up to any damage."""

    owner: FileOwner | None  # None if there is no segment with a readable header
    incarnation: int
    segments: int  # with an intact header
    batches: int
    records: int  # without the COMMITs
    total_bytes: int  # complete batches and headers
    groups: tuple[GroupReport, ...]
    snapshots: tuple[SnapshotReport, ...]  # newest first
    # the one that a start would use; None if none is needed, or see ``damage``
    used_snapshot: SnapshotMeta | None
    torn_tail_bytes: int  # an incomplete batch that was never acknowledged; the next start drops it
    torn_tail: str | None  # its position, and why it counts as torn
    damage: str | None
    """The first problem that prevents a start: file, offset, problem, and what to do. A damaged snapshot
    isn't one if an older snapshot can be used.
    """


def dump(directory: Path, files: Files | None = None) -> Iterator[RecordLine]:
    """Every record of every committed batch, in order. Raises ``StartError`` at the first damage."""
    try:
        for scan in scans(files or OsFiles(), directory, None):
            for batch in scan.batches():
                for record in batch.records:
                    yield _line(scan.path, batch.number, record)
                yield _line(scan.path, batch.number, batch.commit)
    except OSError as error:
        raise disk_failed(directory, "reading the log", error) from error


def _line(path: Path, batch: int, record: Record) -> RecordLine:
    try:
        if record.type not in _TYPES:
            raise UnknownFormatError(f"a record of type {record.type}")
        kind = RecordType(record.type)
        detail = _detail(kind, record)
    except UnknownFormatError as unknown:
        raise newer(path, record.offset, str(unknown)) from None
    size_bytes = record.end - record.offset
    return RecordLine(path.name, record.offset, size_bytes, batch, record.group, kind, detail)


def _detail(kind: RecordType, record: Record) -> Mapping[str, int | str | bytes | None]:
    match kind:
        case RecordType.BOOT:
            return {"incarnation": decode_boot(record)}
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
        case RecordType.COMMIT:
            commit = decode_commit(record)
            return {"records": commit.records, "sparse_sectors": commit.sparse_sectors}


def verify(directory: Path, files: Files | None = None) -> WalReport:
    """Read everything like a start. Damage is reported, not raised."""
    files = files or OsFiles()
    recovery = Recovery()
    owner: FileOwner | None = None
    choice: SnapshotChoice | None = None
    damage: str | None = None
    try:
        for scan in scans(files, directory, None):
            owner = scan.header.owner
            recovery.read(scan)
        choice = choose_snapshot(SnapshotFiles(files, directory, owner), recovery)
    except StartError as error:
        damage = str(error)
    except OSError as error:
        damage = str(disk_failed(directory, "reading the log", error))
    return WalReport(
        owner=owner,
        incarnation=recovery.incarnation,
        segments=len(recovery.segments),
        batches=recovery.batches,
        records=recovery.records,
        total_bytes=recovery.total_bytes,
        groups=_groups(recovery),
        snapshots=_snapshots(files, directory, owner),
        used_snapshot=choice.snapshot if choice else None,
        torn_tail_bytes=recovery.torn_tail_bytes,
        torn_tail=recovery.torn_tail or None,
        damage=damage,
    )


def _snapshots(files: Files, directory: Path, owner: FileOwner | None) -> tuple[SnapshotReport, ...]:
    found = SnapshotFiles(files, directory, owner)
    try:
        return tuple(_snapshot(found, path) for path in found.paths())
    except StartError:  # the directory can't be read, which is already in the report
        return ()


def _snapshot(found: SnapshotFiles, path: Path) -> SnapshotReport:
    meta: SnapshotMeta | None = None
    chunks = size_bytes = 0
    damage: str | None = None
    try:
        with found.read(path) as reader:
            meta = reader.meta
            try:
                for _ in reader:
                    chunks += 1
            finally:
                size_bytes = reader.offset
    except StartError as error:
        damage = str(error)
    return SnapshotReport(path.name, meta, chunks, size_bytes, damage)


def _groups(recovery: Recovery) -> tuple[GroupReport, ...]:
    reports = []
    for group, one in sorted(recovery.groups.items()):
        first, last = (one.entries[0], one.entries[-1]) if one.entries else (NO_SNAPSHOT, NO_SNAPSHOT)
        size = len(one.entries)
        reports.append(
            GroupReport(group, one.hard_state, one.boundary, size, first.index, last.index, last.term)
        )
    return tuple(reports)
