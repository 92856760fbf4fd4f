"""Tests for the removal of lock queue entries and the renewal of waiters' leases."""

import asyncio
from math import inf
from typing import Any

import pytest

from raftkv.errors import (
    LockHeld,
    NoQuorum,
    NoSuchLease,
    ShuttingDown,
    TimedOut,
    TooManyRequests,
    Unauthenticated,
)
from raftkv.features.locks import service as locks
from tests.support.database.lock_node import JOB, FakeLockNode, assert_waiting
from tests.support.virtual_time import advance, settle
from tools.harness.encoded import encode_delete, encode_put, encode_tick


async def test_timed_out_waiter_raises_lock_held_and_leaves_queue() -> None:
    table = FakeLockNode()
    held = await table.acquire(ttl_ms=10**6)
    for fields in ({"ttl_ms": 1000}, {"lease": table.grant(10**6)}, {"ttl_ms": 1000, "idempotency_key": "t"}):
        waiter = table.acquire(wait_ms=700, **fields)
        await advance(699)
        assert len(table.list_queued_leases()) == 2
        await advance(2)
        with pytest.raises(LockHeld):
            await waiter
        assert table.list_queued_leases() == [held.lease]


async def test_waiter_over_node_limit_is_rejected_until_another_waiter_leaves(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(locks, "MAX_WAITERS_PER_NODE", 1)
    table = FakeLockNode()
    held = await table.acquire(ttl_ms=10**6)  # the holder doesn't count as a waiter
    expiring_waiter = table.acquire(ttl_ms=1000, wait_ms=700)
    await assert_waiting(expiring_waiter)
    with pytest.raises(TooManyRequests):
        await table.acquire(ttl_ms=1000)
    with pytest.raises(LockHeld):
        await table.acquire(ttl_ms=1000, wait_ms=0)
    await advance(701)
    with pytest.raises(LockHeld):
        await expiring_waiter
    waiter = table.acquire(ttl_ms=1000)
    await assert_waiting(waiter)
    await table.release(held)
    await waiter


async def test_timed_out_waiter_reports_unknown_outcome_if_entry_removal_fails() -> None:
    table = FakeLockNode()
    await table.acquire(ttl_ms=10**6)
    waiter = table.acquire(lease=table.grant(10**6), wait_ms=700)
    await assert_waiting(waiter)
    table.failure = NoQuorum("no leader")
    await advance(701)
    with pytest.raises(TimedOut) as error:
        await waiter
    assert error.value.outcome == "unknown"


@pytest.mark.parametrize(
    ("fields", "leaves"),
    [({"ttl_ms": 1000}, True), ({"lease": 1}, True), ({"ttl_ms": 1000, "idempotency_key": "t"}, False)],
)
async def test_cancelled_waiter_keeps_entry_only_with_idempotency_key(
    fields: dict[str, Any], leaves: bool
) -> None:
    """With an idempotency key, the client may retry on any node, so the entry stays until its lease ends."""
    table = FakeLockNode()
    table.grant(10**6)
    await table.acquire(ttl_ms=10**6)
    waiter = table.acquire(**fields)
    await assert_waiting(waiter)
    waiter.cancel()
    await settle()
    assert len(table.list_queued_leases()) == (1 if leaves else 2)


async def test_cancelling_earlier_request_keeps_entry_of_retry_with_same_lease() -> None:
    table = FakeLockNode()
    held = await table.acquire(ttl_ms=10**6)
    lease = table.grant(10**6)
    before = table.acquire(lease=lease)
    await assert_waiting(before)
    behind = table.acquire(lease=table.grant(10**6))
    await assert_waiting(behind)
    again = table.acquire(lease=lease)
    await assert_waiting(again)
    before.cancel()
    await settle()
    await table.release(held)
    assert again.done()
    assert not behind.done(), "it has kept its entry in the queue"


async def test_retry_with_same_idempotency_key_keeps_queue_position() -> None:
    table = FakeLockNode()
    held = await table.acquire(ttl_ms=10**6)
    first = table.acquire(ttl_ms=1000, idempotency_key="t")
    await assert_waiting(first)
    first.cancel()
    await settle()
    behind = table.acquire(lease=table.grant(10**6))
    await assert_waiting(behind)
    again = table.acquire(ttl_ms=1000, idempotency_key="t")
    await assert_waiting(again, behind)
    assert len(table.list_queued_leases()) == 3
    await table.release(held)
    entry = await again
    assert entry == await table.acquire(ttl_ms=1000, idempotency_key="t"), "and again once it is had"
    await table.release(entry)
    await behind
    with pytest.raises(NoSuchLease):
        await table.acquire(ttl_ms=1000, idempotency_key="t")


async def test_timed_out_waiter_on_lagging_node_gets_lock_if_holder_already_released() -> None:
    """A retry with the same idempotency key may have acquired the lock on another node, without a write."""
    table = FakeLockNode()
    held = await table.acquire(ttl_ms=10**6)
    first = table.acquire(ttl_ms=10**6, idempotency_key="t", wait_ms=1000)
    await assert_waiting(first)
    _, lease = table.list_queued_leases()
    table.unapplied_commands.append(encode_delete(held.key))
    await advance(1001)
    assert table.list_queued_leases() == [lease]
    assert (await first).lease == lease


@pytest.mark.parametrize("fields", [{"idempotency_key": "t"}, {"keeps_entry": True}, {}])
async def test_failed_permission_check_dequeues_lock_waiter_unless_retry_may_share_its_position(
    fields: dict[str, Any],
) -> None:
    def check() -> None:
        raise Unauthenticated("the token was replaced")

    table = FakeLockNode()
    with pytest.raises(Unauthenticated):
        await table.acquire(lease=table.grant(10**6), check_permission=check, **fields)
    await settle()
    assert len(table.list_queued_leases()) == len(fields)


async def test_implicit_lease_is_renewed_while_waiting_and_has_full_ttl_on_acquire() -> None:
    table = FakeLockNode()
    held = await table.acquire(ttl_ms=10**6)
    waiter = table.acquire(ttl_ms=900)
    await advance(10_000)
    await assert_waiting(waiter)
    table.failure = NoQuorum("no leader")
    await advance(400)
    table.failure = None
    await advance(400)
    await table.release(held)
    entry = await waiter
    lease = table.machine.leases.get(entry.lease)
    assert lease is not None
    assert lease.expires_at_ms == round(asyncio.get_running_loop().time() * 1000) + 900
    await advance(900)
    table.apply(encode_tick())
    assert table.list_queued_leases() == [], "from then on its holder keeps it alive"


async def test_caller_supplied_lease_is_not_renewed_while_waiting() -> None:
    table = FakeLockNode()
    await table.acquire(ttl_ms=10**6)
    waiter = table.acquire(lease=table.grant(900))
    await advance(900)
    table.apply(encode_tick())
    with pytest.raises(NoSuchLease):
        await waiter


async def test_release_deletes_only_matching_entry_and_revokes_only_implicit_lease() -> None:
    table = FakeLockNode()
    first = await table.acquire(ttl_ms=10**6)
    waiter = table.acquire(lease=table.grant(10**6))
    await assert_waiting(waiter)

    async def release(**of: int) -> int:
        of = {"lease": 0, "token": 0} | of
        return (await table.locks.release(JOB, deadline=inf, **of)).deleted

    assert await release(lease=99) == await release(token=99) == 0
    assert await release(token=first.fencing_token) == 1
    assert table.machine.leases.get(first.lease) is None, "a lease that was made for it goes too"
    second = await waiter
    assert await release(token=first.fencing_token) == 0, "the one who had it can't release it any more"
    assert await release(lease=second.lease) == 1
    assert table.machine.leases.get(second.lease) is not None
    assert await release(lease=second.lease) == 0


async def test_stale_release_does_not_delete_recreated_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Between this node's read and its write, the entry is deleted and recreated under the same key."""
    table = FakeLockNode()
    lease = table.grant(10**6)
    old_entry = await table.acquire(lease=lease)

    async def barrier(timeout_ms: float, *, by_lease: bool = False) -> None:
        table.unapplied_commands = [encode_delete(old_entry.key), encode_put(old_entry.key, b"", lease=lease)]

    monkeypatch.setattr(table, "read_barrier", barrier)
    assert await table.release(old_entry) == 0
    assert table.list_queued_leases() == [lease]


async def test_shutdown_fails_waiters_and_keeps_only_resumable_waiter_entries() -> None:
    table = FakeLockNode()
    held = await table.acquire(ttl_ms=10**6)
    lease = table.grant(10**6)
    tasks = [
        table.acquire(ttl_ms=1000),
        table.acquire(lease=lease),
        table.acquire(ttl_ms=1000, idempotency_key="t"),
    ]
    await assert_waiting(*tasks)
    table.hub.close()
    await settle()
    for task in tasks:
        with pytest.raises(ShuttingDown):
            await task
    assert table.list_queued_leases()[:2] == [held.lease, lease], "who can find its entry elsewhere keeps it"
    assert len(table.list_queued_leases()) == 3
