"""Tests that a purge removes the old values from the nodes' logs and snapshots, and costs nothing else."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, closing
from pathlib import Path

import apsw
import pytest

from raftkv.errors import SnapshotFailed
from raftkv.protocol.cluster_id import BACKUP_ID_HEADER
from raftkv.replica.excerpt import LogExcerpt
from raftkv.server.history import ARCHIVE_NAME
from raftkv.server.snapshots.purged_log import MAX_WAIT_S
from raftkv.server.snapshots.writing import SnapshotExporter
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster
from tools.harness.waiting import until

pytestmark = pytest.mark.slow

SECRET = "hunter2-hunter2"
# The documented time for a small store.
PROMISED_S = 10


@asynccontextmanager
async def cluster_with_secret(directory: Path, size: int, *options: str) -> AsyncIterator[ProcessCluster]:
    """Start a cluster whose logs and snapshots have a secret that was replaced."""
    async with launch_cluster(directory, size, options=options) as cluster:
        leader = await cluster.leader()
        for key, value in [("other", "1"), ("other", "2"), ("password", SECRET)]:
            await cluster.put(leader, key, value)
        for node in cluster.nodes:
            await cluster.until_caught_up(node)
            assert (await cluster.request("POST", node, "/v1/snapshot")).status == 200
        await cluster.put(leader, "password", "new")
        for node in cluster.nodes:
            await cluster.until_caught_up(node)
            assert {".log", ".snap"} <= {path.suffix for path in find_secret([node])}
        yield cluster


def find_secret(nodes: Iterable[HarnessNode]) -> list[Path]:
    paths = [path for node in nodes for path in node.data_dir.rglob("*") if path.is_file()]
    return [path for path in paths if SECRET.encode() in path.read_bytes()]


async def purge(cluster: ProcessCluster, node: HarnessNode) -> None:
    assert (await cluster.request("POST", node, "/v1/purge?key=password")).status == 200


async def is_served(cluster: ProcessCluster, node: HarnessNode) -> bool:
    response = await cluster.request("GET", node, "/v1/log?after=0")
    if response.status == 410:
        response = await cluster.request("GET", node, f"/v1/log?after={response.body['oldest']}")
    assert response.status == 200
    return SECRET.encode() in response.raw


async def assert_erased_in_time(cluster: ProcessCluster, nodes: list[HarnessNode]) -> None:
    """Keep looking for the secret in the log, as a worried user would, until the promised time is over."""
    for _ in range(PROMISED_S):
        await asyncio.sleep(1)
        serving_nodes = [node.name for node in nodes if await is_served(cluster, node)]
    assert not serving_nodes
    assert not find_secret(nodes)


async def assert_rest_is_intact(cluster: ProcessCluster, node: HarnessNode) -> None:
    assert (await cluster.get(node, "password")).raw == b"new"
    assert len((await cluster.request("GET", node, "/v1/history?key=other")).body["versions"]) == 2


async def restart(cluster: ProcessCluster, node: HarnessNode) -> None:
    node.kill()
    node.start()
    await cluster.leader()


class Backup:
    """Reads a node's log as a continuous backup does."""

    def __init__(self, cluster: ProcessCluster, node: HarnessNode, backup_id: str = "backup") -> None:
        self._cluster = cluster
        self._headers = {BACKUP_ID_HEADER: backup_id} if backup_id else {}
        self.node = node
        self._index = 0

    async def poll(self, times: int = 1, *, stores: bool = True) -> None:
        for _ in range(times):
            response = await self._cluster.request(
                "GET", self.node, f"/v1/log?after={self._index}", headers=self._headers
            )
            assert response.status == 200, "the backup has a gap"
            if stores:
                self._index = LogExcerpt.decode(response.raw).last_position.index
            await asyncio.sleep(1)


@pytest.mark.parametrize(("size", "consensus"), [(1, "raft"), (3, "raft"), (3, "paxos"), (3, "zab")])
async def test_purged_value_leaves_all_files_and_the_served_log(
    tmp_path: Path, size: int, consensus: str
) -> None:
    async with cluster_with_secret(tmp_path, size, "--consensus", consensus) as cluster:
        leader = await cluster.leader()
        assert await is_served(cluster, leader)
        await purge(cluster, leader)
        await assert_erased_in_time(cluster, cluster.nodes)
        for node in cluster.nodes:
            await restart(cluster, node)
            await assert_rest_is_intact(cluster, node)
            assert not await is_served(cluster, node)


