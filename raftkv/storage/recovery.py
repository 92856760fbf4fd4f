"""Recovery: reads the state from the log files. Read-only; the WAL decides what to do with the result.

Segments and batches have consecutive numbers. Every entry follows the previous one, or replaces it and all
later ones (section 5.3), and terms never decrease. The oldest segments may have been removed: the first
remaining one has the position of the log. Any violation raises ``FatalNodeError`` (65) with file and offset;
nothing is guessed.
"""

from __future__ import annotations

import gc
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from raftkv.consensus.types import (
    NO_SNAPSHOT,
    NOTHING_LOST,
    Entry,
    HardState,
    Index,
    LogEnd,
    SnapshotMeta,
    Term,
)
from raftkv.storage.files import FileSystem
from raftkv.storage.record import (
    RecordType,
    UnknownFormatError,
    WalRecord,
    decode_boot_record,
    decode_entry,
    decode_hard_state,
    decode_lost_log_end,
    decode_position,
)
from raftkv.storage.scan import SegmentScan
from raftkv.storage.segment import (
    FileOwner,
    check_owner,
    corruption_error,
    decode_header,
    newer_format_error,
    segment_paths,
    translate_disk_errors,
)

NO_HARD_STATE = HardState(Term(0), None)
# Read ids have 32 more bits than the incarnation, and must fit into a signed 64-bit number.
MAX_INCARNATION = (1 << 31) - 1


class LogSummary:
    """The last entry of the log, and the terms of all entries.

    Recovery and ``Wal`` both use it to check which entries may follow.
    """

    __slots__ = ("_term_runs", "floor", "tail")

    def __init__(self, boundary: SnapshotMeta = NO_SNAPSHOT) -> None:
        # Entries up to this index are final, and are never written again.
        self.floor = Index(0)
        # The last entry, or the boundary if there is none.
        self.tail: Entry | SnapshotMeta = boundary
        # The first index and the term of each run of entries with the same term, in order.
        self._term_runs = [(boundary.index, boundary.term)]

    @property
    def last_position(self) -> SnapshotMeta:
        """The position of the last entry; the boundary if there is none."""
        tail = self.tail
        return SnapshotMeta(tail.index, tail.term, tail.time_ms)

    def term_at(self, index: Index) -> Term | None:
        """The term of the entry at ``index``, or of the boundary; None if neither is there."""
        run = self._find_term_run(index)
        return self._term_runs[run][1] if run >= 0 and index <= self.tail.index else None

    def append_or_replace(self, entry: Entry) -> bool:
        """Append ``entry``, or replace the log from its index on. Returns whether that is allowed."""
        if not self.floor < entry.index <= self.tail.index + 1:
            return False
        while self._term_runs and self._term_runs[-1][0] >= entry.index:
            self._term_runs.pop()
        if not self._term_runs or self._term_runs[-1][1] != entry.term:
            self._term_runs.append((entry.index, entry.term))
        self.tail = entry
        return True

    def set_boundary(self, boundary: SnapshotMeta) -> bool:
        """Begin the log after ``boundary``. Later entries stay only if the log has that entry. Returns False
        if final entries would be lost.
        """
        was_there = self.term_at(boundary.index) == boundary.term
        if boundary.index < max(1, self.floor) or (boundary.index == self.floor and not was_there):
            return False
        if was_there:
            self._drop_terms_before(boundary.index)
        else:
            self._term_runs = [(boundary.index, boundary.term)]
        if not was_there or boundary.index == self.tail.index:
            self.tail = boundary
        self.floor = boundary.index
        return True

    def finalize_through(self, index: Index) -> None:
        """Entries up to ``index`` are final, because a snapshot covers them."""
        self.floor = max(self.floor, min(index, self.tail.index))
        self._drop_terms_before(self.floor)

    def _find_term_run(self, index: Index) -> int:
        return bisect_right(self._term_runs, index, key=lambda run: run[0]) - 1

    def _drop_terms_before(self, index: Index) -> None:
        run = self._find_term_run(index)
        if run >= 0:
            self._term_runs[: run + 1] = [(index, self._term_runs[run][1])]


