"""Counts the memory of the rows that a response refers to until it is sent (decision 72)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from raftkv.database.large_requests import LARGE_BYTES, TimeSlicer
from raftkv.errors import RaftkvError
from raftkv.state_machine.engine.etcd.ranges import RowPage
from raftkv.state_machine.store.store import Store

ChargeMemory = Callable[[int, int], None]
"""Takes the number of items and bytes that a result has gained. Raises if there is no memory for them."""

# The size of the references to a key and its row.
_REFERENCE_BYTES = 16

# About this much of a large response is encoded but unread at any time.
_ENCODED_BYTES = 2 << 20
_RECOUNT_S = 1.0

# The pause between recounts is at least this long per page: about ten times as long as recounting a page.
_RECOUNT_S_PER_PAGE = 0.002


class RowMemoryTracker:
    """Counts the memory of one response's rows.

    The first rows count in full, because they are encoded at once. Each later row only costs a reference, as
    long as the store or its history in memory has the same row. ``abort`` is called if too many rows have
    left both.
    """

    __slots__ = (
        "_abort",
        "_charge",
        "_copied_bytes",
        "_pages",
        "_recount_task",
        "_unshared_bytes",
        "reserve",
    )

    def __init__(
        self, reserve: Callable[[int], None], hold: ChargeMemory, abort: Callable[[RaftkvError], None]
    ) -> None:
        """``reserve`` is called with the number of bytes that the result is about to need. It may raise."""
        self.reserve = reserve
        self._charge = hold
        self._abort = abort
        self._copied_bytes = 0
        # This is the size of the rows in ``_pages`` that the store doesn't have.
        self._unshared_bytes = 0
        # Each page is kept with the revision at which it was read.
        self._pages: list[tuple[RowPage, int]] = []
        self._recount_task: asyncio.Task[None] | None = None

    @property
    def can_copy_rows(self) -> bool:
        return self._copied_bytes <= LARGE_BYTES

    def reserve_for_range(self, count: int, rows: Sequence[tuple[bytes, bytes]]) -> None:
        """Reserves memory for a range that has ``count`` keys, and begins with ``rows``."""
        size_bytes = sum([len(key) + len(row) for key, row in rows]) * count // len(rows)
        self.reserve(self._copied_bytes + min(size_bytes, _ENCODED_BYTES) + _REFERENCE_BYTES * count)

    def add_copied_rows(self, items: int, size_bytes: int) -> None:
        self._copied_bytes += size_bytes
        self.reserve(self._copied_bytes)
        self._charge(items, size_bytes)

    def add_page(self, page: RowPage, store: Store, revision: int) -> None:
        """Counts a page that was read at ``revision``."""
        if self.can_copy_rows:
            self.add_copied_rows(len(page.keys), sum(map(len, page.keys + page.rows)))
            return
        own_bytes = _count_unshared_bytes(page, revision, store)
        self._unshared_bytes += own_bytes
        self._charge(1, _REFERENCE_BYTES * len(page.keys) + own_bytes)
        self._pages.append((page, revision))
        self._recount_task = self._recount_task or asyncio.create_task(self._recount_periodically(store))

    async def _recount_periodically(self, store: Store) -> None:
        try:
            while True:
                await asyncio.sleep(max(_RECOUNT_S, _RECOUNT_S_PER_PAGE * len(self._pages)))
                own_bytes = sum(
                    await TimeSlicer().collect(_count_unshared_bytes(*each, store) for each in self._pages)
                )
                if own_bytes > self._unshared_bytes + LARGE_BYTES:
                    self._charge(0, own_bytes - self._unshared_bytes)
                    self._unshared_bytes = own_bytes
        except RaftkvError as error:
            self._abort(error.with_traceback(None))

    def close(self) -> None:
        self._pages.clear()
        if self._recount_task is not None:
            self._recount_task.cancel()


def _count_unshared_bytes(page: RowPage, revision: int, store: Store) -> int:
    if revision >= store.history.compacted:
        return 0
    rows = zip(page.keys, page.rows, strict=True)
    return sum([len(key) + len(row) for key, row in rows if store.get_row(key) is not row])
