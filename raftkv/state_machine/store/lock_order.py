"""The entries of each lock (``locks.py``) in the order of their creation. The store keeps it up to date, so
that finding the holder of a lock, or the entry before a waiter's, doesn't depend on the number of waiters.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from struct import Struct

from raftkv.state_machine.store.ordered import CopyOnWriteRows, OrderedRows
from raftkv.state_machine.store.row import unpack_header

# A revision is packed big-endian, so that the bytes sort like the numbers.
_pack = Struct(">Q").pack


class LockOrderIndex:
    """An index of lock entries. A ``prefix`` is the start of a lock's keys, up to the NUL after its name."""

    def __init__(self) -> None:
        # The keys, ordered by prefix, create revision and key.
        self._keys = OrderedRows()
        # The size of the entries of each prefix.
        self._size_bytes: dict[bytes, int] = {}

    def on_row_replaced(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        """Records that the row of a reserved key was replaced.

        A row is None if there is none, or if it has no lease and so isn't a lock entry.
        """
        prefix = key[: key.find(b"\0", 1) + 1]
        size_bytes = self._size_bytes.pop(prefix, 0)
        if old is not None:
            self._keys.remove(prefix + _pack(unpack_header(old)[0]) + key)
            size_bytes -= len(key) + len(old)
        if new is not None:
            self._keys.add(prefix + _pack(unpack_header(new)[0]) + key, key)
            size_bytes += len(key) + len(new)
        if size_bytes:
            self._size_bytes[prefix] = size_bytes

    def create_draft(self) -> LockOrderIndex:
        """Returns a copy for changes that readers must not see yet: see ``CopyOnWriteRows``."""
        draft = LockOrderIndex()
        draft._keys, draft._size_bytes = CopyOnWriteRows(self._keys), self._size_bytes.copy()
        return draft

    def publish_draft(self, draft: LockOrderIndex) -> None:
        self._keys.publish_draft(draft._keys)
        self._size_bytes = draft._size_bytes

    def count(self, prefix: bytes) -> int:
        return self._keys.count(prefix, prefix + b"\xff")

    def size_bytes(self, prefix: bytes) -> int:
        """Returns the size of the keys and rows of a lock's entries."""
        return self._size_bytes.get(prefix, 0)

    def keys_since(self, prefix: bytes, revision: int) -> Iterator[bytes]:
        """The keys that were created at ``revision`` or later, in order. Nothing may change meanwhile."""
        return _iter_keys_with_prefix(prefix, self._keys.iter_ascending(prefix + _pack(revision)))

    def keys_before(self, prefix: bytes, revision: int) -> Iterator[bytes]:
        """The keys that were created before ``revision``, the last one first."""
        return _iter_keys_with_prefix(prefix, self._keys.iter_descending(prefix + _pack(revision)))


def _iter_keys_with_prefix(prefix: bytes, pairs: Iterator[tuple[bytes, bytes]]) -> Iterator[bytes]:
    return takewhile(lambda key: key.startswith(prefix), (key for _, key in pairs))
