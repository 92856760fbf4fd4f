"""Rebuilds a node's term, vote and log entries at startup, by replaying its write-ahead log (WAL).

The WAL is a series of segment files, which hold batches of records (``record.py``). A crash may leave the
last batch incomplete (a torn tail). Recovery is read-only; ``Wal.open_for_append`` acts on the result.

Recovery never guesses. It raises ``FatalNodeError`` with the file and offset, unless all of this holds:

- Segments and batches are numbered consecutively.
- Each entry either extends the log, or replaces an existing entry and all later entries (Raft paper, section
  5.3).
- Terms never decrease along the log.
- If the oldest segments were removed, the first remaining segment records where in the log it starts.
"""

import gc
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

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
    decode_hard_state_record,
    decode_lost_log_end_record,
    decode_position_record,
)
from raftkv.storage.scan import SegmentScanner
from raftkv.storage.segment import (
    OwningNode,
    check_owner,
    decode_segment_header,
    make_corruption_error,
    make_newer_format_error,
    require_consecutive_segments,
    translate_disk_errors,
)

NO_HARD_STATE = HardState(Term(0), None)
# A node's *incarnation* counts its starts. The ids of its read requests consist of the incarnation plus 32
# more bits, and must fit in a signed 64-bit integer.
MAX_INCARNATION = (1 << 31) - 1


class _TermRun(NamedTuple):
    """Consecutive entries with the same term. The run ends where the next run starts."""

    first_index: Index
    term: Term


class LogTermTracker:
    """Tracks the log's last entry and the entries' terms, without storing the other entries.

    Both recovery and ``Wal`` use it to validate new entries. The log's *boundary* is the position just before
    its first entry.

    For example, a boundary at index 10 in term 2, followed by entries 11-14 with the terms 2, 2, 5, 5, is
    stored as the runs (10, 2) and (13, 5), with entry 14 as the ``last_entry``. A new entry 12 in term 6
    replaces entries 12-14, which leaves the runs (10, 2) and (12, 6).
    """

    __slots__ = ("_term_runs", "finalized_index", "last_entry")

    def __init__(self, boundary: SnapshotMeta = NO_SNAPSHOT) -> None:
        # Entries up to this index are *final*: a snapshot covers them, so they can never be replaced.
        self.finalized_index = Index(0)
        # The last entry, or the boundary if the log is empty.
        self.last_entry: Entry | SnapshotMeta = boundary
        self._term_runs = [_TermRun(boundary.index, boundary.term)]

    @property
    def last_position(self) -> SnapshotMeta:
        """The index, term and timestamp of the last entry, or the boundary if the log is empty."""
        last = self.last_entry
        return SnapshotMeta(last.index, last.term, last.time_ms)

    def term_at(self, index: Index) -> Term | None:
        """Return the term of the entry or boundary at ``index``, or None if ``index`` is out of range."""
        run_offset = self._find_term_run(index)
        if run_offset is None or index > self.last_entry.index:
            return None
        return self._term_runs[run_offset].term

    def try_append_or_replace(self, entry: Entry) -> bool:
        """Append ``entry``, first discarding any entries at or after its index.

        Return False, and change nothing, if the entry would leave a gap or replace a final entry.
        """
        if not self.finalized_index < entry.index <= self.last_entry.index + 1:
            return False
        runs = self._term_runs
        while runs and runs[-1].first_index >= entry.index:
            runs.pop()
        if not runs or runs[-1].term != entry.term:
            runs.append(_TermRun(entry.index, entry.term))
        self.last_entry = entry
        return True

    def try_set_boundary(self, boundary: SnapshotMeta) -> bool:
        """Make the log begin after ``boundary``, the last entry covered by a snapshot.

        Later entries are kept only if the log contains the boundary entry. Return False, and change nothing,
        if final entries would be lost.
        """
        has_boundary_entry = self.term_at(boundary.index) == boundary.term
        precedes_final_entry = boundary.index < self.finalized_index
        contradicts_final_entry = boundary.index == self.finalized_index and not has_boundary_entry
        # Entries are numbered from 1.
        if boundary.index < 1 or precedes_final_entry or contradicts_final_entry:
            return False
        if has_boundary_entry:
            self._drop_terms_before(boundary.index)
        else:
            self._term_runs = [_TermRun(boundary.index, boundary.term)]
        is_log_empty = not has_boundary_entry or boundary.index == self.last_entry.index
        if is_log_empty:
            self.last_entry = boundary
        self.finalized_index = boundary.index
        return True

    def finalize_through(self, index: Index) -> None:
        """Mark the entries up to ``index`` as final, because a snapshot covers them."""
        self.finalized_index = max(self.finalized_index, min(index, self.last_entry.index))
        self._drop_terms_before(self.finalized_index)

    def _find_term_run(self, index: Index) -> int | None:
        """Return the offset in ``_term_runs`` of the last run that starts at or before ``index``, if any."""
        run_count = bisect_right(self._term_runs, index, key=lambda run: run.first_index)
        return run_count - 1 if run_count else None

    def _drop_terms_before(self, index: Index) -> None:
        run_offset = self._find_term_run(index)
        if run_offset is not None:
            shortened_run = _TermRun(index, self._term_runs[run_offset].term)
            self._term_runs[: run_offset + 1] = [shortened_run]