async def test_log_stays_without_a_purge(tmp_path: Path) -> None:
    async with cluster_with_secret(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        await restart(cluster, node)
        await asyncio.sleep(PROMISED_S)
        assert len(node.events("Snapshot taken")) == 1
        assert ".log" in {path.suffix for path in find_secret([node])}


@pytest.mark.parametrize("delay_s", [0, 1.3, 2, 3.5])
async def test_restart_neither_cancels_nor_repeats_the_work(tmp_path: Path, delay_s: float) -> None:
    async with cluster_with_secret(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        await purge(cluster, node)
        await asyncio.sleep(delay_s)
        assert find_secret([node])
        await restart(cluster, node)
        await assert_erased_in_time(cluster, [node])
        await assert_rest_is_intact(cluster, node)

        snapshot_count = len(node.events("Snapshot taken"))
        await restart(cluster, node)
        await asyncio.sleep(PROMISED_S)
        assert len(node.events("Snapshot taken")) == snapshot_count


async def test_quarantined_and_temporary_files_are_removed(tmp_path: Path) -> None:
    async with cluster_with_secret(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        (snapshot,) = node.data_dir.glob("*.snap")
        (segment,) = node.data_dir.glob("*.log")
        for name in (f"{snapshot.name}.1.tmp", f"{segment.name}.tmp"):
            (node.data_dir / name).write_text(SECRET)
        await restart(cluster, node)
        for path in (snapshot, segment):
            path.with_name(f"{path.name}.damaged").write_text(SECRET)
        await purge(cluster, node)
        await assert_erased_in_time(cluster, [node])


async def test_thousand_purges_cause_a_few_snapshots(tmp_path: Path) -> None:
    async with cluster_with_secret(tmp_path, 1, "--archive-bytes", "0") as cluster:
        (node,) = cluster.nodes
        for _ in range(1000):
            await purge(cluster, node)
            await asyncio.sleep(0.01)
        assert not find_secret([node])  # later purges don't postpone the first
        await cluster.put(node, "password", SECRET)
        await cluster.put(node, "password", "new")
        await purge(cluster, node)
        await assert_erased_in_time(cluster, [node])
        assert len(node.events("Snapshot taken")) <= 8


@pytest.mark.parametrize("position", [0, 1])
async def test_node_survives_either_snapshot_being_corrupt(tmp_path: Path, position: int) -> None:
    async with cluster_with_secret(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        await purge(cluster, node)
        await assert_erased_in_time(cluster, [node])
        await node.terminate()
        snapshot = sorted(node.data_dir.glob("*.snap"))[position]
        snapshot.write_bytes(snapshot.read_bytes()[:-20])
        node.start()
        await cluster.leader()
        await assert_rest_is_intact(cluster, node)


async def test_member_that_returns_soon_needs_no_snapshot(tmp_path: Path) -> None:
    async with cluster_with_secret(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        absent = cluster.others(leader)[0]
        absent.kill()
        await purge(cluster, leader)
        await assert_erased_in_time(cluster, cluster.others(absent))
        absent.start()
        await cluster.until_caught_up(absent)
        await assert_erased_in_time(cluster, [absent])
        assert not absent.events("Snapshot installed")
        await assert_rest_is_intact(cluster, absent)


async def test_member_that_learns_of_the_purge_from_a_snapshot_erases_too(tmp_path: Path) -> None:
    async with cluster_with_secret(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        absent = cluster.others(leader)[0]
        absent.kill()
        await purge(cluster, leader)
        await asyncio.sleep(MAX_WAIT_S + PROMISED_S)
        absent.start()
        await cluster.until_logged(absent, "Snapshot installed")
        await assert_erased_in_time(cluster, [absent])
        await assert_rest_is_intact(cluster, absent)


async def test_backup_that_keeps_up_gets_no_gap_and_delays_nothing(tmp_path: Path) -> None:
    async with cluster_with_secret(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        backup = Backup(cluster, node)
        await backup.poll(3)
        await purge(cluster, node)
        for number in range(PROMISED_S):
            await cluster.put(node, "busy", str(number))
            await backup.poll()
        assert not find_secret([node])
        assert not await is_served(cluster, node)


@pytest.mark.parametrize("backup_id", ["backup", ""])
async def test_backup_that_pauses_can_continue_at_another_node(tmp_path: Path, backup_id: str) -> None:
    async with cluster_with_secret(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        first, second = cluster.others(leader)
        backup = Backup(cluster, first, backup_id)
        await backup.poll(3)
        await purge(cluster, leader)
        first.kill()
        await asyncio.sleep(2 * PROMISED_S)
        backup.node = second
        await backup.poll(PROMISED_S)
        assert not find_secret([leader, second])


@pytest.mark.parametrize("is_same_node", [True, False])
async def test_slower_of_two_backups_gets_no_gap(tmp_path: Path, is_same_node: bool) -> None:
    async with cluster_with_secret(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        first, second = cluster.others(leader)
        slow = Backup(cluster, first, "slow")
        fast = Backup(cluster, first if is_same_node else second, "fast")
        await asyncio.gather(slow.poll(3), fast.poll(3))
        await purge(cluster, leader)
        await fast.poll(2 * PROMISED_S)

        # The node that it has left doesn't wait for its old position.
        slow.node = leader
        await asyncio.gather(slow.poll(PROMISED_S), fast.poll(PROMISED_S))
        assert not find_secret(cluster.nodes)


async def test_invalid_backup_id_is_rejected(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, 1) as cluster:
        leader = await cluster.leader()
        for backup_id, status in (("x" * 64, 200), ("x" * 65, 400), ("a b", 400)):
            response = await cluster.request("GET", leader, "/v1/log", headers={BACKUP_ID_HEADER: backup_id})
            assert response.status == status


async def test_stuck_backup_is_waited_for_only_so_long(tmp_path: Path) -> None:
    async with cluster_with_secret(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        backup = Backup(cluster, node)
        await backup.poll(3)
        await purge(cluster, node)
        await backup.poll(int(MAX_WAIT_S) - 1, stores=False)
        assert ".log" in {path.suffix for path in find_secret([node])}
        with pytest.raises(AssertionError, match="has a gap"):
            await backup.poll(PROMISED_S, stores=False)
        await assert_erased_in_time(cluster, [node])


async def test_time_without_a_quorum_does_not_count_against_a_backup(tmp_path: Path) -> None:
    async with cluster_with_secret(tmp_path, 2) as cluster:
        node, other = cluster.nodes
        backup = Backup(cluster, node)
        await backup.poll(3)
        await purge(cluster, node)
        await asyncio.sleep(2)
        for member in cluster.nodes:
            member.kill()
        node.start()
        await asyncio.sleep(PROMISED_S)
        other.start()
        await cluster.leader()
        await backup.poll(PROMISED_S)
        assert not find_secret(cluster.nodes)


async def test_log_is_hidden_while_snapshots_fail_and_removed_afterwards(tmp_path: Path) -> None:
    async def fail(exporter: SnapshotExporter) -> None:
        raise SnapshotFailed("the disk is broken")

    async with cluster_with_secret(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(SnapshotExporter, "export", fail)
            await purge(cluster, node)
            await asyncio.sleep(PROMISED_S)
            assert not await is_served(cluster, node)
            assert node.events("The log or a snapshot still has purged values")
        await until(lambda: not find_secret([node]))
        await assert_rest_is_intact(cluster, node)


async def test_briefly_locked_archive_keeps_other_history_across_a_crash(tmp_path: Path) -> None:
    async with cluster_with_secret(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        await node.terminate()
        with closing(apsw.Connection(str(node.data_dir / ARCHIVE_NAME))) as tool:
            tool.execute("BEGIN EXCLUSIVE")
            node.start()
            await cluster.leader()
            await purge(cluster, node)
            await asyncio.sleep(2 * PROMISED_S)
            assert not await is_served(cluster, node)
            node.kill()
        node.start()
        await cluster.leader()
        await assert_erased_in_time(cluster, [node])
        await assert_rest_is_intact(cluster, node)
