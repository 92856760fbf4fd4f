"""Tests for spare leases, which give a frequently used lock a fresh lease at two commits per use."""

import asyncio
from types import SimpleNamespace

import pytest

from raftkv import AsyncClient, NoSuchLease
from raftkv.client.locks.spare_leases import MAX_SPARES, SpareLease, SpareLeasePool
from raftkv.client.runtime.suspends import SuspendAwareTimestamp
from raftkv.testing import Sim, simulate
from tests.support.virtual_time import advance

TTL_S = 60


async def use_lock(client: AsyncClient, name: str) -> int:
    async with client.lock(name, ttl=TTL_S) as lock:
        return lock.lease


@pytest.mark.slow
@simulate(replay="0:none")
async def test_frequently_used_lock_costs_two_commits_per_use(sim: Sim) -> None:
    client = sim.client()

    async def entries(times: int) -> int:
        before = (await client.status())["last_index"]
        assert len({await use_lock(client, "busy") for _ in range(times)}) == times
        return (await client.status())["last_index"] - before

    await entries(2)
    assert 40 <= await entries(20) < 44  # the node adds a few entries of its own


async def test_delayed_duplicate_acquire_cannot_reacquire_released_lock(client: AsyncClient) -> None:
    for lease in [await use_lock(client, "late") for _ in range(4)]:
        with pytest.raises(NoSuchLease):
            await client.locks.acquire("late", lease)


async def test_lock_uses_new_lease_if_spare_lease_was_revoked(client: AsyncClient) -> None:
    for _ in range(2):
        await use_lock(client, "cleared")
    (spare,) = await client.leases()
    await client.revoke(spare.lease)
    assert await use_lock(client, "cleared") != spare.lease


async def test_lock_validity_accounts_for_age_of_spare_lease(client: AsyncClient) -> None:
    for _ in range(2):
        await use_lock(client, "aged")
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


def test_spare_lease_is_requested_only_for_rapidly_reused_lock_with_short_ttl(
    stopped_clock: SimpleNamespace,
) -> None:
    spares = SpareLeasePool()
    assert [spares.record_release(name, 60) for name in "aba"] == [False, False, True]
    stopped_clock.now_s += 1
    assert not spares.record_release("a", 60)
    assert not spares.record_release("a", 61), "it would stay for too long"


@pytest.mark.parametrize(("ttl_s", "too_old_s"), [(0.3, 0.1), (60, 1)])
def test_spare_lease_is_used_once_for_matching_lock_while_fresh(
    stopped_clock: SimpleNamespace, ttl_s: float, too_old_s: float
) -> None:
    spares = SpareLeasePool()
    for lease in (1, 2, 3):
        spares.add(SpareLease("a", ttl_s, lease, SuspendAwareTimestamp(), stopped_clock.time()))
    assert spares.pop_usable("b", ttl_s) is spares.pop_usable("a", ttl_s + 1) is None
    assert [spares.pop_usable("a", ttl_s).lease_id for _ in range(2)] == [1, 2]
    stopped_clock.now_s = too_old_s
    assert spares.pop_usable("a", ttl_s) is None


def test_full_pool_requests_no_spare_leases_until_old_spares_expire(stopped_clock: SimpleNamespace) -> None:
    spares = SpareLeasePool()
    for lease in range(MAX_SPARES):
        spares.add(SpareLease(str(lease), 60, lease, SuspendAwareTimestamp(), stopped_clock.time()))
    for stopped_clock.now_s, is_wanted in ((59, False), (61, True)):
        spares.record_release("a", 60)
        assert spares.record_release("a", 60) == is_wanted
