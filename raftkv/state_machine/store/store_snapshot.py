"""A copy-on-write snapshot of the store, which is read piece by piece while the store changes.

When a row is replaced or removed, the store passes the old row to ``keep``, which keeps it if it belongs to
the snapshot and hasn't been read yet. Nearly every change takes a new revision, so a row with a later
mod_revision than the snapshot doesn't belong to it. So a snapshot only costs memory for rows that change
while it is read. Rows that were adopted from another group since then have earlier revisions: they are left
out.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop, heappush

from raftkv.state_machine.store.ordered import OrderedRows
from raftkv.state_machine.store.row import mod_revision_of

# A piece ends with the row at which its keys and rows reach this size.
PIECE_BYTES = 64 << 10
MAX_PIECE_ROWS = 1_000
# One step visits at most this many rows, including rows that are newer than the snapshot.
MAX_STEP_ROWS = 1_000


class StoreSnapshot:
    """The rows of ``rows`` at ``revision``, the current revision of the store."""

    def __init__(self, rows: OrderedRows, revision: int) -> None:
        self.revision = revision
        self.keys = len(rows)
        # Whether all rows have been read.
        self.is_read = False
        self._rows = rows
        # A heap of (key, row) for rows that the store has replaced or removed. No key is below ``_next``.
        self._kept: list[tuple[bytes, bytes]] = []
        # The size of these keys and rows.
        self.kept_bytes = 0
        # The keys whose rows in the store don't belong to the snapshot.
        self._left_out: set[bytes] = set()
        # Every key below this key has been read.
        self._next = b""
        # The current piece: key, row, key, row ...
        self._piece: list[bytes] = []
        self._piece_bytes = 0

    def keep(self, key: bytes, row: bytes) -> None:
        """Keeps the old ``row`` of ``key`` if the snapshot still needs it.

        The store has just replaced or removed that row, or will when it publishes its draft.
        """
        if key >= self._next and key not in self._left_out and mod_revision_of(row) <= self.revision:
            heappush(self._kept, (key, row))
            self.kept_bytes += len(key) + len(row)

    def leave_out(self, key: bytes, row: bytes | None) -> None:
        """Keeps ``row``, and ignores the row of ``key`` that the store is about to adopt instead."""
        if row is not None:
            self.keep(key, row)
        if key >= self._next:
            self._left_out.add(key)

    def step(self) -> list[bytes]:
        """The next piece, ``[key, row, ...]`` in key order, or an empty list if it isn't complete yet."""
        piece = self._piece
        piece_bytes = self._piece_bytes
        revision = self.revision
        for looked_at, pair in enumerate(self._remaining(), 1):
            key, row = pair
            if mod_revision_of(row) <= revision:
                piece += pair
                piece_bytes += len(key) + len(row)
                if piece_bytes >= PIECE_BYTES or len(piece) == 2 * MAX_PIECE_ROWS:
                    self._next = key + b"\0"
                    self._piece = []
                    self._piece_bytes = 0
                    return piece
            if looked_at == MAX_STEP_ROWS:
                self._next = key + b"\0"
                self._piece_bytes = piece_bytes
                return []
        self.is_read = True
        return piece

    def _remaining(self) -> Iterator[tuple[bytes, bytes]]:
        """Returns the unread rows in order: the store's rows, including newer ones, and the kept rows."""
        rows = self._rows.ascending(self._next)
        if self._left_out:
            left_out = self._left_out
            rows = (pair for pair in rows if pair[0] not in left_out)
        return self._with_kept(rows) if self._kept else rows

    def _with_kept(self, rows: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        kept = self._kept
        for pair in rows:
            while kept and kept[0][0] < pair[0]:
                yield self._pop()
            yield self._pop() if kept and kept[0][0] == pair[0] else pair
        while kept:
            yield self._pop()

    def _pop(self) -> tuple[bytes, bytes]:
        key, row = heappop(self._kept)
        self.kept_bytes -= len(key) + len(row)
        return key, row
