"""Contract checks for the guarantees in docs/reference/guarantees.md."""

import asyncio
import itertools
import time
from contextlib import suppress

import pytest

from raftkv.launcher import kill_all
from tests.system.contract.configurations import Api, Configuration, Origin
from tests.system.contract.front_ends import (
    APPLIED,
    LONG_TTL_S,
    NOT_APPLIED,
    UNAVAILABLE,
    Change,
    Entry,
    Failure,
    FrontEnd,
)
from tests.system.contract.origins import EARLIER, EARLIER_LOCK, LEASED_KEY, Store
from tests.system.contract.pages import Page, expect_rejection
from tests.system.contract.workloads import Register, Writers
from tools.harness.waiting import DEADLINE_S, until

PAGE = Page("docs/reference/guarantees.md")
guarantee = PAGE.guarantee

RESTORE = "the cluster is restored from a backup, or recovered"

# Rows whose faults can't be injected from outside a process, and the tests that cover them instead.
TESTED_ELSEWHERE = {
    "the network drops, duplicates, delays or reorders messages": "tests/unit/sim",
    "system clocks jump or disagree": "tests/unit/sim",
    "clocks run at different speeds": "tests/unit/sim",
    "the leader's disk hangs": "tests/system/cluster/test_disks.py",
    "the leader's uplink is too slow for the writes": "tests/unit/sim/test_leaders.py",
    "a disk is full": "tests/system/cluster/test_disks.py",
    "a write to the disk fails": "tests/system/cluster/test_disks.py",
    "a node crashes in the middle of a write": "tests/system/cluster/test_disks.py",
    "the log is corrupt, truncated or missing": "tests/unit/storage",
    "a node crashes, and its log tail is also zeroed": "tests/unit/storage/test_manifest.py",
    "memory errors or bugs change a node's data": "tests/system/cluster/test_divergence.py",
    "a member loses its disk": "tests/system/cluster/test_identity.py",
    "clients use too many connections or too much memory, through any API": (
        "tests/unit/api/test_connection_limits.py"
    ),
    "clients store more than fits in memory": "tests/system/cluster/test_memory.py",
    "a node was offline for a long time": "tests/unit/cluster/test_snapshots.py",
    "a follower's disk is slower than the writes": "tests/unit/sim",
    "a member on a slow link is far behind": "tests/unit/sim",
    "nodes of different clusters connect": "tests/system/cluster/test_backup.py",
    "a member loses its disk, and its options name no other node": (
        "tests/unit/cluster/test_cluster_conflict.py"
    ),
    "schedules": "tests/unit/cluster/test_cluster_clock.py",
    "jobs": "tests/unit/client/queues/test_queue_features.py",
    "continuous backups": "tests/unit/backup/continuous/test_maintenance.py",
    "scheduled backups": "tests/unit/backup/test_schedule.py",
    "tokens": "tests/unit/cluster/test_cluster_clock.py",
}

# -- origins -----------------------------------------------------------------------------------------------


@guarantee("durability", RESTORE)
async def keys_and_leases_survive_restart_restore_or_import(store: Store) -> None:
    client = store.connect()
    assert len(store.earlier.entries) == 2
    assert await client.scan(EARLIER) == store.earlier.entries
    await client.renew(store.earlier.lease)
    assert await client.get(LEASED_KEY) is not None
    await client.revoke(store.earlier.lease)
    assert await client.get(LEASED_KEY) is None


@guarantee(RESTORE)
async def revisions_lease_ids_and_fencing_tokens_are_not_reused(store: Store) -> None:
    client = store.connect()
    earlier = store.earlier
    assert await client.put(store.key(), "v") > earlier.last_revision
    assert await client.grant(LONG_TTL_S, store.key()) not in (earlier.lease, earlier.last_lease)
    async with client.lock(EARLIER_LOCK) as fencing_token:
        assert fencing_token > earlier.last_fencing_token


