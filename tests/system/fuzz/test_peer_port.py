"""Fuzz tests for the peer port: invalid input closes the link, logs little, and doesn't disrupt writes."""

import asyncio
import os
import struct
import tracemalloc
import zlib
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from hypothesis import assume, given
from hypothesis import strategies as st

from raftkv.consensus.messages import Envelope, HeartbeatReply
from raftkv.consensus.types import NodeId, Term
from raftkv.transport.hello import LINK_PATH, CloseCode
from raftkv.transport.limits import LinkLimits
from raftkv.transport.wire.codec import decode_frame, encode_envelopes
from raftkv.transport.wire.control_frames import encode_hello
from raftkv.transport.wire.frames import WireError
from tests.support.fuzz.cluster import NodePair, assert_bounded_logging, run_node_pair
from tests.support.fuzz.frames import frames, hellos
from tests.support.fuzz.mutations import mutated_bytes
from tests.support.logs import capture_logs
from tests.support.scale import examples
from tests.support.transport.nodes import (
    UNREACHABLE_ADDRESS,
    RecordingPeer,
    make_hello,
    raw_link,
    receive_close,
    running_peers,
    send_raw_request,
)
from tools.harness.waiting import DEADLINE_S, until

LIMITS = LinkLimits(target_frame_bytes=64 << 10, max_frame_bytes=1 << 20, max_queue_bytes=4 << 20)
UPGRADE = (
    f"GET {LINK_PATH} HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
).encode()
NO_OP_ENVELOPE = Envelope(NodeId("n3"), NodeId("n1"), Term(0), HeartbeatReply(0))


def is_decodable(frame: bytes) -> bool:
    try:
        decode_frame(frame)
    except WireError:
        return False
    return True


@pytest.mark.deep
@given(st.lists(mutated_bytes(frames) | st.binary(max_size=50), min_size=1, max_size=5))
@examples(6)
def test_undecodable_frame_closes_link_and_cluster_keeps_serving(drawn: list[bytes]) -> None:
    broken = [frame for frame in drawn if not is_decodable(frame)]
    assume(broken)

    async def scenario() -> None:
        with capture_logs() as lines:
            async with run_node_pair(LIMITS) as pair:
                for frame in broken:
                    before = len(lines)
                    async with pair.open_link() as link:
                        await link.send_bytes(encode_envelopes([NO_OP_ENVELOPE]))
                        await link.send_bytes(frame)
                        code, _ = await receive_close(link)
                        assert code in (CloseCode.MALFORMED, CloseCode.MISADDRESSED_ENVELOPE)
                    assert_bounded_logging(
                        lines[before:], "n3", at_most=2
                    )  # the link is up, the link is down
                await pair.assert_serving()

    asyncio.run(scenario())


@given(st.lists(mutated_bytes(hellos.map(encode_hello)) | hellos.map(encode_hello), min_size=1, max_size=8))
@examples(6)
def test_fuzzed_hello_never_causes_internal_error_or_log_flood(drawn: list[bytes]) -> None:

    async def scenario() -> None:
        node = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, limits=LIMITS)
        with capture_logs() as lines:
            async with running_peers(node):
                for frame in drawn:
                    before = len(lines)
                    async with raw_link(node) as link:
                        await link.send_bytes(frame)
                        async with asyncio.timeout(DEADLINE_S):
                            response = await link.receive()
                        if response.type is aiohttp.WSMsgType.CLOSE:
                            assert response.data in set(CloseCode) - {
                                CloseCode.INTERNAL_ERROR,
                                CloseCode.STOPPING,
                            }
                    assert_bounded_logging(lines[before:], "n2", at_most=3)

    asyncio.run(scenario())


# -- lower layers: WebSocket, HTTP, TCP --------------------------------------------------------------------


def ws_frame(payload: bytes, *, head: int = 0x82) -> bytes:
    """Build a client frame with an all-zero mask.

    ``head`` is 0x82 for a complete binary message, 0x02 for a first fragment, 0x00 for a continuation, and
    0xc2 for a compressed message.
    """
    size = len(payload)
    length = bytes([0x80 | size]) if size < 126 else bytes([0x80 | 127]) + struct.pack(">Q", size)
    return bytes([head]) + length + bytes(4) + payload


