"""SIGTERM stops a node cleanly, also under load. Clusters of one and five nodes work."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from tests.support.cluster.harness import running
from tests.support.cluster.load import Load, Writes


async def test_sigterm_answers_requests_in_flight(tmp_path: Path) -> None:
    """Without a majority, requests wait. A node that stops must respond to them with their outcome."""
    async with running(tmp_path) as cluster:
        leader = await cluster.leader()
        for node in cluster.others(leader):
            node.kill()
        requests = [cluster.put(leader, f"key/{i}", "?", "?timeout=30s") for i in range(5)]
        requests += [cluster.get(leader, "key", "?timeout=30s") for _ in range(5)]
        tasks = [asyncio.create_task(request) for request in requests]

        async def all_wait() -> bool:
            status = await cluster.running_status(leader)
            waiting = status["waiting"]
            return bool(waiting["commands"] + waiting["batches"] and waiting["barriers"] == 5)

        await cluster.until(all_wait, "the requests are pending")
        leader.signal(signal.SIGTERM)
        replies = await asyncio.gather(*tasks)
        assert {(reply.status, reply.body["code"]) for reply in replies} == {(503, "shutting_down")}
        assert {reply.body["outcome"] for reply in replies[5:]} == {"not_applied"}
        assert await leader.exit_code() == 0


async def test_sigterm_does_not_wait_for_a_stalled_client(tmp_path: Path) -> None:
    """A client has sent half a request."""
    async with running(tmp_path, size=1) as cluster:
        (node,) = cluster.nodes
        _, writer = await asyncio.open_connection("127.0.0.1", node.port)
        writer.write(b"PUT /v1/kv/slow HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\nhalf of it")
        await writer.drain()
        assert (await cluster.put(node, "key", "value")).status == 201
        node.signal(signal.SIGTERM)
        assert await node.exit_code(8.0) == 0  # docker stop kills after 10 s
        writer.close()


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
