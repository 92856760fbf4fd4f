"""Tests for receiving invalid, slow and partial frames."""

import gc
import tracemalloc

import aiohttp
import pytest

from raftkv.transport.hello import LINK_PATH, CloseCode
from raftkv.transport.limits import LinkLimits
from raftkv.transport.wire.codec import encode_envelopes
from tests.support.transport.nodes import (
    UNREACHABLE_ADDRESS,
    RecordingPeer,
    encode_websocket_frame,
    make_envelope,
    perform_handshake,
    raw_link,
    receive_close,
    running_peers,
    write_raw,
)
from tests.support.virtual_time import advance
from tools.harness.waiting import until


def heartbeat_reply(number: int, sender: str = "n2") -> bytes:
    return encode_envelopes([make_envelope(sender, "n1", number)])


@pytest.mark.parametrize(
    ("bad", "code"),
    [(b"\xc1", CloseCode.MALFORMED), (heartbeat_reply(2, "n3"), CloseCode.MISADDRESSED_ENVELOPE)],
    ids=["malformed", "foreign"],
)
async def test_bad_frame_closes_link_and_later_frames_are_not_delivered(bad: bytes, code: CloseCode) -> None:
    node = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    async with running_peers(node), raw_link(node) as socket:
        await perform_handshake(socket)
        write_raw(socket, encode_websocket_frame(heartbeat_reply(0)))
        await until(lambda: node.numbers)
        write_raw(
            socket, b"".join(map(encode_websocket_frame, [heartbeat_reply(1), bad, heartbeat_reply(3)]))
        )
        assert (await receive_close(socket))[0] == code
        assert node.numbers == [0, 1]


async def test_slowly_arriving_frame_keeps_link_alive_without_pongs() -> None:
    """The peer's pong would be queued behind the frame."""
    node = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, limits=LinkLimits(ping_interval_ms=100))
    async with (
        running_peers(node),
        aiohttp.ClientSession() as session,
        session.ws_connect(f"http://{node.address}{LINK_PATH}", autoping=False) as socket,
    ):
        await perform_handshake(socket)
        write_raw(socket, encode_websocket_frame(bytes(1 << 20))[:14])
        for _ in range(20):
            write_raw(socket, b"x")
            await advance(50)
        assert node.link_changes == [("n2", "in", True)]


async def test_partial_frame_is_freed_on_disconnect_without_garbage_collection() -> None:
    """A node rarely runs a full collection."""
    node = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    size_bytes = 4 << 20
    partial = encode_websocket_frame(bytes(2 * size_bytes))[:size_bytes]

    def held_bytes() -> int:
        return tracemalloc.get_traced_memory()[0]

    async with running_peers(node):
        gc.disable()
        tracemalloc.start()
        try:
            async with raw_link(node) as socket:
                await perform_handshake(socket)
                write_raw(socket, partial)
                await until(lambda: not socket._writer.transport.get_write_buffer_size())
                await until(lambda: held_bytes() > size_bytes * 0.9)
                socket._writer.transport.abort()
            await until(lambda: ("n2", "in", False) in node.link_changes)
            assert held_bytes() < size_bytes // 2
        finally:
            tracemalloc.stop()
            gc.enable()
