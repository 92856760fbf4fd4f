"""Tests that lock waiters are woken when it is their turn, and at what cost.

Only the change under test can wake a waiter: these nodes send no periodic heartbeats, the clients have their
own leases, and no wait times out.
"""

import asyncio
import cProfile
from collections import Counter
from random import Random
from typing import Any
from unittest import mock

import pytest

from raftkv.database.sharding.shard_admin import HOME_GROUP_NAME
from raftkv.errors import NoSuchLease, PermissionDenied, ShardMoved, ShuttingDown
from raftkv.features.locks.authorized import LOCKS
from raftkv.features.locks.grants import _QueueFront
from raftkv.features.locks.service import AcquireRequest, _LockWaiter
from raftkv.state_machine.commands.commands import BatchId, GrantLease, encode
from raftkv.state_machine.commands.operations import Put
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store import locks as stored_locks
from raftkv.state_machine.store.locks import ELECTION, EXCLUSIVE, LOCK, SHARED, LockEntry, LockId
from raftkv.state_machine.store.row import unpack_item
from raftkv.state_machine.store.watch import WatchHub
from tests.support.api.node import FakeService
from tests.support.database.lock_node import JOB, FakeLockNode, assert_waiting
from tests.support.database.sharded import KEY, SHARD, ShardedStore
from tests.support.scale import scaled
from tests.support.virtual_time import advance, settle
from tools.harness.encoded import encode_delete, encode_put, encode_puts, encode_revoke, encode_tick
from tools.mutants.mutant import Patch, edit

# -- simulation ----------------------------------------------------------------------------------------------

# Each kind of lock, with the modes that its clients choose from.
KINDS = {
    "plain": (LOCK, [EXCLUSIVE]),
    "election": (ELECTION, [EXCLUSIVE]),
    "semaphore": (LOCK, [3]),
    "semaphore with mixed limits": (LOCK, [1, 2, 4, 4]),
    "read-write": (LOCK, [SHARED, SHARED, EXCLUSIVE]),
}


def copy_machine(source: KvMachine, target: KvMachine) -> None:
    restorer = target.create_restorer()
    for chunk in source.export():
        restorer.feed(chunk)
    restorer.finish()


