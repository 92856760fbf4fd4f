"""The changes that wait in memory for the archive's next flush, and which of them to drop if they can't.

Not all load can be delayed: it may come through another node, or be admitted already, or have no size, like a
request that dequeues large jobs. So a full buffer drops the changes that eviction would remove first.
"""

from collections import Counter
from collections.abc import Callable, Sequence

from raftkv.archive.range_gaps import gap_bounds_for_key, merge_gaps, prefix_range
from raftkv.archive.records import (
    ArchiveEvent,
    ChangeEvent,
    DroppedChangesEvent,
    KeyGap,
    RangeGap,
    is_leased_change,
)
from raftkv.state_machine.store.history import Change
from raftkv.state_machine.store.row import FIRST_CLIENT_KEY
from raftkv.state_machine.store.store import Store

# Memory used by a pending change, excluding its key and value.
CHANGE_OVERHEAD_BYTES = 200
# Takes the place of a dropped change, so that the others keep their positions. The file skips internal keys.
_DROPPED: Change = (0, b"", None, None)
# Each dropped key needs a gap of its own, so only keys with at least this much to free are dropped.
_MIN_DROPPED_KEY_BYTES = 8 << 10


class ChangeBuffer:
    """The events since the last flush."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.events: list[ArchiveEvent] = []
        self.size_bytes = 0
        # ``size_bytes`` minus the memory that the store has freed since its peak.
        self.memory_growth_bytes = 0
        self._peak_store_bytes = self._store_memory_bytes

    @property
    def _store_memory_bytes(self) -> int:
        """The store's memory usage, with the same overhead per key as a buffered change has."""
        return self._store.size_bytes + CHANGE_OVERHEAD_BYTES * len(self._store)

    def add_changes(self, changes: list[Change], history_ms: int, cluster_ms: int, user: str) -> None:
        size_bytes = _measure(changes)
        self.events.append(ChangeEvent(changes, history_ms, cluster_ms, user, size_bytes))
        self.size_bytes += size_bytes
        # NB: a deleted row only moves from the store to the buffer. Deleting 100 MiB of keys buffers 100 MiB
        # and frees as much, so memory doesn't grow. If we didn't subtract the freed bytes, a large deletion
        # would exceed the limit, and drop the pending changes, on all members at once.
        store_bytes = self._store_memory_bytes
        self._peak_store_bytes = max(self._peak_store_bytes, store_bytes)
        self.memory_growth_bytes = self.size_bytes - (self._peak_store_bytes - store_bytes)

    def reset_store_peak(self) -> None:
        """Give no credit for the memory that the store has freed so far."""
        self._peak_store_bytes = self._store_memory_bytes

    def drop_all_changes(self) -> None:
        """Drop the key changes, but no other events. The caller must record the skipped revisions."""
        self.events = [event for event in self.events if type(event) is not ChangeEvent]
        self.size_bytes = self.memory_growth_bytes = 0

    def drop_range(self, start: bytes, end: bytes) -> None:
        dropped = self._drop(lambda change: start <= change[1] < end)
        if dropped:
            gap = RangeGap(start, end, *max(dropped.values()), is_leased_only=False)
            self.events.append(DroppedChangesEvent(range_gaps=[gap]))

    def drop_low_priority_changes(self, prefixes: tuple[bytes, ...]) -> None:
        """Drop the changes of leased keys, and of keys under ``prefixes``."""
        self._drop(lambda change: change[1] < FIRST_CLIENT_KEY)
        by_prefix = self._drop(lambda change: change[1].startswith(prefixes))
        gaps = [
            RangeGap(*prefix_range(prefix), *max(last_changes), is_leased_only=False)
            for prefix in prefixes
            if (last_changes := [last for key, last in by_prefix.items() if key.startswith(prefix)])
        ]
        leased = self._drop(lambda change: is_leased_change(change[2], change[3]))
        gaps += [
            RangeGap(*gap_bounds_for_key(key), *last, is_leased_only=True) for key, last in leased.items()
        ]
        if gaps:
            self.events.append(DroppedChangesEvent(range_gaps=merge_gaps((), gaps)))

    def drop_busiest_keys(self, excess_bytes: float) -> bool:
        """Free ``excess_bytes`` by dropping the changes of a few keys. Return False if that isn't enough."""
        sizes: Counter[bytes] = Counter()
        for event in self.events:
            if type(event) is ChangeEvent:
                for change in event.changes:
                    if change is not _DROPPED:
                        sizes[change[1]] += len(change[1]) + len(change[2] or b"") + CHANGE_OVERHEAD_BYTES
        keys = set()
        for key, size_bytes in sizes.most_common():
            if excess_bytes > 0 and size_bytes >= _MIN_DROPPED_KEY_BYTES:
                keys.add(key)
                excess_bytes -= size_bytes
        if excess_bytes > 0:
            return False
        if dropped := self._drop(lambda change: change[1] in keys):
            gaps = [KeyGap(key, revision, is_purged=False) for key, (revision, _) in dropped.items()]
            _, history_ms = max(dropped.values())
            self.events.append(DroppedChangesEvent(key_gaps=gaps, history_ms=history_ms))
        return True

    def _drop(self, should_drop: Callable[[Change], bool]) -> dict[bytes, tuple[int, int]]:
        """Drop some changes. Return the revision and history time of each key's last dropped change."""
        last_dropped: dict[bytes, tuple[int, int]] = {}
        events: list[ArchiveEvent] = []
        for event in self.events:
            if type(event) is not ChangeEvent:
                events.append(event)
                continue
            kept = [
                _DROPPED if change is _DROPPED or should_drop(change) else change for change in event.changes
            ]
            dropped = [
                change for change, other in zip(event.changes, kept, strict=True) if change is not other
            ]
            last_dropped.update((key, (revision, event.history_ms)) for revision, key, _, _ in dropped)
            freed_bytes = _measure(dropped)
            self.size_bytes -= freed_bytes
            self.memory_growth_bytes -= freed_bytes
            if event.size_bytes > freed_bytes:
                events.append(event._replace(changes=kept, size_bytes=event.size_bytes - freed_bytes))
        self.events = events
        return last_dropped


def _measure(changes: Sequence[Change]) -> int:
    return sum([len(key) + len(old or b"") + CHANGE_OVERHEAD_BYTES for _revision, key, old, _new in changes])
