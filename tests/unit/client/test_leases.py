"""When a lease counts as lost, and how a lock reports it."""

from __future__ import annotations

import asyncio
import time
from contextlib import nullcontext

import pytest

from raftkv import AsyncClient, LeaseLost, LockHeld, LockLost, Unreachable
from raftkv.base.cluster_id import ClusterIdPin
from raftkv.client.calls.leases import AsyncKeptLease
from raftkv.client.recipes.locks import AsyncLock
from raftkv.client.results import DeleteResult, LeaseInfo
from raftkv.client.retry_state import RetryState
from raftkv.client.runtime.event_loop import EventLoopRuntime
from tests.support.client.stub import HANGS, LOST, Answer, Slow, Stub, problem
from tests.support.virtual_time import advance
from tests.support.waiting import DEADLINE_S

GRANTED = Answer({"lease": 7, "ttl_ms": 300, "revision": 1}, 201)
LONG = Answer({"lease": 7, "ttl_ms": 60_000, "revision": 1}, 201)
KEPT = Answer({"lease": 7, "ttl_ms": 300})
LOCKED = Answer({"name": "l", "lease": 7, "fencing_token": 3, "key": "x"})
REVOKED = Answer({"deleted": 1, "revision": 5})


async def hold_until_lost(held: AsyncKeptLease | AsyncLock, error: Exception | None = None) -> None:
    """Hold it in a block that ends, with ``error``, when it is lost."""
    async with asyncio.timeout(DEADLINE_S), held:
        await held.wait_lost()
        assert held.lost
        with pytest.raises(LeaseLost):
            held.check()
        if error is not None:
            raise error


async def test_a_lease_is_renewed_until_its_block_ends_and_revoked_then() -> None:
    async with Stub([GRANTED, KEPT, KEPT, KEPT, REVOKED]) as node, AsyncClient(node.url) as client:
        async with asyncio.timeout(DEADLINE_S), client.kept_lease(0.3) as lease:
            while len(node.requests) < 4:
                lease.check()
                await advance(10)
            assert lease.id == 7
        paths = [(request.method, request.path) for request in node.requests]
        assert paths[0] == ("POST", "/v1/leases")
        assert paths[1:4] == [("POST", "/v1/leases/7/keepalive")] * 3
        assert paths[-1] == ("DELETE", "/v1/leases/7")
        assert lease.lost


async def test_a_lease_that_the_cluster_has_ended_is_lost_at_once() -> None:
    gone = problem(404, "no_such_lease")
    async with Stub([GRANTED, gone]) as node, AsyncClient(node.url) as client:
        with pytest.raises(LeaseLost):
            await hold_until_lost(client.kept_lease(0.3))
        assert len(node.requests) == 2  # there is nothing to be revoked


async def test_a_lease_whose_renewals_get_no_answer_is_lost_by_its_own_clock() -> None:
    async with Stub([GRANTED, LOST]) as node, AsyncClient(node.url) as client:
        with pytest.raises(LeaseLost):
            await hold_until_lost(client.kept_lease(0.3))


async def test_what_is_raised_in_the_block_comes_before_a_lost_lease() -> None:
    async with Stub([GRANTED, problem(404, "no_such_lease")]) as node, AsyncClient(node.url) as client:
        with pytest.raises(ZeroDivisionError):
            await hold_until_lost(client.kept_lease(0.3), ZeroDivisionError())


async def test_a_lock_goes_with_a_lease_of_its_own() -> None:
    async with Stub([LONG, LOCKED, REVOKED]) as node, AsyncClient(node.url) as client:
        lock = client.lock("a/b", ttl=60, wait=2, value="me")
        with pytest.raises(LockLost):
            lock.check()
        async with lock:
            assert (lock.fencing_token, lock.lease, lock.lost) == (3, 7, False)
            with pytest.raises(RuntimeError, match="already holds"):
                await lock.acquire()
        assert lock.lost
        grant, acquire, release = node.requests
        assert (acquire.path, acquire.query["name"]) == ("/v1/named/locks/-", "a/b")
        assert acquire.query["wait"] == "250ms", "the first request of a wait is short"
        assert acquire.body == b'{"lease":7,"value":"me"}'
        assert (release.method, release.path) == ("DELETE", "/v1/leases/7")
        assert grant.body == b'{"ttl":"60000ms","key":"a/b"}'


async def test_a_lock_that_is_not_had_in_time_leaves_the_queue() -> None:
    async with Stub([LONG, problem(409, "lock_held"), REVOKED]) as node, AsyncClient(node.url) as client:
        with pytest.raises(LockHeld):
            await client.lock("l", ttl=60, wait=0).acquire()
        assert [request.method for request in node.requests] == ["POST", "POST", "DELETE"]
        assert "wait" not in node.requests[1].query


async def test_a_lock_that_was_lost_is_told_of_at_the_end_of_its_block() -> None:
    steps = [GRANTED, LOCKED, problem(404, "no_such_lease")]
    async with Stub(list(steps)) as node, AsyncClient(node.url) as client:
        with pytest.raises(LockLost, match="before its block ended"):
            await hold_until_lost(client.lock("l", ttl=0.3))


