"""Tests for leadership transfers, on request and at shutdown."""

import json
from functools import partial
from pathlib import Path

import pytest

from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster
from tools.harness.load import ReconnectingLoad, WriteLoad, WriteOutcomes


async def transfer(cluster: ProcessCluster, through: HarnessNode, to: HarnessNode | None) -> str:
    body = json.dumps({} if to is None else {"id": to.name}).encode()
    reply = await cluster.request("POST", through, "/v1/cluster/leader", data=body)
    assert reply.status == 200, reply
    leader: str = reply.body["leader"]
    return leader


@pytest.mark.deep
async def test_rolling_restart_fails_no_request_and_loses_no_write(tmp_path: Path) -> None:
    """Restart every node. Clients reconnect to another node after ``Connection: close``."""
    async with launch_cluster(tmp_path) as cluster:
        writes = WriteOutcomes()
        async with ReconnectingLoad(cluster.nodes, "load/", writes=writes, writers=6) as load:
            await load.until_acknowledged(20)
            for node in cluster.nodes:
                if node is cluster.nodes[-1]:
                    await transfer(cluster, node, node)  # so that at least one leader is restarted
                await node.terminate()
                await load.until_acknowledged(10)
                node.start()
                await cluster.until_caught_up(node)
            await load.until_acknowledged(10)
        assert not writes.failures
        for node in cluster.nodes:
            await writes.check(cluster, node, "load/")
            assert any(event["event"] == "Stopping" for event in node.events())
        (transferred,) = [
            event for event in cluster.nodes[-1].events() if event["event"] == "Leadership transferred"
        ]
        assert transferred["leader"] in ("n1", "n2")


@pytest.mark.deep
async def test_leadership_transfers_under_load_fail_no_request_and_lose_no_write(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        writes = WriteOutcomes()
        async with WriteLoad(cluster.nodes, "load/", writes=writes, writers=6) as load:
            await load.until_acknowledged(50)
            for number in range(6):
                through = cluster.nodes[number % 3]
                to = cluster.nodes[(number + number // 3 + 1) % 3]
                assert await transfer(cluster, through, to) == to.name
                assert await cluster.leader() is to
                await load.until_acknowledged(20)
            before = await cluster.leader()
            assert await transfer(cluster, before, None) != before.name
        assert not writes.failures
        for node in cluster.nodes:
            await writes.check(cluster, node, "load/")


@pytest.mark.slow
async def test_leadership_transfer_to_dead_node_is_rejected_and_leader_keeps_its_term(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        down, other = cluster.others(leader)
        down.kill()
        before = await cluster.require_status(leader)
        body = json.dumps({"id": down.name}).encode()

        async def is_rejected(through: HarnessNode) -> bool:
            reply = await cluster.request("POST", through, "/v1/cluster/leader", data=body)
            assert reply.status in (503, 504), reply
            return bool(reply.body["code"] == "no_successor")

        for through in (leader, other):  # once the leader has noticed that it is down
            await cluster.until(partial(is_rejected, through), "the transfer is rejected immediately")
        assert (await cluster.put(other, "key", "value")).status == 201
        after = await cluster.require_status(leader)
        assert (after["role"], after["term"]) == ("leader", before["term"])
