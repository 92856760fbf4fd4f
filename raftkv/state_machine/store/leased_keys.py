"""An index of the keys that are attached to each lease, in order. The store keeps it up to date.

A lease may have hundreds of thousands of keys, so nothing here visits all of them.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import itemgetter
from struct import Struct

from raftkv.state_machine.store.ordered import CopyOnWriteRows, OrderedRows

# This packs a lease id and a flag. False is the prefix of the lease's keys, and True sorts after them all.
_pack = Struct(">q?").pack
_KEY = itemgetter(1)


class LeasedKeyIndex:
    def __init__(self) -> None:
        # The number of keys of each lease that has any.
        self.counts: dict[int, int] = {}
        # The keys, ordered by lease and then by key.
        self._keys = OrderedRows()

    def iter_keys(self, lease: int, start: bytes = b"", end: bytes | None = None) -> Iterator[bytes]:
        """Returns the lease's keys from ``start`` to before ``end`` (None: no end).

        The index must not change during the iteration.
        """
        if lease not in self.counts:
            return iter(())
        prefix = _pack(lease, False)
        after = _pack(lease, True) if end is None else prefix + end
        return map(_KEY, self._keys.iter_ascending(prefix + start, after))

    def add(self, lease: int, key: bytes) -> None:
        self._keys.add(_pack(lease, False) + key, key)
        self.counts[lease] = self.counts.get(lease, 0) + 1

    def remove(self, lease: int, key: bytes) -> int:
        """Detaches ``key`` from ``lease``. Returns how many keys the lease has left."""
        self._keys.remove(_pack(lease, False) + key)
        left = self.counts[lease] = self.counts[lease] - 1
        if not left:
            del self.counts[lease]
        return left

    def create_draft(self) -> LeasedKeyIndex:
        """Returns a copy for changes that readers must not see yet: see ``CopyOnWriteRows``."""
        draft = LeasedKeyIndex()
        draft.counts, draft._keys = self.counts.copy(), CopyOnWriteRows(self._keys)
        return draft

    def publish_draft(self, draft: LeasedKeyIndex) -> None:
        self.counts = draft.counts
        self._keys.publish_draft(draft._keys)
