"""Tests for changing the election algorithm of a running cluster."""

from itertools import product
from pathlib import Path

import pytest

from tools.harness.cluster import launch_cluster
from tools.harness.load import WriteLoad, WriteOutcomes


@pytest.mark.deep
async def test_switch_from_raft_to_zab_and_back_under_load_loses_no_write(tmp_path: Path) -> None:
    """After each node's switch, kill the leader, because a leadership transfer skips Zab's election."""
    async with launch_cluster(tmp_path) as cluster:
        options = cluster.nodes[0].options
        writes = WriteOutcomes()
        for consensus, node in product(("zab", "raft"), cluster.nodes):
            # A writer stops with its node, so each step needs new writers.
            prefix = f"load/{consensus}/{node.name}/"
            async with WriteLoad(cluster.nodes, prefix, writes=writes, writers=3) as load:
                await load.until_acknowledged(20)
                await node.terminate()
                node.options = (*options, f"--consensus={consensus}")
                node.start()
                await cluster.until_caught_up(node)
                assert (await cluster.require_status(node))["consensus"] == consensus

                leader = await cluster.leader()
                leader.kill()
                await leader.wait_for_exit()
                await load.until_acknowledged(20)
            leader.start()
            await cluster.until_caught_up(leader)
        for node in cluster.nodes:
            await writes.check(cluster, node, "load/")
        role_changes = [event for node in cluster.nodes for event in node.events("Role changed")]
        assert ("looking", "candidate") in [(event["was"], event["role"]) for event in role_changes]
