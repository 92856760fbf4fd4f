"""Frames that are read without aiohttp: each once and in order, however the stream is cut."""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
from itertools import pairwise

import aiohttp
import pytest
import uvloop
from hypothesis import given
from hypothesis import strategies as st

from raftkv.consensus.messages import Propose
from raftkv.transport.hello import LINK_PATH, CloseCode
from raftkv.transport.limits import LinkLimits
from raftkv.transport.reader import FrameReader
from raftkv.transport.wire.codec import encode_envelopes
from tests.transport.nodes import (
    DEADLINE_S,
    NOWHERE,
    Node,
    close_of,
    envelope,
    greeted,
    raw_link,
    running,
    until,
)

LIMITS = LinkLimits(max_frame_bytes=70_000, target_frame_bytes=1_000)
TEXT, BINARY, CLOSE, PING, PONG, FRAGMENT = 0x81, 0x82, 0x88, 0x89, 0x8A, 0x02


def frame(payload: bytes, first_byte: int = BINARY, key: bytes = bytes(4)) -> bytes:
    """RFC 6455, section 5.2. ``key``: b"" for none. The payload is left as it is."""
    size, masked = len(payload), 0x80 if key else 0
    if size < 126:
        return bytes([first_byte, masked | size]) + key + payload
    code, length_bytes = (126, 2) if size < 1 << 16 else (127, 8)
    return bytes([first_byte, masked | code]) + size.to_bytes(length_bytes) + key + payload


def heartbeat_reply(number: int, sender: str = "n2") -> bytes:
    return encode_envelopes([envelope(sender, "n1", number)])


class Reading:
    """A reader, and what it has passed on."""

    def __init__(self) -> None:
        self.payloads: list[bytes] = []
        self.to_aiohttp = bytearray()
        self.now_s = 0.0
        self.reader = FrameReader(self.to_aiohttp.extend, LIMITS, lambda: self.now_s)
        self.reader.feed(b"")
        self.to_aiohttp.clear()  # of the first pong

    def start(self) -> Reading:
        self.reader.on_frame = lambda payload: self.payloads.append(bytes(payload))
        return self


OTHERS = [
    frame(b"masked", key=b"\0\0\0\1"),
    frame(bytes(4), key=b""),
    bytes([BINARY, 127]) + bytes(8),  # no key, but zeros where it would be
    frame(b"text", TEXT),
    frame(b"", CLOSE),
    frame(b"a part", FRAGMENT),
    frame(bytes(LIMITS.max_frame_bytes + 1)),
]
SIZES = st.sampled_from([0, 1, 125, 126, 65_535, 65_536, LIMITS.max_frame_bytes])
CONTROL = st.sampled_from([frame(b"", PING), frame(b"abc", PONG, b"1234")])


@given(st.lists(SIZES | CONTROL, max_size=6), st.sampled_from([b"", *OTHERS]), st.data())
def test_wherever_the_stream_is_cut(items: list[int | bytes], other: bytes, data: st.DataObject) -> None:
    payloads = {at: bytes([at]) * each for at, each in enumerate(items) if isinstance(each, int)}
    frames = [each if isinstance(each, bytes) else frame(payloads[at]) for at, each in enumerate(items)]
    rest = other and other + frame(b"must not overtake")
    stream = b"".join(frames) + rest
    starts = [sum(map(len, frames[:at])) for at in range(len(frames) + 1)]
    in_headers = st.builds(int.__add__, st.sampled_from(starts), st.integers(0, 15))
    cuts = data.draw(st.lists(in_headers | st.integers(0, len(stream)), max_size=12))
    reading = Reading().start()
    for start, end in pairwise([0, *sorted(cuts), len(stream) + 15]):
        reading.reader.feed(stream[start:end])
    assert reading.payloads == list(payloads.values())
    assert reading.to_aiohttp == b"".join(each for each in items if isinstance(each, bytes)) + rest


def test_a_frame_that_has_begun_before_the_start_is_not_split() -> None:
    reading, first, second = Reading(), frame(b"first"), frame(b"second")
    reading.reader.feed(first + second[:8])
    reading.start().reader.feed(second[8:])
    assert (reading.to_aiohttp, reading.payloads) == (first, [b"second"])


