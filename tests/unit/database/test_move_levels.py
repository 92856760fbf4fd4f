"""Tests for shard moves between groups of different feature levels, and with many idempotency keys."""

from typing import Any

import pytest

from raftkv.database.sharding.shard_admin import HOME_GROUP_NAME
from raftkv.errors import UpgradeUnfinished
from raftkv.state_machine.commands.commands import BatchCommand
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL, OLDEST_LEVEL
from raftkv.state_machine.commands.operations import Increment
from raftkv.state_machine.engine.sharding import copying
from raftkv.state_machine.idempotency.keys import RETENTION_MS
from tests.support.database.sharded import KEY, SHARD, ShardedStore, intercept_rpc, move_shard

COUNT = Increment(KEY, 1)
LAST_LEVEL = FEATURE_LEVEL - 1


async def make_store(source_level: int = FEATURE_LEVEL, target_level: int = FEATURE_LEVEL) -> ShardedStore:
    store = ShardedStore((HOME_GROUP_NAME, "g2"))
    store.services[HOME_GROUP_NAME].machine.feature_level = source_level
    store.services["g2"].machine.feature_level = target_level
    await store.add_groups()
    await store.settle()
    await store.execute(COUNT, idempotency_key="first")
    return store


async def request_move(store: ShardedStore) -> None:
    await store.admins[HOME_GROUP_NAME].move_shard(SHARD, "g2", store.deadline)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("source_level", [LAST_LEVEL, FEATURE_LEVEL])
@pytest.mark.parametrize("target_level", [LAST_LEVEL, FEATURE_LEVEL])
async def test_shard_moves_unless_target_has_lower_level(source_level: int, target_level: int) -> None:
    store = await make_store(source_level, target_level)
    await request_move(store)
    await store.settle()
    if target_level < source_level:
        assert store.owners(SHARD) == [HOME_GROUP_NAME]
        assert "g2 has a lower feature level" in store.table.owners[SHARD].rejection_reason
        store.services["g2"].machine.feature_level = source_level
        await move_shard(store, "g2")
    assert store.owners(SHARD) == ["g2"]
    assert (await store.execute(COUNT, idempotency_key="first")).value == 1
    assert (await store.get(KEY)).value == b"1"


async def test_move_waits_until_source_has_left_first_level() -> None:
    store = await make_store(source_level=OLDEST_LEVEL)
    await request_move(store)
    with pytest.raises(UpgradeUnfinished, match="g1 still has feature level 1: start or remove"):
        await store.settle()
    assert (await store.execute(COUNT)).value == 2
    store.services[HOME_GROUP_NAME].machine.feature_level = FEATURE_LEVEL
    await store.settle()
    assert store.owners(SHARD) == ["g2"]
    assert (await store.execute(COUNT, idempotency_key="first")).value == 1


@pytest.mark.mostly_slow
@pytest.mark.parametrize("method", ["rows", "freeze", "rest"])
async def test_move_is_aborted_if_level_of_source_rises_meanwhile(
    method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copying, "_PAGE_BYTES", 1)
    store = await make_store(LAST_LEVEL, LAST_LEVEL)
    # The metadata has a page for each client session.
    for client in "ab":
        await store.execute(COUNT, idempotency_key=f"client:{client * 32}:1:1")

    async def raise_level(*_: Any) -> None:
        store.services[HOME_GROUP_NAME].machine.feature_level = FEATURE_LEVEL

    intercept_rpc(store, HOME_GROUP_NAME, method, raise_level)
    await request_move(store)
    with pytest.raises(UpgradeUnfinished, match="upgrade all members"):
        await store.settle()
    await store.settle()
    assert store.owners(SHARD) == [HOME_GROUP_NAME]
    assert (await store.execute(COUNT)).value == 4


async def test_only_recent_idempotency_keys_are_copied_during_freeze(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copying, "_MAX_SCANNED_RESULTS", 3)
    store = await make_store()
    early_keys = [f"early {number}" for number in range(20)]
    late_keys = [f"late {number}" for number in range(10)]
    for key in early_keys:
        await store.execute(COUNT, idempotency_key=key)
    store.services[HOME_GROUP_NAME].time_ms += 10
    copied_counts = []

    async def write_more(*_: Any) -> None:
        copied_counts.append(len(store.services["g2"].machine.idempotency_keys))
        for key in late_keys:
            await store.execute(COUNT, idempotency_key=key)

    intercept_rpc(store, HOME_GROUP_NAME, "freeze", write_more)
    await move_shard(store, "g2")
    assert copied_counts == [21]
    for value, key in enumerate(["first", *early_keys, *late_keys], start=1):
        assert (await store.execute(COUNT, idempotency_key=key)).value == value
    assert (await store.get(KEY)).value == b"31"


@pytest.mark.mostly_slow
@pytest.mark.parametrize("delay_ms", [0, 10])
@pytest.mark.parametrize("is_last_key", [False, True])
async def test_batch_that_reaches_moving_shard_after_its_key_was_read_is_applied_once(
    delay_ms: int, is_last_key: bool
) -> None:
    store = await make_store()
    home = store.services[HOME_GROUP_NAME]

    async def apply_part(database: Any, key: bytes) -> None:
        part = BatchCommand([Increment(key, 1)])
        await database.execute(part, deadline=store.deadline, idempotency_key="batch", fingerprint=bytes(16))

    async def apply_last_part(*_: Any) -> None:
        await store.execute(COUNT, idempotency_key="late")
        await apply_part(home.database, KEY)

    await apply_part(home.database, b"in another shard")
    if not is_last_key:
        await store.execute(COUNT, idempotency_key="late")
    home.time_ms += delay_ms
    intercept_rpc(store, HOME_GROUP_NAME, "freeze", apply_last_part)
    await move_shard(store, "g2")
    await apply_part(store.services["g2"].database, KEY)
    await store.execute(COUNT, idempotency_key="late")
    assert (await store.get(KEY)).value == b"3"


async def test_copy_continues_if_last_key_that_it_read_has_expired() -> None:
    store = await make_store()
    home = store.services[HOME_GROUP_NAME]
    home.time_ms += 10

    async def expire_and_write(*_: Any) -> None:
        home.time_ms += RETENTION_MS
        for key in ("late", "first"):
            await store.execute(COUNT, idempotency_key=key)

    intercept_rpc(store, HOME_GROUP_NAME, "freeze", expire_and_write)
    await move_shard(store, "g2")
    assert [(await store.execute(COUNT, idempotency_key=key)).value for key in ("late", "first")] == [2, 3]