@guarantee(RESTORE, when=lambda c: c.origin == Origin.RESTORED)
async def read_at_revision_before_restore_fails_as_compacted(store: Store) -> None:
    with expect_rejection("compacted"):
        await store.connect().get(f"{EARLIER}a", revision=store.earlier.last_revision)


# -- without faults ----------------------------------------------------------------------------------------


@guarantee("2xx", "linearizability")
async def acknowledged_write_is_visible_on_every_node(store: Store) -> None:
    key = store.key()
    clients = [store.connect(None, node) for node in store.nodes]
    for version, writer in enumerate(clients, 1):
        written = Entry(f"v{version}", await writer.put(key, f"v{version}"), version)
        assert [await reader.get(key) for reader in clients] == [written] * len(clients)
    await clients[0].delete(key)
    assert [await reader.get(key) for reader in clients] == [None] * len(clients)


@guarantee('error with `"outcome": "not_applied"`')
async def rejected_write_changes_nothing(store: Store) -> None:
    client = store.connect()
    key = store.key()
    first = await client.put(key, "first")
    lease = await client.grant(LONG_TTL_S, key)
    await client.revoke(lease)
    await store.wait_for_shard_move()
    second = await client.put(key, "second", if_revision=first)
    with expect_rejection("condition_failed"):
        await client.put(key, "third", if_revision=first)
    with expect_rejection("no_such_lease"):
        await client.put(key, "fourth", lease=lease)
    assert await client.get(key) == Entry("second", second, version=2)


@guarantee("linearizability")
async def exactly_one_concurrent_conditional_write_succeeds(store: Store) -> None:
    key = store.key()
    clients = [store.connect(None, node) for node in store.nodes * 2]
    revision = await clients[0].put(key, "")
    writes = (client.put(key, str(index), if_revision=revision) for index, client in enumerate(clients))
    results = await asyncio.gather(*writes, return_exceptions=True)
    (winner,) = (index for index, result in enumerate(results) if isinstance(result, int))
    assert await clients[0].get(key) == (str(winner), results.pop(winner), 2)
    assert {(failure.code, failure.outcome) for failure in results} == {("condition_failed", NOT_APPLIED)}


@guarantee("2xx", 'error with `"outcome": "not_applied"`', when=lambda c: c.has_python_client)
async def concurrent_calls_keep_their_own_results(store: Store) -> None:
    client = store.connect()
    old = store.key("old")
    rounds = itertools.count()
    entry = Entry("old", await client.put(old, "old"), version=1)
    lease = await client.grant(LONG_TTL_S, old)
    await client.revoke(lease)

    async def write(key: str) -> None:
        assert Entry(key, await client.put(key, key), version=1) == await client.get(key)
        await client.delete(key)
        assert await client.get(key) is None

    async def transact(key: str) -> None:
        assert Entry(key, await client.transact({key: key}), version=1) == await client.get(key)

    async def read(key: str) -> None:
        assert await client.get(old) == entry

    async def break_rules(key: str) -> None:
        with expect_rejection("condition_failed"):
            await client.put(key, key, if_revision=entry.revision)
        with expect_rejection("no_such_lease"):
            await client.put(key, key, lease=lease)
        assert await client.get(key) is None

    async def intrude(key: str) -> None:
        if store.configuration.is_secured:
            with expect_rejection("permission_denied"):
                await client.put("forbidden", key)
            with expect_rejection("permission_denied"):
                await client.get("forbidden")

    async def call_together() -> int:
        """Run all callers concurrently, and return the number of calls served over a WebSocket."""
        prefix = store.key(f"{next(rounds)}/")
        callers = (write, transact, read, break_rules, intrude) * 4
        before = client.carried_calls
        async with asyncio.TaskGroup() as tasks:
            for number, caller in enumerate(callers):
                tasks.create_task(caller(f"{prefix}{number}"))
        return client.carried_calls - before

    async def uses_sockets() -> bool:
        return await call_together() >= 20

    if store.configuration.uses_sockets:
        await until(uses_sockets, "many of the calls use WebSockets")
        assert await store.carried_calls() >= client.carried_calls
    else:
        assert (await call_together(), await store.carried_calls()) == (0, 0)


