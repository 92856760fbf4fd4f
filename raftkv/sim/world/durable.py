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
    InvariantBroken,
    LogEnd,
    SnapshotMeta,
    Term,
    Write,
)
from raftkv.storage.snapshot import snapshot_name
from raftkv.storage.snapshot_files import SET_ASIDE_SUFFIX


@dataclass(slots=True)
class DurableState:
    """The durable state of a server's disk."""

    committed: list[Entry]  # by any node, from index 1; shared by all
    hard_state: HardState = HardState(Term(0), None)
    entries: list[Entry] = field(default_factory=list)  # from index 1, including those in snapshots
    incarnation: int = 0
    cluster_id: str = ""
    directory: str = ""  # its id, once a node has started from it
    unconfirmed: list[Write] = field(default_factory=list)  # the batch that is being written
    snapshots: set[str] = field(default_factory=set)  # file names
    covered: Index = Index(0)  # by the newest snapshot
    floor: Index = Index(0)  # of the last installed snapshot: older ones don't connect to the log
    dropped: Index = Index(0)  # log segments up to here may be removed
    has_installed: bool = False  # a snapshot from another node
    is_replaced: bool = False  # the disk, and not all nodes may know it
    lost: list[Entry] = field(default_factory=list)  # see ``replace_by`` and ``cut_by_repair``
    is_being_repaired: bool = False  # a start has met damage, and none has succeeded since
    lost_end: LogEnd = NOTHING_LOST  # of the last repair

    def copy(self) -> DurableState:
        return replace(self, entries=list(self.entries), snapshots=set(self.snapshots), unconfirmed=[])

    def replace_by(self, other: DurableState, *, lost: Sequence[Entry] = ()) -> None:
        """The disk is replaced by one with the state ``other``. ``lost`` entries still count as durable, as
        the node must not be able to vote without them.
        """
        own = other.copy()
        for each in fields(DurableState):
            setattr(self, each.name, getattr(own, each.name))
        self.is_replaced, self.lost = True, list(lost)

    def cut_by_repair(self, hard_state: HardState, entries: list[Entry], lost_end: LogEnd) -> None:
        """The disk has this now. The entries that it had still count as durable, as in ``replace_by``."""
        self.lost = max(self.lost, self.entries, self.committed[: self.covered], key=end_of)
        self.hard_state, self.entries, self.lost_end = hard_state, entries, lost_end
        self.unconfirmed, self.dropped = [], Index(0)

    @property
    def is_repairing(self) -> bool:
        return self.is_being_repaired or end_of(self.entries) < self.lost_end

    @property
    def is_blank(self) -> bool:
        """Whether no node has started from it yet."""
        return not self.incarnation

    def holds(self, position: SnapshotMeta | Entry) -> bool:
        index, term = position.index, position.term
        return len(self.entries) >= index and self.entries[index - 1].term == term

    def log_up_to(self, last: Entry) -> Sequence[Entry]:
        """The entries that count as durable when ``last`` is committed."""
        if self.covered >= last.index:
            return self.committed
        return self.entries if not self.lost or self.holds(last) else self.lost

    def confirm(self, writes: list[Write]) -> bool:
        """``writes`` are durable. Returns whether they replaced entries."""
        was_cut = False
        for write in writes:
            self.hard_state = write.hard_state or self.hard_state
            if write.boundary is not None:  # an installed snapshot; the log may continue after it
                if not self.holds(write.boundary):
                    self.entries = self.committed[: write.boundary.index]
                self.floor = max(self.floor, write.boundary.index)
                self.has_installed = True
            if write.entries:
                keep = write.entries[0].index - 1
                was_cut = was_cut or keep < len(self.entries)
                self.entries[keep:] = write.entries
        return was_cut

    def with_unconfirmed(self) -> DurableState:
        """The state if the batch that was being written is complete."""
        other = DurableState(self.committed, self.hard_state, list(self.entries), floor=self.floor)
        other.confirm(self.unconfirmed)
        return other

    def recovered(self, snapshot: SnapshotMeta | None) -> tuple[HardState, list[Entry]]:
        """What a start with ``snapshot`` must recover."""
        state, entries = self.hard_state, self.entries
        if snapshot is not None:
            if state.current_term < snapshot.term:
                state = HardState(snapshot.term, None)
            if not self.holds(snapshot):
                entries = self.committed[: snapshot.index]
        return state, entries

    def add_snapshot(self, meta: SnapshotMeta) -> None:
        self.snapshots.add(snapshot_name(meta))
        self.covered = max(self.covered, meta.index)

    def is_backed(self, write: Write) -> bool:
        """Whether the installed snapshot after which ``write`` begins the log is durable."""
        return write.boundary is None or write.boundary.index <= self.covered

    def check_kept(self, names: set[str], number: int = 2) -> None:
        """``names`` remain: among them the newest ``number`` snapshots, except damaged ones."""
        renamed = {name.removesuffix(SET_ASIDE_SUFFIX) for name in names}
        gone = set(sorted(self.snapshots)[-number:]) - renamed
        if gone:
            raise InvariantBroken(f"durability: {sorted(gone)} removed, of the newest {number} snapshots")
        self.snapshots = {name for name in names if name.endswith(".snap")}

    def remove_log_before(self, index: Index, *, waiting: Sequence[Write] = ()) -> None:
        """Check that a start needs no entry up to ``index``. Either of the newest two snapshots may be used,
        so the log after the older one must stay, unless that doesn't connect to the log. ``waiting`` are
        writes that may begin the log after an installed snapshot.
        """
        if any(each.boundary and each.boundary.index == index and self.is_backed(each) for each in waiting):
            self.floor = max(self.floor, index)
        newest = [index_of(name) for name in sorted(self.snapshots)[-2:]]
        needed = min((each for each in newest if each >= self.floor), default=Index(0))
        if index > needed:
            raise InvariantBroken(f"durability: the log is removed up to {index}, but needed from {needed}")
        self.dropped = max(self.dropped, index)

    def can_start(self, names: Sequence[str], damaged: Sequence[str]) -> bool:
        """Whether a start must succeed with the files ``names``, of which some are ``damaged``."""
        floor = max([self.floor, *(write.boundary.index for write in self.unconfirmed if write.boundary)])
        intact = [index_of(name) for name in names if name.endswith(".snap") and name not in damaged]
        log_is_intact = not any(name.endswith(".log") for name in damaged)
        log_is_whole = not (floor or self.dropped)
        return log_is_intact and (log_is_whole or any(index >= floor for index in intact))

    def start_interrupted(self, names: Sequence[str], damaged: Sequence[str]) -> None:
        """The start may have renamed damaged snapshots, and begun the log after the newest one."""
        self.snapshots.difference_update(damaged)
        self.floor = max([self.floor, *(index_of(name) for name in names if name.endswith(".snap"))])

    def check_start(self, names: Sequence[str], damaged: Sequence[str], used: SnapshotMeta | None) -> None:
        """A start must use the newest snapshot that isn't damaged."""
        newest = max((index_of(name) for name in self.snapshots if name not in damaged), default=0)
        if newest > (used.index if used else 0):
            raise InvariantBroken(f"durability: a start uses snapshot {used}, one at {newest} was durable")
        self.snapshots = {name for name in names if name.endswith(".snap")}
        self.is_being_repaired = False


@dataclass(frozen=True, slots=True)
class DiskCopy:
    files: Mapping[Path, bytes]
    durable: DurableState


def end_of(entries: Sequence[Entry]) -> LogEnd:
    return LogEnd.at(entries[-1]) if entries else NOTHING_LOST


def index_of(snapshot: str) -> Index:
    """The index in the name of a snapshot file."""
    return Index(int(snapshot.split("-")[1]))
