"""The archives of real nodes: they survive kill -9, and a node that was away fetches what it has missed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from raftkv import AsyncClient, Put
from tests.support.cluster.harness import Cluster, Node, running
from tests.support.waiting import DEADLINE_S

OPTIONS = ("--history-retention", "1ms", "--snapshot-margin-bytes", "0", "--max-kept-log-bytes", "1")
LARGE = "x" * 300_000  # fills a block of the history in memory


async def check(cluster: Cluster, node: Node, revision: int) -> None:
    """Only the archive has that revision."""
    await cluster.caught_up(node)
    async with AsyncClient(node.url, timeout=DEADLINE_S) as client:
        assert (await client.get("config/a", revision=revision)).text == "1"
        page = await client.page(prefix="config/", revision=revision)
        assert [each.text for each in page.items] == ["1", "2"]
        async with client.watch(prefix="config/", from_revision=revision, previous=True) as watch:
            events = aiter(watch)
            seen = [await anext(events) for _ in range(5)]
        assert [(each.key[-1], each.item and each.item.text) for each in seen] == [
            *(("a", "1"), ("b", "2"), ("a", "3")),
            *(("a", None), ("b", None)),
        ]
        assert [each.previous and each.previous.text for each in seen] == [None, None, "1", "3", "2"]


async def test_old_revisions_survive_restarts_and_reach_a_node_that_was_away(tmp_path: Path) -> None:
    async with running(tmp_path, options=(*OPTIONS, "--history-changes", "1")) as cluster:
        away, *others = reversed([leader := await cluster.leader(), *cluster.others(leader)])
        away.kill()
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
            await node.exit_code()
            node.start()
        await cluster.leader()
        for node in cluster.nodes:
            await check(cluster, node, revision)
        await cluster.logged(away, "The archive backfill has finished")


async def test_a_busy_prefix_gives_way_and_other_keys_raise_a_warning(tmp_path: Path) -> None:
    limit_bytes = 1 << 20
    options = ("--archive-bytes", str(limit_bytes), "--archive-busy-prefix", "busy/")
    async with running(tmp_path, 1, options=options) as cluster:
        node = await cluster.leader()

        async def status_after_overflow(client: AsyncClient, key: str) -> dict[str, Any]:
            for _ in range(6):
                await client.put(key, LARGE)
            await client.history.versions(key, limit=1)  # returns when the changes are on disk

            async def has_made_room() -> bool:
                return (await cluster.request("GET", node, "/v1/status")).body["archive"][
                    "bytes"
                ] < limit_bytes

            await cluster.until(has_made_room, "the archive has made room")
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
