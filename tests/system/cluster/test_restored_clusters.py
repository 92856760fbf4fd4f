"""Tests for clients whose cluster is replaced by a restored or recovered cluster at the same address."""

import asyncio
from pathlib import Path

import pytest

from raftkv import AsyncClient, RevisionCompacted
from tests.support.backup.processes import back_up_cluster, restore_node, run_raftkv_json
from tools.harness.cluster import launch_cluster
from tools.harness.waiting import DEADLINE_S


@pytest.mark.parametrize(
    ("how", "bump", "left"),
    [
        ("restore", None, b"old"),
        pytest.param("restore", 0, b"old", marks=pytest.mark.deep),
        pytest.param("recover", None, b"new", marks=pytest.mark.deep),
    ],
)
async def test_client_and_view_switch_to_restored_or_recovered_cluster(
    tmp_path: Path, how: str, bump: int | None, left: bytes
) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster, asyncio.timeout(2 * DEADLINE_S):
        (node,) = cluster.nodes
        path = tmp_path / "backup.snap"
        options = () if bump is None else ("--bump-revision", bump)
        async with AsyncClient(node.url, timeout=DEADLINE_S) as client, client.view("") as view:
            await client.put("k", "old")
            await back_up_cluster(cluster, path)
            seen = (await client.put("k", "new")).revision
            await client.put("later", "v")
            await view.wait_for(seen + 1)
            node.kill()
            old_data_dir = node.data_dir
            node.data_dir = tmp_path / "new"
            if how == "restore":
                await restore_node(path, node, *options)
            else:
                flags = ("--id", node.name, "--cluster", node.cluster, "--force-new-cluster")
                await run_raftkv_json(
                    "recover", "--data-dir", old_data_dir, "--new-data-dir", node.data_dir, *flags
                )
            node.start()
            await client.put("after", "v")
            while "after" not in view:
                await view.changed()
            assert view.value("k") == left
            assert ("later" in view) == (how == "recover")
            if bump is None:
                with pytest.raises(RevisionCompacted, match="restored from a backup or recovered"):
                    await anext(aiter(client.watch("k", from_revision=seen + 1)))
                with pytest.raises(RevisionCompacted):
                    await client.get("k", min_revision=seen)
                with pytest.raises(RevisionCompacted):
                    await client.poll("k", since=seen)


@pytest.mark.deep
async def test_second_restore_of_same_backup_reuses_no_revision_or_lease_id(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=3) as cluster, asyncio.timeout(3 * DEADLINE_S):
        path = tmp_path / "backup.snap"
        revisions = []
        leases = []
        await back_up_cluster(cluster, path)
        for attempt in (1, 0):  # the startup time matters, not the restore time
            for node in cluster.nodes:
                node.kill()
                node.data_dir = tmp_path / f"{node.name}-{attempt}"
            await asyncio.gather(*(restore_node(path, node) for node in cluster.nodes))
        for attempt in (0, 1):
            for node in cluster.nodes:
                node.kill()
                node.data_dir = tmp_path / f"{node.name}-{attempt}"
            for node in cluster.nodes:
                node.start()
            await cluster.leader()
            async with AsyncClient([node.url for node in cluster.nodes], timeout=DEADLINE_S) as client:
                revisions.append((await client.put("k", str(attempt))).revision)
                leases.append((await client.grant(60)).lease)
            for node in cluster.nodes:  # although each node was restored at a different time
                async with AsyncClient(node.url, timeout=DEADLINE_S) as client:
                    assert (await client.get("k")).mod_revision == revisions[-1]
        assert revisions[0] < revisions[1]
        assert leases[0] < leases[1]
        assert (
            await cluster.request("GET", cluster.nodes[0], f"/v1/kv/k?revision={revisions[0]}")
        ).status == 410