async def send_raw(port: int, data: bytes) -> bytes:
    """Send ``data`` and EOF, and return everything received until the server closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        async with asyncio.timeout(DEADLINE_S):
            writer.write(data)
            await writer.drain()
            writer.write_eof()
            return await reader.read()
    except OSError:
        return b""
    finally:
        writer.close()


async def open_raw_link(pair: NodePair) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Complete the link handshake as ``n3``, and return the raw streams."""
    reader, writer = await asyncio.open_connection("127.0.0.1", pair.target.port)
    writer.write(UPGRADE + b"\r\n" + ws_frame(encode_hello(make_hello("n3"))))
    async with asyncio.timeout(DEADLINE_S):
        head = await reader.readuntil(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 101")
        assert b"extensions" not in head.lower()
        await reader.readexactly(10)
    return reader, writer


async def flood(writer: asyncio.StreamWriter, data: bytes, total: int) -> None:
    """Send ``data`` repeatedly, until ``total`` bytes are sent or the server disconnects."""
    sent = 0
    try:
        async with asyncio.timeout(DEADLINE_S):
            while sent < total:
                writer.write(data)
                await writer.drain()
                sent += len(data)
    except OSError:
        pass
    finally:
        writer.close()


BOMB = zlib.compressobj(9, zlib.DEFLATED, -15)
BOMB_BYTES = 64 * (BOMB.compress(bytes(1 << 20)) + BOMB.flush(zlib.Z_FULL_FLUSH))
FLOODS = {
    "a message without end, in parts": (
        ws_frame(b"x" * 60_000, head=0x02),
        ws_frame(b"x" * 60_000, head=0x00),
    ),
    "a frame over the limit": (b"\x82\xff" + struct.pack(">Q", 2 << 20) + bytes(4), b"x" * 60_000),
    "a frame of 2**63 bytes": (b"\x82\xff" + struct.pack(">Q", 2**63 - 1) + bytes(4), b"x" * 60_000),
    "a compressed bomb": (ws_frame(BOMB_BYTES, head=0xC2), ws_frame(BOMB_BYTES, head=0xC2)),
    "a continuation of nothing": (b"", ws_frame(b"x", head=0x80) * 5000),
    "a ping that is too long": (ws_frame(b"x" * 60_000, head=0x89), bytes(60_000)),
    "pings without end": (b"", ws_frame(b"x" * 100, head=0x89) * 500),
}


@pytest.mark.deep
@pytest.mark.parametrize("name", FLOODS)
async def test_websocket_flood_uses_bounded_memory_and_cluster_keeps_serving(name: str) -> None:
    first, more = FLOODS[name]
    # the unread pongs must fit into the kernel's buffers
    total = (1 if "pings" in name else 16) << 20
    with capture_logs() as lines:
        async with run_node_pair(LIMITS) as pair:
            await pair.assert_serving()
            tracemalloc.start()
            try:
                _, writer = await open_raw_link(pair)
                writer.write(first)
                await flood(writer, more, total)
                down = ("Peer disconnected", "n3")
                await until(lambda: down in [(line["event"], line.get("peer")) for line in lines])
                _, peak = tracemalloc.get_traced_memory()
            finally:
                tracemalloc.stop()
            assert peak < 6 * LIMITS.max_frame_bytes, peak
            await pair.assert_serving()
    assert_bounded_logging(lines, "n3", at_most=2)


async def test_peer_port_does_not_negotiate_websocket_compression() -> None:
    offer = b"Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits\r\n\r\n"
    node = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, limits=LIMITS)
    async with running_peers(node):
        response = await send_raw_request(node, UPGRADE + offer)
    assert response.startswith(b"HTTP/1.1 101")
    assert b"extensions" not in response.lower()


