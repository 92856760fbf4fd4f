"""Tests for acquisition order and mutual exclusion of locks and elections."""

from math import inf

import pytest

from raftkv.errors import LockHeld, NoQuorum, NoSuchLease, NotHolder
from raftkv.state_machine.commands.commands import BatchId, encode
from raftkv.state_machine.commands.operations import Put
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.locks import ELECTION, LOCK, LockId, LockQueue
from tests.support.database.lock_node import JOB, FakeLockNode, assert_waiting
from tests.support.virtual_time import advance, settle
from tools.harness.encoded import encode_delete, encode_revoke, encode_tick


async def test_lock_is_granted_in_fifo_order_with_increasing_fencing_tokens() -> None:
    table = FakeLockNode()
    leases = [table.grant(10**6) for _ in range(5)]
    tasks = []
    for lease in reversed(leases):  # arrival order differs from both lease ID order and key order
        tasks.append(table.acquire(lease=lease))
        await settle()
    tokens = []
    for task in tasks:
        await settle()
        assert [waiter.done() for waiter in tasks].count(True) == len(tokens) + 1
        entry = await task
        tokens.append(entry.fencing_token)
        assert await table.release(entry) == 1
    assert tokens == sorted(set(tokens))
    assert table.list_queued_leases() == []


async def test_free_lock_is_acquired_with_one_write_and_no_read_barrier() -> None:
    for wait_ms in (0, 1000):
        table = FakeLockNode()
        entry = await table.acquire(ttl_ms=1000, wait_ms=wait_ms)
        assert (entry.fencing_token, entry.lease, len(table.commands), table.barriers) == (1, 1, 1, 0)


async def test_failed_non_blocking_acquire_reports_holder_and_changes_nothing() -> None:
    table = FakeLockNode()
    first = await table.acquire(ttl_ms=1000, wait_ms=0)
    revision = table.machine.store.revision
    leases = len(table.machine.leases)
    with pytest.raises(LockHeld) as held:
        await table.acquire(ttl_ms=1000, wait_ms=0)
    assert held.value.extra == {"holder": {"lease": first.lease, "fencing_token": first.fencing_token}}
    assert (table.machine.store.revision, len(table.machine.leases)) == (revision, leases)
    other = table.grant(1000)
    with pytest.raises(LockHeld):
        await table.acquire(lease=other, wait_ms=0)
    assert table.list_queued_leases() == [first.lease]


async def test_acquire_with_implicit_lease_of_holder_returns_existing_entry() -> None:
    table = FakeLockNode()
    first = await table.acquire(ttl_ms=1000)
    for wait_ms in (0, 500):
        assert await table.acquire(lease=first.lease, wait_ms=wait_ms) == first
        assert table.list_queued_leases() == [first.lease]


async def test_repeated_acquire_with_same_lease_keeps_fencing_token() -> None:
    table = FakeLockNode()
    lease = table.grant(1000)
    entries = [await table.acquire(lease=lease, wait_ms=wait_ms) for wait_ms in (0, 0, 500)]
    assert {entry.fencing_token for entry in entries} == {1}
    assert table.list_queued_leases() == [lease]


async def test_next_waiter_acquires_lock_when_holder_lease_expires() -> None:
    table = FakeLockNode()
    first = await table.acquire(ttl_ms=1000)
    second = table.acquire(lease=table.grant(10**6))
    await assert_waiting(second)
    await advance(999)
    table.apply(encode_tick())
    await assert_waiting(second)
    await advance(1)
    table.apply(encode_tick())
    assert (await second).fencing_token > first.fencing_token


async def test_lease_expiry_of_middle_waiter_does_not_grant_held_lock_to_next_waiter() -> None:
    table = FakeLockNode()
    first = await table.acquire(ttl_ms=10**6)
    middle = table.acquire(lease=table.grant(500))
    await assert_waiting(middle)
    last = table.acquire(lease=table.grant(10**6))
    await assert_waiting(last)
    await advance(500)
    table.apply(encode_tick())
    await assert_waiting(last)
    assert middle.done(), "and is told at once"
    with pytest.raises(NoSuchLease):
        await middle
    await table.release(first)
    assert last.done()


async def test_release_wakes_only_first_waiter() -> None:
    table = FakeLockNode()
    held = await table.acquire(ttl_ms=10**6)
    tasks = []
    for _ in range(50):
        tasks.append(table.acquire(lease=table.grant(10**6)))
        await settle()
    table.barriers = 0
    await table.release(held)
    assert [task.done() for task in tasks] == [True] + [False] * 49
    assert table.barriers == 2, "the release's own, and that of the one who moved up"


async def test_lagging_node_does_not_grant_lock_to_waiter_with_revoked_lease() -> None:
    """This node has applied the release, but not yet the later revocation of the waiter's lease."""
    table = FakeLockNode()
    held = await table.acquire(ttl_ms=10**6)
    lease = table.grant(10**6)
    waiter = table.acquire(lease=lease)
    await assert_waiting(waiter)
    table.unapplied_commands = [encode_revoke(lease)]
    table.apply(encode_delete(held.key))
    with pytest.raises(NoSuchLease):
        await waiter


