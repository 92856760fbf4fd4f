"""Tests for snapshots on real nodes: creation, loading at startup, and transfer to other nodes."""

from pathlib import Path

import pytest

from tests.support.cluster.disks import limit_file_size
from tests.support.cluster.members import add_member, fetch_member_roles, start_new_node, until_voters
from tests.support.cluster.snapshots import FREQUENT_SNAPSHOT_OPTIONS, write_until_compacted
from tools.harness.cluster import launch_cluster
from tools.harness.load import WriteLoad, WriteOutcomes


@pytest.mark.deep
async def test_snapshot_preserves_membership_for_restarted_and_new_nodes(tmp_path: Path) -> None:
    options = ("--snapshot-margin-bytes", "0")
    async with launch_cluster(tmp_path, size=1, options=options) as cluster:
        (n1,) = cluster.nodes
        n2 = start_new_node(cluster, "n2", n1)
        n2.options = options
        assert (await add_member(cluster, n2, n1)).status == 200
        await until_voters(cluster, n1, "n1", "n2")
        for number in range(20):
            assert (await cluster.put(n1, f"k{number}", "v")).status == 201
        await cluster.until_caught_up(n2)
        for node in (n1, n2):
            assert (await cluster.request("POST", node, "/v1/snapshot")).status == 200
        for node in (n1, n2):
            node.kill()
        for node in (n1, n2):
            node.start()
        await cluster.leader()
        assert (
            await fetch_member_roles(cluster, n1)
            == await fetch_member_roles(cluster, n2)
            == {"n1": "voter", "n2": "voter"}
        )
        n3 = start_new_node(cluster, "n3", n2)
        assert (await add_member(cluster, n3, n2)).status == 200
        await until_voters(cluster, n3, "n1", "n2", "n3")
        await cluster.until_logged(n3, "Snapshot installed")
        assert (await cluster.get(n3, "k19")).raw == b"v"


@pytest.mark.deep
async def test_killing_all_nodes_during_frequent_snapshots_loses_no_acknowledged_write(
    tmp_path: Path,
) -> None:
    async with launch_cluster(
        tmp_path, options=(*FREQUENT_SNAPSHOT_OPTIONS, "--snapshot-bytes", "25000")
    ) as cluster:
        writes = WriteOutcomes()
        for number in range(3):
            async with WriteLoad(cluster.nodes, f"load/{number}/", writes=writes, writers=12) as load:
                await load.until_acknowledged(1_000)
                for node in cluster.nodes:
                    node.kill()
                for node in cluster.nodes:
                    await node.wait_for_exit()
                    node.start()
                await cluster.leader()
        for node in cluster.nodes:
            await writes.check(cluster, node, "load/")
            assert len(node.events("Snapshot taken")) > 3
            starts = node.events("Data loaded")
            assert starts[-1]["snapshot_index"] > starts[1]["snapshot_index"] > 0
            segments = sorted(path.name for path in node.data_dir.glob("wal-*.log"))
            assert not segments[0].startswith("wal-0000000001-"), "the beginning of the log must be removed"
            assert len(list(node.data_dir.glob("snapshot-*"))) <= 3  # two, and one in progress


async def test_requested_snapshot_is_reported_in_status_and_loaded_at_restart(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (node,) = cluster.nodes
        assert (await cluster.put(node, "key", "value")).status == 201
        applied = (await cluster.require_status(node))["last_applied"]
        response = await cluster.request("POST", node, "/v1/snapshot")
        assert response.status == 200
        status = await cluster.require_status(node)
        assert applied <= response.body["index"] == status["snapshot"]["index"]
        assert response.body["bytes"] == status["snapshot"]["bytes"]
        assert status["log"]["begins_after"] == 0, "the margin is larger than the log"
        (path,) = node.data_dir.glob("snapshot-*")
        assert path.stat().st_size == response.body["bytes"]
        node.kill()
        node.start()
        await cluster.leader()
        assert (await cluster.get(node, "key")).raw == b"value"
        assert node.events("Data loaded")[-1]["snapshot_index"] == response.body["index"]


@pytest.mark.deep
async def test_node_survives_failed_snapshot_writes_and_catches_up_once_file_size_limit_is_lifted(
    tmp_path: Path,
) -> None:
    """The node can't take snapshots, and can't receive one from the leader, until there is space."""
    async with launch_cluster(tmp_path, options=FREQUENT_SNAPSHOT_OPTIONS) as cluster:
        writes = WriteOutcomes()
        follower = cluster.others(await cluster.leader())[0]
        limit_file_size(follower, 200_000)
        async with WriteLoad(cluster.nodes, "load/", writes=writes, writers=12, value_bytes=1_000) as load:
            await load.until_acknowledged(400)
            await cluster.until_logged(follower, "Snapshot failed: the log grows until the next one")
            await load.until_acknowledged(50)
        assert not writes.failures
        follower.kill()
        await write_until_compacted(cluster, [follower], writes, "more/", 300)
        # The others wait, so that no snapshot arrives before the limit is set.
        for node in cluster.others(follower):
            node.pause()
        follower.start()
        await cluster.until_serving(follower)
        lift = limit_file_size(follower, 50_000)
        for node in cluster.others(follower):
            node.resume()
        await cluster.until_logged(follower, "Receiving the snapshot failed")
        assert not follower.events("Snapshot installed")
        lift()
        await cluster.until_caught_up(follower)
        assert len(follower.events("Data loaded")) == 2, "the node must not have exited"
        await writes.check(cluster, follower, "")
