"""A lock that is taken again and again needs two commits each time, and still has a lease of its own."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from raftkv import AsyncClient, NoSuchLease
from raftkv.client.recipes.spare_leases import MAX_SPARES, SpareLease, SpareLeasePool
from raftkv.client.runtime.suspends import SuspendAwareTimestamp
from raftkv.testing import Sim, simulate
from tests.support.virtual_time import advance

TTL_S = 60


async def use(client: AsyncClient, name: str) -> int:
    async with client.lock(name, ttl=TTL_S) as lock:
        return lock.lease


@simulate(replay="0:none")
async def test_a_lock_in_demand_takes_two_commits(sim: Sim) -> None:
    client = sim.client()

    async def entries(times: int) -> int:
        before = (await client.status())["last_index"]
        assert len({await use(client, "busy") for _ in range(times)}) == times
        return (await client.status())["last_index"] - before

    await entries(2)
    assert 40 <= await entries(20) < 44  # the node adds a few entries of its own


async def test_a_late_copy_of_a_request_does_not_take_the_lock_again(client: AsyncClient) -> None:
    for lease in [await use(client, "late") for _ in range(4)]:
        with pytest.raises(NoSuchLease):
            await client.locks.acquire("late", lease)


async def test_a_spare_lease_that_was_revoked_is_replaced(client: AsyncClient) -> None:
    for _ in range(2):
        await use(client, "cleared")
    (spare,) = await client.leases()
    await client.revoke(spare.lease)
    assert await use(client, "cleared") != spare.lease


async def test_a_spare_lease_lasts_from_its_request(client: AsyncClient) -> None:
    for _ in range(2):
        await use(client, "aged")
    released_s = asyncio.get_running_loop().time()
    await advance(500)
    async with client.lock("aged", ttl=TTL_S) as lock:
        assert lock.valid_until < released_s + TTL_S


@pytest.fixture
def stopped_clock(clock: SimpleNamespace) -> SimpleNamespace:
    """A clock that the test sets."""
    clock.now_s = 0.0
    clock.monotonic = lambda: clock.now_s
    return clock


def test_only_a_lock_in_demand_gets_one(stopped_clock: SimpleNamespace) -> None:
    spares = SpareLeasePool()
    assert [spares.record_release(name, 60) for name in "aba"] == [False, False, True]
    stopped_clock.now_s += 1
    assert not spares.record_release("a", 60)
    assert not spares.record_release("a", 61), "it would stay for too long"


@pytest.mark.parametrize(("ttl_s", "too_old_s"), [(0.3, 0.1), (60, 1)])
def test_it_is_used_once_for_its_lock_and_only_while_it_is_new(
    stopped_clock: SimpleNamespace, ttl_s: float, too_old_s: float
) -> None:
    spares = SpareLeasePool()
    for lease in (1, 2, 3):
        spares.add(SpareLease("a", ttl_s, lease, SuspendAwareTimestamp(), stopped_clock.time()))
    assert spares.pop_usable("b", ttl_s) is spares.pop_usable("a", ttl_s + 1) is None
    assert [spares.pop_usable("a", ttl_s).lease_id for _ in range(2)] == [1, 2]
    stopped_clock.now_s = too_old_s
    assert spares.pop_usable("a", ttl_s) is None


def test_unused_ones_do_not_fill_the_table_of_leases(stopped_clock: SimpleNamespace) -> None:
    spares = SpareLeasePool()
    for lease in range(MAX_SPARES):
        spares.add(SpareLease(str(lease), 60, lease, SuspendAwareTimestamp(), stopped_clock.time()))
    for stopped_clock.now_s, is_wanted in ((59, False), (61, True)):
        spares.record_release("a", 60)
        assert spares.record_release("a", 60) == is_wanted
