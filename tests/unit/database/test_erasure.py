"""Tests for erasing a prefix, and for deleting a user, in a sharded store."""

import asyncio
from itertools import count
from random import Random
from typing import Any

import pytest

from raftkv.database.erasure import ErasureStep, erase_step
from raftkv.database.sharding.shard_admin import HOME_GROUP_NAME
from raftkv.errors import BadRequest, NoQuorum, RaftkvError, UpgradeUnfinished
from raftkv.protocol.ring import shard_of_key
from raftkv.state_machine.commands.commands import BatchCommand
from raftkv.state_machine.commands.feature_levels import ERASURE_LEVEL
from raftkv.state_machine.commands.operations import Increment, Put
from tests.support.database.sharded import KEY, SHARD, ShardedStore, intercept_rpc, move_shard
from tests.support.state_machine.harness import export_chunks

SECRET = b"lovelace"
# In the shard of ``KEY``.
ACME_KEY = b"acme/{%b}/%b" % (KEY, SECRET)


async def make_store() -> ShardedStore:
    store = ShardedStore((HOME_GROUP_NAME, "g2"))
    await store.add_groups()
    await put_user(store, "acme/")
    await store.execute(Put(ACME_KEY, SECRET))
    await store.execute(Put(KEY, b"stays"))
    return store


async def put_user(store: ShardedStore, name: str, **limits: int) -> None:
    database = store.services[HOME_GROUP_NAME].database
    await database.accounts.put_user(
        name, roles=[], password_hash=None, limits=limits, deadline=store.deadline
    )
    assert not await database.copy_accounts_to_groups(store.deadline)


async def step(store: ShardedStore, prefix: str = "acme/", *, is_dry_run: bool = False) -> ErasureStep:
    database = store.services[HOME_GROUP_NAME].database
    return await erase_step(database, prefix, store.deadline, is_dry_run=is_dry_run)


def list_groups_with(store: ShardedStore, text: bytes) -> list[str]:
    return [name for name, each in store.services.items() if text in b"".join(export_chunks(each.machine))]


async def test_dry_run_only_counts_and_a_large_prefix_takes_several_steps() -> None:
    store = await make_store()
    await store.execute(BatchCommand([Put(ACME_KEY + b"%d" % number, b"") for number in range(1500)]))
    await move_shard(store, "g2")
    assert await step(store, is_dry_run=True) == ErasureStep(True, 1501)
    assert await step(store) == ErasureStep(True, 1501, 1000, has_more=True)
    assert store.services["g2"].database.accounts.get_user("acme/") is None
    assert await step(store) == ErasureStep(False, 501, 501, has_more=False)
    assert not list_groups_with(store, b"acme/")


@pytest.mark.parametrize("prefix", ["", "/", "acme", "queues/", "queues/{acme/", "big/", "\udcff/"])
async def test_bad_prefix_and_one_around_a_tenant_are_refused(prefix: str) -> None:
    store = await make_store()
    await put_user(store, "big/small/")
    with pytest.raises(BadRequest):
        await step(store, prefix)


async def test_only_the_user_of_the_same_name_is_removed() -> None:
    store = await make_store()
    for name in ("acme", "acme/ada", "acme2/"):
        await put_user(store, name)
    assert not (await step(store, "acme/users/17/")).has_accounts
    assert (await step(store)).has_accounts
    users = store.services["g2"].database.accounts.iter_users()
    assert [user.name for user in users] == ["acme", "acme/ada", "acme2/"]


@pytest.mark.parametrize("group", [HOME_GROUP_NAME, "g2"])
async def test_nothing_is_erased_until_every_group_has_the_level(group: str) -> None:
    store = await make_store()
    store.services[group].machine.feature_level = ERASURE_LEVEL - 1
    with pytest.raises(UpgradeUnfinished, match="nothing was erased"):
        await step(store)
    assert await count_keys_at_home(store) == 1
    assert store.services[HOME_GROUP_NAME].database.accounts.get_user("acme/")


async def count_keys_at_home(store: ShardedStore) -> int:
    return await store.admins[HOME_GROUP_NAME].rpc_handler.count_owned_keys("acme/", deadline=store.deadline)


async def test_erasure_fails_while_a_group_is_unreachable() -> None:
    store = await make_store()
    store.partitioned.add("g2")
    with pytest.raises(NoQuorum):
        await step(store)


async def test_shard_that_moves_between_the_steps_of_two_groups_is_erased_too() -> None:
    store = await make_store()
    await move_shard(store, "g2")
    calls = count()

    async def move_home(*_: Any) -> None:
        if not next(calls):
            await move_shard(store, HOME_GROUP_NAME)

    intercept_rpc(store, "g2", "erase", move_home)
    while (await step(store)).has_more:
        pass
    assert not list_groups_with(store, SECRET)