@dataclass(slots=True)
class RecoveredLog:
    """The hard state and the entries according to the records read so far."""

    hard_state: HardState = NO_HARD_STATE
    # The position of the entry before ``entries``.
    boundary: SnapshotMeta = NO_SNAPSHOT
    # The entries have consecutive indexes.
    entries: list[Entry] = field(default_factory=list)
    # The summary of this same log.
    summary: LogSummary = field(default_factory=LogSummary, compare=False)
    # Where the log ended before a repair (``repair.py``). The log may have reached that end again.
    lost_end: LogEnd = NOTHING_LOST

    @property
    def is_repairing(self) -> bool:
        """Whether entries were lost to damage, and the log isn't as up to date as it was."""
        return LogEnd.from_entry(self.summary.tail) < self.lost_end

    def set_start_position(self, position: SnapshotMeta) -> None:
        """Lets the log begin after ``position``, because the segments before it were removed."""
        self.boundary, self.summary = position, LogSummary(position)

    def append_or_replace(self, entry: Entry) -> bool:
        """Append ``entry``, or replace the log from its index on. See ``LogSummary.append_or_replace``."""
        if not self.summary.append_or_replace(entry):
            return False
        at = entry.index - self.boundary.index - 1
        if at < 0:
            # The entry replaces one from before the first segment. The entries between them were in a removed
            # segment, so a snapshot covers them, and this entry, too.
            self.boundary = self.summary.last_position
            self.entries.clear()
            return True
        del self.entries[at:]
        self.entries.append(entry)
        return True

    def set_boundary(self, boundary: SnapshotMeta) -> bool:
        """Begin the log after ``boundary``. See ``LogSummary.set_boundary``."""
        was_there = self.summary.term_at(boundary.index) == boundary.term
        if not self.summary.set_boundary(boundary):
            return False
        del self.entries[: boundary.index - self.boundary.index if was_there else None]
        self.boundary = boundary
        return True


@dataclass(slots=True)
class SegmentInfo:
    """What must be known of a segment to decide when it can be removed."""

    path: Path
    # The position of the log at the segment's beginning. If it is unknown, the segment can't be the first.
    position: SnapshotMeta | None


