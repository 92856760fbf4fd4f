"""Tests for when ``delete_prefix`` uses pages, and what it reports if one fails."""

import pytest

from raftkv import AsyncClient, Outcome, RaftkvError
from tests.support.client.account import Account
from tests.support.client.stub import StubNode, StubResponse, make_problem

COUNT = StubResponse({"items": [], "cursor": None, "revision": 6, "count": 10_001})
PAGE = StubResponse({"deleted": 3, "revision": 7, "more": True})
DENIED = make_problem(403, "permission_denied")
NOT_REPLICATED = make_problem(504, "not_replicated", outcome="applied")


@pytest.mark.parametrize(
    ("actions", "expected"), [(["read", "write"], [4]), (["read", "write"], [2, 2, 1]), (["write"], [5])]
)
async def test_large_prefix_is_deleted_in_pages_if_user_may_count(
    account: Account, monkeypatch: pytest.MonkeyPatch, actions: list[str], expected: list[int]
) -> None:
    monkeypatch.setattr("raftkv.client.requests.DELETE_PAGE_SIZE", 2)
    monkeypatch.setattr("raftkv.client.requests.DELETE_PAGING_THRESHOLD", 4)
    await account.allow(actions, prefix="a/")
    async with account.client() as client:
        for number in range(sum(expected)):
            await client.put(f"a/{number}", "v")
        pages: list[int] = []
        result = await client.delete_prefix("a/", on_page=pages.append)
    assert (pages, result.deleted) == (expected, sum(expected))


@pytest.mark.parametrize(
    ("responses", "outcome", "message"),
    [
        ([DENIED], Outcome.NOT_APPLIED, None),
        ([PAGE, DENIED], Outcome.UNKNOWN, "first 3 keys were deleted"),
        ([NOT_REPLICATED], Outcome.UNKNOWN, "partly deleted"),
    ],
)
async def test_outcome_of_failed_page_describes_whole_deletion(
    responses: list[StubResponse], outcome: Outcome, message: str | None
) -> None:
    async with StubNode([COUNT, *responses]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RaftkvError, match=message) as caught:
            await client.delete_prefix("k")
    assert caught.value.outcome == outcome
