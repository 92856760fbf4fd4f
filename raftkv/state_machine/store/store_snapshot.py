"""A copy-on-write snapshot of the store, which is read in chunks while the store keeps changing.

A *row* is a key's encoded value and metadata. When the store replaces or removes a row, it passes the old row
to ``retain_row``. The snapshot retains that row if it belongs to the snapshot and hasn't been read yet, so a
snapshot only uses memory for rows that change while it is being read.

Nearly every change creates a revision, so rows written after the snapshot are recognized by their higher
mod_revision, and skipped. Imported rows, such as those of a shard that moves to this store, can have earlier
revisions, so they are excluded explicitly (``exclude_imported_row``).
"""

from collections.abc import Iterator
from heapq import heappop, heappush

from raftkv.state_machine.store.ordered import OrderedRows
from raftkv.state_machine.store.row import unpack_mod_revision

# A chunk ends once its keys and rows reach this size, or it has this many rows.
CHUNK_BYTES = 64 << 10
MAX_CHUNK_ROWS = 1_000
# The maximum number of rows that one ``read_chunk`` call visits, including rows newer than the snapshot.
MAX_VISITED_ROWS = 1_000


class StoreSnapshot:
    """A point-in-time view of ``rows``. ``revision`` must be the store's revision at creation."""

    def __init__(self, rows: OrderedRows, revision: int) -> None:
        self.revision = revision
        self.key_count = len(rows)
        # Whether all rows have been read.
        self.is_exhausted = False
        self._rows = rows
        # A heap of (key, row) for rows that the store has replaced or removed. No key is below ``_next_key``.
        self._retained_rows: list[tuple[bytes, bytes]] = []
        # The total size of the retained keys and rows.
        self.retained_bytes = 0
        # The keys whose rows in the store don't belong to the snapshot.
        self._excluded_keys: set[bytes] = set()
        # Every key below this key has been read. After ``key``, the next possible key is ``key + b"\0"``.
        self._next_key = b""
        # The chunk being built, as a flat list: key, row, key, row ...
        self._chunk: list[bytes] = []
        self._chunk_bytes = 0

    def retain_row(self, key: bytes, row: bytes) -> None:
        """Retain the old ``row`` of ``key`` if the snapshot still needs it.

        The store calls this when it replaces or removes the row. A large commit calls it in advance.
        """
        if (
            key >= self._next_key
            and key not in self._excluded_keys
            and unpack_mod_revision(row) <= self.revision
        ):
            heappush(self._retained_rows, (key, row))
            self.retained_bytes += len(key) + len(row)

    def exclude_imported_row(self, key: bytes, old_row: bytes | None) -> None:
        """Retain ``old_row``, if any, and exclude the imported row that is about to replace it."""
        if old_row is not None:
            self.retain_row(key, old_row)
        if key >= self._next_key:
            self._excluded_keys.add(key)

    def read_chunk(self) -> list[bytes]:
        """Return the next chunk as ``[key, row, ...]`` in key order, or [] if it isn't complete yet.

        Call this repeatedly until ``is_exhausted`` is set.
        """
        chunk = self._chunk
        chunk_bytes = self._chunk_bytes
        revision = self.revision
        for visited, pair in enumerate(self._iter_unread_rows(), 1):
            key, row = pair
            if unpack_mod_revision(row) <= revision:
                chunk += pair
                chunk_bytes += len(key) + len(row)
                # The chunk has two elements per row.
                if chunk_bytes >= CHUNK_BYTES or len(chunk) == 2 * MAX_CHUNK_ROWS:
                    self._next_key = key + b"\0"
                    self._chunk = []
                    self._chunk_bytes = 0
                    return chunk
            if visited == MAX_VISITED_ROWS:
                self._next_key = key + b"\0"
                self._chunk_bytes = chunk_bytes
                return []
        self.is_exhausted = True
        return chunk

    def _iter_unread_rows(self) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the unread rows in key order, merging the store's rows with the retained rows.

        The caller must skip rows that are newer than the snapshot.
        """
        rows = self._rows.iter_ascending(self._next_key)
        if self._excluded_keys:
            excluded_keys = self._excluded_keys
            rows = (pair for pair in rows if pair[0] not in excluded_keys)
        return self._merge_retained_rows(rows) if self._retained_rows else rows

    def _merge_retained_rows(self, rows: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        """Merge the retained rows into ``rows``. If both have a key, the retained row wins."""
        retained = self._retained_rows
        for pair in rows:
            key = pair[0]
            # ``retained[0][0]`` is the smallest retained key.
            while retained and retained[0][0] < key:
                yield self._pop_retained_row()
            if retained and retained[0][0] == key:
                yield self._pop_retained_row()
            else:
                yield pair
        while retained:
            yield self._pop_retained_row()

    def _pop_retained_row(self) -> tuple[bytes, bytes]:
        key, row = heappop(self._retained_rows)
        self.retained_bytes -= len(key) + len(row)
        return key, row
