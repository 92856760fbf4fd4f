"""Tests for network partitions between running nodes: silent, half-open, one-way and partial."""

import asyncio
import itertools
from pathlib import Path

import pytest

from tools.harness.cluster import launch_cluster
from tools.harness.load import WriteLoad, WriteOutcomes
from tools.harness.relays import running_with_relays


@pytest.mark.slow
async def test_deposed_leader_with_half_open_connections_rejects_reads(tmp_path: Path) -> None:
    """The followers' connections are reset, so they elect a new leader within milliseconds.

    The old leader has just had contact with a majority. It must still confirm its leadership before a read.
    """
    async with running_with_relays(tmp_path) as (cluster, network):
        for number in range(2):
            leader = await cluster.leader()
            others = cluster.others(leader)
            assert (await cluster.put(leader, "key", f"old {number}")).status in (200, 201)
            network.half_open(leader)
            assert (await cluster.put(others[0], "key", f"new {number}")).status == 200
            reads = await asyncio.gather(*(cluster.get(leader, "key", "?timeout=1s") for _ in range(10)))
            assert {reply.status for reply in reads} == {503}
            network.heal()
            await cluster.leader()
            assert (await cluster.get(leader, "key")).raw == b"new %d" % number


@pytest.mark.parametrize(("consensus", "statuses"), [("paxos", (200, 201)), ("raft", (503,))])
@pytest.mark.deep
async def test_outdated_node_that_alone_reaches_majority_accepts_writes_only_with_paxos(
    tmp_path: Path, consensus: str, statuses: tuple[int, ...]
) -> None:
    """One of five nodes is down while the others write. Then all others are disconnected from each other, so
    that only this node reaches a majority. With Paxos it becomes the leader, and gets the writes; with Raft
    there is no leader.
    """
    async with running_with_relays(tmp_path, 5, ("--consensus", consensus)) as (cluster, network):
        hub = cluster.others(await cluster.leader())[0]
        hub.kill()
        others = cluster.others(hub)
        for number, node in enumerate(others):
            assert (await cluster.put(node, f"key-{number}", "old")).status == 201
        for one, other in itertools.combinations(others, 2):
            network.disconnect(one, other)

        async def are_alone() -> bool:
            return all(s and s["leader"] is None for s in [await cluster.status(node) for node in others])

        await cluster.until(are_alone, "there is no leader")
        hub.start()
        await cluster.until_serving(hub)
        status = await cluster.require_status(hub)
        assert status["consensus"] == consensus
        assert (await cluster.put(hub, "key-0", "new", "?timeout=5s")).status in statuses
        if consensus == "paxos":
            assert (await cluster.get(hub, "key-1")).raw == b"old"
        network.heal()
        await cluster.leader()
        assert {(await cluster.get(node, "key-3")).raw for node in cluster.nodes} == {b"old"}


@pytest.mark.deep
async def test_silently_partitioned_leader_steps_down_without_losing_writes(tmp_path: Path) -> None:
    async with running_with_relays(tmp_path) as (cluster, network):
        writes = WriteOutcomes()
        leader = await cluster.leader()
        others = cluster.others(leader)
        async with (
            WriteLoad(others, "load/others/", writes=writes) as load,
            WriteLoad([leader], "load/own/", writes=writes, writers=4) as leader_load,
        ):
            await load.until_acknowledged(100)
            await leader_load.until_acknowledged(50)
            network.isolate(leader)
            await cluster.leader(among=others)

            async def steps_down() -> bool:
                status = await cluster.status(leader)
                return status is not None and status["leader"] is None

            await cluster.until(steps_down, "the isolated leader steps down")
            await load.until_acknowledged(100)
            network.heal()
            await cluster.leader()
            await leader_load.until_acknowledged(20)
        assert not writes.failures
        for node in cluster.nodes:
            await cluster.until_caught_up(node)
            await writes.check(cluster, node, "load/")


