"""Tests that a starting node checks its addresses."""

from pathlib import Path

from tools.harness.cluster import launch_cluster


async def test_node_warns_while_it_waits_for_members(tmp_path: Path) -> None:
    async with launch_cluster(
        tmp_path, options=["--advertise-peer", "192.0.2.1:9001"], start=False
    ) as cluster:
        cluster.nodes[0].start()
        await cluster.until_logged(cluster.nodes[0], "Other nodes can't reach this node")