@pytest.mark.parametrize("method", ["rows", "changes", "freeze", "left"])
async def test_erasure_waits_for_a_move_and_doesnt_disturb_it(method: str) -> None:
    store = await make_store()
    steps: list[ErasureStep] = []

    async def erase(*_: Any) -> None:
        steps.extend([await step(store), await step(store)])

    intercept_rpc(store, HOME_GROUP_NAME, method, erase)
    await move_shard(store, "g2")
    assert steps[-1].is_waiting_for_move
    assert all(each.has_more for each in steps)
    assert not (await step(store)).has_more
    assert not list_groups_with(store, SECRET)
    assert (await store.get(KEY)).value == b"stays"


async def test_erasure_pauses_while_a_group_has_leftovers_of_a_shard_that_isnt_moving() -> None:
    store = await make_store()
    shards = store.services["g2"].machine.shards
    assert shards is not None
    # A restore can leave a group like this, until the mover sweeps the shard.
    shards.set_shard_state(SHARD, shards.local_shards[SHARD]._replace(may_have_keys=True))
    await step(store)
    assert await step(store) == ErasureStep(False, 0, has_more=True, is_waiting_for_move=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
async def test_erasure_can_be_repeated_after_any_failure_while_shards_move(seed: int) -> None:
    store, random = await make_store(), Random(seed)
    for tag in (b"a", b"b", KEY):
        await store.services[HOME_GROUP_NAME].database.execute(
            Increment(b"acme/{%b}/n" % tag, 1),
            deadline=store.deadline,
            user="acme/",
            idempotency_key="k" + tag.decode(),
        )
        await store.admins[HOME_GROUP_NAME].move_shard(shard_of_key(tag), "g2", store.deadline)
    store.fails = lambda: random.random() < 0.1
    mover = store.create_mover()

    async def step_later() -> ErasureStep:
        for _ in range(random.randrange(100)):
            await asyncio.sleep(0)
        return await step(store)

    for _ in range(50):
        _, result = await asyncio.gather(mover.run_round(), step_later(), return_exceptions=True)
        assert isinstance(result, ErasureStep | RaftkvError)
        if isinstance(result, ErasureStep) and not result.has_more:
            break
    assert not list_groups_with(store, b"acme/")
    store.fails = lambda: False
    await store.settle()
    assert not list_groups_with(store, b"acme/")
    assert store.owners(SHARD) == ["g2"]


@pytest.mark.parametrize("misses_deletion", [False, True])
async def test_recreated_user_inherits_no_idempotency_key_in_any_group(*, misses_deletion: bool) -> None:
    store = await make_store()
    await move_shard(store, "g2")
    home = store.services[HOME_GROUP_NAME].database

    async def increment_in_both_groups() -> list[int]:
        return [
            (
                await store.services[group].database.execute(
                    Increment(key, 1), deadline=store.deadline, user="acme/", idempotency_key=group
                )
            ).value
            for group, key in ((HOME_GROUP_NAME, b"n"), ("g2", b"{%b}n" % KEY))
        ]

    assert await increment_in_both_groups() == [1, 1]
    await home.accounts.create_token("acme/", ttl_s=None, description="", deadline=store.deadline)
    await put_user(store, "acme/", watches=5)
    assert await increment_in_both_groups() == [1, 1]

    await home.accounts.delete_user("acme/", deadline=store.deadline)
    if not misses_deletion:
        await home.copy_accounts_to_groups(store.deadline)
    await put_user(store, "acme/", watches=5)
    assert await increment_in_both_groups() == [2, 2]


@pytest.mark.parametrize("is_recreated_during_move", [False, True])
async def test_moving_shard_carries_no_idempotency_key_of_a_deleted_user(
    *, is_recreated_during_move: bool
) -> None:
    store = await make_store()
    home = store.services[HOME_GROUP_NAME].database

    async def increment(group: str, user: str) -> int:
        command, database = Increment(b"{%b}%b" % (KEY, user.encode()), 1), store.services[group].database
        return (
            await database.execute(command, deadline=store.deadline, user=user, idempotency_key="k")
        ).value

    await put_user(store, "bolt/")
    assert [await increment(HOME_GROUP_NAME, user) for user in ("acme/", "bolt/")] == [1, 1]
    calls = count()

    async def delete_user(_: str, steps: list[bytes]) -> None:
        if b"acme/\nk" in b"".join(steps) and not next(calls):
            await home.accounts.delete_user("acme/", deadline=store.deadline)
            assert not await home.copy_accounts_to_groups(store.deadline)
            if is_recreated_during_move:
                await put_user(store, "acme/")

    intercept_rpc(store, "g2", "steps", delete_user)
    await move_shard(store, "g2")
    assert next(calls)
    await put_user(store, "acme/")
    assert [await increment("g2", user) for user in ("acme/", "bolt/")] == [2, 1]
