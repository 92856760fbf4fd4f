"""Tests for shard moves and account copies through a slow TCP proxy that buffers all data."""

from collections.abc import Iterator
from contextlib import closing
from itertools import chain, repeat
from math import inf

import pytest

from raftkv.database.sharding import groups as groups_module
from raftkv.database.sharding.groups import GroupRpcHandler
from raftkv.errors import RaftkvError
from raftkv.state_machine.commands.operations import Put
from tests.support.api.groups import KEY, SHARD, GroupPair
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop, advance

pytestmark = pytest.mark.slow

LARGE_VALUE = bytes(1 << 20)
# The value takes 100 s, which is more than any request's timeout may be.
BYTES_PER_S = 10_000


@pytest.fixture
def groups(loop: MemoryLoop) -> Iterator[GroupPair]:
    with closing(GroupPair(loop)) as groups:
        groups.home.run(groups.home.service.database.execute(Put(KEY.encode(), LARGE_VALUE), deadline=inf))
        yield groups


def serves_shard(node: RestNode) -> bool:
    shards = node.service.machine.shards
    return shards is not None and bool(shards.served_shard_flags[SHARD])


def test_large_value_moves_there_and_back_in_one_attempt_each(groups: GroupPair) -> None:
    groups.put_behind_proxy().bytes_per_s = BYTES_PER_S
    groups.move("g2")
    assert groups.request(groups.other, "GET", f"/v1/kv/{KEY}").body == LARGE_VALUE
    assert serves_shard(groups.other)
    groups.move("g1")
    table = groups.home.service.database.sharding.table
    assert table is not None
    assert (table.owners[SHARD].group, table.owners[SHARD].epoch) == ("g1", 3)


def test_cutover_with_many_idempotency_keys_finishes(groups: GroupPair) -> None:
    database = groups.home.service.database
    for number in range(1_000):
        put = Put(KEY.encode(), b"")
        groups.home.run(database.execute(put, deadline=inf, idempotency_key=f"{number:0128}"))
    groups.put_behind_proxy().bytes_per_s = BYTES_PER_S
    groups.move("g2")
    assert serves_shard(groups.other)


@pytest.mark.parametrize("target", ["g2", "g1"], ids=["upload", "download"])
@pytest.mark.parametrize("stalls_after_bytes", [100_000, 500_000])
def test_transfer_times_out_soon_after_its_connection_stalls_although_others_work(
    loop: MemoryLoop, groups: GroupPair, target: str, stalls_after_bytes: int
) -> None:
    if target == "g1":
        groups.move("g2")
    proxy = groups.put_behind_proxy()
    proxy.bytes_per_s = 50_000
    proxy.stalls_after_bytes = stalls_after_bytes
    stalls_at_s = loop.time() + stalls_after_bytes / proxy.bytes_per_s
    with pytest.raises(RaftkvError, match=r"has stalled|stopped arriving"):
        groups.move(target)
    assert 4 < loop.time() - stalls_at_s < 7


def test_upload_continues_while_its_progress_reports_wait_in_growing_queue(
    groups: GroupPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    delays_s = chain([1, 2, 4], repeat(8))

    async def report_late(handler: GroupRpcHandler, upload_id: str, *, deadline: float) -> int:
        await advance(1000 * next(delays_s))
        return await handler.get_received_bytes(upload_id, deadline=deadline)

    monkeypatch.setitem(groups_module._RPC_METHODS, "received", report_late)
    groups.put_behind_proxy().bytes_per_s = BYTES_PER_S
    groups.move("g2")
    assert serves_shard(groups.other)


def test_many_accounts_are_copied_without_delaying_response_to_account_change(
    loop: MemoryLoop, groups: GroupPair
) -> None:
    groups.put_behind_proxy().bytes_per_s = BYTES_PER_S
    home = groups.home.service.database
    assert groups.request(groups.home, "PUT", "/v1/users/app", {}).status < 300
    for _ in range(500):
        groups.home.run(home.accounts.create_token("app", ttl_s=None, description="x" * 200, deadline=inf))
    started_at_s = loop.time()
    assert groups.home.run(home.shard_admin.copy_accounts_to_groups(inf)) == ["g2"]
    assert loop.time() - started_at_s < 3

    version = groups.home.run(home.shard_admin.rpc_handler.get_accounts_version(deadline=inf))
    sharding = groups.other.service.database.sharding
    # Cut off the abandoned copy, which the proxy would still deliver.
    groups.other.restart(groups.other.service)
    loop.start(home.shard_admin.mover.run(lambda: True))
    loop.run_until(lambda: sharding.table and sharding.table.accounts_version == version, within_s=60)
