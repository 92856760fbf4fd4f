"""Tests for the shard mover while groups are silent, or while moves keep failing."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftkv.database.sharding.group_status import RPC_TIMEOUT_S
from raftkv.database.sharding.locator import MoverStatus
from raftkv.database.sharding.mover import ShardMover
from raftkv.database.sharding.shard_admin import HOME_GROUP_NAME
from raftkv.errors import InvalidMoveStep, NoQuorum
from raftkv.state_machine.commands.operations import Put
from raftkv.state_machine.engine.sharding.state import GroupMembershipStatus
from tests.support.database.sharded import KEY, SHARD, ShardedStore, intercept_rpc
from tests.support.logs import capture_logs
from tests.support.virtual_time import advance

pytestmark = pytest.mark.slow

HEALTHY = MoverStatus(sync_errors={}, move_errors={})


@pytest.fixture
async def store() -> ShardedStore:
    store = ShardedStore()
    await store.add_groups()
    await store.execute(Put(KEY, b"value"))
    return store


@asynccontextmanager
async def running_mover(store: ShardedStore) -> AsyncIterator[ShardMover]:
    mover = store.create_mover()
    task = asyncio.create_task(mover.run(lambda: True))
    yield mover
    assert not task.done()
    task.cancel()


async def request_move(store: ShardedStore) -> None:
    await store.admins[HOME_GROUP_NAME].move_shard(SHARD, "g2", store.deadline)


async def wait_until(condition: Callable[[], object], *, within_s: float) -> None:
    async with asyncio.timeout(within_s):
        while not condition():
            await advance(10)


def has_moved(store: ShardedStore) -> bool:
    owner = store.table.owners[SHARD]
    return owner.group == "g2" and not owner.former_group


def is_fenced(store: ShardedStore) -> bool:
    shards = store.services[HOME_GROUP_NAME].machine.shards
    return shards is not None and shards.membership.status is GroupMembershipStatus.REPLACED


async def hang(*_: Any) -> None:
    await advance(3_600_000)


# -- silent groups -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("silence", ["always", "from its next copy", "only for copies"])
async def test_silent_group_delays_move_between_other_groups_by_one_timeout(
    store: ShardedStore, silence: str
) -> None:
    async def fall_silent(*_: Any) -> None:
        if silence == "from its next copy":
            store.silent.add("g3")
        await hang()

    intercept_rpc(store, "g3", "keep", fall_silent)
    if silence == "always":
        store.silent.add("g3")
    await request_move(store)
    async with running_mover(store) as mover:
        await wait_until(lambda: has_moved(store), within_s=RPC_TIMEOUT_S + 0.5)
        await advance(10_000)
        status = mover.get_status()
        assert status is not None
        assert (list(status.sync_errors), status.move_errors) == (["g3"], {})


async def test_new_group_that_falls_silent_before_its_confirmation_delays_move_by_one_timeout() -> None:
    async def time_out(*_: Any) -> None:
        await advance(4_900)
        raise NoQuorum("no response in time")

    store = ShardedStore()
    intercept_rpc(store, "g3", "keep", time_out)
    await store.add_groups()
    await request_move(store)
    async with running_mover(store):
        await wait_until(lambda: has_moved(store), within_s=RPC_TIMEOUT_S + 0.5)


@pytest.mark.parametrize("is_copying", [False, True], ids=["idle", "during a long copy"])
async def test_silent_group_gets_table_and_accounts_as_soon_as_it_is_back(
    store: ShardedStore, is_copying: bool
) -> None:
    copy_started = asyncio.Event()

    async def read_slowly(*_: Any) -> None:
        copy_started.set()
        await advance(4_500)

    home = store.admins[HOME_GROUP_NAME]
    intercept_rpc(store, HOME_GROUP_NAME, "rows", read_slowly)
    store.silent.add("g3")
    async with running_mover(store):
        await advance(12_300)
        accounts = store.services[HOME_GROUP_NAME].database.accounts
        await accounts.put_role("app", [], deadline=store.deadline)
        if is_copying:
            await request_move(store)
            await copy_started.wait()
        version = await home.rpc_handler.get_accounts_version(deadline=store.deadline)
        expected = store.table._replace(accounts_version=version)
        assert store.admins["g3"].get_table() != expected
        store.silent.clear()
        await wait_until(
            lambda: store.admins["g3"].get_table() == expected, within_s=1.5 if is_copying else 0.3
        )


def replace_home_cluster_unnoticed(store: ShardedStore) -> None:
    """Make only g3 follow another home cluster."""
    shards = store.services["g3"].machine.shards
    assert shards is not None
    shards.set_membership(shards.membership._replace(home_cluster_id="a restored cluster"))


async def test_replaced_home_cluster_moves_nothing_if_slow_uninvolved_group_knows(
    store: ShardedStore,
) -> None:
    intercept_rpc(store, "g3", "state", lambda: advance(3_000))
    async with running_mover(store):
        await advance(10_000)
        replace_home_cluster_unnoticed(store)
        await request_move(store)
        await wait_until(lambda: is_fenced(store), within_s=10)
    assert store.table.owners[SHARD].epoch == 1


async def test_single_late_response_of_silent_group_fences_replaced_home_cluster(store: ShardedStore) -> None:
    async def fall_silent_again() -> None:
        store.silent.add("g3")

    intercept_rpc(store, "g3", "state", fall_silent_again)
    store.silent.add("g3")
    async with running_mover(store):
        await advance(12_000)
        replace_home_cluster_unnoticed(store)
        store.silent.clear()
        await wait_until(lambda: is_fenced(store), within_s=10)


async def test_outage_is_logged_once_unless_it_is_brief(store: ShardedStore) -> None:
    with capture_logs() as entries:
        async with running_mover(store) as mover:
            for duration_ms in (2_000, 30_000):
                store.partitioned.add("g3")
                await advance(duration_ms)
                store.partitioned.clear()
                await advance(2_000)
                assert mover.get_status() == HEALTHY
    assert [(entry["event"].partition(":")[0], entry["log_level"], entry["group"]) for entry in entries] == [
        ("Group unreachable", "warning", "g3"),
        ("Group reachable again", "info", "g3"),
    ]


# -- failing moves -------------------------------------------------------------------------------------------


async def test_shard_is_mostly_served_while_its_cutover_keeps_failing(store: ShardedStore) -> None:
    handler = store.admins[HOME_GROUP_NAME].rpc_handler
    call = handler.call

    async def lose_response_to_freeze(method: str, *arguments: Any, deadline: float) -> Any:
        result = await call(method, *arguments, deadline=deadline)
        if method == "freeze":
            await hang()
        return result

    await request_move(store)
    async with running_mover(store) as mover:
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(handler, "call", lose_response_to_freeze)
            served_s = 0
            for _ in range(300):
                await advance(1_000)
                store.check_exclusive_ownership()
                served_s += len(store.owners(SHARD))
            assert served_s > 200
            assert mover.get_status() == MoverStatus({}, {SHARD: "no response in time"})
        await wait_until(lambda: has_moved(store), within_s=40)
        assert mover.get_status() == HEALTHY
    assert (await store.get(KEY)).value == b"value"


async def test_abort_interrupts_slow_cutover(store: ShardedStore) -> None:
    async def import_slowly(*_: Any) -> None:
        if not store.owners(SHARD) and not store.table.owners[SHARD].is_aborting:
            await advance(4_500)

    intercept_rpc(store, "g2", "steps", import_slowly)
    await request_move(store)
    async with running_mover(store):
        await wait_until(lambda: not store.owners(SHARD), within_s=1)
        await store.admins[HOME_GROUP_NAME].abort_move(SHARD, store.deadline)
        await wait_until(lambda: store.owners(SHARD) == [HOME_GROUP_NAME], within_s=2)


@pytest.mark.parametrize("error", [NoQuorum("no leader"), InvalidMoveStep("'secret' is attached to a lease")])
async def test_reason_for_failing_move_names_no_key_and_ends_with_abort(
    store: ShardedStore, error: Exception
) -> None:
    async def fail(*_: Any) -> None:
        raise error

    intercept_rpc(store, HOME_GROUP_NAME, "rows", fail)
    await request_move(store)
    async with running_mover(store) as mover:
        await advance(20_000)
        status = mover.get_status()
        assert status is not None
        assert "secret" not in status.move_errors[SHARD]
        await store.admins[HOME_GROUP_NAME].abort_move(SHARD, store.deadline)
        assert mover.get_status() == HEALTHY