@guarantee("read your writes")
async def stale_read_sees_writes_made_through_same_node(store: Store) -> None:
    for node in store.nodes:
        client = store.connect(None, node)
        for number in range(10):
            revision = await client.put(store.key(), str(number))
            assert (await client.get(store.key(), stale=True) or ())[:2] == (str(number), revision)


@guarantee("safe retries", when=lambda c: c.api != Api.ETCD)  # etcd's API has no idempotency keys
async def write_retried_with_idempotency_key_is_applied_once(store: Store) -> None:
    key = store.key()
    idempotency_key = "a write that is repeated"
    revision = await store.connect().put(key, "v", idempotency_key=idempotency_key)
    await store.wait_for_shard_move()
    (await store.leader()).kill()
    await store.heal()
    for node in store.nodes:
        client = store.connect(None, node)
        assert await client.put(key, "v", idempotency_key=idempotency_key) == revision
        with expect_rejection("token_reused"):
            await client.put(key, "another value", idempotency_key=idempotency_key)
    assert await client.get(key) == Entry("v", revision, version=1)


@guarantee("bounded work")
async def txn_over_work_budget_is_rejected(store: Store) -> None:
    client = store.connect()
    values = {store.key(str(number)): "v" for number in range(450)}
    with expect_rejection("too_costly"):
        await client.transact(values)
    assert await client.scan(store.key()) == {}
    small_batch = dict(list(values.items())[:100])
    revision = await client.transact(small_batch)
    assert await client.scan(store.key()) == dict.fromkeys(small_batch, Entry("v", revision, version=1))


@guarantee("exclusive locks")
async def lock_is_exclusive_and_fencing_tokens_increase(store: Store) -> None:
    name = store.key("lock")
    counter = store.key("counter")
    fencing_tokens = []

    async def count(client: FrontEnd) -> None:
        for _ in range(3):
            async with client.lock(name) as fencing_token:
                fencing_tokens.append(fencing_token)
                before = await client.get(counter)
                await client.put(counter, str(int(before.value) + 1 if before else 1))

    async with asyncio.TaskGroup() as tasks:
        for node in (store.entries * 3)[:3]:
            tasks.create_task(count(store.connect(None, node)))
    assert (await store.connect().get(counter)).value == "9"
    assert fencing_tokens == sorted(set(fencing_tokens))


@guarantee("exclusive locks")
async def released_lock_skips_cancelled_waiter(store: Store) -> None:
    name = store.key("lock")
    holder = store.connect()
    leaving = store.connect()

    async def wait(client: FrontEnd) -> int:
        async with client.lock(name) as fencing_token:
            return fencing_token

    async def has_waiters(number: int) -> bool:
        return await holder.waiters(name) == number

    async with asyncio.TaskGroup() as tasks, holder.lock(name) as first:
        gone = tasks.create_task(wait(leaving))
        await until(lambda: has_waiters(1), "a client waits")
        staying = tasks.create_task(wait(store.connect()))
        await until(lambda: has_waiters(2), "two clients wait")
        await store.wait_for_shard_move()
        gone.cancel()
        await asyncio.wait([gone])
        await leaving.close()
        await until(lambda: has_waiters(1), "the client that has left loses its place")
        assert not staying.done()
    assert staying.result() > first


@guarantee("no early lease expiry")
async def lease_expires_only_after_full_ttl(store: Store) -> None:
    client = store.connect()
    key = store.key()
    started_s = time.monotonic()
    lease = await client.grant(1, key)
    with suppress(Failure):  # on a busy machine, the lease may have expired already
        await client.put(key, "v", lease=lease)
        renewed_s = time.monotonic()
        await client.renew(lease)
        started_s = renewed_s

    async def is_gone() -> bool:
        return await client.get(key) is None

    await until(is_gone, "the key expires")
    assert time.monotonic() - started_s >= 1
    with expect_rejection("no_such_lease"):
        await client.renew(lease)


