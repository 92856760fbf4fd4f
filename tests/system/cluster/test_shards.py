"""Tests for joining two clusters into a sharded store while clients write."""

from pathlib import Path

from tools.harness.cluster import HarnessNode, launch_cluster
from tools.harness.load import WriteLoad, WriteOutcomes


async def test_rebalance_to_new_group_survives_leader_kill_without_losing_writes(tmp_path: Path) -> None:
    directories = tmp_path / "g1", tmp_path / "g2"
    for directory in directories:
        directory.mkdir()
    writes = WriteOutcomes()
    async with launch_cluster(directories[0]) as home, launch_cluster(directories[1]) as other:

        async def counts(node: HarnessNode) -> dict[str, int]:
            table = await home.request("GET", node, "/v1/shards")
            is_settled = not any(shard["moves_to"] or shard["wanted"] for shard in table.body["shards"])
            return {group["name"]: group["shards"] for group in table.body["groups"]} if is_settled else {}

        nodes = [*home.nodes, *other.nodes]
        async with WriteLoad(home.nodes, "load/", writes=writes) as load:
            await load.until_acknowledged(100)
            leader = await home.leader()
            group = {"name": "g2", "urls": [node.url for node in other.nodes]}
            assert (await home.request("POST", leader, "/v1/groups", json=group)).status == 200
            assert (await home.request("POST", leader, "/v1/moves")).status == 200
            leader.kill()
            nodes.remove(leader)

            async def is_even() -> bool:
                return [await counts(node) for node in nodes] == [{"g1": 128, "g2": 128}] * len(nodes)

            await home.until(is_even, "both groups own 128 shards")
            await load.until_acknowledged(100)
        for node in nodes:
            await writes.check(home, node, "load/")
