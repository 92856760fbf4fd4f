"""Snapshots of real nodes: taken, loaded at the start, and sent to followers."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.support.cluster.disks import limit_file_size
from tests.support.cluster.harness import LONG_ELECTION_TIMEOUT, Cluster, Node, running
from tests.support.cluster.load import Load, Writes

OFTEN = ("--segment-bytes", "16384", "--snapshot-bytes", "100000", "--snapshot-margin-bytes", "20000")
STEADY = (*OFTEN, *LONG_ELECTION_TIMEOUT)  # an election would change who sends what, and what the log keeps
SLOWLY = (*STEADY, "--snapshot-send-bytes-per-s", "150000")


@pytest.mark.deep
async def test_kill_all_nodes_with_frequent_snapshots(tmp_path: Path) -> None:
    async with running(tmp_path, options=(*OFTEN, "--snapshot-bytes", "25000")) as cluster:
        writes = Writes()
        for number in range(3):
            async with Load(cluster.nodes, f"load/{number}/", writes=writes, writers=12) as load:
                await load.until_acknowledged(1_000)
                for node in cluster.nodes:
                    node.kill()
                for node in cluster.nodes:
                    await node.exit_code()
                    node.start()
                await cluster.leader()
        for node in cluster.nodes:
            await writes.check(cluster, node, "load/")
            assert len(node.events("Snapshot taken")) > 3
            starts = node.events("Data loaded")
            assert starts[-1]["snapshot_index"] > starts[1]["snapshot_index"] > 0
            segments = sorted(path.name for path in node.data_dir.glob("wal-*.log"))
            assert not segments[0].startswith("wal-0000000001-"), "the beginning of the log must be removed"
            assert len(list(node.data_dir.glob("snapshot-*"))) <= 3  # two, and one in progress


async def test_on_request(tmp_path: Path) -> None:
    async with running(tmp_path, size=1) as cluster:
        (node,) = cluster.nodes
        assert (await cluster.put(node, "key", "value")).status == 201
        applied = (await cluster.running_status(node))["last_applied"]
        taken = await cluster.request("POST", node, "/v1/snapshot")
        assert taken.status == 200
        status = await cluster.running_status(node)
        assert applied <= taken.body["index"] == status["snapshot"]["index"]
        assert taken.body["bytes"] == status["snapshot"]["bytes"]
        assert status["log"]["begins_after"] == 0, "the margin is larger than the log"
        (path,) = node.data_dir.glob("snapshot-*")
        assert path.stat().st_size == taken.body["bytes"]
        node.kill()
        node.start()
        await cluster.leader()
        assert (await cluster.get(node, "key")).raw == b"value"
        assert node.events("Data loaded")[-1]["snapshot_index"] == taken.body["index"]


async def write_beyond(
    cluster: Cluster, away: Sequence[Node], writes: Writes, prefix: str, values: int
) -> None:
    """While the nodes ``away`` are down, write until the others' logs begin after their last entry."""
    running_nodes = cluster.others(*away)
    before = await cluster.running_status(await cluster.leader(running_nodes))
    async with Load(running_nodes, prefix, writes=writes, writers=12, value_bytes=1_000) as load:
        await load.until_acknowledged(values)

        async def beyond() -> bool:
            statuses = [await cluster.status(node) for node in running_nodes]
            return all(s and s["log"]["begins_after"] > before["last_index"] for s in statuses)

        await cluster.until(beyond, "the log begins after the last entry of the stopped nodes")


async def test_a_node_that_was_down_gets_a_snapshot_and_entries(tmp_path: Path) -> None:
    async with running(tmp_path, options=STEADY) as cluster:
        writes = Writes()
        away = cluster.others(await cluster.leader())[0]
        for number in range(2):  # the second time, it has a snapshot of its own
            away.kill()
            await write_beyond(cluster, [away], writes, f"load/{number}/", 500)
            async with Load(cluster.others(away), f"more/{number}/", writes=writes) as load:
                away.start()
                await cluster.caught_up(away)
                await load.until_acknowledged(50)
            assert len(await cluster.logged(away, "Snapshot installed", number + 1)) == number + 1
        assert not writes.failures
        away.kill()
        away.start()
        await cluster.caught_up(away)
        await writes.check(cluster, away, "")
        cluster.others(away)[0].kill()
        assert (await cluster.put(away, "after", "all")).status == 201


async def until_receiving(cluster: Cluster, away: Node) -> None:
    """Wait until ``away`` has received a part of a snapshot."""

    async def begun() -> bool:
        status = await cluster.status(away)
        coming = status and status["snapshot"]["receiving"]
        return bool(coming and coming["received_bytes"])

    await cluster.until(begun, f"{away.name} has received a part of a snapshot")
    assert not away.events("Snapshot installed")


