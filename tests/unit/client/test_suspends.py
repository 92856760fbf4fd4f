"""Tests that time spent in system suspend counts toward lease expiry, staleness and retry limits."""

import asyncio
from types import SimpleNamespace

import pytest

from raftkv import AsyncClient, LockLost, Outcome, RaftkvError
from raftkv.client.http.idempotency import MAX_RETRY_S
from raftkv.client.runtime.suspends import SUSPEND_CHECK_INTERVAL_S
from tests.support.client.stub import CONNECTION_LOST, HANGS, StubNode, StubResponse

TTL_S = 60
GRANTED = StubResponse({"lease": 7, "ttl_ms": TTL_S * 1000})


async def test_lock_is_lost_immediately_after_suspend_of_full_ttl(
    client: AsyncClient, clock: SimpleNamespace
) -> None:
    async def hold() -> None:
        async with client.lock("name", ttl=TTL_S) as lock:
            await asyncio.sleep(0.1)
            clock.suspended_s += TTL_S
            assert lock.lost
            assert lock.valid_until < clock.monotonic()
            await asyncio.sleep(2 * SUSPEND_CHECK_INTERVAL_S)
            pytest.fail("The block wasn't cancelled")

    with pytest.raises(LockLost):
        await hold()


async def test_suspend_shorter_than_ttl_reduces_lease_validity_without_losing_lease(
    client: AsyncClient, clock: SimpleNamespace
) -> None:
    async with client.kept_lease(TTL_S) as lease:
        await asyncio.sleep(0.1)
        until = lease.valid_until
        clock.suspended_s += TTL_S - 5
        assert lease.valid_until == pytest.approx(until - TTL_S + 5)
        await asyncio.sleep(10)
        assert not lease.lost


async def test_lease_survives_short_suspend_before_renewal_task_starts(
    client: AsyncClient, clock: SimpleNamespace
) -> None:
    async with client.kept_lease(TTL_S) as lease:
        clock.suspended_s += TTL_S - 5
        await asyncio.sleep(10)
        assert not lease.lost


async def test_suspend_during_hung_renewal_marks_lease_lost(clock: SimpleNamespace) -> None:
    async with StubNode([GRANTED, HANGS]) as node, AsyncClient(node.url, learn=False) as client:
        lease = client.kept_lease(TTL_S)
        await lease.start()
        await asyncio.sleep(TTL_S / 3 + 1)
        clock.suspended_s += TTL_S
        assert await lease.wait_lost(2 * SUSPEND_CHECK_INTERVAL_S)


async def test_spare_lease_is_not_used_after_long_suspend(
    client: AsyncClient, clock: SimpleNamespace
) -> None:
    for _ in range(2):
        async with client.lock("name", ttl=TTL_S):
            pass
    (spare,) = await client.leases()
    clock.suspended_s += TTL_S
    async with client.lock("name", ttl=TTL_S) as lock:
        assert lock.lease != spare.lease


async def test_job_is_lost_immediately_after_suspend_of_full_ttl(
    client: AsyncClient, clock: SimpleNamespace
) -> None:
    queue = client.queue("name", ttl=TTL_S)
    await queue.put("value")
    job = await queue.get()
    clock.suspended_s += TTL_S
    assert job.lost


async def test_partitions_are_reported_lost_after_suspend_of_full_ttl(
    client: AsyncClient, clock: SimpleNamespace
) -> None:
    async with client.partitions("name", 1, ttl=TTL_S) as partitions:
        assert await partitions.round()
        changing = asyncio.ensure_future(partitions.changed(2 * SUSPEND_CHECK_INTERVAL_S + 1))
        await asyncio.sleep(0.5)
        clock.suspended_s += TTL_S
        assert not partitions.owned
        began_s = clock.monotonic()
        change = await changing
        assert change is not None
        assert change.lost == {0}
        assert clock.monotonic() - began_s <= SUSPEND_CHECK_INTERVAL_S


async def test_view_is_stale_after_suspend_until_next_update(
    client: AsyncClient, clock: SimpleNamespace
) -> None:
    async with client.view("") as view:
        await asyncio.sleep(1)
        clock.suspended_s += 60
        assert not view.is_current
        await view.wait_for((await client.put("key", "value")).revision)
        assert view.is_current


async def test_cluster_time_estimate_includes_suspended_time(
    client: AsyncClient, clock: SimpleNamespace
) -> None:
    before_s = await client._clock.fetch_time()
    clock.suspended_s += 3600
    assert client._clock.now() == pytest.approx(before_s + 3600, abs=1)


@pytest.mark.parametrize("answer", [CONNECTION_LOST, HANGS], ids=["in a pause", "in an attempt"])
async def test_write_is_not_retried_after_suspend_exceeds_idempotency_window(
    clock: SimpleNamespace, answer: str
) -> None:
    async with StubNode([answer]) as node, AsyncClient(node.url, learn=False, timeout=100) as client:
        writing = asyncio.ensure_future(client.put("key", "value"))
        await asyncio.sleep(1)
        sent = len(node.requests)
        clock.suspended_s += MAX_RETRY_S
        with pytest.raises(RaftkvError) as caught:
            await writing
        assert (caught.value.outcome, len(node.requests)) == (Outcome.UNKNOWN, sent)
