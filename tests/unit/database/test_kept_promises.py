"""Snapshots at any moment, leases and idempotency keys: what a move or a restore must not break."""

from __future__ import annotations

from collections import Counter
from typing import Any

import msgpack
import pytest

from raftkv.database.sharding.shard_admin import HOME_GROUP_NAME
from raftkv.errors import CrossShard, NoQuorum, NoSuchLease, Outcome, ShardMoved
from raftkv.state_machine.commands import steps
from raftkv.state_machine.commands.commands import GrantLease, KeepAlive, RevokeLease, encode
from raftkv.state_machine.commands.operations import Delete, DeleteRange, Put
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.ring import shard_of_key
from raftkv.state_machine.store.row import FIRST_CLIENT_KEY, pack_row
from tests.support.database.sharded import KEY, SHARD, ShardedStore, before_each, move
from tests.support.state_machine.driven import restored
from tests.support.state_machine.encoded import encode_step, encode_tick

TAG = 1  # of another shard
OTHER = shard_of_key(b"{%d}" % TAG)


async def test_a_snapshot_after_any_command_can_be_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    store = ShardedStore()
    await store.begin()
    for _ in range(2):
        lease = (await store.execute(GrantLease(0, 10_000, key=KEY))).lease
    await store.execute(Put(KEY, b"1", lease=lease), idempotency_key="once")
    for service in store.services.values():

        def apply(time_ms: int, data: bytes, machine: KvMachine = service.machine) -> Any:
            applied = yield from KvMachine.apply_in_slices(machine, time_ms, data)
            copy = restored(machine)
            assert list(copy.export()) == list(machine.export())
            return applied

        monkeypatch.setattr(service.machine, "apply_in_slices", apply)
    await move(store, "g2")
    await move(store, HOME_GROUP_NAME)


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_snapshot_has_the_history_of_a_key_that_was_away(is_deleted: bool) -> None:
    store = ShardedStore()
    await store.begin()
    await store.execute(Put(KEY, b"1"))
    if is_deleted:
        await store.execute(Delete(KEY))
    await move(store, "g2")
    await store.execute(Put(KEY, b"2"))
    await move(store, HOME_GROUP_NAME)
    machine = store.services[HOME_GROUP_NAME].machine
    before = machine.store.revision
    await store.execute(Delete(KEY))
    for each in (machine, restored(machine)):
        item = each.store.get_at_revision(KEY, before)
        assert item is not None
        assert item.value == b"2"


async def test_a_lease_that_ends_during_the_copy_stays_so() -> None:
    """Otherwise, the former holder of a lock could renew its lease."""
    store = ShardedStore()
    await store.begin()
    lease = (await store.execute(GrantLease(0, 10_000, key=KEY))).lease
    await store.execute(Put(KEY, b"", lease=lease))

    async def revoke(*_: Any) -> None:
        await store.execute(RevokeLease(lease))

    before_each(store, HOME_GROUP_NAME, "freeze", revoke)
    await move(store, "g2")
    with pytest.raises(NoSuchLease):
        await store.execute(KeepAlive(lease))


async def test_leases_stand_still_until_a_restored_group_is_confirmed() -> None:
    store = ShardedStore()
    old = (
        await store.services[HOME_GROUP_NAME].database.execute(GrantLease(0, 5_000), deadline=store.deadline)
    ).lease
    await store.begin()
    await store.execute(Put(KEY, b"", ttl_ms=5_000))
    store.restore(HOME_GROUP_NAME, store.backup(HOME_GROUP_NAME))
    home = store.services[HOME_GROUP_NAME]
    home.time_ms = 100_000
    await home.propose(encode_tick())
    await store.admins[HOME_GROUP_NAME].confirm_restore(store.deadline, replace=True)
    home.time_ms += 4_999
    await home.propose(encode_tick())
    assert await store.get(KEY) is not None
    assert home.database.get_lease(old) is not None
    home.time_ms += 1
    await home.propose(encode_tick())
    assert await store.get(KEY) is None


