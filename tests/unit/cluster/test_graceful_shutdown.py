"""Tests for graceful shutdown: pending requests get a response, and the wait for clients is bounded."""

import asyncio
import signal
from pathlib import Path

import pytest

from tests.support.virtual_time import advance
from tools.harness.cluster import launch_cluster


@pytest.mark.slow
async def test_sigterm_fails_requests_waiting_for_quorum_with_shutting_down(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        for node in cluster.others(leader):
            node.kill()
        requests = [cluster.put(leader, f"key/{i}", "?", "?timeout=30s") for i in range(5)]
        requests += [cluster.get(leader, "key", "?timeout=30s") for _ in range(5)]
        tasks = [asyncio.create_task(request) for request in requests]

        async def all_wait() -> bool:
            status = await cluster.require_status(leader)
            waiting = status["waiting"]
            return bool(waiting["commands"] + waiting["batches"] and waiting["barriers"] == 5)

        await cluster.until(all_wait, "the requests are pending")
        leader.signal(signal.SIGTERM)
        replies = await asyncio.gather(*tasks)
        assert {(reply.status, reply.body["code"]) for reply in replies} == {(503, "shutting_down")}
        assert {reply.body["outcome"] for reply in replies[5:]} == {"not_applied"}
        assert await leader.wait_for_exit() == 0


async def test_node_exits_within_8_s_of_sigterm_despite_half_sent_request(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (node,) = cluster.nodes
        _, writer = await asyncio.open_connection("127.0.0.1", node.port)
        writer.write(b"PUT /v1/kv/slow HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\nhalf of it")
        await writer.drain()
        assert (await cluster.put(node, "key", "value")).status == 201
        node.signal(signal.SIGTERM)
        await advance(8_000)  # docker stop kills after 10 s
        assert node.exit_status == 0
        writer.close()


@pytest.mark.slow
async def test_stopping_node_refuses_new_connections_but_finishes_pending_write(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, options=["--drain-timeout", "20s"]) as cluster:
        leader = await cluster.leader()
        others = cluster.others(leader)
        for node in others:
            node.signal(signal.SIGSTOP)
        reader, writer = await asyncio.open_connection("127.0.0.1", leader.port)
        waiting = asyncio.create_task(cluster.put(leader, "key", "value", "?timeout=20s"))

        async def waits() -> bool:
            status = await cluster.status(leader)
            return status is not None and status["waiting"]["commands"] + status["waiting"]["batches"] == 1

        await cluster.until(waits, "the write is pending")
        leader.signal(signal.SIGTERM)

        async def refuses() -> bool:
            return await cluster.status(leader) is None

        await cluster.until(refuses, "new connections are refused")
        writer.write(b"GET /v1/status HTTP/1.1\r\nHost: x\r\n\r\n")
        response = await reader.readuntil(b"\r\n\r\n")
        assert response.startswith(b"HTTP/1.1 200 ")
        assert b"\r\nConnection: close\r\n" in response
        writer.close()
        for node in others:
            node.signal(signal.SIGCONT)
        assert (await waiting).status == 201
        assert await leader.wait_for_exit() == 0


@pytest.mark.slow
async def test_stopping_leader_transfers_leadership_before_requests_finish(tmp_path: Path) -> None:
    """The node is still waiting for the rest of a request."""
    async with launch_cluster(tmp_path, options=["--drain-timeout", "600s"]) as cluster:
        leader = await cluster.leader()
        _, writer = await asyncio.open_connection("127.0.0.1", leader.port)
        writer.write(b"PUT /v1/kv/slow HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\nhalf of it")
        await writer.drain()
        assert (await cluster.get(leader, "key")).status == 404  # so that it has opened the other connection
        leader.signal(signal.SIGTERM)
        assert await cluster.leader(among=cluster.others(leader)) is not leader
        assert leader.alive
        await leader.terminate()
        writer.close()


@pytest.mark.slow
async def test_leadership_is_not_handed_back_to_node_that_is_draining(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        preferred, *others = cluster.nodes
        for node in others:
            await node.terminate()
            node.options += ("--avoid-leadership",)
            node.start()
            await cluster.until_caught_up(node)
        await advance(2_000)
        assert await cluster.leader() is preferred
        term = (await cluster.require_status(preferred))["term"]

        # A request that never ends makes the node drain for seconds.
        _, writer = await asyncio.open_connection("127.0.0.1", preferred.port)
        writer.write(b"PUT /v1/kv/slow HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\nhalf of it")
        await advance(100)
        await preferred.terminate()
        writer.close()
        assert (await cluster.require_status(others[0]))["term"] == term + 1
