"""Tests for listing a range at a past revision."""

import pytest

from raftkv.database.listing import RangeView
from raftkv.state_machine.store.history import ChangeHistory
from raftkv.state_machine.store.store import Store

NEWER_KEYS = 12_000


@pytest.mark.slow
@pytest.mark.parametrize("limit", [1, 2, 100, None])
@pytest.mark.parametrize("reverse", [False, True])
async def test_listing_at_past_revision_skips_newer_keys_without_empty_pages(
    *, limit: int | None, reverse: bool
) -> None:
    store = Store()
    store.history = ChangeHistory(0)
    for key in (b"a", b"z"):
        store.put(key, b"", None)
    revision = store.revision
    store.apply_writes([(b"k%d" % number, b"", None) for number in range(NEWER_KEYS)])

    async def pages() -> list[bytes]:
        seen: list[bytes] = []
        view = RangeView(store, revision, b"", None)
        bound = None
        while True:
            page = await view.read_page(limit, resume_key=bound, reverse=reverse)
            assert page.items  # no page is empty only because newer keys were skipped
            seen += [key for key, _ in page.items]
            if (bound := page.resume_key) is None:
                return seen

    assert await pages() == ([b"z", b"a"] if reverse else [b"a", b"z"])