def test_a_frame_beyond_the_limit_is_not_collected() -> None:
    reading, header = Reading(), frame(bytes(LIMITS.max_frame_bytes + 1))[:14]
    reading.reader.feed(header)
    reading.now_s += 60  # no pong within the frame
    reading.reader.feed(b"more")
    assert reading.to_aiohttp == header + b"more"


def write(socket: aiohttp.ClientWebSocketResponse, data: bytes) -> None:
    socket._writer.transport.write(data)


@pytest.mark.parametrize(
    ("bad", "code"),
    [(b"\xc1", CloseCode.MALFORMED), (heartbeat_reply(2, "n3"), CloseCode.FOREIGN_ENVELOPE)],
    ids=["malformed", "foreign"],
)
async def test_nothing_after_a_bad_frame_is_passed_on(bad: bytes, code: CloseCode) -> None:
    node = Node("n1", {"n2": NOWHERE})
    async with running(node), raw_link(node) as socket:
        await greeted(socket)
        write(socket, frame(heartbeat_reply(0)))
        await until(lambda: node.rounds)
        write(socket, b"".join(map(frame, [heartbeat_reply(1), bad, heartbeat_reply(3)])))
        assert (await close_of(socket))[0] == code
        assert node.rounds == [0, 1]


async def test_frames_of_both_kinds_keep_their_order() -> None:
    node = Node("n1", {"n2": NOWHERE})
    async with running(node), raw_link(node) as socket:
        await greeted(socket)
        for number in range(0, 20, 2):
            write(socket, frame(heartbeat_reply(number)))
            await socket.send_bytes(heartbeat_reply(number + 1))
        await until(lambda: len(node.rounds) == 20)
        assert node.rounds == list(range(20))


async def test_a_frame_that_arrives_slowly_shows_that_the_peer_is_alive() -> None:
    """Its pong would be behind the frame."""
    node = Node("n1", {"n2": NOWHERE}, limits=LinkLimits(ping_interval_ms=100))
    now = asyncio.get_running_loop().time
    async with (
        running(node),
        aiohttp.ClientSession() as session,
        session.ws_connect(f"http://{node.address}{LINK_PATH}", autoping=False) as socket,
    ):
        await greeted(socket)
        write(socket, frame(bytes(1 << 20))[:14])
        end_s = now() + 0.5
        while now() < end_s:
            write(socket, b"x")
            await asyncio.sleep(0)
        assert node.changes == [("n2", "in", True)]


async def test_a_partial_frame_is_freed_with_its_connection() -> None:
    """Without the garbage collector, which a node seldom runs in full."""
    node, size_bytes = Node("n1", {"n2": NOWHERE}), 4 << 20
    partial = frame(bytes(2 * size_bytes))[:size_bytes]
    in_reader = [tracemalloc.Filter(True, "*/transport/reader.py")]

    def held_bytes() -> int:
        return sum(each.size for each in tracemalloc.take_snapshot().filter_traces(in_reader).traces)

    async with running(node):
        gc.disable()
        tracemalloc.start()
        try:
            async with raw_link(node) as socket:
                await greeted(socket)
                write(socket, partial)
                await until(lambda: held_bytes() > size_bytes // 2)
                socket._writer.transport.abort()
            await until(lambda: ("n2", "in", False) in node.changes)
            assert held_bytes() < size_bytes // 2
        finally:
            tracemalloc.stop()
            gc.enable()


def test_a_backlog_of_frames_does_not_block_uvloop() -> None:
    one = frame(encode_envelopes([envelope("n2", "n1", message=Propose((bytes(1_000),)))]))

    async def most_in_one_pass() -> int:
        node, most, count = Node("n1", {"n2": NOWHERE}), 0, 20_000
        async with running(node), raw_link(node) as socket, asyncio.timeout(DEADLINE_S):
            await greeted(socket)
            write(socket, one * count)
            while (before := len(node.frames)) < count:
                await asyncio.sleep(0)
                most = max(most, len(node.frames) - before)
        return most

    assert uvloop.run(most_in_one_pass()) * len(one) < 512 << 10