async def test_lagging_node_does_not_grant_lock_to_waiter_with_revoked_implicit_lease() -> None:
    table = FakeLockNode()
    held = await table.acquire(ttl_ms=10**6)
    waiter = table.acquire(ttl_ms=1000)
    await assert_waiting(waiter)
    table.unapplied_commands = [encode_revoke(table.list_queued_leases()[1])]
    table.apply(encode_delete(held.key))
    with pytest.raises(NoSuchLease):
        await waiter


async def test_lagging_node_does_not_grant_lock_to_waiter_whose_entry_was_queued_again() -> None:
    """Through another node, the waiter's lease has released the lock, and now waits behind a new holder."""
    table = FakeLockNode()
    held = await table.acquire(ttl_ms=10**6)
    waiter = table.acquire(lease=table.grant(10**6))
    await assert_waiting(waiter)
    other = table.acquire(lease=table.grant(10**6))
    await assert_waiting(other)
    _, entry, _ = table.locks.get_stale_entries(JOB)
    table.unapplied_commands = [encode_delete(entry.key), encode(Put(entry.key, b"", lease=entry.lease))]
    table.apply(encode_delete(held.key))
    await assert_waiting(waiter)
    await table.release(await other)
    assert waiter.result().fencing_token > other.result().fencing_token


async def test_released_lock_is_not_granted_without_quorum() -> None:
    table = FakeLockNode()
    held = await table.acquire(ttl_ms=10**6)
    waiter = table.acquire(lease=table.grant(10**6), wait_ms=5000)
    await assert_waiting(waiter)
    table.failure = NoQuorum("no leader")
    table.apply(encode_delete(held.key))
    await advance(4000)
    assert not waiter.done(), "a majority may come back"
    table.failure = None
    await advance(300)
    assert waiter.done()
    again = table.acquire(lease=table.grant(10**6), wait_ms=1000)
    await assert_waiting(again)
    table.failure = NoQuorum("no leader")
    table.apply(encode_delete((await waiter).key))
    await advance(1001)
    with pytest.raises(NoQuorum):
        await again


async def test_only_current_election_leader_can_proclaim() -> None:
    table = FakeLockNode()
    lock = LockId(ELECTION, b"chief")
    leader = await table.acquire(lock=lock, ttl_ms=10**6, value=b"one")
    other = table.grant(10**6)
    waiter = table.acquire(lock=lock, lease=other, value=b"two")
    await assert_waiting(waiter)
    proclaimed = await table.locks.proclaim(lock, leader.lease, b"uno", deadline=inf)
    assert (proclaimed.fencing_token, proclaimed.value) == (leader.fencing_token, b"uno")
    assert [entry.value for entry in list(LockQueue(table.machine.store, lock))] == [b"uno", b"two"]
    for lease in (other, 99):
        with pytest.raises(NotHolder):
            await table.locks.proclaim(lock, lease, b"x", deadline=inf)
    await table.release(leader, lock)
    assert (await waiter).value == b"two"
    with pytest.raises(NotHolder):
        await table.locks.proclaim(lock, leader.lease, b"x", deadline=inf)


async def test_proclaim_racing_with_entry_deletion_raises_not_holder(monkeypatch: pytest.MonkeyPatch) -> None:
    table = FakeLockNode()
    leader = await table.acquire(lease=table.grant(10**6), value=b"one")

    async def barrier(timeout_ms: float, *, by_lease: bool = False) -> None:
        table.unapplied_commands = [encode_delete(leader.key)]

    monkeypatch.setattr(table, "read_barrier", barrier)
    with pytest.raises(NotHolder):
        await table.locks.proclaim(JOB, leader.lease, b"uno", deadline=inf)
    assert table.list_queued_leases() == []


async def test_waiter_acquires_lock_released_in_installed_snapshot() -> None:
    for compacts in (False, True):
        table = FakeLockNode()
        held = await table.acquire(ttl_ms=10**6)
        waiter = table.acquire(lease=table.grant(10**6))
        await assert_waiting(waiter)
        other = KvMachine()
        restoring = other.create_restorer()
        for chunk in table.machine.export():
            restoring.feed(chunk)
        restoring.finish()
        other.apply(
            table.machine.time_ms, other.encode_batch(BatchId("n2", 1, 1, 1), [encode_delete(held.key)])
        )
        assert other.store.history is not None
        if compacts:
            other.store.history.compact(other.store.revision)
        restoring = table.machine.create_restorer()
        for chunk in other.export():
            restoring.feed(chunk)
        restoring.finish()
        table.hub.poll_changes()
        await settle()
        assert (await waiter).fencing_token == 2


async def test_acquire_with_unknown_lease_raises_and_creates_no_entry() -> None:
    table = FakeLockNode()
    for wait_ms in (0, 100):
        with pytest.raises(NoSuchLease):
            await table.acquire(lease=99, wait_ms=wait_ms)
    assert table.list_queued_leases() == []


async def test_locks_with_overlapping_name_prefixes_are_independent() -> None:
    table = FakeLockNode()
    locks = [LockId(LOCK, name) for name in (b"a", b"a/b", b"a\x01", b"", b"\xff")]
    assert (
        len({(await table.acquire(lock=lock, ttl_ms=10**6, wait_ms=0)).fencing_token for lock in locks}) == 5
    )
    assert [len(table.list_queued_leases(lock)) for lock in locks] == [1] * 5