async def followers_without_entries(cluster: Cluster, writes: Writes, away: int = 1) -> list[Node]:
    """Stop followers until they need a snapshot, and start them again."""
    nodes = cluster.others(await cluster.leader())[:away]
    for node in nodes:
        node.kill()
    await write_beyond(cluster, nodes, writes, "load/", 400)
    for node in nodes:
        node.start()
    return nodes


async def test_the_leader_dies_while_it_sends_a_snapshot(tmp_path: Path) -> None:
    async with running(tmp_path, options=SLOWLY) as cluster:
        writes = Writes()
        (away,) = await followers_without_entries(cluster, writes)
        leader = await cluster.leader()
        await until_receiving(cluster, away)
        leader.kill()
        await cluster.leader()
        await cluster.caught_up(away)
        (installed,) = await cluster.logged(away, "Snapshot installed")
        assert installed["sender"] not in (leader.name, away.name)
        assert not list(away.data_dir.glob("*.tmp"))
        await writes.check(cluster, away, "")


@pytest.mark.deep
async def test_leadership_is_transferred_while_a_snapshot_is_sent(tmp_path: Path) -> None:
    async with running(tmp_path, options=SLOWLY) as cluster:
        writes = Writes()
        (away,) = await followers_without_entries(cluster, writes)
        leader = await cluster.leader()
        (other,) = cluster.others(leader, away)
        await until_receiving(cluster, away)
        handed = await cluster.request("POST", leader, "/v1/cluster/leader", json={"id": other.name})
        assert handed.status == 200
        await cluster.caught_up(away)
        (installed,) = await cluster.logged(away, "Snapshot installed")
        assert installed["sender"] == other.name
        status = await cluster.running_status(leader)
        assert status["snapshot"]["sending"] == {}
        await writes.check(cluster, away, "")


@pytest.mark.deep
async def test_a_follower_dies_while_it_receives_a_snapshot(tmp_path: Path) -> None:
    async with running(tmp_path, options=SLOWLY) as cluster:
        writes = Writes()
        (away,) = await followers_without_entries(cluster, writes)
        await until_receiving(cluster, away)
        away.kill()
        assert list(away.data_dir.glob("snapshot-*.tmp"))
        away.start()
        await cluster.caught_up(away)
        assert not list(away.data_dir.glob("*.tmp"))
        await writes.check(cluster, away, "")


@pytest.mark.deep
async def test_sending_two_snapshots_does_not_delay_heartbeats(tmp_path: Path) -> None:
    # Longer than the stalls of a busy machine, and shorter than the sending.
    timeout = ("--election-timeout-min-ms", "2000", "--election-timeout-max-ms", "2500")
    async with running(tmp_path, size=5, options=(*SLOWLY, *timeout)) as cluster:
        writes = Writes()
        away = await followers_without_entries(cluster, writes, away=2)
        leader = await cluster.leader()
        before = await cluster.running_status(leader)

        async def both() -> bool:
            status = await cluster.status(leader)
            ways = status["snapshot"]["sending"] if status else {}
            return len(ways) == 2 and all(way["sent_bytes"] for way in ways.values())

        await cluster.until(both, "both receive a snapshot")
        for node in away:
            await cluster.caught_up(node)
            assert len(await cluster.logged(node, "Snapshot installed")) == 1
        after = await cluster.running_status(leader)
        assert (after["role"], after["term"]) == ("leader", before["term"])
        await writes.check(cluster, away[0], "")


@pytest.mark.deep
async def test_a_disk_that_is_too_full_for_snapshots(tmp_path: Path) -> None:
    """The node can't take snapshots, and can't receive one from the leader, until there is space."""
    async with running(tmp_path, options=SLOWLY) as cluster:
        writes = Writes()
        away = cluster.others(await cluster.leader())[0]
        limit_file_size(away, 200_000)
        async with Load(cluster.nodes, "load/", writes=writes, writers=12, value_bytes=1_000) as load:
            await load.until_acknowledged(400)
            await cluster.logged(away, "Snapshot failed: the log grows until the next one")
            await load.until_acknowledged(50)
        assert not writes.failures
        away.kill()
        await write_beyond(cluster, [away], writes, "more/", 300)
        away.start()
        await until_receiving(cluster, away)
        lift = limit_file_size(away, 50_000)
        await cluster.logged(away, "Receiving the snapshot failed")
        assert not away.events("Snapshot installed")
        lift()
        await cluster.caught_up(away)
        assert len(away.events("Data loaded")) == 2, "the node must not have exited"
        await writes.check(cluster, away, "")
