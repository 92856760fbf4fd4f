"""Memory accounting for the rows (stored values with metadata) that an etcd response holds until it is sent.

A response refers to the store's immutable rows, and is encoded as the client reads, because Kubernetes asks
for 10,000 objects at a time. Reading the range twice would need no memory per key, but couldn't sort, and a
compaction would break a response that has begun.
"""

import asyncio
from collections.abc import Callable, Sequence

from raftkv.database.large_requests import LARGE_PAYLOAD_BYTES, TimeSlicer
from raftkv.errors import RaftkvError
from raftkv.state_machine.engine.etcd.ranges import RowPage
from raftkv.state_machine.store.store import Store

MemoryChargeCallback = Callable[[int, int], None]
"""Called with (item count, bytes) to add to a response's memory usage. Raises if memory is exhausted.

Each item, such as a copied row, adds a fixed overhead to the bytes.
"""

# The size of the references to a key and its row.
_REFERENCE_BYTES = 16

# Approximate amount of a large response that is encoded but not yet read by the client at any time.
_SEND_BUFFER_BYTES = 2 << 20
_MIN_RECOUNT_INTERVAL_S = 1.0

# About ten times the cost of recounting a page.
_RECOUNT_INTERVAL_PER_PAGE_S = 0.002


class RowMemoryTracker:
    """Counts the rows of one response against the node's buffer limit (``--max-buffer-bytes``).

    A response first reserves its expected size, so that it can wait if memory is short. It is then charged
    for the memory that it actually holds:

    - The first rows, up to about ``LARGE_PAYLOAD_BYTES``, are copied by encoding them, and count in full.
    - A later row costs only a reference, as long as the store or its in-memory history has the same row.
    - Any other row counts in full. A background task recounts the rows, since they may be overwritten and
      compacted, and aborts the request if they no longer fit.
    """

    __slots__ = (
        "_abort_request",
        "_charge_additional",
        "_copied_bytes",
        "_exclusive_bytes",
        "_recount_task",
        "_referenced_pages",
        "reserve_total_bytes",
    )

    def __init__(
        self,
        reserve_total_bytes: Callable[[int], None],
        charge_additional: MemoryChargeCallback,
        abort_request: Callable[[RaftkvError], None],
    ) -> None:
        """Create a tracker.

        Args:
            reserve_total_bytes: Called with the response's expected size. Raises if that isn't available.
            charge_additional: Called with the additional items and bytes that the response actually holds.
            abort_request: Called when ``charge_additional`` raises during a background recount.
        """
        self.reserve_total_bytes = reserve_total_bytes
        self._charge_additional = charge_additional
        self._abort_request = abort_request
        self._copied_bytes = 0
        # The size of the referenced rows that only this response keeps alive.
        self._exclusive_bytes = 0
        # (page, revision at which the page was read)
        self._referenced_pages: list[tuple[RowPage, int]] = []
        self._recount_task: asyncio.Task[None] | None = None

    @property
    def can_copy_rows(self) -> bool:
        """Whether the response is still small enough for further rows to be copied instead of referenced."""
        return self._copied_bytes <= LARGE_PAYLOAD_BYTES

    def reserve_for_range(self, key_count: int, sample_rows: Sequence[tuple[bytes, bytes]]) -> None:
        """Reserve memory for a range of ``key_count`` keys, extrapolating from its first (key, row) pairs."""
        sample_bytes = sum([len(key) + len(row) for key, row in sample_rows])
        range_bytes = sample_bytes * key_count // len(sample_rows)
        buffered_bytes = min(range_bytes, _SEND_BUFFER_BYTES)
        self.reserve_total_bytes(self._copied_bytes + buffered_bytes + _REFERENCE_BYTES * key_count)

    def charge_copied_rows(self, item_count: int, size_bytes: int) -> None:
        """Charge for rows that were copied, after making sure that the reservation covers all copies."""
        self._copied_bytes += size_bytes
        self.reserve_total_bytes(self._copied_bytes)
        self._charge_additional(item_count, size_bytes)

    def charge_page(self, page: RowPage, store: Store, revision: int) -> None:
        """Charge the memory of a page that was read at ``revision``."""
        if self.can_copy_rows:
            self.charge_copied_rows(len(page.keys), sum(map(len, page.keys + page.rows)))
            return
        exclusive_bytes = _count_exclusively_held_bytes(page, revision, store)
        self._exclusive_bytes += exclusive_bytes
        item_count = 1  # The whole page, because its rows aren't copied.
        self._charge_additional(item_count, _REFERENCE_BYTES * len(page.keys) + exclusive_bytes)
        self._referenced_pages.append((page, revision))
        if self._recount_task is None:
            self._recount_task = asyncio.create_task(self._recount_memory_periodically(store))

    async def _recount_memory_periodically(self, store: Store) -> None:
        try:
            while True:
                await asyncio.sleep(
                    max(_MIN_RECOUNT_INTERVAL_S, _RECOUNT_INTERVAL_PER_PAGE_S * len(self._referenced_pages))
                )
                page_sizes = (
                    _count_exclusively_held_bytes(page, revision, store)
                    for page, revision in self._referenced_pages
                )
                exclusive_bytes = sum(await TimeSlicer().collect(page_sizes))
                growth_bytes = exclusive_bytes - self._exclusive_bytes
                if growth_bytes > LARGE_PAYLOAD_BYTES:
                    self._charge_additional(0, growth_bytes)  # no new items
                    self._exclusive_bytes = exclusive_bytes
        except RaftkvError as error:
            # Drop the traceback, whose frames would keep the rows alive.
            self._abort_request(error.with_traceback(None))

    def close(self) -> None:
        self._referenced_pages.clear()
        if self._recount_task is not None:
            self._recount_task.cancel()


def _count_exclusively_held_bytes(page: RowPage, revision: int, store: Store) -> int:
    """Return the size of the page's rows that aren't known to be shared with the store or its history."""
    if revision >= store.history.compacted_revision:
        # The in-memory history still holds every row that was replaced since ``revision``.
        return 0
    # Compare by identity: a row is shared only if the store holds the very same object.
    rows = zip(page.keys, page.rows, strict=True)
    return sum([len(key) + len(row) for key, row in rows if store.get_row(key) is not row])
