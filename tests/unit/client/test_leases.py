"""Tests for lease renewal, the detection of a lost lease, and how locks report the loss."""

import asyncio
import time
from contextlib import nullcontext

import pytest

from raftkv import AsyncClient, LeaseLost, LockHeld, LockLost, Unreachable
from raftkv.client.calls.leases import AsyncKeptLease
from raftkv.client.locks.lock import AsyncLock
from raftkv.client.results import DeleteResult, LeaseInfo
from raftkv.client.retry_state import RetryState
from raftkv.client.runtime.event_loop import EventLoopRuntime
from raftkv.protocol.cluster_id import ClusterIdPin
from tests.support.client.stub import (
    CONNECTION_LOST,
    HANGS,
    SlowResponse,
    StubNode,
    StubResponse,
    make_problem,
)
from tests.support.virtual_time import advance
from tools.harness.waiting import DEADLINE_S

GRANTED = StubResponse({"lease": 7, "ttl_ms": 300, "revision": 1}, 201)
GRANTED_LONG = StubResponse({"lease": 7, "ttl_ms": 60_000, "revision": 1}, 201)
RENEWED = StubResponse({"lease": 7, "ttl_ms": 300})
LOCKED = StubResponse({"name": "l", "lease": 7, "fencing_token": 3, "key": "x"})
REVOKED = StubResponse({"deleted": 1, "revision": 5})


async def hold_until_lost(held: AsyncKeptLease | AsyncLock, error: Exception | None = None) -> None:
    """Hold the lease or lock until it is lost, then leave the block, raising ``error`` if given."""
    async with asyncio.timeout(DEADLINE_S), held:
        await held.wait_lost()
        assert held.lost
        with pytest.raises(LeaseLost):
            held.check()
        if error is not None:
            raise error


async def test_lease_is_renewed_inside_block_and_revoked_on_exit() -> None:
    async with (
        StubNode([GRANTED, RENEWED, RENEWED, RENEWED, REVOKED]) as node,
        AsyncClient(node.url) as client,
    ):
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


async def test_no_such_lease_response_loses_lease_without_retry_or_revoke() -> None:
    gone = make_problem(404, "no_such_lease")
    async with StubNode([GRANTED, gone]) as node, AsyncClient(node.url) as client:
        with pytest.raises(LeaseLost):
            await hold_until_lost(client.kept_lease(0.3))
        assert len(node.requests) == 2  # there is no lease left to revoke


async def test_lease_is_lost_when_renewals_get_no_response() -> None:
    async with StubNode([GRANTED, CONNECTION_LOST]) as node, AsyncClient(node.url) as client:
        with pytest.raises(LeaseLost):
            await hold_until_lost(client.kept_lease(0.3))


async def test_exception_from_block_takes_precedence_over_lease_lost() -> None:
    async with (
        StubNode([GRANTED, make_problem(404, "no_such_lease")]) as node,
        AsyncClient(node.url) as client,
    ):
        with pytest.raises(ZeroDivisionError):
            await hold_until_lost(client.kept_lease(0.3), ZeroDivisionError())


async def test_lock_grants_dedicated_lease_and_revokes_lease_on_release() -> None:
    async with StubNode([GRANTED_LONG, LOCKED, REVOKED]) as node, AsyncClient(node.url) as client:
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


async def test_non_blocking_acquire_of_held_lock_raises_and_revokes_lease() -> None:
    async with (
        StubNode([GRANTED_LONG, make_problem(409, "lock_held"), REVOKED]) as node,
        AsyncClient(node.url) as client,
    ):
        with pytest.raises(LockHeld):
            await client.lock("l", ttl=60, wait=0).acquire()
        assert [request.method for request in node.requests] == ["POST", "POST", "DELETE"]
        assert "wait" not in node.requests[1].query


async def test_lost_lock_raises_lock_lost_on_block_exit() -> None:
    steps = [GRANTED, LOCKED, make_problem(404, "no_such_lease")]
    async with StubNode(list(steps)) as node, AsyncClient(node.url) as client:
        with pytest.raises(LockLost, match="before its block ended"):
            await hold_until_lost(client.lock("l", ttl=0.3))


async def test_using_lost_lock_raises_lock_lost_until_released_and_reacquired() -> None:
    steps = [GRANTED, LOCKED, make_problem(404, "no_such_lease"), GRANTED_LONG, LOCKED, REVOKED]
    async with StubNode(list(steps)) as node, AsyncClient(node.url) as client, asyncio.timeout(DEADLINE_S):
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
        async with lock:  # a new acquisition
            lock.check()


async def test_waiter_losing_lease_after_wait_deadline_raises_lock_lost() -> None:
    steps = [GRANTED, "hangs", make_problem(404, "no_such_lease")]
    async with StubNode(list(steps)) as node, AsyncClient(node.url) as client:
        async with asyncio.timeout(DEADLINE_S):
            with pytest.raises(LockLost, match="place in the queue"):
                await client.lock("l", ttl=0.3, wait=0.05).acquire()


class SlowCalls:
    """Fake lease calls whose requests arrive immediately and whose responses take ``slow_s``."""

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


async def test_lease_ttl_counts_from_request_send_time_not_response_time() -> None:
    """The cluster may have started the TTL as soon as the request was sent, however late the response."""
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
    await lease.start()  # at 0.2 s; renewal sent at 0.333 s, response at 0.533 s
    await advance(400)
    calls.slow_s = 60.0
    await advance(720)  # to 1.32 s
    assert not lease.lost
    await advance(20)
    assert lease.lost


async def min_remaining_ttl_fraction(lease: AsyncKeptLease) -> float:
    """Return the smallest remaining fraction of the lease's TTL over two TTLs.

    With a third remaining, commands are stopped and partitions are released.
    """
    left_s = []
    for _ in range(30):
        left_s.append(lease.valid_until - asyncio.get_running_loop().time())
        await advance(lease.ttl_s * 1000 / 15)
    return min(left_s) / lease.ttl_s


async def test_slow_renewals_keep_more_than_one_third_of_ttl_remaining() -> None:
    """The latencies of successive renewals must not accumulate."""
    async with AsyncKeptLease(EventLoopRuntime(), SlowCalls(0.3), 1.0) as lease:
        assert await min_remaining_ttl_fraction(lease) > 1 / 3


def make_lease_response(ttl_s: float) -> StubResponse:
    """Build a response that is valid for a grant, a renewal and a revocation."""
    return StubResponse({"lease": 7, "ttl_ms": ttl_s * 1000, **REVOKED.document})


@pytest.mark.parametrize("ttl_s", [0.6, 3])
async def test_short_lease_keeps_more_than_one_third_of_ttl_despite_hung_node(ttl_s: float) -> None:
    async with (
        StubNode([make_lease_response(ttl_s), HANGS]) as first,
        StubNode([SlowResponse(make_lease_response(ttl_s), ttl_s / 10)]) as second,
        AsyncClient([first.url, second.url], learn=False) as client,
        client.kept_lease(ttl_s) as lease,
    ):
        assert await min_remaining_ttl_fraction(lease) > 1 / 3


async def test_short_lease_is_valid_after_grant_fails_over_from_hung_node() -> None:
    async with (
        StubNode([HANGS]) as first,
        StubNode([make_lease_response(1)]) as second,
        AsyncClient([first.url, second.url], learn=False) as client,
        client.kept_lease(1) as lease,
    ):
        lease.check()
