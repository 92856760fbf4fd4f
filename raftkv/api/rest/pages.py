"""Reads a page of keys, and reserves the memory for it."""

from __future__ import annotations

from typing import Any

from raftkv.api.http.memory_reservation import ITEM_BYTES, PAGE_BYTES, SMALL_BYTES
from raftkv.api.http.request import Request
from raftkv.database.listing import ListingPage, RangeView

_SMALL_PAGE_ITEMS = 1_000


async def read_page(
    request: Request, view: RangeView, limit: int | None, *, max_bytes: int | None = None, **options: Any
) -> ListingPage:
    """Read a page with ``view.page``. May raise ``MemoryUnavailable``, unless the page is small and in memory."""
    if view.is_in_memory and not request.exchange.memory.reserved_bytes:
        few = min(limit or _SMALL_PAGE_ITEMS, _SMALL_PAGE_ITEMS)
        found = await view.read_page(few, max_bytes=SMALL_BYTES, **options)
        is_complete = found.next_bound is None or len(found.items) + len(found.folders) == limit
        if is_complete and found.size_bytes <= SMALL_BYTES:
            return found
    request.reserve_memory_per_group(PAGE_BYTES)
    found = await view.read_page(limit, max_bytes=max_bytes, **options)
    request.reserve_memory(found.size_bytes + ITEM_BYTES * (len(found.items) + len(found.folders)))
    return found
