"""A model of what each node's disk must contain, tracked independently of the simulated files.

The safety checks compare this model with what a node reports to its peers, and with what it recovers at
startup. The methods that record an event raise ``InvariantViolation`` if that event is unsafe.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path

from raftkv.consensus.types import (
    NOTHING_LOST,
    Entry,
    HardState,
    Index,
    InvariantViolation,
    LogEnd,
    SnapshotMeta,
    StorageWrite,
    Term,
)
from raftkv.storage.snapshot import snapshot_file_name
from raftkv.storage.snapshot_files import QUARANTINE_SUFFIX

# A node keeps its newest snapshot, and the previous one as a fallback.
_RETAINED_SNAPSHOT_COUNT = 2
_EMPTY_LOG_END = LogEnd(Term(0), Index(0))


@dataclass(slots=True)
class ExpectedDiskState:
    """The expected durable state of one node's disk."""

    # The entries that any node has committed, from index 1. All disks share this list.
    committed_entries: list[Entry]
    hard_state: HardState = HardState(Term(0), None)

    # The whole log from index 1, including entries that now exist only in snapshots.
    entries: list[Entry] = field(default_factory=list)
    # The node's start counter at its last successful startup from this disk, or 0 if there was none.
    incarnation: int = 0
    cluster_id: str = ""

    # Empty until a node has started from this disk.
    directory_id: str = ""

    # Writes that aren't durable yet, and may or may not survive a crash.
    in_flight_writes: list[StorageWrite] = field(default_factory=list)

    # -- snapshots and compaction --------------------------------------------------------------------------

    # Sorting these file names puts the oldest snapshot first.
    snapshot_names: set[str] = field(default_factory=set)
    # The newest snapshot covers the log up to this index.
    newest_snapshot_index: Index = Index(0)
    # Whether the node has installed a snapshot from another node.
    has_installed_snapshot: bool = False
    # Recovery can't use a snapshot below this index. For example, after installing a snapshot at 500, the log
    # continues at 501, so a gap separates it from older snapshots. Discarding the log has the same effect.
    min_recovery_index: Index = Index(0)
    # Log segments up to this index may be gone, because they were compacted or discarded.
    removed_through_index: Index = Index(0)

    # -- running out of disk space -------------------------------------------------------------------------

    # The log and snapshots up to this index were discarded to free space, with no snapshot to replace them.
    discarded_through_index: Index = Index(0)
    # True from a discard until a new snapshot covers the discarded entries, or a startup succeeds.
    is_log_discarded: bool = False

    # -- disk replacement and corruption -------------------------------------------------------------------

    # Whether the disk was replaced. Other nodes may not have noticed.
    is_replaced: bool = False
    # The log from before a disk replacement or repair, whose entries still count towards a majority.
    lost_entries: list[Entry] = field(default_factory=list)
    # Set when a startup has to repair corrupt or missing data, and cleared when a startup succeeds.
    needs_startup_repair: bool = False
    # Where the log ended before the last repair, as far as the node knows.
    log_end_before_repair: LogEnd = NOTHING_LOST

    def copy(self) -> ExpectedDiskState:
        return replace(
            self, entries=list(self.entries), snapshot_names=set(self.snapshot_names), in_flight_writes=[]
        )

    def record_disk_replacement(
        self, other: ExpectedDiskState, *, lost_entries: Sequence[Entry] = ()
    ) -> None:
        """Record that the disk was replaced by a disk with the state ``other``.

        ``lost_entries`` is the old disk's log, which still counts towards a majority. That is safe because
        the node must not vote until it has those entries again, so it can't help elect a leader that lacks
        them.
        """
        replacement = other.copy()
        for state_field in fields(ExpectedDiskState):
            setattr(self, state_field.name, getattr(replacement, state_field.name))
        self.is_replaced = True
        self.lost_entries = list(lost_entries)

    def record_repair(
        self, hard_state: HardState, entries: list[Entry], log_end_before_repair: LogEnd
    ) -> None:
        """Record the state after a repair. Lost entries still count as durable, as with a replaced disk."""
        # Remember the most up-to-date log that the disk has had.
        self.lost_entries = max(
            self.lost_entries,
            self.entries,
            self.committed_entries[: self.newest_snapshot_index],
            key=get_log_end,
        )
        self.hard_state = hard_state
        self.entries = entries
        self.log_end_before_repair = log_end_before_repair
        self.in_flight_writes = []
        self.removed_through_index = Index(0)

    @property
    def is_repairing(self) -> bool:
        """Whether a repair is in progress, or the node has yet to regain the data that it lost."""
        return (
            self.needs_startup_repair
            or self.is_log_discarded
            or get_log_end(self.entries) < self.log_end_before_repair
        )

    @property
    def is_blank(self) -> bool:
        """Whether no node has started from the disk yet."""
        return not self.incarnation

    def has_entry(self, entry: SnapshotMeta | Entry) -> bool:
        return len(self.entries) >= entry.index and self.entries[entry.index - 1].term == entry.term

    def get_log_for_majority_check(self, last_committed: Entry) -> Sequence[Entry]:
        """Return the log that counts for this disk when checking that a majority has all commits."""
        if self.newest_snapshot_index >= last_committed.index:
            return self.committed_entries
        if self.lost_entries and not self.has_entry(last_committed):
            return self.lost_entries
        return self.entries

    def record_durable_writes(self, writes: list[StorageWrite]) -> bool:
        """Record that ``writes`` are durable, and return whether they overwrote existing entries."""
        was_truncated = False
        for write in writes:
            self.hard_state = write.hard_state or self.hard_state

            if (installed_snapshot := write.boundary) is not None:
                # The existing log survives if it contains the snapshot's last entry.
                if not self.has_entry(installed_snapshot):
                    self.entries = self.committed_entries[: installed_snapshot.index]
                self.min_recovery_index = max(self.min_recovery_index, installed_snapshot.index)
                self.has_installed_snapshot = True
            if write.entries and self.is_log_discarded:
                raise InvariantViolation("durability: entries are written after a log that was discarded")
            if write.entries:
                retained_count = write.entries[0].index - 1
                was_truncated = was_truncated or retained_count < len(self.entries)
                self.entries[retained_count:] = write.entries
        return was_truncated

    def with_in_flight_writes(self) -> ExpectedDiskState:
        """Return the state that the disk would have if all in-flight writes had completed."""
        state = ExpectedDiskState(
            self.committed_entries,
            self.hard_state,
            list(self.entries),
            min_recovery_index=self.min_recovery_index,
        )
        state.record_durable_writes(self.in_flight_writes)
        return state

    def predict_recovery(self, snapshot: SnapshotMeta | None) -> tuple[HardState, list[Entry]]:
        """Return the hard state and entries that a node must recover when it starts from ``snapshot``."""
        hard_state = self.hard_state
        entries = self.entries
        if snapshot is not None:
            if hard_state.current_term < snapshot.term:
                hard_state = HardState(snapshot.term, None)
            if not self.has_entry(snapshot):
                entries = self.committed_entries[: snapshot.index]
        return hard_state, entries

    def record_snapshot(self, meta: SnapshotMeta) -> None:
        self.snapshot_names.add(snapshot_file_name(meta))
        self.newest_snapshot_index = max(self.newest_snapshot_index, meta.index)
        if meta.index >= self.discarded_through_index:
            self.is_log_discarded = False

    def is_backed_by_snapshot(self, write: StorageWrite) -> bool:
        """Return whether the snapshot that ``write`` installs, if any, is covered by a durable snapshot."""
        return write.boundary is None or write.boundary.index <= self.newest_snapshot_index

    def record_snapshot_pruning(
        self, file_names: set[str], required_count: int = _RETAINED_SNAPSHOT_COUNT
    ) -> None:
        """Record that only ``file_names`` remain, which must include the newest ``required_count`` snapshots.

        Snapshots that were discarded to free space are exempt. A corrupt snapshot that was quarantined
        (renamed) still counts as retained.
        """
        original_names = {name.removesuffix(QUARANTINE_SUFFIX) for name in file_names}
        newest_names = sorted(self.snapshot_names)[-required_count:]
        required_names = {
            name for name in newest_names if parse_snapshot_index(name) > self.discarded_through_index
        }
        missing = required_names - original_names
        if missing:
            raise InvariantViolation(
                f"durability: {sorted(missing)} removed, of the newest {required_count} snapshots"
            )
        self.snapshot_names = set(_select_snapshot_files(file_names))

    def record_log_compaction(self, index: Index, *, queued_writes: Sequence[StorageWrite] = ()) -> None:
        """Record that the entries up to and including ``index`` are removed. Recovery must not need them.

        With snapshots at 100 and 200, only the entries up to 100 may go, because recovery falls back to the
        older snapshot if the newer one is corrupt. That doesn't apply if a gap separates the older snapshot
        from the log, or if one of the ``queued_writes`` is about to install a snapshot at ``index``.
        """
        is_installing_snapshot = any(
            write.boundary and write.boundary.index == index and self.is_backed_by_snapshot(write)
            for write in queued_writes
        )
        if is_installing_snapshot:
            self.min_recovery_index = max(self.min_recovery_index, index)
        recovery_start_index = self._oldest_usable_snapshot_index
        if index > max(recovery_start_index, self.discarded_through_index):
            raise InvariantViolation(
                f"durability: the log is removed up to {index}, but needed from {recovery_start_index}"
            )
        self.removed_through_index = max(self.removed_through_index, index)

    @property
    def _oldest_usable_snapshot_index(self) -> Index:
        """The index of the oldest snapshot that recovery may start from, or 0 if there is none.

        Recovery may use either of the two newest snapshots, unless a gap separates it from the log.
        """
        newest_names = sorted(self.snapshot_names)[-_RETAINED_SNAPSHOT_COUNT:]
        newest_indexes = [parse_snapshot_index(name) for name in newest_names]
        return min((index for index in newest_indexes if index >= self.min_recovery_index), default=Index(0))

    def record_log_discard(self, index: Index) -> None:
        """Record that the log up to and including ``index`` is discarded for lack of disk space.

        That is safe only if the newest committed entry isn't in this log, which shows that a majority has the
        committed entries without this node.
        """
        if len(self.committed_entries) <= len(self.entries) and self.has_entry(self.committed_entries[-1]):
            raise InvariantViolation("durability: a log is discarded, although the majority may count on it")
        self.discarded_through_index = index
        self.is_log_discarded = True
        self.min_recovery_index = max(self.min_recovery_index, index)
        self.removed_through_index = max(self.removed_through_index, index)

    def can_start_without_repair(self, file_names: Sequence[str], corrupt_files: Sequence[str]) -> bool:
        """Return whether the files that aren't corrupt suffice for a startup without a repair."""
        installing_indexes = [write.boundary.index for write in self.in_flight_writes if write.boundary]
        min_snapshot_index = max([self.min_recovery_index, *installing_indexes])
        intact_snapshot_indexes = [
            parse_snapshot_index(name)
            for name in _select_snapshot_files(file_names)
            if name not in corrupt_files
        ]
        log_is_intact = not any(name.endswith(".log") for name in corrupt_files)
        log_starts_at_first_entry = min_snapshot_index == 0 and self.removed_through_index == 0
        has_usable_snapshot = any(index >= min_snapshot_index for index in intact_snapshot_indexes)
        return log_is_intact and (log_starts_at_first_entry or has_usable_snapshot)

    def record_interrupted_startup(self, file_names: Sequence[str], corrupt_files: Sequence[str]) -> None:
        """Record the possible effects of an interrupted startup.

        It may have quarantined corrupt snapshots, and dropped the log up to the newest snapshot.
        """
        self.snapshot_names.difference_update(corrupt_files)
        snapshot_indexes = [parse_snapshot_index(name) for name in _select_snapshot_files(file_names)]
        self.min_recovery_index = max([self.min_recovery_index, *snapshot_indexes])

    def record_successful_startup(
        self, file_names: Sequence[str], corrupt_files: Sequence[str], used_snapshot: SnapshotMeta | None
    ) -> None:
        """Check that startup used the newest intact snapshot, and record that startup succeeded."""
        newest_index = max(
            (parse_snapshot_index(name) for name in self.snapshot_names if name not in corrupt_files),
            default=0,
        )
        used_index = used_snapshot.index if used_snapshot else 0
        was_newest_discarded = newest_index <= self.discarded_through_index
        if used_index < newest_index and not was_newest_discarded:
            raise InvariantViolation(
                f"durability: startup uses snapshot {used_snapshot}, but one at {newest_index} was durable"
            )
        self.snapshot_names = set(_select_snapshot_files(file_names))
        self.needs_startup_repair = False
        self.is_log_discarded = False


@dataclass(frozen=True, slots=True)
class DiskCopy:
    """A copy of a disk's files, together with the matching model state."""

    files: Mapping[Path, bytes]
    expected_disk: ExpectedDiskState


def get_log_end(entries: Sequence[Entry]) -> LogEnd:
    return LogEnd.from_entry(entries[-1]) if entries else _EMPTY_LOG_END


def _select_snapshot_files(file_names: Iterable[str]) -> list[str]:
    return [name for name in file_names if name.endswith(".snap")]


def parse_snapshot_index(file_name: str) -> Index:
    """Return the log index in a file name of the form ``snapshot-INDEX-TERM.snap``."""
    return Index(int(file_name.split("-")[1]))
