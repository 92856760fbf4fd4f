"""A fake disk for consensus tests, with durable state and a queue of pending writes."""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from raftkv.consensus import Envelope
from raftkv.consensus.types import (
    NO_SNAPSHOT,
    Entry,
    EntryKind,
    HardState,
    Index,
    SnapshotMeta,
    StorageWrite,
    StorageWriteId,
    Term,
)


def entry(index: int, term: int, data: bytes = b"") -> Entry:
    return Entry(Index(index), Term(term), EntryKind.BATCH, 0, data)


def entries(*terms: int, first: int = 1) -> list[Entry]:
    """Build a log whose entries have these terms, as in the Raft paper's figures."""
    return [entry(first + i, term) for i, term in enumerate(terms)]


@dataclass
class FakeDisk:
    """One server's durable state and its pending writes, oldest first.

    A snapshot is represented by the list of entries that it covers. The log always starts at index 1: if it
    was reset to a snapshot, it starts with that snapshot's entries.
    """

    hard_state: HardState = HardState(Term(0), None)
    log: list[Entry] = field(default_factory=list)
    snapshot: list[Entry] = field(default_factory=list)  # the latest snapshot
    slow: bool = False
    queue: deque[tuple[StorageWrite | None, tuple[Envelope, ...], StorageWriteId]] = field(
        default_factory=deque
    )

    def complete_write(self) -> None:
        """Make the oldest write durable."""
        write, _, _ = self.queue.popleft()
        if write is not None:
            self.hard_state = write.hard_state or self.hard_state
            if write.boundary is not None:
                index = write.boundary.index
                assert len(self.snapshot) >= index, "a log that begins after a snapshot that isn't durable"
                self.log[:] = self.snapshot[:index]
            if write.entries:
                first = write.entries[0].index
                assert first <= len(self.log) + 1, f"a write from {first} leaves a gap after {len(self.log)}"
                self.log[first - 1 :] = write.entries
                assert [stored.index for stored in self.log[first - 1 :]] == list(
                    range(first, len(self.log) + 1)
                )

    @property
    def entries(self) -> list[Entry]:
        """The entries recovered at startup: the log, or the snapshot if the log lacks its last entry."""
        covered = len(self.snapshot)
        has_end = covered == 0 or (len(self.log) >= covered and self.log[covered - 1] == self.snapshot[-1])
        return self.log if has_end else self.snapshot

    @property
    def boundary(self) -> SnapshotMeta:
        return make_snapshot_meta(self.snapshot)


def make_snapshot_meta(covered: Sequence[Entry]) -> SnapshotMeta:
    """Return the metadata of a snapshot that covers these entries."""
    return SnapshotMeta(covered[-1].index, covered[-1].term, covered[-1].time_ms) if covered else NO_SNAPSHOT
