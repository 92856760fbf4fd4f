"""A request's timeout includes the time in which a node that has just started learns of the users."""

from __future__ import annotations

import asyncio

import pytest

from tests.api.accounts import ROOT_TOKEN, create_accounts
from tests.api.client import Connection
from tests.api.node import LoopThread, RestNode


@pytest.mark.parametrize("root_token", [None, ROOT_TOKEN])
def test_both_waits_end_within_the_timeout(loop_thread: LoopThread, root_token: str | None) -> None:
    """Otherwise the client of a node that has started alone gives up before it learns the reason."""
    node = RestNode(loop_thread, root_token=root_token)
    reader, accounts = create_accounts(node).headers["reader"], node.service.database.accounts
    node.store.put(b"k", b"v", None)
    node.service.staleness, accounts._is_settled, accounts.is_open = None, False, False
    barrier, deadlines, left_s = node.service.barrier, list[float](), list[float]()

    async def slow_barrier(deadline: float, *, by_lease: bool = False) -> None:
        loop = asyncio.get_running_loop()
        deadlines.append(deadline)
        left_s.append(deadline - loop.time())
        await asyncio.wait([loop.create_future()], timeout=0.01)
        await barrier(deadline)

    node.service.barrier = slow_barrier  # type: ignore[method-assign]
    with Connection(node) as client:
        assert client.request("GET", "/v1/kv/k?timeout=2s", reader).status == 200
    node.close()
    for_users, for_read = deadlines
    assert left_s[0] <= 2
    assert for_read <= for_users
