"""The store as an open transaction sees it: with its changes, which nothing else sees yet."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from heapq import merge

from raftkv.state_machine.commands.cost import SCAN_ROWS
from raftkv.state_machine.store.slices import Sliced, batched
from raftkv.state_machine.store.store import Row, Store

RowsByKey = dict[bytes, bytes]
ScanPage = list[tuple[bytes, bytes]]


class TxnOverlay:
    """Uncommitted changes on top of the store. The store must not change while the overlay is used."""

    __slots__ = ("_store", "rows", "written_rows")

    def __init__(self, store: Store) -> None:
        self._store = store
        # The changed rows, in the order of their first change. None hides a row of the store.
        self.rows: dict[bytes, Row] = {}
        # The same rows, without those that are None.
        self.written_rows: RowsByKey = {}

    def __len__(self) -> int:
        return len(self.rows)

    def get_row(self, key: bytes) -> Row:
        return self.rows[key] if key in self.rows else self._store.get_row(key)

    def put(self, key: bytes, row: bytes) -> None:
        self.rows[key] = self.written_rows[key] = row

    def remove(self, keys: Collection[bytes]) -> None:
        """Hide ``keys``, which must exist. Keys that the store doesn't have leave no trace."""
        self.rows.update(dict.fromkeys(keys))
        for key in self.written_rows.keys() & keys:
            del self.written_rows[key]
            if self._store.get_row(key) is None:
                del self.rows[key]

    def count(self, start: bytes, end: bytes | None) -> Sliced[int]:
        """Counts the keys in a range. This visits all changes."""
        store = self._store
        count = store.count(start, end)
        for number, some in enumerate(batched(self.rows.items(), 16 * store.slice_rows)):
            if number:
                yield
            within = [pair for pair in some if start <= pair[0] and (end is None or pair[0] < end)]
            count += sum([-1 if row is None else store.get_row(key) is None for key, row in within])
        return count

    def iter_pages(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[ScanPage]:
        """Returns the rows of a range in order, in pages.

        Each page visits ``SCAN_ROWS`` rows, so it is empty if all of them are hidden.
        """
        stored = self._store.rows(start, end, reverse=reverse)
        rows = self.rows
        if not rows:
            return batched(stored, SCAN_ROWS)
        created = [
            (key, row)
            for key, row in self.written_rows.items()
            if start <= key and (end is None or key < end) and self._store.get_row(key) is None
        ]

        # Merging runs Python code for each row.
        merged = merge(stored, sorted(created, reverse=reverse), reverse=reverse) if created else stored
        return (
            [(key, row) for key, old in page if (row := rows.get(key, old)) is not None]
            for page in batched(merged, SCAN_ROWS)
        )
