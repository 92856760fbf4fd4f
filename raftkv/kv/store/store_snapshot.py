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

from raftkv.kv.store.ordered import OrderedRows
from raftkv.kv.store.row import mod_revision_of

PIECE_BYTES = 64 << 10  # keys and rows; the row that reaches it is a piece's last
MAX_PIECE_ROWS = 1_000
MAX_STEP_ROWS = 1_000  # visited in one step, including later ones


class StoreSnapshot:
    """The rows of ``rows`` at ``revision``, the current revision of the store."""

    def __init__(self, rows: OrderedRows, revision: int) -> None:
        self.revision = revision
        self.keys = len(rows)
        self.is_read = False  # completely
        self._rows = rows
        self._kept: list[tuple[bytes, bytes]] = []  # a heap of (key, row); no key below _next
        self.kept_bytes = 0  # keys and rows that the store may no longer have
        self._left_out: set[bytes] = set()  # keys whose rows in the store don't belong to it
        self._next = b""  # every key below it has been read
        self._piece: list[bytes] = []  # the current piece: key, row, key, row ...
        self._piece_bytes = 0

    def keep(self, key: bytes, row: bytes) -> None:
        """The store has just replaced or removed ``row`` of ``key``, or will when it publishes its draft."""
        if key >= self._next and key not in self._left_out and mod_revision_of(row) <= self.revision:
            heappush(self._kept, (key, row))
            self.kept_bytes += len(key) + len(row)

    def leave_out(self, key: bytes, row: bytes | None) -> None:
        """The store is about to adopt another row of ``key``, instead of ``row``."""
        if row is not None:
            self.keep(key, row)
        if key >= self._next:
            self._left_out.add(key)

    def step(self) -> list[bytes]:
        """The next piece, ``[key, row, ...]`` in key order, or an empty list if it isn't complete yet."""
        piece, piece_bytes, revision = self._piece, self._piece_bytes, self.revision
        for looked_at, pair in enumerate(self._remaining(), 1):
            key, row = pair
            if mod_revision_of(row) <= revision:
                piece += pair
                piece_bytes += len(key) + len(row)
                if piece_bytes >= PIECE_BYTES or len(piece) == 2 * MAX_PIECE_ROWS:
                    self._next = key + b"\0"
                    self._piece, self._piece_bytes = [], 0
                    return piece
            if looked_at == MAX_STEP_ROWS:
                self._next = key + b"\0"
                self._piece_bytes = piece_bytes
                return []
        self.is_read = True
        return piece

    def _remaining(self) -> Iterator[tuple[bytes, bytes]]:
        """The rows that are left, in order: those of the store, including later ones, and the kept ones."""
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
