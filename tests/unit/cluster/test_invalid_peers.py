"""Tests for invalid data and invalid handshakes on the peer port."""

import asyncio
import os
from pathlib import Path

import aiohttp
import pytest

from raftkv.consensus.types import NodeId
from raftkv.transport.hello import LINK_PATH
from raftkv.transport.wire.control_frames import Hello, encode_hello
from raftkv.transport.wire.frames import OLDEST_VERSION, PROTOCOL_VERSION
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster

UPGRADE = (
    f"GET {LINK_PATH} HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
).encode()
GARBAGE = {
    "random bytes": os.urandom(50_000),
    "zeros": bytes(50_000),
    "a get": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "a bad header": b"GET / HTTP/1.1\r\nbroken\r\n\r\n",
    "an endless header": b"GET / HTTP/1.1\r\nX: " + b"y" * 200_000,
    "an upgrade, then noise": UPGRADE + os.urandom(5_000),
    "an upgrade, then a huge frame": UPGRADE + b"\x82\xff" + b"\xff" * 20,
}


async def send(node: HarnessNode, data: bytes) -> None:
    """Send data to the peer port, and read until the node closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", node.peer_port)
    try:
        async with asyncio.timeout(10):
            writer.write(data)
            await writer.drain()
            writer.write_eof()
            await reader.read()
    except ConnectionError, OSError:
        pass
    finally:
        writer.close()


@pytest.mark.slow
async def test_garbage_on_peer_port_leaves_cluster_connected_writable_and_in_same_term(
    tmp_path: Path,
) -> None:
    async with launch_cluster(tmp_path) as cluster:
        status = await cluster.require_status(await cluster.leader())
        term = status["term"]
        for node in cluster.nodes:
            await asyncio.gather(*(send(node, data) for data in GARBAGE.values() for _ in range(3)))
        await check_cluster(cluster, term)


@pytest.mark.slow
async def test_invalid_hello_is_rejected_with_specific_close_code(tmp_path: Path) -> None:
    """Covers another cluster, an unknown node, the node's own id, another version and a malformed frame."""
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        status = await cluster.require_status(leader)
        right = status["cluster_id"]
        term = status["term"]
        peer = cluster.others(leader)[0].name
        for version, cluster_id, name, code in (
            (PROTOCOL_VERSION, "0" * 16, peer, 4002),
            (PROTOCOL_VERSION, right, "n9", 4005),
            (PROTOCOL_VERSION, right, leader.name, 4003),
            (PROTOCOL_VERSION + 1, right, peer, 4001),
            (OLDEST_VERSION - 1, right, peer, 4001),
        ):
            hello = Hello(version, cluster_id, NodeId(name), NodeId(leader.name), 1, "http://x")
            assert await send_hello(cluster, leader, encode_hello(hello)) == code
        assert await send_hello(cluster, leader, b"hello") == 4000
        await check_cluster(cluster, term)


async def send_hello(cluster: ProcessCluster, node: HarnessNode, frame: bytes) -> int | None:
    """Send ``frame`` as the first message to ``node``. Return the close code."""
    url = f"http://127.0.0.1:{node.peer_port}{LINK_PATH}"
    async with cluster.session.ws_connect(url) as link:
        await link.send_bytes(frame)
        async with asyncio.timeout(10):
            answer = await link.receive()
        assert answer.type is aiohttp.WSMsgType.CLOSE, answer
        return link.close_code


async def check_cluster(cluster: ProcessCluster, term: int) -> None:
    """Assert that all nodes accept writes, are connected, and are still in ``term``."""
    for node in cluster.nodes:
        assert (await cluster.put(node, f"through/{node.name}", "fine")).status == 201
        status = await cluster.require_status(node)
        assert status["term"] == term
        assert all(link["connected"] for link in status["links"].values())
