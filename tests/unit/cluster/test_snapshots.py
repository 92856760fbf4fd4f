"""Tests for snapshot transfers to followers during crashes and leader changes."""

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import cast

import pytest

from raftkv.storage.snapshot import SnapshotReader
from tests.support.cluster.memory_process import MemoryProcess
from tests.support.cluster.snapshots import FREQUENT_SNAPSHOT_OPTIONS, write_until_compacted
from tests.support.server.in_memory import FakeIoThread
from tests.support.virtual_time import MemoryLoop
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster
from tools.harness.load import WriteLoad, WriteOutcomes
from tools.harness.relays import running_with_relays

THROTTLED_SNAPSHOTS = (*FREQUENT_SNAPSHOT_OPTIONS, "--snapshot-send-bytes-per-s", "150000")


@pytest.mark.deep
async def test_restarted_follower_catches_up_from_snapshot_under_load(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, options=FREQUENT_SNAPSHOT_OPTIONS) as cluster:
        writes = WriteOutcomes()
        follower = cluster.others(await cluster.leader())[0]
        for number in range(2):  # the second time, it has a snapshot of its own
            follower.kill()
            await write_until_compacted(cluster, [follower], writes, f"load/{number}/", 500)
            async with WriteLoad(cluster.others(follower), f"more/{number}/", writes=writes) as load:
                follower.start()
                await cluster.until_caught_up(follower)
                await load.until_acknowledged(50)
            assert len(await cluster.until_logged(follower, "Snapshot installed", number + 1)) == number + 1
        assert not writes.failures
        follower.kill()
        follower.start()
        await cluster.until_caught_up(follower)
        await writes.check(cluster, follower, "")
        cluster.others(follower)[0].kill()
        assert (await cluster.put(follower, "after", "all")).status == 201


async def until_receiving(cluster: ProcessCluster, away: HarnessNode) -> None:
    """Wait until ``away`` has received a part of a snapshot."""

    async def has_started() -> bool:
        status = await cluster.status(away)
        receiving = status and status["snapshot"]["receiving"]
        return bool(receiving and receiving["received_bytes"])

    await cluster.until(has_started, f"{away.name} has received a part of a snapshot")
    assert not away.events("Snapshot installed")


async def followers_without_entries(
    cluster: ProcessCluster, writes: WriteOutcomes, away: int = 1
) -> list[HarnessNode]:
    """Stop followers until they need a snapshot, and start them again."""
    nodes = cluster.others(await cluster.leader())[:away]
    for node in nodes:
        node.kill()
    await write_until_compacted(cluster, nodes, writes, "load/", 400)
    for node in nodes:
        node.start()
    return nodes


@pytest.mark.deep
async def test_new_leader_sends_snapshot_after_old_leader_dies_mid_transfer(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, options=THROTTLED_SNAPSHOTS) as cluster:
        writes = WriteOutcomes()
        (follower,) = await followers_without_entries(cluster, writes)
        leader = await cluster.leader()
        await until_receiving(cluster, follower)
        leader.kill()
        await cluster.leader()
        await cluster.until_caught_up(follower)
        (installed,) = await cluster.until_logged(follower, "Snapshot installed")
        assert installed["sender"] not in (leader.name, follower.name)
        assert not list(follower.data_dir.glob("*.tmp"))
        await writes.check(cluster, follower, "")


@pytest.mark.deep
async def test_new_leader_takes_over_sending_snapshot_after_leadership_transfer(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, options=THROTTLED_SNAPSHOTS) as cluster:
        writes = WriteOutcomes()
        (follower,) = await followers_without_entries(cluster, writes)
        leader = await cluster.leader()
        (other,) = cluster.others(leader, follower)
        await until_receiving(cluster, follower)
        response = await cluster.request("POST", leader, "/v1/cluster/leader", json={"id": other.name})
        assert response.status == 200
        await cluster.until_caught_up(follower)
        (installed,) = await cluster.until_logged(follower, "Snapshot installed")
        assert installed["sender"] == other.name
        status = await cluster.require_status(leader)
        assert status["snapshot"]["sending"] == {}
        await writes.check(cluster, follower, "")


