"""Shards move with everything that belongs to them, while clients read and write."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from random import Random

import pytest

from raftkv.database.sharding.shard_admin import HOME_GROUP_NAME
from raftkv.errors import ChangeRefused, CrossShard, RaftkvError, ShardMoved
from raftkv.state_machine.commands import steps
from raftkv.state_machine.commands.commands import GrantLease, encode
from raftkv.state_machine.commands.operations import Condition, ConditionKind, DeleteRange, Put
from raftkv.state_machine.engine.sharding.owners import GroupEntry
from raftkv.state_machine.store.locks import LOCK, LockId
from raftkv.state_machine.store.ring import shard_of_key
from tests.support.database.sharded import ShardedStore
from tests.support.scale import scaled, spread
from tests.support.state_machine.encoded import encode_step

GROUPS = (HOME_GROUP_NAME, "g2", "g3")


async def pause(duration_s: float) -> None:
    await asyncio.sleep(duration_s)


async def test_a_store_grows_and_shrinks() -> None:
    store = ShardedStore()
    written = {}
    for number in range(500):
        key = b"key%d" % number
        written[key] = (
            await store.services[HOME_GROUP_NAME].database.execute(
                Put(key, b"%d" % number), deadline=store.deadline
            )
        ).revision
    await store.begin()
    planned = (await store.admins[HOME_GROUP_NAME].rebalance(store.deadline, dry_run=True)).owners
    assert Counter(owner.desired_group for owner in planned) == {HOME_GROUP_NAME: 86, "g2": 85, "g3": 85}
    assert {owner.desired_group for owner in store.table.owners} == {""}
    table = await store.admins[HOME_GROUP_NAME].rebalance(store.deadline)
    assert table.owners == planned
    assert table == store.table, "with its version"
    await store.settle()
    assert sorted(Counter(owner.group for owner in store.table.owners).values()) == [85, 85, 86]
    for key, revision in written.items():
        item = await store.get(key)
        assert item.mod_revision == revision  # entity tags stay valid
        assert (await store.execute(Put(key, b"new"))).revision > revision
    assert sum(len(service.machine.store) for service in store.services.values()) < 520  # no copies are left

    await store.admins[HOME_GROUP_NAME].remove_group("g2", store.deadline)
    await store.settle()
    assert list(store.table.groups) == [HOME_GROUP_NAME, "g3"]
    assert all([(await store.get(key)).value == b"new" for key in written])
    store.check()


async def test_what_belongs_to_a_shard_moves_along() -> None:
    store = ShardedStore()
    await store.begin()
    home = store.services[HOME_GROUP_NAME]
    shard = shard_of_key(b"job")
    home.time_ms = 1_000
    lease = (await store.execute(GrantLease(0, 10_000, key=b"job"))).lease
    token = (await store.execute(Put(b"job", b"1", lease=lease))).revision
    added = await store.execute(Put(b"job", b"2", lease=lease), idempotency_key="once")
    by_client = f"client:{'0' * 32}:5:5"
    counted = await store.execute(Put(b"job", b"3", lease=lease), idempotency_key=by_client)
    queue = LockId(LOCK, b"job")
    await store.execute(Put(queue.entry_key(b"1"), b"holder", ttl_ms=20_000))
    home.time_ms = 9_000  # 2 s are left
    await store.admins[HOME_GROUP_NAME].move_shard(shard, "g2", store.deadline)
    await store.settle()
    assert store.owners(shard) == ["g2"]

    target = store.services["g2"]
    assert target.database.get_local(b"job").mod_revision > token
    assert [place.value for place in target.database.locks.get_entries(queue)] == [b"holder"]
    assert await store.execute(Put(b"job", b"2", lease=lease), idempotency_key="once") == added
    assert await store.execute(Put(b"job", b"3", lease=lease), idempotency_key=by_client) == counted
    assert target.database.get_local(b"job").value == b"3"
    target.time_ms += 1_999
    await store.execute(Put(b"other{job}", b""))
    assert target.database.get_lease(lease) is not None
    target.time_ms += 1
    await store.execute(Put(b"other{job}", b""))
    assert target.database.get_lease(lease) is None
    assert target.database.get_local(b"job") is None


@pytest.mark.parametrize("seed", spread(range(scaled(6)), 6))
async def test_moves_under_load_with_lost_connections(seed: int) -> None:
    """Several movers, which lose connections and are replaced; clients that retry with idempotency keys."""
    rng = Random(seed)
    store = ShardedStore()
    await store.begin()
    counts: Counter[bytes] = Counter()
    revisions: dict[bytes, int] = {}
    is_over = False

    async def client(name: int) -> None:
        number = 0
        while not is_over:
            key = b"{%d}" % rng.randrange(8)
            number = number + 1
            while True:
                try:
                    found = await store.get(key)
                    unchanged = Condition(ConditionKind.REVISION_IN, (found.mod_revision if found else 0,))
                    put = Put(key, b"%d" % (int(found.value) + 1 if found else 1), condition=unchanged)
                    done = await store.execute(put, idempotency_key=f"{name} {number}")
                except ShardMoved:
                    await pause(0.01)
                except RaftkvError:
                    break  # another client was faster
                else:
                    assert done.revision > revisions.get(key, 0)
                    revisions[key] = done.revision
                    counts[key] += 1
                    break
            store.check()
            await pause(rng.random() / 100)

    async def move() -> None:
        while not is_over:
            mover = store.mover()
            for _ in range(rng.randrange(1, 60)):
                with contextlib.suppress(RaftkvError):
                    await mover.run_round()
                await pause(rng.random() / 50)

    store.fails = lambda: rng.random() < 0.02
    tasks = [asyncio.create_task(each) for each in (client(1), client(2), client(3), move(), move())]
    for _ in range(12):
        shard = shard_of_key(b"{%d}" % rng.randrange(8))
        try:
            if rng.random() < 0.2:
                await store.admins[HOME_GROUP_NAME].abort_move(shard, store.deadline)
            else:
                await store.admins[HOME_GROUP_NAME].move_shard(shard, rng.choice(GROUPS), store.deadline)
        except RaftkvError:
            pass
        await pause(rng.random())
    is_over, store.fails = True, lambda: False
    await asyncio.gather(*tasks)
    await store.settle()
    for key, count in counts.items():
        assert int((await store.get(key)).value) == count
    assert len(store.owners(shard_of_key(b"{1}"))) == 1


async def test_only_an_empty_cluster_joins() -> None:
    store = ShardedStore()
    await store.services["g2"].database.execute(Put(b"a", b""), deadline=store.deadline)
    with pytest.raises(ChangeRefused, match="has keys"):
        await store.begin()


async def test_a_shard_can_not_stay_in_a_group_that_is_removed() -> None:
    """Otherwise, the group would never be removed."""
    store = ShardedStore()
    shard = shard_of_key(b"key")
    await store.begin()
    admin = store.admins[HOME_GROUP_NAME]
    await admin.move_shard(shard, "g2", store.deadline)
    await store.settle()
    await admin.remove_group("g2", store.deadline)
    with pytest.raises(ChangeRefused, match="is being removed"):
        await admin.abort_move(shard, store.deadline)
    await store.settle()
    assert "g2" not in store.table.groups


async def test_a_group_may_be_asked_to_join_again() -> None:
    """... because the response was lost."""
    own = ShardedStore().admins["g2"].rpc_handler
    for group, answer in (("g2", ""), ("g2", ""), ("g3", "this is group g2 already")):
        step = encode(steps.JoinStore(group, "store", "group", 0, 0))
        assert await own.call("steps", "home", [step], deadline=asyncio.get_running_loop().time() + 60) == [
            answer
        ]


async def test_a_transaction_across_shards() -> None:
    store = ShardedStore()
    await store.begin()
    with pytest.raises(CrossShard, match="with a tag"):
        await store.execute(DeleteRange(b"a", b"b"))
    await store.execute(DeleteRange(b"{a}", b"{a}z"))


async def test_nobody_serves_a_shard_during_one_call_to_each_group() -> None:
    store = ShardedStore()
    await store.begin()
    await store.execute(Put(b"key", b""))
    serving: list[list[str]] = []  # before and after each call of the mover

    def note() -> bool:
        serving.append(store.owners(shard_of_key(b"key")))
        return False

    store.fails = note
    await store.admins[HOME_GROUP_NAME].move_shard(shard_of_key(b"key"), "g2", store.deadline)
    await store.settle()
    assert serving[0] == [HOME_GROUP_NAME]
    assert serving[-1] == ["g2"]
    assert serving.count([]) == 2  # after the call that freezes it, and before the one that activates it


async def test_a_store_never_has_shards_without_a_table() -> None:
    """Its leader may die between any two commands."""
    store = ShardedStore()
    home = store.services[HOME_GROUP_NAME]
    await home.propose(encode_step(home.cluster_id, steps.BeginSharding, HOME_GROUP_NAME, ["http://n1:8001"]))
    assert store.table.groups[HOME_GROUP_NAME] == GroupEntry(
        home.cluster_id, home.cluster_id, ("http://n1:8001",)
    )
    assert {owner.group for owner in store.table.owners} == {HOME_GROUP_NAME}
