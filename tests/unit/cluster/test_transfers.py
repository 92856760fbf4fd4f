"""Leadership transfers, on request and when a node stops. A rolling restart doesn't lose requests."""

from __future__ import annotations

import asyncio
import json
import signal
from functools import partial
from pathlib import Path

import pytest

from tests.support.cluster.harness import LONG_ELECTION_TIMEOUT, Cluster, Node, running
from tests.support.cluster.load import Load, ReconnectingLoad, Writes


async def transfer(cluster: Cluster, through: Node, to: Node | None) -> str:
    body = json.dumps({} if to is None else {"id": to.name}).encode()
    reply = await cluster.request("POST", through, "/v1/cluster/leader", data=body)
    assert reply.status == 200, reply
    leader: str = reply.body["leader"]
    return leader


async def test_a_rolling_restart_loses_no_request(tmp_path: Path) -> None:
    """Restart every node. Clients reconnect to another node after ``Connection: close``."""
    async with running(tmp_path, options=LONG_ELECTION_TIMEOUT) as cluster:
        writes = Writes()
        async with ReconnectingLoad(cluster.nodes, "load/", writes=writes, writers=6) as load:
            await load.until_acknowledged(20)
            for node in cluster.nodes:
                if node is cluster.nodes[-1]:
                    await transfer(cluster, node, node)  # so that at least one leader is restarted
                await node.terminate()
                await load.until_acknowledged(10)
                node.start()
                await cluster.caught_up(node)
            await load.until_acknowledged(10)
        assert not writes.failures
        for node in cluster.nodes:
            await writes.check(cluster, node, "load/")
            assert any(event["event"] == "Stopping" for event in node.events())
        (over,) = [
            event for event in cluster.nodes[-1].events() if event["event"] == "Leadership transferred"
        ]
        assert over["leader"] in ("n1", "n2")


@pytest.mark.deep
async def test_transfers_under_load(tmp_path: Path) -> None:
    """Requested through any node, to any node. No request fails, and each write is applied once."""
    async with running(tmp_path, options=LONG_ELECTION_TIMEOUT) as cluster:
        writes = Writes()
        async with Load(cluster.nodes, "load/", writes=writes, writers=6) as load:
            await load.until_acknowledged(50)
            for number in range(6):
                through, to = cluster.nodes[number % 3], cluster.nodes[(number + number // 3 + 1) % 3]
                assert await transfer(cluster, through, to) == to.name
                assert await cluster.leader() is to
                await load.until_acknowledged(20)
            before = await cluster.leader()
            assert await transfer(cluster, before, None) != before.name
        assert not writes.failures
        for node in cluster.nodes:
            await writes.check(cluster, node, "load/")


async def test_a_transfer_to_a_stopped_node_is_rejected(tmp_path: Path) -> None:
    """It is rejected through any node, and the leader stays in the same term."""
    async with running(tmp_path, options=LONG_ELECTION_TIMEOUT) as cluster:
        leader = await cluster.leader()
        down, other = cluster.others(leader)
        down.kill()
        before = await cluster.running_status(leader)
        body = json.dumps({"id": down.name}).encode()

        async def is_rejected(through: Node) -> bool:
            reply = await cluster.request("POST", through, "/v1/cluster/leader", data=body)
            assert reply.status in (503, 504), reply
            return bool(reply.body["code"] == "no_successor")

        for through in (leader, other):  # once the leader has noticed that it is down
            await cluster.until(partial(is_rejected, through), "the transfer is rejected immediately")
        assert (await cluster.put(other, "key", "value")).status == 201
        after = await cluster.running_status(leader)
        assert (after["role"], after["term"]) == ("leader", before["term"])


async def test_a_stopping_node_finishes_its_requests(tmp_path: Path) -> None:
    """It refuses new connections, and sends ``Connection: close``. Here, a write waits for a majority."""
    async with running(tmp_path, options=["--drain-ms", "20000"]) as cluster:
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
        answer = await reader.readuntil(b"\r\n\r\n")
        assert answer.startswith(b"HTTP/1.1 200 ")
        assert b"\r\nConnection: close\r\n" in answer
        writer.close()
        for node in others:
            node.signal(signal.SIGCONT)
        assert (await waiting).status == 201
        assert await leader.exit_code() == 0


async def test_leadership_is_transferred_before_requests_finish(tmp_path: Path) -> None:
    """The node is still waiting for the rest of a request."""
    async with running(tmp_path, options=["--drain-ms", "600000"]) as cluster:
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


@pytest.mark.parametrize("again", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.deep)])
async def test_a_second_signal_stops_immediately(tmp_path: Path, again: signal.Signals) -> None:
    async with running(tmp_path, options=["--drain-ms", "600000"]) as cluster:
        leader = await cluster.leader()
        for node in cluster.others(leader):
            node.kill()
        waiting = asyncio.create_task(cluster.put(leader, "key", "value", "?timeout=30s"))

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
