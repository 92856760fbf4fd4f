"""Clients of a cluster that is replaced by one restored from a backup, at the same address."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftkv import AsyncClient, RevisionCompacted
from tests.support.backup.processes import backup, raftkv, restore
from tests.support.cluster.harness import running
from tests.support.waiting import DEADLINE_S


@pytest.mark.parametrize(
    ("how", "bump", "left"),
    [
        ("restore", None, b"old"),
        pytest.param("restore", 0, b"old", marks=pytest.mark.deep),
        pytest.param("recover", None, b"new", marks=pytest.mark.deep),
    ],
)
async def test_clients_continue_with_the_new_cluster(
    tmp_path: Path, how: str, bump: int | None, left: bytes
) -> None:
    async with running(tmp_path, size=1) as cluster, asyncio.timeout(2 * DEADLINE_S):
        (node,) = cluster.nodes
        path = tmp_path / "backup.snap"
        options = () if bump is None else ("--bump-revision", bump)
        async with AsyncClient(node.url, timeout=DEADLINE_S) as client, client.view("") as view:
            await client.put("k", "old")
            await backup(cluster, path)
            seen = (await client.put("k", "new")).revision
            await client.put("later", "v")
            await view.wait_for(seen + 1)
            node.kill()
            former, node.data_dir = node.data_dir, tmp_path / "new"
            if how == "restore":
                await restore(path, node, *options)
            else:
                named = ("--id", node.name, "--cluster", node.cluster, "--force-new-cluster")
                await raftkv("recover", "--data-dir", former, "--new-data-dir", node.data_dir, *named)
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
async def test_a_second_restore_of_a_backup_uses_no_revision_or_lease_again(tmp_path: Path) -> None:
    async with running(tmp_path, size=3) as cluster, asyncio.timeout(3 * DEADLINE_S):
        path = tmp_path / "backup.snap"
        seen = []
        leases = []
        await backup(cluster, path)
        for attempt in (1, 0):  # it is the time of the start that counts
            for node in cluster.nodes:
                node.kill()
                node.data_dir = tmp_path / f"{node.name}-{attempt}"
            await asyncio.gather(*(restore(path, node) for node in cluster.nodes))
        for attempt in (0, 1):
            for node in cluster.nodes:
                node.kill()
                node.data_dir = tmp_path / f"{node.name}-{attempt}"
            for node in cluster.nodes:
                node.start()
            await cluster.leader()
            async with AsyncClient([node.url for node in cluster.nodes], timeout=DEADLINE_S) as client:
                seen.append((await client.put("k", str(attempt))).revision)
                leases.append((await client.grant(60)).lease)
            for node in cluster.nodes:  # although each was restored at another time
                async with AsyncClient(node.url, timeout=DEADLINE_S) as client:
                    assert (await client.get("k")).mod_revision == seen[-1]
        assert seen[0] < seen[1]
        assert leases[0] < leases[1]
        assert (await cluster.request("GET", cluster.nodes[0], f"/v1/kv/k?revision={seen[0]}")).status == 410
