"""Purges while members are down neither leave their values behind nor cost the cluster its history."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftkv.archive import backfill, steps
from raftkv.server.snapshots import purged_log
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster

pytestmark = pytest.mark.slow

VERSION_COUNT = 20
# After this long, the others have dropped the purge from their logs, so that a member needs a snapshot.
LONG_DOWNTIME_S = 13
PAGE_DELAY_S = 8


@pytest.fixture(autouse=True)
def short_wait_for_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(purged_log, "MAX_WAIT_S", 5.0)


@asynccontextmanager
async def cluster_with_history(directory: Path) -> AsyncIterator[ProcessCluster]:
    """Start a cluster with the versions of a setting, and a replaced secret for each node."""
    async with launch_cluster(directory, 3, options=("--history-changes", "1")) as cluster:
        leader = await cluster.leader()
        for number in range(VERSION_COUNT):
            await cluster.put(leader, "setting", str(number))
        for node in cluster.nodes:
            await cluster.put(leader, f"secret-{node.name}", "hunter2")
            await cluster.put(leader, f"secret-{node.name}", "new")
        for node in cluster.nodes:
            await cluster.until_caught_up(node)
        yield cluster


async def purge_secret_of(cluster: ProcessCluster, node: HarnessNode) -> None:
    leader = await cluster.leader()
    assert (await cluster.request("POST", leader, f"/v1/purge?key=secret-{node.name}")).status == 200


async def restart_during_purge(cluster: ProcessCluster, node: HarnessNode, downtime_s: float) -> None:
    await node.terminate()
    await purge_secret_of(cluster, node)
    await asyncio.sleep(downtime_s)
    node.start()
    await cluster.until_caught_up(node)


async def is_fetching(cluster: ProcessCluster, node: HarnessNode) -> bool:
    return bool((await cluster.require_status(node))["archive"]["fetching"])


async def assert_only_the_secrets_are_gone(cluster: ProcessCluster) -> None:
    for node in cluster.nodes:
        history = (await cluster.request("GET", node, "/v1/history?key=setting")).body
        assert len(history["versions"]) == VERSION_COUNT, node.name
        assert not (await cluster.require_status(node))["warnings"]
        files = [path for path in node.data_dir.rglob("*") if path.is_file()]
        assert not [path for path in files if b"hunter2" in path.read_bytes()]


@pytest.mark.parametrize("downtime_s", [3, LONG_DOWNTIME_S])
async def test_rolling_restart_with_a_purge_during_each_restart(tmp_path: Path, downtime_s: float) -> None:
    async with cluster_with_history(tmp_path) as cluster:
        for node in cluster.nodes:
            await restart_during_purge(cluster, node, downtime_s)
        await asyncio.sleep(10)
        await assert_only_the_secrets_are_gone(cluster)
        for node in cluster.nodes:
            assert bool(node.events("Snapshot installed")) == (downtime_s == LONG_DOWNTIME_S)
            assert not node.events("The archive has missed a purge")


@contextmanager
def slow_backfill() -> Iterator[None]:
    fetch_page = backfill._fetch_page_from_any_peer

    async def fetch_slowly(*arguments: Any) -> Any:
        await asyncio.sleep(PAGE_DELAY_S)
        return await fetch_page(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(steps, "STEP_ROWS", 2)
        patch.setattr(backfill, "_fetch_page_from_any_peer", fetch_slowly)
        yield


async def test_rolling_restart_that_is_faster_than_a_refetch(tmp_path: Path) -> None:
    async with cluster_with_history(tmp_path) as cluster:
        with slow_backfill():
            for node in cluster.nodes:
                await restart_during_purge(cluster, node, LONG_DOWNTIME_S)
        await asyncio.sleep(PAGE_DELAY_S + 5)
        await assert_only_the_secrets_are_gone(cluster)


async def test_member_that_can_not_learn_the_key_erases_its_archive_and_refetches_it_across_restarts(
    tmp_path: Path,
) -> None:
    async with cluster_with_history(tmp_path) as cluster:
        absent, *others = cluster.nodes
        await absent.terminate()
        await purge_secret_of(cluster, absent)
        await asyncio.sleep(LONG_DOWNTIME_S)
        for node in others:
            await node.terminate()
            node.start()
        # They know this purge, but not the earlier one.
        await purge_secret_of(cluster, others[0])
        await asyncio.sleep(LONG_DOWNTIME_S)
        with slow_backfill():
            absent.start()
            await cluster.until_logged(absent, "The archive has missed a purge")
            await restart_during_purge(cluster, others[1], LONG_DOWNTIME_S)
            await restart_during_purge(cluster, absent, LONG_DOWNTIME_S)
            assert await is_fetching(cluster, absent)
        await asyncio.sleep(PAGE_DELAY_S + 5)
        await assert_only_the_secrets_are_gone(cluster)
