"""Tests for shutdown on signals, and for clusters of one and five nodes."""

import asyncio
import signal
from pathlib import Path

import pytest

from tools.harness.cluster import launch_cluster
from tools.harness.load import WriteLoad, WriteOutcomes


@pytest.mark.parametrize("size", [1, 5])
async def test_single_node_serves_writes_and_five_nodes_tolerate_two_failures(
    tmp_path: Path, size: int
) -> None:
    async with launch_cluster(tmp_path, size) as cluster:
        writes = WriteOutcomes()
        leader = await cluster.leader()
        first, second = (leader, cluster.others(leader)[0]) if size == 5 else (None, None)
        running_nodes = [node for node in cluster.nodes if node not in (first, second)]
        async with WriteLoad(running_nodes, "load/", writes=writes, writers=6) as load:
            await load.until_acknowledged(100)
            for node in (first, second):
                if node is not None:
                    node.kill()
            await load.until_acknowledged(100)
        assert not writes.failures
        for node in running_nodes:
            await writes.check(cluster, node, "load/")


@pytest.mark.parametrize("again", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.deep)])
async def test_second_signal_skips_drain_and_fails_pending_write(
    tmp_path: Path, again: signal.Signals
) -> None:
    async with launch_cluster(tmp_path, options=["--drain-timeout", "600s"]) as cluster:
        leader = await cluster.leader()
        for node in cluster.others(leader):
            node.kill()
        waiting = asyncio.create_task(cluster.put(leader, "key", "value"))

        async def is_write_pending() -> bool:
            status = await cluster.status(leader)
            return status is not None and status["waiting"]["commands"] + status["waiting"]["batches"] == 1

        await cluster.until(is_write_pending, "the write is pending")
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
        assert await leader.wait_for_exit() == 0


async def test_sigterm_during_startup_stops_node_cleanly(tmp_path: Path) -> None:
    """The node has just loaded its log."""
    async with launch_cluster(tmp_path, size=1) as cluster:
        (node,) = cluster.nodes
        await node.terminate()
        lines = len(node.log_lines())
        node.start()
        await cluster.until(lambda: len(node.log_lines()) > lines, "it has loaded its log")
        await node.terminate()
