"""Slow nodes and links get all of the timeout, and a node that hangs still costs only seconds."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from raftkv import AsyncClient, Get, Outcome, Put, RaftkvError, ResultsNotKept, Unreachable
from tests.support.client.stub import HANGS, Answer, Slow, Step, Stub, problem
from tests.support.waiting import until

PUT = Answer({"key": "k", "revision": 7, "version": 1, "created": True})
RESULTS = Answer({"succeeded": True, "revision": 7, "results": [{"get": {"item": None}}]})
NOT_KEPT = Answer({"succeeded": True, "revision": 7, "results": None, "detail": "done at revision 7"})
ANYTHING = Answer(
    {**PUT.document, "value": "v", "create_revision": 7, "mod_revision": 7, "items": [], "deleted": 1}
)
LARGE = bytes(1_000_000)

Call = Callable[[AsyncClient], Awaitable[object]]


async def batch(client: AsyncClient) -> None:
    assert (await client.batch([Get("k")])).results == (None,)


async def txn(client: AsyncClient) -> None:
    assert (await client.txn().then(Get("k")).commit()).results == (None,)


async def backup(client: AsyncClient) -> None:
    assert b"".join([piece async for piece in client.backup()]).endswith(b"}")


with_results = pytest.mark.parametrize("call", [batch, txn])
READS: dict[str, Call] = {
    "get": lambda client: client.get("k"),
    "page": lambda client: client.page(prefix=""),
}
OTHERS: dict[str, Call] = {
    "put": lambda client: client.put("k", "v"),
    "delete_range": lambda client: client.delete_range(prefix="k"),
    "backup": backup,
}


@asynccontextmanager
async def nodes(*steps: Step, **options: bool) -> AsyncIterator[tuple[AsyncClient, list[Stub]]]:
    """A client with a timeout of 10 s, and a node for each step."""
    async with AsyncExitStack() as stack:
        stubs = [await stack.enter_async_context(Stub([step])) for step in steps]
        async with AsyncClient([each.url for each in stubs], learn=False, **options) as client:
            yield client, stubs


def now_s() -> float:
    return asyncio.get_running_loop().time()


def told_s(node: Stub) -> float:
    return int(node.requests[0].query["timeout"].removesuffix("ms")) / 1000


@with_results
async def test_results_of_a_slow_node_count_although_a_repetition_lacks_them(call: Call) -> None:
    async with nodes(Slow(RESULTS, 8), NOT_KEPT, NOT_KEPT) as (client, stubs):
        await call(client)
        assert told_s(stubs[0]) > 8, "the node itself would give up"
        assert [len(each.requests) for each in stubs] == [1, 1, 0]


@with_results
async def test_a_node_that_hangs_delays_results_only_by_seconds(call: Call) -> None:
    async with nodes(HANGS, RESULTS) as (client, _):
        began_s = now_s()
        await call(client)
        assert now_s() - began_s < 2.1


async def test_results_are_lost_only_if_their_node_never_responds() -> None:
    async with nodes(HANGS, NOT_KEPT) as (client, _):
        began_s = now_s()
        with pytest.raises(ResultsNotKept):
            await batch(client)
        assert now_s() - began_s == pytest.approx(10, abs=0.1)


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("name", [*READS, *OTHERS])
async def test_a_response_counts_until_the_timeout(name: str, count: int) -> None:
    async with nodes(*[Slow(ANYTHING, 7)] * count) as (client, _):
        await (READS | OTHERS)[name](client)


@pytest.mark.parametrize("name", READS)
async def test_a_response_that_is_arriving_is_not_requested_again(name: str) -> None:
    async with nodes(Slow(ANYTHING, body_s=8), ANYTHING) as (client, stubs):
        await READS[name](client)
        assert not stubs[1].requests


async def test_a_response_that_stops_halfway_is_requested_again() -> None:
    async with nodes(Slow(ANYTHING, body_s=1000), ANYTHING) as (client, _):
        began_s = now_s()
        await client.get("k")
        assert now_s() - began_s < 2.1


async def test_a_large_value_has_time_to_be_sent() -> None:
    async with nodes(Slow(PUT, 9), PUT) as (client, stubs):
        await client.put("k", LARGE, timeout=60)
        assert told_s(stubs[0]) > 59, "the node would reject a body that takes longer"
        assert not stubs[1].requests, "two copies would share the link"


async def test_a_body_that_came_too_late_is_sent_again() -> None:
    async with nodes(problem(408, "request_timeout"), PUT) as (client, _):
        assert (await client.put("k", "v")).revision == 7


async def test_a_write_that_can_not_be_repeated_gets_all_of_the_timeout() -> None:
    async with nodes(Slow(PUT, 9), PUT, idempotent=False) as (client, stubs):
        assert (await client.put("k", "v")).revision == 7
        assert not stubs[1].requests
    async with nodes(HANGS, PUT, idempotent=False) as (client, stubs):
        with pytest.raises(Unreachable) as caught:
            await client.put("k", "v")
        assert (caught.value.outcome, stubs[1].requests) == (Outcome.UNKNOWN, [])


async def test_a_rejection_says_nothing_of_an_attempt_that_still_runs() -> None:
    async with nodes(HANGS, problem(507, "disk_full")) as (client, _):
        with pytest.raises(RaftkvError, match="disk_full") as caught:
            await client.batch([Put("k", "v")])
        assert caught.value.outcome == Outcome.UNKNOWN


async def test_a_node_gets_all_of_the_timeout_for_a_snapshot() -> None:
    async with nodes(Answer({"index": 1, "term": 1, "bytes": 1}), HANGS) as (client, stubs):
        await client.take_snapshot()
        assert told_s(stubs[0]) > 9


async def test_no_attempt_outlives_its_call() -> None:
    async with nodes(HANGS, PUT) as (client, _):
        await client.put("k", "v")
        attempt_name = client._executor.sender.send_attempt.__qualname__
        assert any(attempt_name in repr(task) for task in asyncio.all_tasks()), "the cancelled attempt"
        await until(lambda: not any(attempt_name in repr(task) for task in asyncio.all_tasks()))
