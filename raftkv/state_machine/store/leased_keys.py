"""An index from each lease to its attached keys, maintained by the store.

A lease may have hundreds of thousands of keys, so no operation except iteration visits them all.
"""

from collections.abc import Iterator
from operator import itemgetter
from struct import Struct

from raftkv.state_machine.store.ordered import CopyOnWriteRows, OrderedRows

# Packs (lease id, ``_START`` or ``_END``). The start bound is the prefix of the lease's index keys, and the
# end bound sorts after all of them.
_pack_index_bound = Struct(">q?").pack
_START = False
_END = True
# Extracts the attached key from an (index key, attached key) pair.
_get_attached_key = itemgetter(1)


class LeasedKeyIndex:
    """The keys that are attached to each lease, in key order."""

    def __init__(self) -> None:
        # The number of keys per lease. Leases without keys are omitted.
        self.key_counts: dict[int, int] = {}
        # A sorted map from index keys (the lease's prefix, followed by an attached key) to the attached keys.
        self._keys = OrderedRows()

    def iter_keys(self, lease: int, start: bytes = b"", end: bytes | None = None) -> Iterator[bytes]:
        """Iterate over the lease's keys with ``start <= key < end``. An ``end`` of None is unbounded.

        The index must not change during the iteration.
        """
        if lease not in self.key_counts:
            return iter(())
        prefix = _pack_index_bound(lease, _START)
        index_end = _pack_index_bound(lease, _END) if end is None else prefix + end
        return map(_get_attached_key, self._keys.iter_ascending(prefix + start, index_end))

    def get_first_key(self, lease: int) -> bytes:
        """Return the smallest key of a lease that has keys."""
        return next(self.iter_keys(lease))

    def add(self, lease: int, key: bytes) -> None:
        self._keys.add(_pack_index_bound(lease, _START) + key, key)
        self.key_counts[lease] = self.key_counts.get(lease, 0) + 1

    def remove(self, lease: int, key: bytes) -> int:
        """Detach ``key`` from ``lease``, and return the lease's remaining number of keys."""
        self._keys.remove(_pack_index_bound(lease, _START) + key)
        remaining = self.key_counts[lease] = self.key_counts[lease] - 1
        if not remaining:
            del self.key_counts[lease]
        return remaining

    def create_draft(self) -> LeasedKeyIndex:
        """Return a copy for staging changes that readers must not see yet (see ``CopyOnWriteRows``)."""
        draft = LeasedKeyIndex()
        draft.key_counts = self.key_counts.copy()
        draft._keys = CopyOnWriteRows(self._keys)
        return draft

    def publish_draft(self, draft: LeasedKeyIndex) -> None:
        """Make the changes in ``draft`` visible. The draft must not be used afterward."""
        self.key_counts = draft.key_counts
        self._keys.publish_draft(draft._keys)