async def test_keys_with_older_leases_stay_and_others_move() -> None:
    store = ShardedStore()
    database = store.services[HOME_GROUP_NAME].database
    lease = (await database.execute(GrantLease(0, 10_000), deadline=store.deadline)).lease
    await database.execute(Put(KEY, b"", lease=lease), deadline=store.deadline)
    await store.begin()
    await store.admins[HOME_GROUP_NAME].move_shard(SHARD, "g2", store.deadline)
    await store.admins[HOME_GROUP_NAME].move_shard(SHARD - 1, "g2", store.deadline)
    await store.settle()
    assert (store.owners(SHARD), store.owners(SHARD - 1)) == ([HOME_GROUP_NAME], ["g2"])
    assert "leases from before" in store.table.owners[SHARD].rejection_reason
    await store.execute(RevokeLease(lease))
    await move(store, "g2")
    with pytest.raises(CrossShard, match="at least"):  # nobody can make such leases later
        await store.execute(GrantLease(lease, 10_000))


async def test_idempotency_keys_from_before_the_shards_are_copied_once() -> None:
    store = ShardedStore()
    for number in range(1_000):
        await store.services[HOME_GROUP_NAME].database.execute(
            Put(b"%d" % number, b""), deadline=store.deadline, idempotency_key=f"{number:032}"
        )
    await store.begin()
    sizes_bytes = []

    async def note(home: str, steps: Any) -> None:
        sizes_bytes.append(len(msgpack.packb(steps)))

    before_each(store, "g2", "steps", note)
    await store.admins[HOME_GROUP_NAME].rebalance(store.deadline)
    await store.settle()
    assert Counter(each.group for each in store.table.owners)["g2"] > 64
    assert max(sizes_bytes) < 200_000
    for number in range(1_000):
        key = b"%d" % number
        found = await store.get(key)
        again = await store.execute(Put(key, b""), idempotency_key=f"{number:032}")
        assert again.revision == found.mod_revision


async def test_a_client_is_remembered_from_its_last_write_in_any_group() -> None:
    store = ShardedStore()
    await store.begin()
    other = store.services["g2"]
    await store.admins[HOME_GROUP_NAME].move_shard(SHARD - 1, "g2", store.deadline)
    await store.settle()
    there = next(b"%d" % number for number in range(10_000) if shard_of_key(b"%d" % number) == SHARD - 1)
    name = f"client:{'0' * 32}"
    await store.execute(Put(there, b""), idempotency_key=f"{name}:1:1")
    other.time_ms = 599_000
    written = await store.execute(Put(KEY, b""), idempotency_key=f"{name}:2:1")
    await move(store, "g2")
    other.time_ms = 601_000
    assert await store.execute(Put(KEY, b""), idempotency_key=f"{name}:2:1") == written


async def test_accounts_are_only_read_when_they_have_changed() -> None:
    """There may be many, and groups are looked after every second. A group that fails doesn't matter."""
    store = ShardedStore()
    await store.begin()
    accounts = store.services[HOME_GROUP_NAME].database.accounts
    await accounts.put_user("ann", roles=None, password_hash="", deadline=store.deadline)

    async def fail(*_: Any) -> None:
        raise NoQuorum("no disk space")

    before_each(store, "g2", "keep", fail)
    await move(store, "g3")
    for name in ("g2", "g3"):
        assert (store.services[name].database.accounts.get_user("ann") is None) is (name == "g2")
    store.cut_off = {"g2"}
    before_each(store, HOME_GROUP_NAME, "accounts", fail)
    await store.settle()


async def test_a_list_has_no_rows_that_are_still_being_copied() -> None:
    store = ShardedStore()
    await store.begin()
    await move(store, "g2")
    service = store.services["g2"]
    for number in range(2_000):
        await service.database.execute(Put(b"{job}%d" % number, b""), deadline=store.deadline)
    layout = service.database.sharding.shard_visibility
    row = pack_row(b"", 1, 1, 1, None)
    await service.propose(encode_step(store.table.home_cluster_id, steps.PrepareShard, OTHER, 9))
    await service.propose(
        encode_step(
            store.table.home_cluster_id,
            steps.ImportShardChunk,
            OTHER,
            9,
            1,
            1,
            [(b"{%d}" % TAG, row)],
            [],
            [],
            [],
        )
    )
    assert service.database.sharding.shard_visibility != layout, "a list that has begun is read again"
    assert await service.database.open_range(FIRST_CLIENT_KEY, None, allow_partial=True).count() == 2_000