async def test_outgoing_link_rejects_compression_bomb_with_bounded_memory() -> None:
    """An impostor at a peer's address claims compression, and responds to the hello with the bomb."""

    async def impostor(request: web.BaseRequest) -> web.StreamResponse:
        socket = web.WebSocketResponse(autoping=False)
        socket.headers["Sec-WebSocket-Extensions"] = "permessage-deflate"
        await socket.prepare(request)
        await socket.receive()
        assert request.transport is not None
        size = struct.pack(">Q", len(BOMB_BYTES))
        request.transport.write(b"\xc2\x7f" + size + BOMB_BYTES)
        await socket.receive()
        return socket

    server = web.ServerRunner(web.Server(impostor))
    await server.setup()
    await web.TCPSite(server, "127.0.0.1", 0).start()
    node = RecordingPeer("n1", {"n2": f"127.0.0.1:{server.addresses[0][1]}"}, limits=LIMITS)
    tracemalloc.start()
    try:
        with capture_logs() as lines:
            async with running_peers(node):
                await until(lambda: any("Connection to peer failed" in line["event"] for line in lines))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        await server.cleanup()
    assert peak < 8 * LIMITS.max_frame_bytes, peak
    assert node.link_changes == []
    assert all("exc_info" not in line for line in lines)


HEADERS = st.lists(
    st.tuples(
        st.sampled_from(["Upgrade", "Connection", "Sec-WebSocket-Version", "Sec-WebSocket-Key", "Host", "X"])
        | st.sampled_from(["Content-Length", "Transfer-Encoding", "Expect", "Sec-WebSocket-Protocol"]),
        st.sampled_from(
            ["websocket", "Upgrade", "13", "8", "AAAAAAAAAAAAAAAAAAAAAA==", "chunked", "-1", "9" * 30]
        )
        | st.text(st.characters(min_codepoint=32, max_codepoint=126), max_size=10),
    ),
    max_size=7,
)
TARGETS = st.sampled_from(
    [LINK_PATH, LINK_PATH + "?a=b", LINK_PATH + "/", "/", "*", "http://x/", "/%00", "//", "/" + "x" * 9000]
)


@given(st.sampled_from(["GET", "GET", "PUT", "HEAD", "BREW"]), TARGETS, HEADERS, st.binary(max_size=50))
@examples(20)
def test_fuzzed_http_handshake_causes_no_5xx_and_next_link_is_accepted(
    method: str, target: str, heads: Any, tail: bytes
) -> None:
    header_lines = "".join(f"{name}: {value}\r\n" for name, value in heads)

    async def scenario() -> None:
        node = RecordingPeer(
            "n1",
            {"n2": UNREACHABLE_ADDRESS},
            limits=LinkLimits(connect_timeout_ms=10_000, close_timeout_ms=50),
        )
        with capture_logs() as lines:
            async with running_peers(node):
                data = f"{method} {target} HTTP/1.1\r\n{header_lines}\r\n".encode() + tail
                response = await send_raw(node.port, data)
                assert not response.startswith(b"HTTP/1.1 5"), response
                async with raw_link(node) as link:
                    await link.send_bytes(encode_hello(make_hello("n2")))
                    async with asyncio.timeout(DEADLINE_S):
                        assert (await link.receive()).type is aiohttp.WSMsgType.BINARY
        assert_bounded_logging(lines, "n2", at_most=4)

    asyncio.run(scenario())


async def test_many_invalid_connections_neither_disrupt_cluster_nor_flood_log() -> None:
    with capture_logs() as lines:
        async with run_node_pair(LIMITS) as pair:
            noise = [os.urandom(2000), UPGRADE + b"\r\n", UPGRADE[:40], UPGRADE + b"\r\n" + ws_frame(b"?")]
            await asyncio.gather(*(send_raw(pair.target.port, data) for data in noise for _ in range(40)))
            await pair.assert_serving()
    rejections = [line for line in lines if line["event"] == "Rejected connection"]
    assert len(rejections) <= 3, "one line a minute for each kind"
    assert all("exc_info" not in line for line in lines)