class LockSimulation:
    """Random events at one lock in a store of two groups. After each burst, no request may be overdue."""

    def __init__(self, kind: str, seed: int) -> None:
        key_kind, self.modes = KINDS[kind]
        self.lock = LockId(key_kind, KEY)
        self.random = Random(seed)
        self.store = ShardedStore((HOME_GROUP_NAME, "g2"))
        self.modes_by_key: dict[bytes, int] = {}
        # The unfinished requests, and the keys of their entries.
        self.requests: dict[asyncio.Task[None], bytes] = {}
        self.outcomes: Counter[str] = Counter()
        self.is_serving = asyncio.Event()

    @property
    def owner(self) -> FakeService:
        (name,) = self.store.owners(SHARD)
        return self.store.services[name]

    async def run(self) -> None:
        await self.store.add_groups()
        self.is_serving.set()
        weights = {
            self.arrive: 24,
            self.arrive_at_other_node: 8,
            self.share_entry: 4,
            self.release: 8,
            self.force_release: 8,
            self.requeue: 4,
            self.expire: 4,
            self.cancel: 4,
            self.install_snapshot: 3,
            self.release_and_compact: 3,
            self.release_in_large_batch: 0.5,
            self.move_shard: 1,
        }
        try:
            for _ in range(80):
                for event in self.random.choices(
                    [*weights], [*weights.values()], k=self.random.randint(1, 3)
                ):
                    await event()
                    for _ in range(self.random.choice((0, 0, 1, 3))):
                        await asyncio.sleep(0)
                await self.check()
            while self.list_queue():
                await self.force_release()
                await self.check()
            for service in self.store.services.values():
                assert (len(service.hub), service.hub.limit_exempt_watcher_count) == (0, 0)
        finally:
            for task in self.requests:
                task.cancel()
            await asyncio.gather(*self.requests, return_exceptions=True)

    async def check(self) -> None:
        await settle()
        await settle()
        for task in [task for task in self.requests if task.done()]:
            del self.requests[task]
            if not task.cancelled():
                task.result()
        waiting_keys = self.list_queue()[len(self.list_holders()) :]
        assert set(self.requests.values()) <= set(waiting_keys), "a waiter has missed its turn"

    def list_queue(self) -> list[bytes]:
        rows = self.owner.machine.store.iter_rows(self.lock.prefix, self.lock.range_end)
        return [key for key, _ in sorted(rows, key=lambda pair: unpack_item(pair[1])[1])]

    def list_holders(self) -> list[bytes]:
        """Return the holders' keys, independently of the code under test."""
        holders: list[bytes] = []
        for key in self.list_queue():
            mode = self.modes_by_key[key]
            if holders and (len(holders) >= mode or self.modes_by_key[holders[0]] == EXCLUSIVE):
                break
            holders.append(key)
        return holders

    def choose_entry(self) -> LockEntry | None:
        """Choose a holder or one of the first waiters, or None if there are none."""
        keys = self.list_queue()[: len(self.list_holders()) + 2]
        return (
            LOCKS.open(self.owner.database)
            .get_stale_entries(self.lock)
            .get(self.random.choice(keys or [b""]))
        )

    async def acquire(self, lease: int, mode: int, key: bytes) -> None:
        request = AcquireRequest(lease=lease, mode=mode)
        while True:
            await self.is_serving.wait()
            try:
                await LOCKS.open(self.owner.database).acquire(
                    self.lock, request, wait_ms=1e12, timeout_ms=1000
                )
            except ShardMoved:
                self.outcomes["moved"] += 1
                continue
            except NoSuchLease:
                assert key not in self.list_queue()
                self.outcomes["removed"] += 1
            else:
                assert key in self.list_holders(), "a blocked waiter was granted the lock"
                self.outcomes["granted"] += 1
            return

    def start_request(self, lease: int, mode: int, key: bytes) -> None:
        self.requests[asyncio.create_task(self.acquire(lease, mode, key))] = key

    async def create_client(self) -> tuple[int, int, bytes]:
        """Return a new client's lease, mode and entry key."""
        ttl_ms = self.random.choice((2_000, 5_000, 10**6))
        lease = (await self.store.execute(GrantLease(0, ttl_ms, key=KEY))).lease
        mode = self.random.choice(self.modes)
        key = self.lock.entry_key(b"%016x" % lease, mode)
        self.modes_by_key[key] = mode
        return lease, mode, key

    async def arrive(self) -> None:
        self.start_request(*await self.create_client())

    async def arrive_at_other_node(self) -> None:
        lease, _, key = await self.create_client()
        await self.store.execute(Put(key, b"", lease=lease))

    async def share_entry(self) -> None:
        if entry := self.choose_entry():
            self.start_request(entry.lease, entry.mode, entry.key)

    async def release(self) -> None:
        if entry := self.choose_entry():
            await self.owner.propose(encode_revoke(entry.lease))

    async def force_release(self) -> None:
        if entry := self.choose_entry():
            await LOCKS.open(self.owner.database).release(
                self.lock, token=entry.fencing_token, deadline=self.store.deadline
            )

    async def requeue(self) -> None:
        """Delete an entry, and create it again at the end of the queue."""
        if entry := self.choose_entry():
            await self.owner.propose(encode_delete(entry.key))
            for _ in range(self.random.randrange(4)):
                await asyncio.sleep(0)
            await self.store.execute(Put(entry.key, b"", lease=entry.lease))

    async def expire(self) -> None:
        for service in self.store.services.values():
            service.time_ms += 1_000
            await service.propose(encode_tick())

    async def cancel(self) -> None:
        if self.requests:
            self.random.choice([*self.requests]).cancel()

    async def install_snapshot(self) -> None:
        """Learn of some releases only through a snapshot, which has no history of them."""
        owner = self.owner
        leader = KvMachine()
        copy_machine(owner.machine, leader)
        commands = [encode_delete(entry.key) for _ in range(3) if (entry := self.choose_entry())]
        owner.seq += 1
        leader.apply(owner.time_ms, leader.encode_batch(BatchId("n1", 1, owner.seq, owner.seq), commands))
        leader.store.history.compact(leader.store.revision)
        copy_machine(leader, owner.machine)
        owner.hub.poll_changes()

    async def release_and_compact(self) -> None:
        await self.release()
        store = self.owner.machine.store
        store.history.compact(store.revision)

    async def release_in_large_batch(self) -> None:
        with mock.patch("raftkv.state_machine.store.watch._MAX_CHANGES_PER_POLL", 0):
            await self.release()

    async def move_shard(self) -> None:
        """Move the lock, and release it before its waiters have reached the new group."""
        await self.check()
        self.is_serving.clear()
        source = self.owner
        target = next(name for name, service in self.store.services.items() if service is not source)
        await self.store.admins[HOME_GROUP_NAME].move_shard(SHARD, target, self.store.deadline)
        await self.store.settle()
        # A real node does this when its shards change.
        source.hub.wake_all_with_heartbeat()
        await self.release()
        self.is_serving.set()


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_no_waiter_misses_its_turn(kind: str) -> None:
    outcomes: Counter[str] = Counter()
    for seed in range(max(3, scaled(10))):
        simulation = LockSimulation(kind, seed)
        await simulation.run()
        outcomes += simulation.outcomes
    assert set(outcomes) == {"granted", "removed", "moved"}