async def test_without_http_keys_of_other_groups_are_an_error_that_changes_nothing() -> None:
    """As for the ``database`` of an embedded node."""
    store = ShardedStore()
    await store.begin()
    await move(store, "g2")
    database = store.services[HOME_GROUP_NAME].database
    revision = store.services[HOME_GROUP_NAME].database.revision
    for operation in (
        lambda: database.get(b"{job}", deadline=store.deadline),
        lambda: database.execute(Put(b"{job}", b""), deadline=store.deadline),
        lambda: database.execute(DeleteRange(b"{job}", b"{job}~"), deadline=store.deadline),
        lambda: database.execute(GrantLease(0, 1000, key=b"job"), deadline=store.deadline),
    ):
        with pytest.raises(ShardMoved) as refused:
            await operation()
        assert refused.value.outcome is Outcome.NOT_APPLIED
    with pytest.raises(CrossShard, match="list them with a client"):
        database.open_range(FIRST_CLIENT_KEY, None)
    assert database.revision == revision


# -- a restored home cluster ---------------------------------------------------------------------------------


async def test_it_learns_of_groups_that_have_joined_since() -> None:
    store = ShardedStore((HOME_GROUP_NAME, "g2", "g3"))
    await store.admins[HOME_GROUP_NAME].add_group("g2", ["g2"], store.deadline)
    await store.execute(Put(KEY, b"in the backup"))
    backup = store.backup(HOME_GROUP_NAME)
    await store.admins[HOME_GROUP_NAME].add_group("g3", ["g3"], store.deadline)
    await move(store, "g3")
    await store.execute(Put(KEY, b"newer"))
    store.restore(HOME_GROUP_NAME, backup)
    await store.settle()
    await store.admins[HOME_GROUP_NAME].confirm_restore(store.deadline, replace=True)
    await store.settle()
    assert store.owners(SHARD) == ["g3"]
    assert (await store.get(KEY)).value == b"newer"


async def test_a_shard_can_move_after_moves_that_the_home_cluster_has_forgotten() -> None:
    store = ShardedStore()
    await store.begin()
    await move(store, "g2")
    backup = store.backup(HOME_GROUP_NAME)
    forgotten = store.table.owners[SHARD].epoch + 3
    await store.admins["g3"].rpc_handler.call(
        "steps",
        store.table.home_cluster_id,
        [encode(steps.AbortMove(SHARD, forgotten))],
        deadline=store.deadline,
    )
    store.restore(HOME_GROUP_NAME, backup)
    await store.admins[HOME_GROUP_NAME].confirm_restore(store.deadline, replace=True)
    await move(store, "g3")


async def test_what_an_unfinished_copy_has_left_is_removed() -> None:
    store = ShardedStore()
    await store.begin()
    await store.execute(Put(KEY, b""))
    own = store.admins["g2"].rpc_handler
    row = store.services[HOME_GROUP_NAME].machine.store.get_row(KEY)
    revision = store.services[HOME_GROUP_NAME].machine.store.revision
    sent = [
        steps.PrepareShard(SHARD, 2),
        steps.ImportShardChunk(SHARD, 2, 1, revision, [(KEY, row)], [], [], []),
    ]
    assert await own.call(
        "steps", store.table.home_cluster_id, list(map(encode, sent)), deadline=store.deadline
    ) == [
        "",
        "",
    ]
    await own.call(
        "steps", store.table.home_cluster_id, [encode(steps.PrepareShard(SHARD, 3))], deadline=store.deadline
    )
    shards = store.services["g2"].machine.shards
    assert shards is not None
    assert shards.local_shards[SHARD].may_have_keys


async def test_a_retry_is_recognized_if_only_a_part_of_a_lot_moves() -> None:
    """The results of a client travel with the first shard of a lot, whose move another mover gives up."""
    store = ShardedStore()
    first = SHARD - 1
    await store.begin()
    numbered = f"client:{'0' * 32}:1:1"
    written = await store.execute(Put(KEY, b""), idempotency_key=numbered)
    for shard in (first, SHARD):
        await store.admins[HOME_GROUP_NAME].move_shard(shard, "g2", store.deadline)

    async def refuse_first(*_: Any) -> None:
        refusal = encode(steps.AbortMove(first, 2))
        await store.admins["g2"].rpc_handler.call(
            "steps", store.table.home_cluster_id, [refusal], deadline=store.deadline
        )

    before_each(store, HOME_GROUP_NAME, "freeze", refuse_first)
    await store.settle()
    assert store.owners(SHARD) == ["g2"]
    assert await store.execute(Put(KEY, b""), idempotency_key=numbered) == written
