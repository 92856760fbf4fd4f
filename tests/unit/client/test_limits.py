"""Tests for the client's limits on concurrent requests, which are separate for each class of request."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager

import pytest

from raftkv import AsyncClient, Outcome, Unreachable
from raftkv.client.http.limits import MAX_LONG_POLLS, MAX_REQUESTS_PER_ENDPOINT
from tests.support.client.stub import HANGS, StubNode, StubResponse

GENERIC_RESPONSE = StubResponse(
    {"key": "k", "revision": 7, "version": 1, "created": True, "lease": 1, "ttl_ms": 1000}
)
LARGE = bytes(20_000)  # Too large to be batched.
MANY = 100


@asynccontextmanager
async def running(calls: Iterable[Awaitable[object]]) -> AsyncIterator[list[asyncio.Future[object]]]:
    tasks = [asyncio.ensure_future(call) for call in calls]
    await asyncio.sleep(0.5)
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def now_s() -> float:
    return asyncio.get_running_loop().time()


async def test_requests_to_hung_node_are_capped_and_fail_over_to_healthy_node() -> None:
    async with (
        StubNode([HANGS]) as hanging,
        StubNode([GENERIC_RESPONSE]) as healthy,
        AsyncClient([hanging.url, healthy.url], learn=False) as client,
        running(client.put("k", LARGE) for _ in range(MANY)) as puts,
    ):
        assert len(hanging.requests) == MAX_REQUESTS_PER_ENDPOINT["ordinary"]
        await asyncio.gather(*puts)
        assert len(healthy.requests) == MANY


async def test_write_that_times_out_in_wait_queue_is_not_applied_and_leaks_no_permit() -> None:
    limit = MAX_REQUESTS_PER_ENDPOINT["ordinary"]
    async with (
        StubNode([*[HANGS] * limit, GENERIC_RESPONSE]) as node,
        AsyncClient(node.url, learn=False) as client,
    ):
        async with running(client.put("k", LARGE, timeout=100) for _ in range(limit)):
            for _ in range(limit):
                with pytest.raises(Unreachable) as caught:
                    await client.put("k", LARGE, timeout=0.2)
                assert caught.value.outcome == Outcome.NOT_APPLIED
        await client.put("k", LARGE)


async def test_lease_renewal_is_not_blocked_by_ordinary_requests() -> None:
    script = [*[HANGS] * MAX_REQUESTS_PER_ENDPOINT["ordinary"], GENERIC_RESPONSE]
    async with (
        StubNode(script) as node,
        AsyncClient(node.url, learn=False) as client,
        running(client.put("k", LARGE) for _ in range(MANY)),
    ):
        await client.keep_alive(1, timeout=0.2)


@pytest.mark.mostly_slow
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
async def test_long_waiting_requests_are_capped_and_do_not_block_writes_or_renewals(
    call: Callable[[AsyncClient], Awaitable[object]], limit: int
) -> None:
    async with (
        StubNode([*[HANGS] * limit, GENERIC_RESPONSE]) as node,
        AsyncClient(node.url, learn=False) as client,
        running(call(client) for _ in range(MANY)),
    ):
        assert len(node.requests) == limit
        await client.put("k", "v", timeout=0.2)
        await client.keep_alive(1, timeout=0.2)


async def test_open_watches_do_not_block_writes(client: AsyncClient) -> None:
    async def first_change() -> object:
        async with client.watch(prefix="k") as changes:
            return await anext(aiter(changes))

    async with running(first_change() for _ in range(MAX_REQUESTS_PER_ENDPOINT["ordinary"] + 1)) as watches:
        await client.put("k", "v")
        await asyncio.gather(*watches)


async def test_polls_beyond_long_poll_limit_still_detect_changes(client: AsyncClient) -> None:
    since = (await client.put("other", "v")).revision
    async with running(client.poll(f"k{n}", since=since, wait=60) for n in range(MANY)) as waits:
        for number, latest_s in ((MANY - 1, 1.1), (MAX_LONG_POLLS - 1, 0.1)):
            await client.put(f"k{number}", "v")
            assert await asyncio.wait_for(waits[number], latest_s) is not None


@pytest.mark.slow
async def test_lock_is_handed_through_100_waiters_within_one_second(client: AsyncClient) -> None:
    async def acquire_and_release() -> None:
        async with client.lock("l"):
            pass

    lock = client.lock("l")
    await lock.acquire()
    async with running(acquire_and_release() for _ in range(MANY)) as waiters:
        async with asyncio.timeout(0.2), client.lock("free"):
            pass
        began_s = now_s()
        await lock.release()
        await asyncio.gather(*waiters)
        assert now_s() - began_s < 1
