"""What each disk must contain, tracked independently of the files. The checks compare it with what nodes
promise, and with what they recover.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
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
from raftkv.storage.snapshot import snapshot_name
from raftkv.storage.snapshot_files import QUARANTINE_SUFFIX


@dataclass(slots=True)
class DurableState:
    """The durable state of a server's disk."""

    # All disks share this list of the entries that any node has committed, from index 1.
    committed: list[Entry]
    hard_state: HardState = HardState(Term(0), None)

    # The log begins at index 1 here, and includes the entries that are only in snapshots.
    entries: list[Entry] = field(default_factory=list)
    incarnation: int = 0
    cluster_id: str = ""

    # This is the id of the data directory, once a node has started from it.
    directory: str = ""

    # This batch is being written.
    unconfirmed: list[StorageWrite] = field(default_factory=list)

    # These are the names of the snapshot files.
    snapshots: set[str] = field(default_factory=set)

    # The newest snapshot covers the log up to this index.
    snapshot_index: Index = Index(0)

    # This is the index of the last installed snapshot. Older snapshots don't connect to the log.
    installed_index: Index = Index(0)

    # Log segments up to this index may have been removed.
    dropped_index: Index = Index(0)

    # The log and the snapshots up to this index were given up for lack of space.
    discarded_index: Index = Index(0)

    # No snapshot has replaced them yet, and no start has repaired that.
    lacks_snapshot: bool = False

    # The node has installed a snapshot from another node.
    has_installed_snapshot: bool = False

    # The disk was replaced, and some nodes may not know that.
    is_replaced: bool = False

    # These entries are gone, but still count as durable (see ``replace_with`` and ``record_repair``).
    lost_entries: list[Entry] = field(default_factory=list)

    # A start has found damage, and no start has succeeded since.
    is_being_repaired: bool = False

    # The log ended here before the last repair, as far as the node knows.
    lost_end: LogEnd = NOTHING_LOST

    def copy(self) -> DurableState:
        return replace(self, entries=list(self.entries), snapshots=set(self.snapshots), unconfirmed=[])

    def replace_with(self, other: DurableState, *, lost: Sequence[Entry] = ()) -> None:
        """Records that the disk is replaced by one with the state ``other``.

        ``lost`` entries still count as durable, as the node must not be able to vote without them.
        """
        own = other.copy()
        for each in fields(DurableState):
            setattr(self, each.name, getattr(own, each.name))
        self.is_replaced, self.lost_entries = True, list(lost)

    def record_repair(self, hard_state: HardState, entries: list[Entry], lost_end: LogEnd) -> None:
        """Records what a repair has left. The former entries still count as durable, as in ``replace_with``."""
        self.lost_entries = max(
            self.lost_entries, self.entries, self.committed[: self.snapshot_index], key=get_log_end
        )
        self.hard_state = hard_state
        self.entries = entries
        self.lost_end = lost_end
        self.unconfirmed, self.dropped_index = [], Index(0)

    @property
    def is_repairing(self) -> bool:
        return self.is_being_repaired or self.lacks_snapshot or get_log_end(self.entries) < self.lost_end

    @property
    def is_blank(self) -> bool:
        """Whether no node has started from the disk yet."""
        return not self.incarnation

    def has_entry(self, position: SnapshotMeta | Entry) -> bool:
        index = position.index
        term = position.term
        return len(self.entries) >= index and self.entries[index - 1].term == term

    def get_durable_entries(self, last: Entry) -> Sequence[Entry]:
        """Returns the entries that count as durable when ``last`` is committed."""
        if self.snapshot_index >= last.index:
            return self.committed
        return self.entries if not self.lost_entries or self.has_entry(last) else self.lost_entries

    def confirm_writes(self, writes: list[StorageWrite]) -> bool:
        """Records that ``writes`` are durable, and returns whether they replaced entries."""
        was_cut = False
        for write in writes:
            self.hard_state = write.hard_state or self.hard_state

            # A boundary stands for an installed snapshot. The log may continue after it.
            if write.boundary is not None:
                if not self.has_entry(write.boundary):
                    self.entries = self.committed[: write.boundary.index]
                self.installed_index = max(self.installed_index, write.boundary.index)
                self.has_installed_snapshot = True
            if write.entries and self.lacks_snapshot:
                raise InvariantViolation("durability: entries are written after a log that was discarded")
            if write.entries:
                keep = write.entries[0].index - 1
                was_cut = was_cut or keep < len(self.entries)
                self.entries[keep:] = write.entries
        return was_cut

    def with_unconfirmed_writes(self) -> DurableState:
        """Returns the state that the disk has if the batch that was being written is complete."""
        other = DurableState(
            self.committed, self.hard_state, list(self.entries), installed_index=self.installed_index
        )
        other.confirm_writes(self.unconfirmed)
        return other

    def predict_recovery(self, snapshot: SnapshotMeta | None) -> tuple[HardState, list[Entry]]:
        """Returns the hard state and the entries that a start with ``snapshot`` must recover."""
        state = self.hard_state
        entries = self.entries
        if snapshot is not None:
            if state.current_term < snapshot.term:
                state = HardState(snapshot.term, None)
            if not self.has_entry(snapshot):
                entries = self.committed[: snapshot.index]
        return state, entries

    def add_snapshot(self, meta: SnapshotMeta) -> None:
        self.snapshots.add(snapshot_name(meta))
        self.snapshot_index = max(self.snapshot_index, meta.index)
        self.lacks_snapshot &= meta.index < self.discarded_index

    def is_backed_by_snapshot(self, write: StorageWrite) -> bool:
        """Whether the installed snapshot after which ``write`` begins the log is durable."""
        return write.boundary is None or write.boundary.index <= self.snapshot_index

    def check_snapshots_retained(self, names: set[str], number: int = 2) -> None:
        """Checks that the remaining files ``names`` include the newest ``number`` snapshots.

        A damaged snapshot may have been renamed.
        """
        renamed = {name.removesuffix(QUARANTINE_SUFFIX) for name in names}
        gone = {
            name
            for name in sorted(self.snapshots)[-number:]
            if parse_snapshot_index(name) > self.discarded_index
        } - renamed
        if gone:
            raise InvariantViolation(f"durability: {sorted(gone)} removed, of the newest {number} snapshots")
        self.snapshots = {name for name in names if name.endswith(".snap")}

    def remove_log_before(self, index: Index, *, waiting: Sequence[StorageWrite] = ()) -> None:
        """Checks that a start needs no entry up to ``index``, and records their removal.

        Either of the newest two snapshots may be used, so the log after the older snapshot must stay, unless
        that snapshot doesn't connect to the log. ``waiting`` are writes that may begin the log after an
        installed snapshot.
        """
        if any(
            each.boundary and each.boundary.index == index and self.is_backed_by_snapshot(each)
            for each in waiting
        ):
            self.installed_index = max(self.installed_index, index)
        newest = [parse_snapshot_index(name) for name in sorted(self.snapshots)[-2:]]
        needed = min((each for each in newest if each >= self.installed_index), default=Index(0))
        if index > max(needed, self.discarded_index):
            raise InvariantViolation(
                f"durability: the log is removed up to {index}, but needed from {needed}"
            )
        self.dropped_index = max(self.dropped_index, index)

    def discard_log_before(self, index: Index) -> None:
        """Checks that the others have committed beyond this log, and records that it is given up."""
        if len(self.committed) <= len(self.entries) and self.has_entry(self.committed[-1]):
            raise InvariantViolation("durability: a log is discarded, although the majority may count on it")
        self.discarded_index = index
        self.lacks_snapshot = True
        self.installed_index, self.dropped_index = (
            max(self.installed_index, index),
            max(self.dropped_index, index),
        )

    def can_start(self, names: Sequence[str], damaged: Sequence[str]) -> bool:
        """Whether a start must succeed with the files ``names``, of which some are ``damaged``."""
        floor = max(
            [self.installed_index, *(write.boundary.index for write in self.unconfirmed if write.boundary)]
        )
        intact = [
            parse_snapshot_index(name) for name in names if name.endswith(".snap") and name not in damaged
        ]
        log_is_intact = not any(name.endswith(".log") for name in damaged)
        log_is_whole = not (floor or self.dropped_index)
        return log_is_intact and (log_is_whole or any(index >= floor for index in intact))

    def record_interrupted_startup(self, names: Sequence[str], damaged: Sequence[str]) -> None:
        """Records an interrupted start.

        It may have renamed damaged snapshots, and begun the log after the newest snapshot.
        """
        self.snapshots.difference_update(damaged)
        self.installed_index = max(
            [self.installed_index, *(parse_snapshot_index(name) for name in names if name.endswith(".snap"))]
        )

    def check_startup_snapshot(
        self, names: Sequence[str], damaged: Sequence[str], used: SnapshotMeta | None
    ) -> None:
        """Checks that a start has used the newest snapshot that isn't damaged."""
        newest = max(
            (parse_snapshot_index(name) for name in self.snapshots if name not in damaged), default=0
        )
        if newest > max(used.index if used else 0, self.discarded_index):
            raise InvariantViolation(f"durability: a start uses snapshot {used}, one at {newest} was durable")
        self.snapshots = {name for name in names if name.endswith(".snap")}
        self.is_being_repaired = self.lacks_snapshot = False


@dataclass(frozen=True, slots=True)
class DiskCopy:
    files: Mapping[Path, bytes]
    durable: DurableState


def get_log_end(entries: Sequence[Entry]) -> LogEnd:
    return LogEnd.from_entry(entries[-1]) if entries else NOTHING_LOST


def parse_snapshot_index(snapshot: str) -> Index:
    """Returns the index in the name of a snapshot file."""
    return Index(int(snapshot.split("-")[1]))
