"""A model of a node's durable state. It stands in for the WAL, the snapshot files and their repair."""

from typing import NamedTuple

from raftkv.consensus.types import (
    MAX_NUMBER,
    NO_SNAPSHOT,
    NOTHING_LOST,
    DurableCommit,
    Entry,
    HardState,
    Index,
    LogEnd,
    Membership,
    SnapshotMeta,
    StorageWrite,
    Term,
)


class Disk(NamedTuple):
    """All that a node knows after a restart."""

    # The membership at the end of the snapshot.
    membership: Membership
    hard_state: HardState = HardState(Term(0), None)
    snapshot: SnapshotMeta = NO_SNAPSHOT
    # The entries after the snapshot.
    entries: tuple[Entry, ...] = ()
    # Where the log ended before a corruption, until it has caught up again.
    lost_log_end: LogEnd = NOTHING_LOST
    stored_commit: DurableCommit | None = None

    @property
    def log_end(self) -> LogEnd:
        return LogEnd.from_entry(self.entries[-1] if self.entries else self.snapshot)

    def with_snapshot(self, snapshot: SnapshotMeta, membership: Membership) -> Disk:
        """Return the disk with a newer snapshot. Later entries stay only if the log has its last entry."""
        if snapshot.index <= self.snapshot.index:
            return self
        entries: tuple[Entry, ...] = ()
        if LogEnd.from_entry(snapshot) in map(LogEnd.from_entry, self.entries):
            entries = self.entries[snapshot.index - self.snapshot.index :]
        return self._replace(membership=membership, snapshot=snapshot, entries=entries)

    def with_write(self, write: StorageWrite, snapshot_membership: Membership) -> Disk:
        """Return the disk after ``write``. ``snapshot_membership`` is for a snapshot that it installs."""
        disk = self._replace(hard_state=write.hard_state or self.hard_state)
        if write.boundary:
            disk = disk.with_snapshot(write.boundary, snapshot_membership)
        if write.entries:
            kept = [entry for entry in disk.entries if entry.index < write.entries[0].index]
            added = [entry for entry in write.entries if entry.index > disk.snapshot.index]
            disk = disk._replace(entries=(*kept, *added))
        if disk.log_end >= disk.lost_log_end:
            disk = disk._replace(lost_log_end=NOTHING_LOST)
        return disk

    def with_corruption(self, intact_count: int, *, is_end_known: bool) -> Disk:
        """Return what ``storage/repair.py`` makes of a log that is corrupt after ``intact_count`` entries."""
        term = self.hard_state.current_term
        old_end = self.log_end if is_end_known else LogEnd(term, Index(MAX_NUMBER))
        return self._replace(
            hard_state=HardState(Term(term + 1), None),
            entries=self.entries[:intact_count],
            lost_log_end=max(self.lost_log_end, old_end),
        )