@dataclass(slots=True)
class RecoveredLog:
    """The hard state and log entries rebuilt from the records replayed so far."""

    hard_state: HardState = NO_HARD_STATE
    # The position of the entry before ``entries``.
    boundary: SnapshotMeta = NO_SNAPSHOT
    # Entries with consecutive indexes.
    entries: list[Entry] = field(default_factory=list)
    # Kept in step with ``boundary`` and ``entries``.
    term_tracker: LogTermTracker = field(default_factory=LogTermTracker, compare=False)
    # Where the log ended before it lost entries to corruption (``repair.py``). It may have caught up since.
    log_end_before_repair: LogEnd = NOTHING_LOST

    @property
    def is_repairing(self) -> bool:
        """Whether entries were lost to corruption, and the log hasn't yet caught up with its former end."""
        return LogEnd.from_entry(self.term_tracker.last_entry) < self.log_end_before_repair

    def set_start_position(self, position: SnapshotMeta) -> None:
        """Make the log begin after ``position``, because the earlier segments were removed."""
        self.boundary = position
        self.term_tracker = LogTermTracker(position)

    def try_append_or_replace(self, entry: Entry) -> bool:
        """Append ``entry``, replacing the log from its index on. Return False if the tracker rejects it."""
        if not self.term_tracker.try_append_or_replace(entry):
            return False
        offset = entry.index - self.boundary.index - 1
        if offset < 0:
            # The replaced entry was in a removed segment. For example, the first remaining segment starts
            # after entry 100, and then a new leader replaced entry 98. A snapshot covers the indexes of
            # removed segments, so the new entry 98 can become the boundary.
            self.boundary = self.term_tracker.last_position
            self.entries.clear()
            return True
        del self.entries[offset:]
        self.entries.append(entry)
        return True

    def try_set_boundary(self, boundary: SnapshotMeta) -> bool:
        """Make the log begin after ``boundary``. Return False if the tracker rejects it."""
        has_boundary_entry = self.term_tracker.term_at(boundary.index) == boundary.term
        if not self.term_tracker.try_set_boundary(boundary):
            return False
        if has_boundary_entry:
            del self.entries[: boundary.index - self.boundary.index]
        else:
            self.entries.clear()
        self.boundary = boundary
        return True


@dataclass(slots=True)
class SegmentInfo:
    """The metadata needed to decide when segments can be removed."""

    path: Path
    # The last log entry before this segment. If it is unknown (None), recovery can't start from this segment,
    # so the previous segment must be kept.
    preceding_position: SnapshotMeta | None