async def test_a_lost_lock_that_is_used_again_says_that_it_was_lost() -> None:
    steps = [GRANTED, LOCKED, problem(404, "no_such_lease"), LONG, LOCKED, REVOKED]
    async with Stub(list(steps)) as node, AsyncClient(node.url) as client, asyncio.timeout(DEADLINE_S):
        lock = client.lock("l", ttl=0.3)
        with pytest.raises(LockLost, match="the lock 'l' is not held: acquire it first"):
            lock.check()
        await lock.acquire()
        await lock.wait_lost()
        lost = r"the lock 'l' was lost, and others may hold it now: the lease has expired.* UTC"
        with pytest.raises(LockLost, match=lost):
            await lock.acquire()
        await lock.release()
        for use in (lock.check, lock.held, lambda: lock.fencing_token, lambda: lock.lease):
            with pytest.raises(LockLost, match=lost):
                use()
        async with lock:  # now it is another one
            lock.check()


async def test_who_waits_for_a_lock_and_loses_its_place_too_late_is_told() -> None:
    steps = [GRANTED, "hangs", problem(404, "no_such_lease")]
    async with Stub(list(steps)) as node, AsyncClient(node.url) as client:
        async with asyncio.timeout(DEADLINE_S):
            with pytest.raises(LockLost, match="place in the queue"):
                await client.lock("l", ttl=0.3, wait=0.05).acquire()


class SlowCalls:
    """Of a cluster that gets each request at once, and whose answers are on their way for ``slow_s``."""

    def __init__(self, slow_s: float) -> None:
        self.slow_s = slow_s
        self._cluster_tracker = ClusterIdPin()

    async def come_late(self) -> None:
        await advance(self.slow_s * 1000)

    async def grant(self, ttl: float, **options: object) -> LeaseInfo:
        await self.come_late()
        return LeaseInfo(7, ttl)

    async def keep_alive(self, lease: int, *, timeout: float | None = None) -> LeaseInfo:  # noqa: ASYNC109
        try:
            async with asyncio.timeout(timeout):
                await self.come_late()
        except TimeoutError:
            raise Unreachable("no answer in time") from None
        return LeaseInfo(lease, 1.0)

    def _new_retry_state(self, description: str) -> RetryState:
        return RetryState(description, time.monotonic, {})

    def _get_lease_group(self, lease: int) -> str:
        return "g1"

    def _timeout_on_shutdown(self) -> nullcontext[None]:
        return nullcontext()

    async def revoke(self, lease: int, *, timeout: float | None = None) -> DeleteResult:  # noqa: ASYNC109
        return DeleteResult(0, 1)


async def test_a_lease_is_lost_when_its_time_has_passed_since_a_request_was_sent() -> None:
    """For the cluster may have done it then, however late the answer came."""
    calls = SlowCalls(0.4)
    lease = AsyncKeptLease(EventLoopRuntime(), calls, 1.0)
    await lease.start()  # at 0.4 s
    calls.slow_s = 60.0
    await advance(590)
    assert not lease.lost
    await advance(20)
    assert lease.lost
    calls.slow_s = 0.2
    lease = AsyncKeptLease(EventLoopRuntime(), calls, 1.0)
    await lease.start()  # at 0.2 s; renewed at 0.333 s, which is answered at 0.533 s
    await advance(400)
    calls.slow_s = 60.0
    await advance(720)  # to 1.32 s
    assert not lease.lost
    await advance(20)
    assert lease.lost


async def least_left_share(lease: AsyncKeptLease) -> float:
    """How close it comes to its end in two TTLs. With a third left, commands and partitions are given up."""
    left_s = []
    for _ in range(30):
        left_s.append(lease.valid_until - asyncio.get_running_loop().time())
        await advance(lease.ttl_s * 1000 / 15)
    return min(left_s) / lease.ttl_s


async def test_the_delays_of_slow_renewals_do_not_add_up() -> None:
    async with AsyncKeptLease(EventLoopRuntime(), SlowCalls(0.3), 1.0) as lease:
        assert await least_left_share(lease) > 1 / 3


def granted(ttl_s: float) -> Answer:
    """It also answers renewals, and the revocation."""
    return Answer({"lease": 7, "ttl_ms": ttl_s * 1000, **REVOKED.document})


@pytest.mark.parametrize("ttl_s", [0.6, 3])
async def test_a_node_that_hangs_does_not_bring_a_short_lease_near_its_end(ttl_s: float) -> None:
    async with (
        Stub([granted(ttl_s), HANGS]) as first,
        Stub([Slow(granted(ttl_s), ttl_s / 10)]) as second,
        AsyncClient([first.url, second.url], learn=False) as client,
        client.kept_lease(ttl_s) as lease,
    ):
        assert await least_left_share(lease) > 1 / 3


async def test_a_short_lease_is_not_lost_because_a_node_hung_before_it_was_granted() -> None:
    async with (
        Stub([HANGS]) as first,
        Stub([granted(1)]) as second,
        AsyncClient([first.url, second.url], learn=False) as client,
        client.kept_lease(1) as lease,
    ):
        lease.check()