@pytest.mark.deep
async def test_leader_that_cannot_send_is_replaced_and_does_not_disrupt_successor(tmp_path: Path) -> None:
    async with running_with_relays(tmp_path) as (cluster, network):
        writes = WriteOutcomes()
        leader = await cluster.leader()
        others = cluster.others(leader)
        async with WriteLoad(others, "load/", writes=writes) as load:
            await load.until_acknowledged(50)
            network.mute(leader)
            successor = await cluster.leader(among=others)
            before = await cluster.require_status(successor)
            await load.until_acknowledged(200)
            network.heal()
            assert await cluster.leader() == successor
        after = await cluster.require_status(successor)
        assert before["term"] == after["term"]
        assert not writes.failures
        await writes.check(cluster, leader, "load/")


@pytest.mark.deep
async def test_partition_between_leader_and_one_follower_keeps_leader_and_term(tmp_path: Path) -> None:
    """Both reach the third node, which must not vote for the follower despite its up-to-date log."""
    async with running_with_relays(tmp_path) as (cluster, network):
        writes = WriteOutcomes()
        leader = await cluster.leader()
        partitioned, third = cluster.others(leader)
        assert (await cluster.put(partitioned, "load/first", "value")).status == 201
        writes.acknowledged["load/first"] = "value"
        await cluster.until_caught_up(partitioned)
        before = await cluster.require_status(leader)
        network.disconnect(leader, partitioned)

        def asks_for_votes() -> bool:
            return any(event.get("role") == "pre_candidate" for event in partitioned.events()[seen:])

        seen = len(partitioned.events())
        await cluster.until(asks_for_votes, "the follower asks for votes")
        async with WriteLoad([leader, third], "load/", writes=writes) as load:
            await load.until_acknowledged(300)
            network.heal()
            await cluster.until_caught_up(partitioned)
        after = await cluster.require_status(leader)
        assert (after["role"], after["term"]) == ("leader", before["term"])
        assert not writes.failures
        await writes.check(cluster, partitioned, "load/")


@pytest.mark.slow
@pytest.mark.parametrize(
    "leads",
    [
        pytest.param(True, id="the leader is left"),
        pytest.param(False, id="a follower is left"),
    ],
)
async def test_minority_returns_503_for_writes_and_linearizable_reads_but_serves_stale_reads(
    tmp_path: Path, leads: bool
) -> None:
    async with launch_cluster(tmp_path) as cluster:
        assert (await cluster.put(cluster.nodes[0], "key", "value")).status == 201
        leader = await cluster.leader()
        survivor = leader if leads else cluster.others(leader)[0]
        await cluster.until_caught_up(survivor)
        for node in cluster.others(survivor):
            node.kill()
        # The first requests may reach a leader that hasn't noticed yet, but must also be answered in time.
        async with asyncio.timeout(1.1):
            written, read = await asyncio.gather(
                cluster.put(survivor, "minority", "?", "?timeout=1s"),
                cluster.get(survivor, "key", "?timeout=1s"),
            )
        assert written.status == read.status == 503
        assert read.body["outcome"] == "not_applied"
        assert written.body["outcome"] in ("unknown", "not_applied")
        stale = await cluster.get(survivor, "key", "?consistency=stale")
        assert (stale.status, stale.raw) == (200, b"value")
        assert int(stale.headers["Raftkv-Staleness-Ms"]) > 0
        assert (await cluster.request("GET", survivor, "/livez")).status == 200
        assert (await cluster.request("GET", survivor, "/readyz")).status == 503
        restarted = cluster.others(survivor)[0]
        restarted.start()
        await cluster.leader()
        assert (await cluster.put(survivor, "key", "again")).status == 200
        assert (await cluster.get(restarted, "key")).raw == b"again"
        later = await cluster.get(restarted, "minority")
        if written.body["outcome"] == "not_applied":
            assert later.status == 404
        assert (await cluster.request("GET", survivor, "/readyz")).status == 200
