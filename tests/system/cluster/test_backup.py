"""Tests for backing up a running cluster and restoring a new cluster from the backup."""

from pathlib import Path

import pytest

from tests.support.backup.processes import back_up_cluster, restore_node
from tools.harness.cluster import launch_cluster
from tools.harness.load import WriteLoad, WriteOutcomes

KEYS = 10_000
WRITERS = 48
LOAD_DEADLINE_S = 240.0  # takes five seconds on an idle machine
BUMP_REVISION = 1_000_000


@pytest.mark.deep
async def test_backup_taken_under_load_restores_exact_state_at_backup_revision(tmp_path: Path) -> None:
    path = tmp_path / "backup.snap"
    writes = WriteOutcomes()
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    async with launch_cluster(tmp_path / "old") as old:
        first, *_ = old.nodes
        for value in ("one", "two"):  # the backup must also contain versions, deletions and content types
            for number in range(20):
                await old.put(first, f"mine/{number:02}", value)
        for number in range(5):
            await old.request("DELETE", first, f"/v1/kv/mine/{number:02}")
        async with WriteLoad(old.nodes, "load/", writes=writes, writers=WRITERS) as load:
            await load.until_acknowledged(KEYS, deadline_s=LOAD_DEADLINE_S)
            before = list(writes.acknowledged)
            summary = await back_up_cluster(old, path)
            await load.until_acknowledged(100)
        assert not writes.failures
        final_items = await old.items(first, "")
        old_id = ((await old.status(first)) or {})["cluster_id"]
    expected = {key: item for key, item in final_items.items() if item["mod_revision"] <= summary["revision"]}
    assert KEYS < summary["keys"] == len(expected) < len(final_items), "the backup must be of one revision"
    assert set(before) <= expected.keys(), "the backup must have all earlier writes"
    async with launch_cluster(tmp_path / "new", start=False) as new:
        restores = [await restore_node(path, node, "--bump-revision", BUMP_REVISION) for node in new.nodes]
        assert len({result["checksum"] for result in restores}) == 1
        for node in new.nodes:
            node.start()
        leader = await new.leader()
        for node in new.nodes:
            assert await new.items(node, "") == expected
        status = await new.require_status(leader)
        assert status["previous_cluster_ids"] == [old_id]
        assert status["cluster_id"] != old_id
        reply = await new.put(leader, "mine/07", "three")
        assert (reply.body["version"], reply.body["created"]) == (3, False)
        assert reply.body["revision"] == summary["revision"] + BUMP_REVISION + 1
        for node in new.nodes:  # sessions of the old cluster would deduplicate these
            assert (await new.put(node, f"new/{node.name}", "x")).status == 201
        for node in new.nodes:
            node.kill()
            node.start()
        await new.leader()
        assert (await new.get(leader, "mine/07")).raw == b"three"


@pytest.mark.deep
async def test_restored_cluster_rejects_node_of_original_cluster(
    tmp_path: Path,
) -> None:
    path = tmp_path / "backup.snap"
    async with launch_cluster(tmp_path) as cluster:
        one, _, three = cluster.nodes
        await cluster.put(one, "key", "old")
        await back_up_cluster(cluster, path)
        await cluster.put(one, "key", "after the backup")
        for node in cluster.nodes:
            node.kill()
        directory = three.data_dir
        for node in cluster.nodes:
            node.data_dir = tmp_path / "new" / node.name
            await restore_node(path, node)
            node.start()
        await cluster.leader()
        three.kill()
        three.data_dir = directory  # it must not join the new cluster
        three.start()

        def is_rejected() -> bool:
            return any("cluster" in str(event.get("reason", "")) for event in three.events())

        await cluster.until(is_rejected, "the old n3 is rejected by the new cluster")
        assert (await cluster.get(one, "key")).raw == b"old"
        await cluster.until_serving(three)
        status = await cluster.require_status(three)
        assert status["leader"] is None
