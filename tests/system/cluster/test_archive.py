"""Tests for the history archive on real nodes: kill -9, backfill after downtime, and eviction."""

from pathlib import Path
from typing import Any

from raftkv import AsyncClient, Put
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster
from tools.harness.waiting import DEADLINE_S

OPTIONS = ("--history-retention", "1ms", "--snapshot-margin-bytes", "0", "--max-kept-log-bytes", "1")
LARGE = "x" * 300_000  # fills a block of the history in memory


async def check(cluster: ProcessCluster, node: HarnessNode, revision: int) -> None:
    """Check reads and a watch at ``revision``, which only the archive still has."""
    await cluster.until_caught_up(node)
    async with AsyncClient(node.url, timeout=DEADLINE_S) as client:
        assert (await client.get("config/a", revision=revision)).text == "1"
        page = await client.page(prefix="config/", revision=revision)
        assert [item.text for item in page.items] == ["1", "2"]
        async with client.watch(prefix="config/", from_revision=revision, previous=True) as watch:
            events = aiter(watch)
            seen = [await anext(events) for _ in range(5)]
        assert [(event.key[-1], event.item and event.item.text) for event in seen] == [
            *(("a", "1"), ("b", "2"), ("a", "3")),
            *(("a", None), ("b", None)),
        ]
        assert [event.previous and event.previous.text for event in seen] == [None, None, "1", "3", "2"]


async def test_archived_revisions_survive_kill_and_are_backfilled_after_downtime(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, options=(*OPTIONS, "--history-changes", "1")) as cluster:
        offline, *others = reversed([leader := await cluster.leader(), *cluster.others(leader)])
        offline.kill()
        async with AsyncClient(leader.url, timeout=DEADLINE_S) as client:
            revision = (await client.txn().then(Put("config/a", "1"), Put("config/b", "2")).commit()).revision
            await client.put("config/a", "3")
            await client.delete_range(prefix="config/")
            for _ in range(4):
                await client.put("busy", LARGE)

        async def is_trimmed() -> bool:
            return (await cluster.request("POST", leader, "/v1/snapshot")).body["bytes"] < 4 * len(LARGE)

        await cluster.until(is_trimmed, "the history in memory is trimmed")
        for node in others:
            assert (await cluster.request("POST", node, "/v1/snapshot")).status == 200
            node.kill()
        for node in cluster.nodes:
            await node.wait_for_exit()
            node.start()
        await cluster.leader()
        for node in cluster.nodes:
            await check(cluster, node, revision)
        await cluster.until_logged(offline, "The archive backfill has finished")


async def test_archive_size_limit_warns_only_when_evicting_history_outside_busy_prefix(
    tmp_path: Path,
) -> None:
    limit_bytes = 1 << 20
    options = ("--archive-bytes", str(limit_bytes), "--archive-busy-prefix", "busy/")
    async with launch_cluster(tmp_path, 1, options=options) as cluster:
        node = await cluster.leader()

        async def status_after_overflow(client: AsyncClient, key: str) -> dict[str, Any]:
            for _ in range(6):
                await client.put(key, LARGE)
            await client.history.versions(key, limit=1)  # returns when the changes are on disk

            async def is_below_limit() -> bool:
                return (await cluster.request("GET", node, "/v1/status")).body["archive"][
                    "bytes"
                ] < limit_bytes

            await cluster.until(is_below_limit, "the archive has made room")
            return (await cluster.request("GET", node, "/v1/status")).body

        async with AsyncClient(node.url, timeout=DEADLINE_S) as client:
            good = (await client.put("config", "good")).revision
            await client.put("config", "bad")
            status = await status_after_overflow(client, "busy/key")
            # On a busy machine, an fsync may be slow.
            status["warnings"].pop(f"{status['node']}/disk_slow", None)
            assert (status["warnings"], status["archive"]["reach_ms"] > 0) == ({}, True)
            assert (await client.history.rollback(key="config", to=good)).restored == 1
            status = await status_after_overflow(client, "other")
            assert f"{status['node']}/history_cut_short" in status["warnings"]