@pytest.mark.deep
async def test_follower_killed_while_receiving_snapshot_catches_up_and_deletes_temp_file(
    tmp_path: Path,
) -> None:
    async with launch_cluster(tmp_path, options=THROTTLED_SNAPSHOTS) as cluster:
        writes = WriteOutcomes()
        (follower,) = await followers_without_entries(cluster, writes)
        await until_receiving(cluster, follower)
        follower.kill()
        assert list(follower.data_dir.glob("snapshot-*.tmp"))
        follower.start()
        await cluster.until_caught_up(follower)
        assert not list(follower.data_dir.glob("*.tmp"))
        await writes.check(cluster, follower, "")


@pytest.mark.deep
async def test_sending_two_snapshots_from_slow_disk_causes_no_election_timeout(
    loop: MemoryLoop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower would start an election if a heartbeat came more than 50 ms late."""
    original_iter = SnapshotReader.__iter__

    def from_a_slow_disk(reader: SnapshotReader) -> Iterator[bytes]:
        """A read outside a thread blocks the node's event loop."""
        if not FakeIoThread.is_working:
            blocked = cast(MemoryProcess, asyncio.get_running_loop())
            blocked.pause()
            loop.call_later(0.15, blocked.resume)
        return original_iter(reader)

    timeout = ("--election-timeout-min", "100ms", "--election-timeout-max", "110ms")
    async with launch_cluster(tmp_path, size=5, options=(*THROTTLED_SNAPSHOTS, *timeout)) as cluster:
        writes = WriteOutcomes()
        away = await followers_without_entries(cluster, writes, away=2)
        leader = await cluster.leader()
        monkeypatch.setattr(SnapshotReader, "__iter__", from_a_slow_disk)
        before = await cluster.require_status(leader)

        async def both() -> bool:
            status = await cluster.status(leader)
            transfers = status["snapshot"]["sending"] if status else {}
            return len(transfers) == 2 and all(transfer["sent_bytes"] for transfer in transfers.values())

        await cluster.until(both, "both receive a snapshot")
        losses = [len(node.events("Leader lost")) for node in cluster.nodes]
        for node in away:
            await cluster.until_caught_up(node)
            assert len(await cluster.until_logged(node, "Snapshot installed")) == 1
        after = await cluster.require_status(leader)
        assert (after["role"], after["term"]) == ("leader", before["term"])
        assert [len(node.events("Leader lost")) for node in cluster.nodes] == losses
        await writes.check(cluster, away[0], "")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["reset", "silence"])
async def test_transfer_under_writes_resumes_after_link_breaks_at_every_third(
    tmp_path: Path, fault: str
) -> None:
    async with running_with_relays(tmp_path, options=THROTTLED_SNAPSHOTS) as (cluster, network):
        writes = WriteOutcomes()
        (follower,) = await followers_without_entries(cluster, writes)
        await until_receiving(cluster, follower)
        leader = await cluster.leader()
        sent = (await cluster.require_status(leader))["snapshot"]["sending"][follower.name]

        async def has_received(share: float) -> bool:
            receiving = (await cluster.require_status(follower))["snapshot"]["receiving"]
            return bool(receiving["received_bytes"] >= share * sent["bytes"])

        async with WriteLoad([leader], "more/", writes=writes, writers=1):
            for share in (1 / 3, 2 / 3):
                await cluster.until(partial(has_received, share), "another third has arrived")
                if fault == "reset":
                    network.disconnect(leader, follower)
                else:
                    network.isolate(follower)
                await asyncio.sleep(15)
                assert (await cluster.request("POST", leader, "/v1/snapshot")).status == 200
                network.heal()
            await cluster.until_caught_up(follower)
        assert len(follower.events("Receiving snapshot")) == 1
        assert len(follower.events("Resuming snapshot")) == 2
        assert [event["index"] for event in follower.events("Snapshot installed")] == [sent["index"]]
        await writes.check(cluster, follower, "")
