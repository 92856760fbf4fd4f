"""A transaction's private view of the store, which includes the transaction's uncommitted changes.

A *row* is a key's value and metadata, packed into bytes. The type ``OptionalRow`` also allows None, for a
missing key. Ranges are ``[start, end)``, and an ``end`` of None means no upper bound.
"""

from collections.abc import Collection, Iterator
from heapq import merge

from raftkv.state_machine.commands.cost import SCAN_PAGE_ROWS
from raftkv.state_machine.store.row import CLAIM_SUFFIX
from raftkv.state_machine.store.slices import Sliced, batched
from raftkv.state_machine.store.store import OptionalRow, Store

RowsByKey = dict[bytes, bytes]
ScanPage = list[tuple[bytes, bytes]]

# Counting a row is cheaper than changing it, so ``count_keys`` handles this many times more rows per slice.
_COUNT_SLICE_FACTOR = 16


class TxnOverlay:
    """Uncommitted changes on top of the store. The store must not change while the overlay is used."""

    __slots__ = ("_store", "rows", "written_rows")

    def __init__(self, store: Store) -> None:
        self._store = store
        # Changed rows, in order of first change. None is a tombstone that hides the store's row.
        self.rows: dict[bytes, OptionalRow] = {}
        # ``rows`` without the tombstones.
        self.written_rows: RowsByKey = {}

    def __len__(self) -> int:
        return len(self.rows)

    def get_row(self, key: bytes) -> OptionalRow:
        return self.rows[key] if key in self.rows else self._store.get_row(key)

    def put(self, key: bytes, row: bytes) -> None:
        self.rows[key] = row
        self.written_rows[key] = row

    def remove(self, keys: Collection[bytes]) -> None:
        """Delete ``keys``, which must exist. A key that was created in this overlay leaves no tombstone."""
        self.rows.update(dict.fromkeys(keys))
        for key in self.written_rows.keys() & keys:
            del self.written_rows[key]
            if self._store.get_row(key) is None:
                del self.rows[key]

    def count_keys(self, start: bytes, end: bytes | None) -> Sliced[int]:
        """Count the keys in a range. This scans every change, and yields so as not to block the node."""
        store = self._store
        count = store.count(start, end)
        rows_per_slice = _COUNT_SLICE_FACTOR * store.rows_per_slice
        for slice_index, changes in enumerate(batched(self.rows.items(), rows_per_slice)):
            if slice_index > 0:
                yield
            for key, row in changes:
                if start <= key and (end is None or key < end):
                    if row is None:
                        count -= 1
                    elif store.get_row(key) is None:
                        count += 1
        return count

    def skip_running_jobs(self, start: bytes, end: bytes | None) -> Sliced[bytes]:
        """Return a position in a range before which all keys are claimed, or are the markers of claims."""
        position, _ = self._store.claimed_runs.skip(start, end)
        # The transaction may have added a job before that position, or removed a marker.
        for slice_index, changed_keys in enumerate(batched(self.rows, self._store.rows_per_slice)):
            if slice_index > 0:
                yield
            for changed_key in changed_keys:
                key = changed_key.removesuffix(CLAIM_SUFFIX)
                is_skipped = start <= key < position and self.get_row(key) is not None
                if is_skipped and self.get_row(key + CLAIM_SUFFIX) is None:
                    position = key
        return position

    def iter_pages(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[ScanPage]:
        """Return an iterator over pages of the ``(key, row)`` pairs in a range, in key order.

        Each page covers up to ``SCAN_PAGE_ROWS`` rows including deleted rows, so a page can be empty.
        """
        stored_rows = self._store.iter_rows(start, end, reverse=reverse)
        changes = self.rows
        if not changes:
            return batched(stored_rows, SCAN_PAGE_ROWS)
        created_rows = [
            (key, row)
            for key, row in self.written_rows.items()
            if start <= key and (end is None or key < end) and self._store.get_row(key) is None
        ]

        # Avoid ``merge`` if possible, because it runs Python code for every row.
        merged = (
            merge(stored_rows, sorted(created_rows, reverse=reverse), reverse=reverse)
            if created_rows
            else stored_rows
        )
        # Substitute the overlay's version of each row, and drop deleted rows.
        return (
            [(key, row) for key, base_row in page if (row := changes.get(key, base_row)) is not None]
            for page in batched(merged, SCAN_PAGE_ROWS)
        )
