"""A copy-on-write snapshot of the store, which is read piece by piece while the store changes.

When a row is replaced or removed, the store passes the old row to ``retain_row``, which keeps it if it belongs to
the snapshot and hasn't been read yet. Nearly every change takes a new revision, so a row with a later
mod_revision than the snapshot doesn't belong to it. So a snapshot only costs memory for rows that change
while it is read. Rows that were adopted from another group since then have earlier revisions: they are left
out.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop, heappush

from raftkv.state_machine.store.ordered import OrderedRows
from raftkv.state_machine.store.row import unpack_mod_revision

# A piece ends with the row at which its keys and rows reach this size.
CHUNK_BYTES = 64 << 10
MAX_CHUNK_ROWS = 1_000
# One step visits at most this many rows, including rows that are newer than the snapshot.
MAX_STEP_ROWS = 1_000


class StoreSnapshot:
    """The rows of ``rows`` at ``revision``, the current revision of the store."""

    def __init__(self, rows: OrderedRows, revision: int) -> None:
        self.revision = revision
        self.key_count = len(rows)
        # Whether all rows have been read.
        self.is_exhausted = False
        self._rows = rows
        # A heap of (key, row) for rows that the store has replaced or removed. No key is below ``_next_key``.
        self._retained_rows: list[tuple[bytes, bytes]] = []
        # The size of these keys and rows.
        self.retained_bytes = 0
        # The keys whose rows in the store don't belong to the snapshot.
        self._excluded_keys: set[bytes] = set()
        # Every key below this key has been read.
        self._next_key = b""
        # The current piece: key, row, key, row ...
        self._chunk: list[bytes] = []
        self._chunk_bytes = 0

    def retain_row(self, key: bytes, row: bytes) -> None:
        """Keeps the old ``row`` of ``key`` if the snapshot still needs it.

        The store has just replaced or removed that row, or will when it publishes its draft.
        """
        if (
            key >= self._next_key
            and key not in self._excluded_keys
            and unpack_mod_revision(row) <= self.revision
        ):
            heappush(self._retained_rows, (key, row))
            self.retained_bytes += len(key) + len(row)

    def exclude_imported_row(self, key: bytes, row: bytes | None) -> None:
        """Keeps ``row``, and ignores the row of ``key`` that the store is about to adopt instead."""
        if row is not None:
            self.retain_row(key, row)
        if key >= self._next_key:
            self._excluded_keys.add(key)

    def read_chunk(self) -> list[bytes]:
        """The next piece, ``[key, row, ...]`` in key order, or an empty list if it isn't complete yet."""
        piece = self._chunk
        piece_bytes = self._chunk_bytes
        revision = self.revision
        for looked_at, pair in enumerate(self._iter_unread_rows(), 1):
            key, row = pair
            if unpack_mod_revision(row) <= revision:
                piece += pair
                piece_bytes += len(key) + len(row)
                if piece_bytes >= CHUNK_BYTES or len(piece) == 2 * MAX_CHUNK_ROWS:
                    self._next_key = key + b"\0"
                    self._chunk = []
                    self._chunk_bytes = 0
                    return piece
            if looked_at == MAX_STEP_ROWS:
                self._next_key = key + b"\0"
                self._chunk_bytes = piece_bytes
                return []
        self.is_exhausted = True
        return piece

    def _iter_unread_rows(self) -> Iterator[tuple[bytes, bytes]]:
        """Returns the unread rows in order: the store's rows, including newer ones, and the kept rows."""
        rows = self._rows.iter_ascending(self._next_key)
        if self._excluded_keys:
            left_out = self._excluded_keys
            rows = (pair for pair in rows if pair[0] not in left_out)
        return self._merge_retained_rows(rows) if self._retained_rows else rows

    def _merge_retained_rows(self, rows: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        kept = self._retained_rows
        for pair in rows:
            while kept and kept[0][0] < pair[0]:
                yield self._pop_retained_row()
            yield self._pop_retained_row() if kept and kept[0][0] == pair[0] else pair
        while kept:
            yield self._pop_retained_row()

    def _pop_retained_row(self) -> tuple[bytes, bytes]:
        key, row = heappop(self._retained_rows)
        self.retained_bytes -= len(key) + len(row)
        return key, row