# -- with faults -------------------------------------------------------------------------------------------


@guarantee("complete watches")
async def watch_delivers_each_change_once_and_in_order(store: Store) -> None:
    """The guarantee holds even if the shard moves away and back, and the watcher's node crashes."""
    prefix = store.key()
    victim = await store.leader()
    watcher = store.connect(None, *sorted(store.entries, key=lambda node: node is not victim))

    async def crash() -> None:
        victim.kill()
        await store.heal()

    async with store.shard_at_rest(), watcher.watch(prefix) as changes:
        for phase, event in enumerate((store.move_once, store.move_once, crash)):
            client = store.connect()
            puts = [Change(f"{prefix}{number % 2}", f"{phase}.{number}") for number in range(4)]
            for key, value in puts:
                await client.put(key, value)
            await event()
            await store.connect().delete(f"{prefix}0")
            assert [await anext(changes) for _ in range(5)] == [*puts, Change(f"{prefix}0", None)]


@guarantee(
    "a minority of the nodes crashes, hangs or is partitioned",
    "exactly once",
    'error with `"outcome": "unknown"`, or no response',
    when=lambda c: c.is_replicated,
)
async def cluster_stays_available_when_leader_crashes(store: Store) -> None:
    leader = await store.leader()
    others = [node for node in store.entries if node is not leader]
    async with Writers(store, others, DEADLINE_S) as patient, Writers(store), Register(store) as register:
        await patient.progress()
        leader.kill()
        await patient.progress()
        await register.progress()
        await store.wait_for_shard_move()
    # otherwise requests may have been forwarded to the leader
    if not store.configuration.is_sharded:
        assert not patient.failures


@guarantee("a minority of the nodes crashes, hangs or is partitioned", when=lambda c: c.is_replicated)
async def cluster_stays_available_when_any_node_hangs(store: Store) -> None:
    async with Writers(store) as writers:
        for node in store.owners:
            node.pause()
            await writers.progress()
            await store.start(store.owners)


def _has_replicated_writes(configuration: Configuration) -> bool:
    return configuration.api not in (Api.ETCD, Api.EMBEDDED)


@guarantee("writes that all members confirm", when=_has_replicated_writes)
async def stale_reads_see_write_replicated_to_all(store: Store) -> None:
    key = store.key()
    writers = [store.connect(None, node) for node in store.entries]
    readers = [store.connect(None, node) for node in store.owners]
    for version, writer in enumerate(writers * 3, 1):
        written = Entry(f"v{version}", await writer.put(key, f"v{version}", replicated="all"), version)
        assert await asyncio.gather(*(reader.get(key, stale=True) for reader in readers)) == [written] * len(
            readers
        )


@guarantee(
    'error with `"outcome": "applied"`',
    "writes that all members confirm",
    when=lambda c: c.is_replicated and _has_replicated_writes(c),
)
async def not_replicated_error_names_member_that_is_down(store: Store) -> None:
    key = store.key()
    async with store.shard_at_rest():
        leader = await store.leader()
        missing = next(node for node in store.owners if node is not leader)
        entries = [node for node in store.entries if node is not missing]
        hasty = store.connect(None, *entries, timeout_s=1)
        missing.kill()

        async def names_the_member() -> bool:
            with pytest.raises(Failure) as caught:
                await hasty.put(key, "v", replicated="all", idempotency_key=key)
            failure = caught.value
            assert failure.code in UNAVAILABLE or (failure.code, failure.outcome) == (
                "not_replicated",
                APPLIED,
            )
            return f"member {missing.name} " in failure.detail

        await until(names_the_member, "the error names the missing member")
        await store.heal()
        revision = await store.connect().put(key, "v", replicated="all", idempotency_key=key)
        assert await store.connect(None, missing).get(key, stale=True) == Entry("v", revision, version=1)