MISSED_WAKEUPS: dict[str, Patch] = {
    "first waiter not watched": edit(_QueueFront, "refresh", "len(holder_keys) + 1", "len(holder_keys)"),
    "only last holder notified": edit(_QueueFront, "refresh", "in holder_keys:", "in holder_keys[-1:]:"),
    "only one request per entry notified": edit(_QueueFront, "refresh", "(key, ())", "(key, ())[:1]"),
    "watcher woken only once": edit(_QueueFront, "_on_wake", "self._watchers[key].skip_to_latest()", "pass"),
}


@pytest.mark.deep
@pytest.mark.parametrize("bug", MISSED_WAKEUPS)
async def test_simulation_detects_missed_wakeup(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def simulate() -> None:
        for seed in range(30):
            await LockSimulation("read-write", seed).run()

    monkeypatch.setattr(*MISSED_WAKEUPS[bug])
    with pytest.raises(AssertionError, match="missed its turn"):
        await simulate()


# -- single cases --------------------------------------------------------------------------------------------


async def enqueue(node: FakeLockNode, count: int, **fields: Any) -> list[asyncio.Task[LockEntry]]:
    tasks = [node.acquire(lease=node.grant(10**6), **fields) for _ in range(count)]
    await settle()
    return tasks


def spy(owner: Any, name: str) -> Any:
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


@pytest.mark.mostly_slow
@pytest.mark.parametrize("permits", [10, 100])
async def test_handover_wakes_one_waiter_and_its_cost_is_linear_in_permits(permits: int) -> None:
    node = FakeLockNode()
    holders = await enqueue(node, permits, mode=permits)
    waiters = await enqueue(node, permits, mode=permits)
    # One watcher for each request, each holder and the first waiting entry. None counts towards the limit.
    assert len(node.hub) == node.hub.limit_exempt_watcher_count == 2 * permits + 1
    with (
        spy(_LockWaiter, "_get_entry") as get_entry,
        spy(stored_locks, "parse_lock_mode") as parse_mode,
        spy(WatchHub, "watch_key") as watch_key,
    ):
        await node.release(holders[permits // 2].result())
    assert [task.done() for task in waiters] == [True] + [False] * (permits - 1)
    assert len({call.args[0] for call in get_entry.call_args_list}) == 1
    assert parse_mode.call_count <= 3 * (permits + 1)
    assert watch_key.call_count == 1


async def test_heartbeat_scans_holders_once_for_all_waiters() -> None:
    node = FakeLockNode()
    await enqueue(node, 50, mode=SHARED)
    writers = await enqueue(node, 50)
    with spy(stored_locks, "_list_holder_keys") as scan:
        node.hub.wake_all_with_heartbeat()
        await assert_waiting(*writers)
    assert scan.call_count == 1


async def test_contended_locks_add_no_work_to_writes_of_other_keys() -> None:
    async def count_calls_per_write(lock_count: int) -> int:
        node = FakeLockNode()
        for length in range(1, lock_count + 1):
            await enqueue(node, 2, lock=LockId(LOCK, b"x" * length))
        node.hub.watch_key(b"unrelated", after=None, wake=lambda: None)
        with mock.patch.object(node.hub, "poll_changes"):
            node.apply(encode_put(b"other", b""))
        profiler = cProfile.Profile()
        profiler.runcall(node.hub.poll_changes)
        return sum(entry.callcount for entry in profiler.getstats())

    assert await count_calls_per_write(30) == await count_calls_per_write(0)


async def test_waiter_is_granted_after_release_among_thousands_of_changes() -> None:
    node = FakeLockNode()
    holder, waiter, last = await enqueue(node, 3)
    with mock.patch.object(node.hub, "poll_changes"):
        for batch in range(3):
            node.apply(encode_puts((b"%d/%d" % (batch, number), b"") for number in range(1_000)))
        node.apply(encode_delete(holder.result().key))
    assert node.machine.store.revision - node.hub.revision > 3_000
    node.hub.poll_changes()
    await assert_waiting(last)
    assert waiter.done()


async def test_blocked_waiters_notice_lost_permission_and_shutdown() -> None:
    node = FakeLockNode()
    check_permission = mock.Mock()
    _, _, stopped = await enqueue(node, 3, mode=2)
    (denied,) = await enqueue(node, 1, mode=2, check_permission=check_permission)
    check_permission.side_effect = PermissionDenied("the role was changed")
    node.hub.wake_all_with_heartbeat()
    await assert_waiting(stopped)
    assert isinstance(denied.exception(), PermissionDenied)
    node.hub.close()
    await settle()
    assert isinstance(stopped.exception(), ShuttingDown)
    assert (len(node.hub), node.hub.limit_exempt_watcher_count) == (0, 0)


async def test_waiter_is_granted_if_its_turn_comes_during_its_lease_renewal() -> None:
    node = FakeLockNode()
    (holder,) = await enqueue(node, 1)
    waiter = node.acquire(ttl_ms=3_000)
    renewal_done = asyncio.Event()

    async def renew_slowly(*_: object) -> None:
        await renewal_done.wait()

    with mock.patch.object(_LockWaiter, "_renew_lease_best_effort", renew_slowly):
        await advance(1_001)
        await node.release(holder.result())
        await assert_waiting(waiter)
        renewal_done.set()
        await settle()
    assert waiter.done()
    assert [waiter.result().lease] == node.list_queued_leases()


async def test_waiter_is_granted_if_its_entry_was_queued_again_before_it_noticed_the_deletion() -> None:
    node = FakeLockNode()
    await enqueue(node, 1, mode=SHARED)
    writer_lease = node.grant(10**6)
    writer_put = encode(Put(JOB.entry_key(b"writer"), b"", lease=writer_lease))
    node.apply(writer_put)
    (reader,) = await enqueue(node, 1, mode=SHARED)
    _, writer_entry, reader_entry = node.locks.get_stale_entries(JOB)
    node.apply(encode_delete(reader_entry.key))
    node.apply(encode_delete(writer_entry.key))
    # The notifier finds no waiting entry to watch. The reader's task hasn't run yet.
    await asyncio.sleep(0)
    node.apply(writer_put)
    node.apply(encode(Put(reader_entry.key, b"", lease=reader_entry.lease)))
    await assert_waiting(reader)
    node.apply(encode_delete(writer_entry.key))
    await settle()
    assert reader.result().fencing_token > reader_entry.fencing_token