@dataclass(slots=True)
class WalRecovery:
    """What the log contains according to the records read so far."""

    # The number of starts of this node so far.
    incarnation: int = 0
    log: RecoveredLog = field(default_factory=RecoveredLog)
    # All segments, in order.
    segments: list[SegmentInfo] = field(default_factory=list)
    # The scan of the last segment.
    last_scan: SegmentScan | None = None
    batches: int = 0
    # The number of records, without COMMIT records.
    records: int = 0
    # The size of all segments, without a torn tail.
    total_bytes: int = 0
    # This is True while reading the first batch of a log whose oldest segments were removed.
    is_at_compacted_start: bool = False

    @property
    def torn_tail(self) -> str:
        """The position of an incomplete batch at the end, and why it counts as torn; "" if there is none."""
        return (
            f"{self.last_scan.path}: {self.last_scan.torn_write_error}"
            if self.last_scan and self.last_scan.torn_write_error
            else ""
        )

    @property
    def torn_tail_bytes(self) -> int:
        """The size of the torn batch, which was never acknowledged."""
        return self.last_scan.torn_bytes if self.last_scan else 0

    def replay_segment(self, scan: SegmentScan) -> None:
        """Apply the batches of the next segment. The log may begin anywhere in the first one."""
        header = scan.header
        self.is_at_compacted_start = not self.segments and header.number > 1
        if not self.is_at_compacted_start:
            self._check_first_index(scan)
        self.segments.append(SegmentInfo(scan.path, NO_SNAPSHOT if header.first_index == 1 else None))
        self.last_scan = scan
        apply = self.apply_record
        try:
            for batch in scan.batches():
                for record in batch.records:
                    apply(scan.path, record)
                self.batches += 1
                self.records += len(batch.records)
                if self.is_at_compacted_start:
                    self._check_first_index(scan)
                    self.is_at_compacted_start = False
        finally:
            self.total_bytes += scan.valid_bytes

    def _check_first_index(self, scan: SegmentScan) -> None:
        last = self.log.summary.last_position.index
        if scan.header.first_index != last + 1:
            what = f"begins at index {scan.header.first_index}, but the previous segment ends at {last}"
            raise corruption_error(scan.path, 0, what)

    def apply_record(self, path: Path, record: WalRecord) -> None:
        """Applies an intact record. Raises ``FatalNodeError`` if it contradicts the previous records."""
        try:
            if record.type == RecordType.ENTRY:
                self._apply_entry(path, record, decode_entry(record))
            elif record.type == RecordType.HARD_STATE:
                self.log.hard_state, self.log.lost_end = decode_hard_state(record), NOTHING_LOST
            elif record.type == RecordType.LOST:
                self.log.lost_end = decode_lost_log_end(record)
            elif record.type == RecordType.BOOT:
                incarnation = decode_boot_record(record)
                if incarnation < self.incarnation:
                    what = f"incarnation {incarnation} follows {self.incarnation}"
                    raise corruption_error(path, record.offset, what)
                if incarnation >= MAX_INCARNATION:
                    what = f"incarnation {incarnation} exceeds the limit"
                    raise corruption_error(path, record.offset, what)
                self.incarnation = incarnation
            elif record.type == RecordType.POSITION:
                self._apply_position(path, record, decode_position(record))
            elif record.type == RecordType.BOUNDARY:
                boundary = decode_position(record)
                floor = self.log.summary.floor
                if not self.log.set_boundary(boundary):
                    what = f"a boundary at {boundary.index}@{boundary.term} follows one at {floor}"
                    raise corruption_error(path, record.offset, what)
            else:
                raise UnknownFormatError(f"a record of type {record.type}")
        except UnknownFormatError as unknown:
            raise newer_format_error(path, record.offset, str(unknown)) from None

    def _apply_entry(self, path: Path, record: WalRecord, entry: Entry) -> None:
        last = self.log.summary.tail
        if not self.log.append_or_replace(entry):
            what = f"entry {entry.index} comes after entry {last.index}"
            raise corruption_error(path, record.offset, what)
        entries = self.log.entries
        before = entries[-2].term if len(entries) > 1 else self.log.boundary.term
        if entry.term < before:
            what = f"entry {entry.index} has term {entry.term}, and the one before it {before}"
            raise corruption_error(path, record.offset, what)

    def _apply_position(self, path: Path, record: WalRecord, position: SnapshotMeta) -> None:
        last = self.log.summary.last_position
        if self.is_at_compacted_start:
            self.log.set_start_position(position)
        elif last != position:
            what = (
                f"the log is at {position.index}@{position.term} here, but the previous segment ends at "
                f"{last.index}@{last.term}"
            )
            raise corruption_error(path, record.offset, what)
        self.segments[-1].position = position


def scan_segments(files: FileSystem, directory: Path, owner: FileOwner | None) -> Iterator[SegmentScan]:
    """Yields a scan for each segment. Read each scan to its end before requesting the next.

    The segments must belong to ``owner``. If that is None, they must belong to the owner of the first
    segment.
    """
    paths = segment_paths(directory, files.list_directory(directory))
    next_batch: int | None = None
    for path in paths:
        data = files.read(path)
        header = decode_header(data, path)
        owner = owner or header.owner
        check_owner(path, header.owner, owner)
        if next_batch is not None and header.first_batch != next_batch:
            what = (
                f"begins with batch {header.first_batch}, but the previous segment ends at {next_batch - 1}"
            )
            raise corruption_error(path, 0, what)
        scan = SegmentScan(path, data, header, is_last=path == paths[-1])
        yield scan
        next_batch = scan.next_batch


def recover(files: FileSystem, directory: Path, owner: FileOwner) -> WalRecovery:
    """Read all segments. Raises ``FatalNodeError``: 65 for damage, 73, 74, or 78 for another node's files."""
    recovery = WalRecovery()
    collects_garbage = gc.isenabled()
    # Recovery creates no reference cycles, and looking for them would take a fifth of the time.
    gc.disable()
    try:
        with translate_disk_errors(directory, "reading the log"):
            for scan in scan_segments(files, directory, owner):
                recovery.replay_segment(scan)
    finally:
        if collects_garbage:
            gc.enable()
    return recovery