@guarantee("a process is paused", when=lambda c: c.is_replicated)
async def paused_leader_returns_no_stale_value_after_resume(store: Store) -> None:
    """Requests queue in the old leader's sockets, so it may read them before learning of its successor."""
    key = store.key()
    async with store.shard_at_rest():
        leader = await store.leader()
        readers = [store.connect(None, leader) for _ in range(5)]
        for reader in readers:
            await reader.put(key, "old")
        leader.pause()
        writer = store.connect(None, *(node for node in store.owners if node is not leader))
        await writer.put(key, "new")
        reads = asyncio.gather(*(reader.get(key) for reader in readers))
        late = asyncio.create_task(readers[0].put(store.key("late"), "v"))
        await writer.get(key)  # gives the requests time to be sent
        leader.resume()
        assert {entry.value for entry in await reads} == {"new"}
        assert Entry("v", await late, version=1) == await writer.get(store.key("late"))


@guarantee("a node is stopped with SIGTERM", when=lambda c: c.is_replicated)
async def graceful_leader_shutdown_fails_no_write_on_other_nodes(store: Store) -> None:
    leader = await store.leader()
    others = [node for node in store.entries if node is not leader]
    async with Writers(store, others, DEADLINE_S) as patient, Writers(store):
        await patient.progress()
        await store.stop([leader])
        await patient.progress()
    assert not patient.failures


@guarantee("durability", "all nodes crash simultaneously")
async def acknowledged_writes_survive_a_crash_of_all_nodes(store: Store) -> None:
    async with Writers(store) as writers, Register(store) as register:
        await writers.progress()
        kill_all(store.nodes)
        await store.heal()
        await writers.progress()
        await register.progress()


@guarantee("no split brain", "consistent stale reads", "bounded waiting", when=lambda c: c.is_replicated)
async def minority_serves_only_stale_reads(store: Store) -> None:
    key = store.key()
    async with store.shard_at_rest():
        survivor = await store.leader()
        entry_node = survivor if survivor in store.entries else store.entries[0]
        patient = store.connect(None, entry_node)
        hasty = store.connect(None, entry_node, timeout_s=0.5)
        committed = Entry("committed", await patient.put(key, "committed"), version=1)
        await store.eventually(lambda: hasty.get(key))  # ensures that the client has logged in
        assert await store.connect(None, survivor).get(key) == committed
        kill_all([node for node in store.owners if node is not survivor])
        # If the nodes ignored request timeouts, these calls would hang until the test times out.
        with pytest.raises(Failure) as write:
            await hasty.put(key, "uncommitted")
        with expect_rejection(*UNAVAILABLE):
            await hasty.get(key)
        assert write.value.code in UNAVAILABLE
        assert await patient.get(key, stale=True) == committed
        await store.heal()
    if write.value.outcome == NOT_APPLIED:
        assert await patient.get(key) == committed


@guarantee("there is no leader for a while", "timely TTLs")
async def only_key_ttls_count_time_without_leader(store: Store) -> None:
    # The code's TTL, the 2 s that an outage may add, and the tolerance for the nodes' clocks.
    outage_s = 5
    operator = store.rest(store.admin)
    async with store.shard_at_rest():
        started_s = time.monotonic()
        lease = await store.connect().grant(LONG_TTL_S, store.key())
        for name, ttl_s in ("login", LONG_TTL_S), ("code", 1):
            await operator.put(store.key(name), "v", ttl=f"{ttl_s}s")
        kill_all(store.owners)
        killed_s = time.monotonic()
        await until(lambda: time.monotonic() > killed_s + outage_s, "the outage is over")
        await store.heal()
        assert await store.connect().get(store.key("code")) is None
        login = await operator.request("GET", f"/v1/kv/{store.key('login')}", {"format": "json"})
        assert outage_s - 3 < LONG_TTL_S - login["remaining_ms"] / 1000 <= time.monotonic() - started_s
        remaining_s = (await operator.request("GET", f"/v1/leases/{lease}"))["remaining_ms"] / 1000
        assert LONG_TTL_S - remaining_s <= time.monotonic() - started_s - outage_s
