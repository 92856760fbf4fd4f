"""Tests for how running nodes detect and report lost history."""

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import pytest

from raftkv.server.history import ARCHIVE_NAME
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster

MINIMAL_RETENTION = ("--snapshot-margin-bytes", "1", "--history-changes", "1")
SETTLE_S = 5


async def get_archive_status(cluster: ProcessCluster, node: HarnessNode) -> dict[str, Any]:
    archive: dict[str, Any] = (await cluster.require_status(node))["archive"]
    return archive


async def snapshot(cluster: ProcessCluster, node: HarnessNode) -> None:
    assert (await cluster.request("POST", node, "/v1/snapshot?timeout=1m")).status == 200


@pytest.mark.slow
async def test_deleted_archive_is_reported_as_lost_if_peer_has_no_archive(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=2, options=MINIMAL_RETENTION, start=False) as cluster:
        node, without = cluster.nodes
        without.options = (*without.options, "--archive-bytes", "0")
        for member in cluster.nodes:
            member.start()
        await cluster.leader()
        await cluster.put(node, "k", "1")
        await cluster.until_caught_up(node)
        await snapshot(cluster, node)
        await node.terminate()
        (node.data_dir / ARCHIVE_NAME).unlink()
        node.start()
        await cluster.leader()
        await asyncio.sleep(SETTLE_S)
        assert (await get_archive_status(cluster, node))["lost"] == "missed"


async def count_versions(cluster: ProcessCluster, node: HarnessNode, key: str) -> int:
    return len((await cluster.request("GET", node, f"/v1/history?key={key}")).body["versions"])


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
async def test_archive_that_missed_purge_is_discarded_and_refilled_if_peers_exist(
    tmp_path: Path, size: int
) -> None:
    """The snapshot doesn't name the purged key, so the whole archive must be discarded."""
    async with launch_cluster(tmp_path, size=size, options=MINIMAL_RETENTION) as cluster:
        node = await cluster.leader()
        path = node.data_dir / ARCHIVE_NAME
        for key, value in [("secret", "hunter2"), ("secret", "new"), ("k", "1"), ("k", "2"), ("k", "3")]:
            await cluster.put(node, key, value)
        await node.terminate()
        assert b"hunter2" in path.read_bytes()
        with closing(apsw.Connection(str(path))) as tool:
            tool.execute("BEGIN EXCLUSIVE")
            node.start()
            await cluster.leader()
            assert (await cluster.request("POST", node, "/v1/purge?key=secret")).status == 200
            await snapshot(cluster, node)
            await node.terminate()
            node.start()
            await cluster.leader()
            rejected = await cluster.request("GET", node, "/v1/history?key=secret")
            assert b"locked" in rejected.raw, rejected
        await asyncio.sleep(SETTLE_S)
        assert b"hunter2" not in path.read_bytes()
        assert len(node.events("The archive has missed a purge")) == 1
        archive = await get_archive_status(cluster, node)
        assert (archive["blocked"], archive["missing"], archive["failures"]) == (None, None, 0)
        assert (archive["lost"], await count_versions(cluster, node, "k")) == (
            ("purge", 1) if size == 1 else (None, 3)
        )
