"""How a key range has changed since a revision, and a cache through which a listing's pages share that.

Each page of a listing is a separate request. Without the cache, each would process all changes since the
first page again.

The cache is local to a node, so the state machine's results and costs must never depend on it. It is derived
from the change history alone, and refers to the history's keys and rows instead of copying them. It knows no
users: a reader may get the changes of a wider range, and must stay within its own.

A session per listing wouldn't do: etcd's API has no cursor to name it, and a client may continue at another
node.
"""

from raftkv.state_machine.store.ordered import OrderedRows

# A placeholder row for a key that didn't exist at the revision.
ABSENT = b""

# The cache's size limit on a node with enough memory.
MAX_CACHE_BYTES = 32 << 20
# The cache is searched linearly.
MAX_CACHED_RANGES = 64

# The memory of an empty ``RangeChanges``, and of each key in one of its maps.
_RANGE_OVERHEAD_BYTES = 2 << 10
_KEY_OVERHEAD_BYTES = 64


class RangeChanges:
    """The net changes to the keys with ``start <= key < end`` since ``revision``.

    An ``end`` of None is unbounded.
    """

    def __init__(self, revision: int, start: bytes, end: bytes | None) -> None:
        self.revision = revision
        self.start = start
        self.end = end
        # The position in the history, which advances from ``revision``: the last fully processed revision,
        # and the number of processed changes in the next revision.
        self.processed_revision = revision
        self.next_revision_offset = 0
        # For each key that has changed since ``revision``, its row at that revision, or ``ABSENT``.
        self.old_rows = OrderedRows()
        # Sorted sets of the keys that exist now but didn't at ``revision``, and the reverse.
        self._created_keys = OrderedRows()
        self._deleted_keys = OrderedRows()

    @property
    def size_bytes(self) -> int:
        """The estimated memory usage, excluding the keys and rows, which belong to the history."""
        key_count = len(self.old_rows) + len(self._created_keys) + len(self._deleted_keys)
        bounds_bytes = len(self.start) + len(self.end or b"")
        return _RANGE_OVERHEAD_BYTES + bounds_bytes + _KEY_OVERHEAD_BYTES * key_count

    def covers(self, start: bytes, end: bytes | None) -> bool:
        """Return whether ``[start, end)`` lies within this range."""
        return self.start <= start and (self.end is None or (end is not None and end <= self.end))

    def record(self, key: bytes, old_row: bytes | None, new_row: bytes | None) -> None:
        """Record the next change within the range. A row is None if the key doesn't exist."""
        # Only a key's first change has its row at ``revision``. ``find_bucket`` returns the dict that would
        # contain the key.
        is_first_change = key not in self.old_rows.find_bucket(key)
        if is_first_change:
            self.old_rows.add(key, ABSENT if old_row is None else old_row)
        # A creation and a deletion of the same key cancel out. A first change has nothing to cancel.
        if old_row is None and (is_first_change or self._deleted_keys.remove(key) is None):
            self._created_keys.add(key, b"")
        if new_row is None and (is_first_change or self._created_keys.remove(key) is None):
            self._deleted_keys.add(key, b"")

    def count_added_keys(self, start: bytes, end: bytes | None) -> int:
        """Return how many more keys a part of the range has now than at ``revision``. May be negative."""
        return self._created_keys.count(start, end) - self._deleted_keys.count(start, end)


class RangeChangesCache:
    """The ``RangeChanges`` of recent reads. A reader can keep using one that has been removed."""

    def __init__(self) -> None:
        # Least recently used first.
        self._ranges: list[RangeChanges] = []

    def __len__(self) -> int:
        return len(self._ranges)

    @property
    def size_bytes(self) -> int:
        return sum(changes.size_bytes for changes in self._ranges)

    def get_or_create(self, revision: int, start: bytes, end: bytes | None) -> RangeChanges:
        """Return the changes since ``revision`` to a range that includes ``[start, end)``.

        A wider range is accepted because, in etcd's API, each page requests only the rest of the range.
        """
        for changes in reversed(self._ranges):
            if changes.revision == revision and changes.covers(start, end):
                self._ranges.remove(changes)
                break
        else:
            changes = RangeChanges(revision, start, end)
        self._ranges.append(changes)
        return changes

    def evict(self, max_bytes: float) -> None:
        """Remove the least recently used ranges until the rest fit in ``max_bytes``."""
        del self._ranges[:-MAX_CACHED_RANGES]
        size_bytes = self.size_bytes
        while size_bytes > max_bytes:
            size_bytes -= self._ranges.pop(0).size_bytes

    def discard_before(self, revision: int) -> None:
        """Remove the ranges of all revisions before ``revision``."""
        self._ranges = [changes for changes in self._ranges if changes.revision >= revision]

    def clear(self) -> None:
        self._ranges.clear()