@dataclass(slots=True)
class WalRecoveryState:
    """The state and statistics accumulated while replaying the WAL."""

    # How many times this node has started so far.
    incarnation: int = 0
    log: RecoveredLog = field(default_factory=RecoveredLog)
    # All segments, in order.
    segments: list[SegmentInfo] = field(default_factory=list)
    # The scan of the last segment, or None if there are no segments.
    last_scan: SegmentScanner | None = None
    batch_count: int = 0
    # The number of records, excluding the COMMIT record that ends each batch.
    record_count: int = 0
    # The total size of all segments, excluding unused space and any torn tail.
    total_bytes: int = 0
    # True during the first batch of a log whose oldest segments were removed. That batch's POSITION record
    # says where the remaining log starts.
    awaits_start_position: bool = False

    @property
    def torn_tail_description(self) -> str:
        """A description of the incomplete batch at the end of the log (location and defect), or ""."""
        if self.last_scan and self.last_scan.torn_write_error:
            return f"{self.last_scan.path}: {self.last_scan.torn_write_error}"
        return ""

    @property
    def torn_tail_bytes(self) -> int:
        """The size of the torn batch, which was never acknowledged."""
        return self.last_scan.torn_write_bytes if self.last_scan else 0

    def replay_segment(self, scanner: SegmentScanner) -> None:
        """Replay the batches of the next segment. After compaction, the first may start at any log index."""
        header = scanner.header
        is_first_after_compaction = not self.segments and header.number > 1
        self.awaits_start_position = is_first_after_compaction
        # After compaction, the log's start is unknown until the first batch has been replayed.
        if not self.awaits_start_position:
            self._check_first_index(scanner)
        # ``NO_SNAPSHOT`` is the position before index 1.
        preceding_position = NO_SNAPSHOT if header.first_index == 1 else None
        self.segments.append(SegmentInfo(scanner.path, preceding_position))
        self.last_scan = scanner
        # Look up the method only once, because the loop runs for every record.
        replay_record = self.replay_record
        try:
            for batch in scanner.read_batches():
                for record in batch.records:
                    replay_record(scanner.path, record)
                self.batch_count += 1
                self.record_count += len(batch.records)
                if self.awaits_start_position:
                    self._check_first_index(scanner)
                    self.awaits_start_position = False
        finally:
            self.total_bytes += scanner.valid_bytes

    def _check_first_index(self, scanner: SegmentScanner) -> None:
        """Raise ``CorruptionError`` unless the segment begins right after the log replayed so far."""
        last_index = self.log.term_tracker.last_position.index
        if scanner.header.first_index != last_index + 1:
            problem = (
                f"begins at index {scanner.header.first_index}, but the previous segment ends at {last_index}"
            )
            raise make_corruption_error(scanner.path, 0, problem)

    def replay_record(self, path: Path, record: WalRecord) -> None:
        """Replay an intact record. Raises ``FatalNodeError`` if it contradicts earlier records."""
        try:
            if record.type == RecordType.ENTRY:
                self._replay_entry_record(path, record, decode_entry(record))
            elif record.type == RecordType.HARD_STATE:
                self.log.hard_state = decode_hard_state_record(record)
                # If a repair is still in progress, a LOST record follows and sets this again.
                self.log.log_end_before_repair = NOTHING_LOST
            elif record.type == RecordType.LOST:
                self.log.log_end_before_repair = decode_lost_log_end_record(record)
            elif record.type == RecordType.BOOT:
                self._replay_boot_record(path, record, decode_boot_record(record))
            elif record.type == RecordType.POSITION:
                self._replay_position_record(path, record, decode_position_record(record))
            elif record.type == RecordType.BOUNDARY:
                self._replay_boundary_record(path, record, decode_position_record(record))
            else:
                raise UnknownFormatError(f"a record of type {record.type}")
        except UnknownFormatError as error:
            raise make_newer_format_error(path, record.offset, str(error)) from None

    def _replay_boot_record(self, path: Path, record: WalRecord, incarnation: int) -> None:
        if incarnation < self.incarnation:
            problem = f"incarnation {incarnation} follows {self.incarnation}"
            raise make_corruption_error(path, record.offset, problem)
        if incarnation >= MAX_INCARNATION:
            problem = f"incarnation {incarnation} exceeds the limit"
            raise make_corruption_error(path, record.offset, problem)
        self.incarnation = incarnation

    def _replay_boundary_record(self, path: Path, record: WalRecord, boundary: SnapshotMeta) -> None:
        finalized_index = self.log.term_tracker.finalized_index
        if not self.log.try_set_boundary(boundary):
            problem = (
                f"a boundary at {boundary.index}@{boundary.term} "
                f"follows a conflicting boundary at {finalized_index}"
            )
            raise make_corruption_error(path, record.offset, problem)

    def _replay_entry_record(self, path: Path, record: WalRecord, entry: Entry) -> None:
        previous_last = self.log.term_tracker.last_entry
        if not self.log.try_append_or_replace(entry):
            problem = f"entry {entry.index} comes after entry {previous_last.index}"
            raise make_corruption_error(path, record.offset, problem)
        entries = self.log.entries
        previous_term = entries[-2].term if len(entries) > 1 else self.log.boundary.term
        if entry.term < previous_term:
            problem = f"entry {entry.index} has term {entry.term}, but the previous entry has {previous_term}"
            raise make_corruption_error(path, record.offset, problem)

    def _replay_position_record(self, path: Path, record: WalRecord, position: SnapshotMeta) -> None:
        """Replay a POSITION record, which says where the log ended before the current segment."""
        last_position = self.log.term_tracker.last_position
        if self.awaits_start_position:
            self.log.set_start_position(position)
        elif last_position != position:
            problem = (
                f"the log is at {position.index}@{position.term} here, but the previous segment ends at "
                f"{last_position.index}@{last_position.term}"
            )
            raise make_corruption_error(path, record.offset, problem)
        self.segments[-1].preceding_position = position


