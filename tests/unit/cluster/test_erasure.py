"""Tests that search all files of whole nodes for the names and values of an erased prefix."""

import asyncio
from collections.abc import Iterable
from pathlib import Path

import pytest

from raftkv import AsyncClient, Get, Put
from raftkv.protocol.ring import shard_of_key
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster
from tools.harness.waiting import until

pytestmark = pytest.mark.slow

SECRET = "ada.lovelace"
# The documented time for a small store.
PROMISED_S = 10


def connect(cluster: ProcessCluster) -> AsyncClient:
    return AsyncClient([node.url for node in cluster.nodes], timeout=30)


def find_secret(nodes: Iterable[HarnessNode]) -> set[str]:
    """Return the suffixes of the files that have the secret."""
    paths = [path for node in nodes for path in node.data_dir.rglob("*") if path.is_file()]
    return {path.suffix for path in paths if SECRET.encode() in path.read_bytes()}


async def use_everything(client: AsyncClient, name: str) -> None:
    await client.put(name, "first")
    await client.put(name, name)
    await client.put(f"{name}/ttl", name, ttl=3600)
    await client.put(f"{name}/deleted", name)
    await client.delete(f"{name}/deleted")
    lease = (await client.grant("1h", key=name)).lease
    await client.add_instance(name, "192.0.2.2:80", lease=lease)
    await client.queue(name).put_many([name] * 2)
    await (await client.queue(name).get()).ack()


async def fill(cluster: ProcessCluster, client: AsyncClient) -> int:
    """Return a revision from before the erasure."""
    await use_everything(client, f"acme/{SECRET}")
    await client.batch([Put(f"acme/{{a}}/{SECRET}/{number}", SECRET) for number in range(1200)])
    await use_everything(client, "acme2/x")
    for node in cluster.nodes:
        await cluster.until_caught_up(node)
        assert (await cluster.request("POST", node, "/v1/snapshot")).status == 200
        assert find_secret([node]) == {".log", ".snap", ".sqlite"}
    return (await client.batch([Get("acme2/x")])).revision


async def check_only_acme_is_gone(cluster: ProcessCluster, node: HarnessNode, old_revision: int) -> None:
    for path in ("/v1/kv", "/v1/queues", "/v1/services", "/v1/history/deleted?prefix=", "/metrics"):
        async with cluster.session.get(node.url + path) as response:
            assert response.status == 200
            assert SECRET not in await response.text()
    assert len((await cluster.request("GET", node, "/v1/history?key=acme2/x")).body["versions"]) == 2
    async with cluster.session.get(f"{node.url}/v1/watch?prefix=acme/&from={old_revision}") as response:
        assert "compacted" in await response.text()


@pytest.mark.parametrize("absence", ["none", "short", "snapshot", "snapshot and restarts"])
async def test_every_node_erases_its_files_also_after_an_absence(tmp_path: Path, absence: str) -> None:
    async with launch_cluster(tmp_path) as cluster, connect(cluster) as client:
        old_revision = await fill(cluster, client)
        away = cluster.others(await cluster.leader())[0]
        if absence != "none":
            away.kill()
        await client.tenants.erase("acme/")
        if "snapshot" in absence:
            await asyncio.sleep(90)
            assert not find_secret(cluster.others(away))
        if "restarts" in absence:
            for node in cluster.others(away):
                await node.terminate()
                node.start()
        if absence != "none":
            away.start()
        await cluster.leader()
        await asyncio.sleep(PROMISED_S)
        assert bool(away.events("Snapshot installed")) == ("snapshot" in absence)
        assert bool(away.events("The archive has missed a purge")) == ("restarts" in absence)
        assert not find_secret(cluster.nodes)
        for node in cluster.nodes:
            await check_only_acme_is_gone(cluster, node, old_revision)


async def test_erasure_keeps_the_counters_of_other_queues(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, 1) as cluster, connect(cluster) as client:
        for name in ("acme/mail", "acme2/mail"):
            await client.queue(name).put("job")
            await (await client.queue(name).get()).ack()
        await client.tenants.erase("acme/")
        async with cluster.session.get(f"{cluster.nodes[0].url}/metrics") as response:
            metrics = await response.text()
        assert ("acme/mail" in metrics, "acme2/mail" in metrics) == (False, True)


async def test_rest_of_a_tenant_can_be_rolled_back_past_an_erasure_inside_it(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, 1) as cluster, connect(cluster) as client:
        await client.put(f"acme/users/17/{SECRET}", SECRET)
        revision = (await client.put("acme/plan", "good")).revision
        await client.put("acme/plan", "bad")
        await client.tenants.erase("acme/users/17/")
        result = await client.history.rollback("acme/", to=revision)
        assert SECRET not in repr(result)
        assert [(item.key, item.text) async for item in client.scan("")] == [("acme/plan", "good")]


async def test_both_groups_erase_a_shard_that_is_moving(tmp_path: Path) -> None:
    for name in ("home", "other"):
        (tmp_path / name).mkdir()
    async with (
        launch_cluster(tmp_path / "home", 1) as home,
        launch_cluster(tmp_path / "other", 1) as other,
        connect(home) as client,
        connect(other) as other_client,
    ):
        await client.shards.add_group("g2", [other.nodes[0].url])
        await fill(home, client)
        await client.shards.move(shard_of_key(b"a"), "g2")
        await until(lambda: find_secret(other.nodes), "the start of the copy")
        await other_client.tenants.erase("acme/")
        await asyncio.sleep(PROMISED_S)
        assert not find_secret([*home.nodes, *other.nodes])
        assert (await client.shards.table()).shards[shard_of_key(b"a")].group == "g2"
        assert (await client.get("acme2/x")).text == "acme2/x"
