"""Paginated key reads with memory reservation."""

from typing import Any

from raftkv.api.http.memory_reservation import ITEM_OVERHEAD_BYTES, MAX_UNRESERVED_BYTES, PAGE_BYTES
from raftkv.api.http.request import Request
from raftkv.database.listing import ListingPage, RangeView

_SMALL_PAGE_ITEMS = 1_000


async def read_page_with_reservation(
    request: Request, view: RangeView, limit: int | None, *, max_bytes: int | None = None, **options: Any
) -> ListingPage:
    """Read a page with ``view.read_page``, and reserve memory for it.

    ``limit`` (None for no limit) counts both items and *folders*, the common prefixes in a listing with a
    delimiter. ``options`` are passed to ``view.read_page``.

    A small page that is already in memory needs no reservation, so that case is tried first, unless the
    request already holds a reservation. Any other page may raise ``MemoryUnavailableError``.
    """
    if view.is_in_memory and not request.exchange.memory_tracker.reserved_bytes:
        small_limit = min(limit or _SMALL_PAGE_ITEMS, _SMALL_PAGE_ITEMS)
        page = await view.read_page(small_limit, max_bytes=MAX_UNRESERVED_BYTES, **options)
        is_last_page = page.resume_key is None
        is_complete = is_last_page or len(page.items) + len(page.folders) == limit
        if is_complete and page.size_bytes <= MAX_UNRESERVED_BYTES:
            return page

    # Reserve a full page for each group (Raft cluster) that may contribute to the listing. The second call
    # doesn't add to this: it only raises the total if the actual page is larger.
    request.reserve_memory_per_group(PAGE_BYTES)
    page = await view.read_page(limit, max_bytes=max_bytes, **options)
    request.reserve_memory(page.size_bytes + ITEM_OVERHEAD_BYTES * (len(page.items) + len(page.folders)))
    return page