def scan_segments(files: FileSystem, directory: Path, owner: OwningNode | None) -> Iterator[SegmentScanner]:
    """Yield a scanner for each segment. The caller must read all its batches before requesting the next.

    All segments must have the cluster and node ids in ``owner`` or, if that is None, those of the first
    segment.
    """
    paths = require_consecutive_segments(directory, files.list_directory(directory))
    expected_batch_number: int | None = None
    for path in paths:
        data = files.read(path)
        header = decode_segment_header(data, path)
        owner = owner or header.owner
        check_owner(path, header.owner, owner)
        if expected_batch_number is not None and header.first_batch_number != expected_batch_number:
            problem = (
                f"begins with batch {header.first_batch_number}, but the previous segment "
                f"ends at {expected_batch_number - 1}"
            )
            raise make_corruption_error(path, 0, problem)
        scanner = SegmentScanner(path, data, header, is_last=path == paths[-1])
        yield scanner
        expected_batch_number = scanner.next_batch_number


def recover_wal(files: FileSystem, directory: Path, owner: OwningNode) -> WalRecoveryState:
    """Replay all segments in ``directory``, and return the recovered state.

    Raises ``FatalNodeError`` with exit code 65 for corruption, 73 or 74 if the disk fails, or 78 for another
    node's files or an unsupported format.
    """
    recovery = WalRecoveryState()
    gc_was_enabled = gc.isenabled()
    # Recovery creates no reference cycles, and the garbage collector would take a fifth of its run time.
    gc.disable()
    try:
        with translate_disk_errors(directory, "reading the log"):
            for scanner in scan_segments(files, directory, owner):
                recovery.replay_segment(scanner)
    finally:
        if gc_was_enabled:
            gc.enable()
    return recovery
