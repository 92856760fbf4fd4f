"""SIGTERM stops a node cleanly, also under load. Clusters of one and five nodes work."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from tests.support.cluster.harness import running
from tests.support.cluster.load import Load, Writes


@pytest.mark.parametrize("size", [1, 5])
async def test_clusters_of_other_sizes(tmp_path: Path, size: int) -> None:
    """A leader is elected, all nodes serve, and five nodes tolerate two failures."""
    async with running(tmp_path, size) as cluster:
        writes = Writes()
        leader = await cluster.leader()
        first, second = (leader, cluster.others(leader)[0]) if size == 5 else (None, None)
        running_nodes = [node for node in cluster.nodes if node not in (first, second)]
        async with Load(running_nodes, "load/", writes=writes, writers=6) as load:
            await load.until_acknowledged(100)
            for node in (first, second):
                if node is not None:
                    node.kill()
            await load.until_acknowledged(100)
        assert not writes.failures
        for node in running_nodes:
            await writes.check(cluster, node, "load/")


@pytest.mark.parametrize("again", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.deep)])
async def test_a_second_signal_stops_immediately(tmp_path: Path, again: signal.Signals) -> None:
    async with running(tmp_path, options=["--drain-timeout", "600s"]) as cluster:
        leader = await cluster.leader()
        for node in cluster.others(leader):
            node.kill()
        waiting = asyncio.create_task(cluster.put(leader, "key", "value"))

        async def waits() -> bool:
            status = await cluster.status(leader)
            return status is not None and status["waiting"]["commands"] + status["waiting"]["batches"] == 1

        await cluster.until(waits, "the write is pending")
        leader.signal(signal.SIGTERM)
        await cluster.until(
            lambda: any(event["event"] == "Stopping" for event in leader.events()), "the node is stopping"
        )

        def stops_immediately() -> bool:
            if any(event["event"] == "Stopping immediately" for event in leader.events()):
                return True
            leader.signal(again)  # a second signal within half a second is ignored
            return False

        await cluster.until(stops_immediately, "it stops immediately")
        reply = await waiting
        assert (reply.status, reply.body["code"]) == (503, "shutting_down")
        assert await leader.exit_code() == 0


async def test_sigterm_during_the_start(tmp_path: Path) -> None:
    """The node has just loaded its log."""
    async with running(tmp_path, size=1) as cluster:
        (node,) = cluster.nodes
        await node.terminate()
        lines = len(node.log_lines())
        node.start()
        await cluster.until(lambda: len(node.log_lines()) > lines, "it has loaded its log")
        await node.terminate()
