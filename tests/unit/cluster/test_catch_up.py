"""Tests for what nodes report while a member is catching up."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster
from tools.harness.relays import running_with_relays

pytestmark = pytest.mark.slow

SLOW_SNAPSHOTS = ("--snapshot-margin-bytes", "1KiB", "--snapshot-send-bytes-per-s", "32KiB")


@asynccontextmanager
async def needing_snapshot(
    directory: Path, *options: str
) -> AsyncIterator[tuple[ProcessCluster, HarnessNode, HarnessNode, HarnessNode]]:
    """Yield a cluster, its leader, a follower, and a stopped member that needs a snapshot."""
    async with launch_cluster(directory, options=[*SLOW_SNAPSHOTS, *options]) as cluster:
        leader = await cluster.leader()
        other, behind = cluster.others(leader)
        await asyncio.sleep(2)
        behind.kill()
        for number in range(40):
            await cluster.put(leader, f"k{number}", random.Random(number).randbytes(10_000).hex())
        await asyncio.sleep(1)
        for node in (leader, other):
            await cluster.request("POST", node, "/v1/snapshot")
        await asyncio.sleep(6)
        yield cluster, leader, other, behind


async def count_spares(cluster: ProcessCluster, node: HarnessNode) -> int:
    return int((await cluster.request("GET", node, "/v1/cluster")).body["failures_tolerated"])


@pytest.mark.parametrize("consensus", ["raft", "paxos", "zab"])
async def test_member_is_no_spare_until_it_has_caught_up(tmp_path: Path, consensus: str) -> None:
    async with needing_snapshot(tmp_path, "--consensus", consensus) as (cluster, leader, other, behind):
        assert not (await cluster.require_status(leader))["catching_up"], "a stopped member is only down"
        behind.start()
        for _ in range(40):
            assert [await count_spares(cluster, node) for node in (leader, other)] == [0, 0]
            await asyncio.sleep(0.05)

        await cluster.request("POST", leader, "/v1/cluster/leader", json={"id": other.name})
        await asyncio.sleep(8)
        for node in cluster.nodes:
            assert await count_spares(cluster, node) == 0
            status = await cluster.require_status(node)
            assert "of a snapshot of" in status["warnings"][f"{behind.name}/catching_up"]
            received_bytes = (await cluster.require_status(behind))["snapshot"]["receiving"]["received_bytes"]
            assert 0 < status["catching_up"][behind.name]["received_bytes"] <= received_bytes
            members = (await cluster.request("GET", node, "/v1/cluster/members")).body["members"]
            assert [member["id"] for member in members if member["catching_up"]] == [behind.name]
            assert [member["id"] for member in members if member["lag"] >= 40] == [behind.name]
            assert all(member["healthy"] for member in members)
        assert not other.events("A member has caught up")

        await cluster.until_logged(other, "A member has caught up")
        await asyncio.sleep(1)
        assert [await count_spares(cluster, node) for node in cluster.nodes] == [1, 1, 1]
        assert len(other.events("A member is catching up")) == 1
        assert not behind.events("Connecting to the cluster failed")


async def test_errors_name_catch_up(tmp_path: Path) -> None:
    async with needing_snapshot(tmp_path) as (cluster, leader, other, behind):
        behind.start()
        await asyncio.sleep(2)
        assert "did not catch up" in (await cluster.put(behind, "k", "v")).body["detail"]
        unconfirmed = await cluster.put(leader, "k", "v", "?replicated=all&timeout=1s")
        assert f"(catching up: {behind.name})" in unconfirmed.body["detail"]
        other.kill()
        cause = f"needs a voter that is catching up: {behind.name}"
        assert cause in (await cluster.put(leader, "k", "v")).body["detail"]
        (line,) = await cluster.until_logged(leader, "The log is stuck")
        assert cause in line["event"]
        assert cause in (await cluster.require_status(leader))["warnings"]["quorum_catching_up"]
        for member in (other, behind):  # the second change waits for the first
            removal = await cluster.request("DELETE", leader, f"/v1/cluster/members/{member.name}?timeout=1s")
            assert cause in removal.body["detail"]


async def write(cluster: ProcessCluster, leader: HarnessNode, count: int) -> None:
    for number in range(count):
        await cluster.put(leader, f"k{number}", "v")
    await asyncio.sleep(1)


async def expect_missing_entries(cluster: ProcessCluster, leader: HarnessNode, muted: HarnessNode) -> None:
    await asyncio.sleep(15)
    status = await cluster.require_status(muted)
    missing_entries = status["catching_up"][muted.name]["missing_entries"]
    commit_index = (await cluster.require_status(leader))["commit_index"]
    # The entries of the last probe may have arrived, though the leader can't know.
    assert missing_entries == pytest.approx(commit_index - status["last_index"], abs=3)
    assert f"it lacks {missing_entries} entries" in status["warnings"][f"{muted.name}/catching_up"]


async def test_muted_leader_lacks_only_the_entries_of_its_successor(tmp_path: Path) -> None:
    async with running_with_relays(tmp_path) as (cluster, network):
        muted = await cluster.leader()
        await write(cluster, muted, 30)
        network.mute(muted)
        successor = await cluster.leader(cluster.others(muted))
        await asyncio.sleep(15)
        await write(cluster, successor, 10)
        await expect_missing_entries(cluster, successor, muted)


async def test_muted_follower_also_lacks_the_entries_from_before_an_election(tmp_path: Path) -> None:
    async with running_with_relays(tmp_path) as (cluster, network):
        leader = await cluster.leader()
        successor, muted = cluster.others(leader)
        await write(cluster, leader, 30)
        network.mute(muted)
        await asyncio.sleep(15)
        await write(cluster, leader, 10)
        await cluster.request("POST", leader, "/v1/cluster/leader", json={"id": successor.name})
        await expect_missing_entries(cluster, successor, muted)
