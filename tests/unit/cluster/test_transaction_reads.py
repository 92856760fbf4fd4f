"""Tests for the reads of a transaction whose store changes under it, with whole nodes."""

from pathlib import Path

import pytest

from raftkv import AsyncClient, AsyncTransaction, Put, Txn
from raftkv.protocol.ring import shard_of_key
from tools.harness.cluster import launch_cluster
from tools.harness.relays import running_with_relays

pytestmark = pytest.mark.slow

KEYS = ["{shop}/price", *(f"{{shop}}/cart/{number:02}" for number in range(30))]
READ = {"ops": [{"get": {"key": "a"}}]}


async def test_follower_needs_no_quorum_for_a_position_that_it_has_reached(tmp_path: Path) -> None:
    async with running_with_relays(tmp_path) as (cluster, network):
        leader = await cluster.leader()
        follower, _ = cluster.others(leader)
        await cluster.put(leader, "a", "old")
        old = (await cluster.request("POST", follower, "/v1/batch", json=READ)).headers["Raftkv-Position"]
        network.isolate(follower)
        await cluster.put(leader, "a", "new")
        new = (await cluster.request("POST", leader, "/v1/batch", json=READ)).headers["Raftkv-Position"]

        async def read(position: str) -> str:
            path = f"/v1/batch?timeout=2s&min_position={position}"
            body = (await cluster.request("POST", follower, path, json=READ)).body
            return str(body.get("code") or body["results"][0]["get"]["item"]["value"])

        assert [await read(each) for each in (old, new, "7")] == ["old", "no_quorum", "bad_request"]
        network.heal()
        await cluster.until_caught_up(follower)
        assert await read(new) == "new"


@pytest.mark.parametrize("ending", ["read", "commit"])
@pytest.mark.parametrize("changes_keys", [False, True])
async def test_store_is_sharded_and_shard_moves_during_a_transaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ending: str, changes_keys: bool
) -> None:
    monkeypatch.setattr("raftkv.client.transact.reads._MAX_POSITION_AGE_S", 3600)
    (tmp_path / "other").mkdir()
    async with (
        launch_cluster(tmp_path, size=1) as home,
        launch_cluster(tmp_path / "other", size=1) as other,
        AsyncClient(home.nodes[0].url, timeout=60) as client,
    ):
        await client.batch(Put(key, "old") for key in KEYS)
        runs = []

        async def work(transaction: AsyncTransaction) -> set[str]:
            runs.append(items := await transaction.scan("{shop}/cart/"))
            if len(runs) == 1:
                await client.shards.add_group("g2", [other.nodes[0].url])
                await client.shards.move(shard_of_key(b"shop"), "g2")
                if changes_keys:
                    await client.commit(Txn(then=tuple(Put(key, "new") for key in KEYS)))
            if ending == "read":
                items.append(await transaction.get(KEYS[0]))
            else:
                transaction.increment("{shop}/orders")
            return {item.text for item in items}

        assert await client.transact(work) == {"new" if changes_keys else "old"}
        assert len(runs) == 1 + changes_keys
