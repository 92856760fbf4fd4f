"""A client limits its requests in progress, and no call waits behind calls that wait."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager

import pytest

from raftkv import AsyncClient, Outcome, Unreachable
from raftkv.client.http.limits import MAX_LONG_POLLS, MAX_REQUESTS_PER_ENDPOINT
from tests.support.client.stub import HANGS, Answer, Stub

ANYTHING = Answer({"key": "k", "revision": 7, "version": 1, "created": True, "lease": 1, "ttl_ms": 1000})
LARGE = bytes(20_000)  # Such values share no request.
MANY = 100


@asynccontextmanager
async def running(calls: Iterable[Awaitable[object]]) -> AsyncIterator[list[asyncio.Future[object]]]:
    tasks = [asyncio.ensure_future(each) for each in calls]
    await asyncio.sleep(0.5)
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def now_s() -> float:
    return asyncio.get_running_loop().time()


async def test_a_node_that_hangs_gets_few_requests_and_holds_up_no_other_node() -> None:
    async with (
        Stub([HANGS]) as hanging,
        Stub([ANYTHING]) as healthy,
        AsyncClient([hanging.url, healthy.url], learn=False) as client,
        running(client.put("k", LARGE) for _ in range(MANY)) as puts,
    ):
        assert len(hanging.requests) == MAX_REQUESTS_PER_ENDPOINT["ordinary"]
        await asyncio.gather(*puts)
        assert len(healthy.requests) == MANY


async def test_a_write_that_never_gets_its_turn_is_not_applied_and_leaves_no_trace() -> None:
    limit = MAX_REQUESTS_PER_ENDPOINT["ordinary"]
    async with Stub([*[HANGS] * limit, ANYTHING]) as node, AsyncClient(node.url, learn=False) as client:
        async with running(client.put("k", LARGE, timeout=100) for _ in range(limit)):
            for _ in range(limit):
                with pytest.raises(Unreachable) as caught:
                    await client.put("k", LARGE, timeout=0.2)
                assert caught.value.outcome == Outcome.NOT_APPLIED
        await client.put("k", LARGE)


async def test_a_renewal_does_not_wait_behind_ordinary_calls() -> None:
    script = [*[HANGS] * MAX_REQUESTS_PER_ENDPOINT["ordinary"], ANYTHING]
    async with (
        Stub(script) as node,
        AsyncClient(node.url, learn=False) as client,
        running(client.put("k", LARGE) for _ in range(MANY)),
    ):
        await client.keep_alive(1, timeout=0.2)


@pytest.mark.parametrize(
    ("call", "limit"),
    [
        pytest.param(
            lambda client: client.locks.acquire("l", 1), MAX_REQUESTS_PER_ENDPOINT["poll"], id="lock"
        ),
        pytest.param(
            lambda client: client.poll("k", since=1), MAX_REQUESTS_PER_ENDPOINT["poll"], id="change"
        ),
        pytest.param(
            lambda client: client.get("k", min_revision=9), MAX_REQUESTS_PER_ENDPOINT["slow"], id="revision"
        ),
        pytest.param(
            lambda client: client.put("k", "", replicated="all"), MAX_REQUESTS_PER_ENDPOINT["slow"], id="all"
        ),
    ],
)
async def test_no_call_waits_behind_calls_that_wait(
    call: Callable[[AsyncClient], Awaitable[object]], limit: int
) -> None:
    async with (
        Stub([*[HANGS] * limit, ANYTHING]) as node,
        AsyncClient(node.url, learn=False) as client,
        running(call(client) for _ in range(MANY)),
    ):
        assert len(node.requests) == limit
        await client.put("k", "v", timeout=0.2)
        await client.keep_alive(1, timeout=0.2)


async def test_watches_keep_no_call_waiting(client: AsyncClient) -> None:
    async def first_change() -> object:
        async with client.watch(prefix="k") as changes:
            return await anext(aiter(changes))

    async with running(first_change() for _ in range(MAX_REQUESTS_PER_ENDPOINT["ordinary"] + 1)) as watches:
        await client.put("k", "v")
        await asyncio.gather(*watches)


async def test_calls_beyond_the_long_polls_still_notice_their_change(client: AsyncClient) -> None:
    since = (await client.put("other", "v")).revision
    async with running(client.poll(f"k{n}", since=since, wait=60) for n in range(MANY)) as waits:
        for number, latest_s in ((MANY - 1, 1.1), (MAX_LONG_POLLS - 1, 0.1)):
            await client.put(f"k{number}", "v")
            assert await asyncio.wait_for(waits[number], latest_s) is not None


async def test_a_lock_passes_through_many_tasks_without_pauses(client: AsyncClient) -> None:
    async def take_turn() -> None:
        async with client.lock("l"):
            pass

    lock = client.lock("l")
    await lock.acquire()
    async with running(take_turn() for _ in range(MANY)) as turns:
        async with asyncio.timeout(0.2), client.lock("free"):
            pass
        began_s = now_s()
        await lock.release()
        await asyncio.gather(*turns)
        assert now_s() - began_s < 1
