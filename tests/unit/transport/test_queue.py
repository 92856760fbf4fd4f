"""Tests for the send queue's limits and ordering, including with a peer that never reads."""

import asyncio
from typing import Any

import aiohttp
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.consensus.messages import (
    Envelope,
    HeartbeatReply,
    Propose,
)
from raftkv.consensus.types import (
    NodeId,
)
from raftkv.transport.hello import LINK_PATH
from raftkv.transport.limits import LinkLimits
from raftkv.transport.queue import SendQueue
from raftkv.transport.wire.codec import decode_envelopes, decode_frame, encode_envelope
from raftkv.transport.wire.control_frames import encode_hello, encode_status
from tests.support.logs import capture_logs
from tests.support.transport.nodes import RecordingPeer, make_envelope, make_hello, running_peers
from tools.harness.waiting import until

N2 = NodeId("n2")


def open_queue(**limits: Any) -> SendQueue:
    queue = SendQueue(N2, LinkLimits(**limits))
    queue.open()
    return queue


def blob(size: int) -> Envelope:
    return make_envelope("n1", "n2", message=Propose((b"x" * size,)))


def drain_frames(queue: SendQueue) -> list[list[Envelope]]:
    frames = []
    while (frame := queue.pop_frame()) is not None:
        frames.append(decode_envelopes(frame))
    return frames


def test_closed_queue_drops_new_and_pending_messages() -> None:
    queue = SendQueue(N2, LinkLimits())
    queue.push(make_envelope("n1", "n2"))
    assert queue.pop_frame() is None
    assert queue.dropped_messages == 1
    queue.open()
    queue.push(make_envelope("n1", "n2"))
    queue.close()
    queue.open()
    assert queue.pop_frame() is None


def test_message_limit_drops_newest_messages_and_logs_once() -> None:
    queue = open_queue(max_queue_messages=3)
    sent = [make_envelope("n1", "n2", number) for number in range(5)]
    with capture_logs() as lines:
        for message in sent:
            queue.push(message)
    assert queue.dropped_messages == 2
    assert [line["event"] for line in lines] == ["Send queue is full, dropping messages"]
    assert drain_frames(queue) == [sent[:3]]
    queue.push(sent[4])  # the queue has capacity again
    assert drain_frames(queue) == [[sent[4]]]


def test_byte_limit_drops_newest_messages() -> None:
    limits = {"target_frame_bytes": 2000, "max_frame_bytes": 2000, "max_queue_bytes": 5000}
    queue = open_queue(**limits)
    sent = [blob(1000 + number) for number in range(6)]
    for message in sent:
        queue.push(message)
    held = 5000 // len(encode_envelope(sent[0]))
    assert queue.dropped_messages == 6 - held
    assert [message for frame in drain_frames(queue) for message in frame] == sent[:held]
    queue.push(sent[5])  # popped messages no longer count
    assert drain_frames(queue) == [[sent[5]]]


def test_oversized_message_is_logged_and_dropped_without_blocking_queue() -> None:
    queue = open_queue(target_frame_bytes=1000, max_frame_bytes=1000)
    with capture_logs() as lines:
        queue.push(blob(1001))
    queue.push(blob(1))
    assert [(line["event"], line["log_level"]) for line in lines] == [
        ("Message exceeds the frame limit", "error")
    ]
    assert queue.dropped_messages == 1
    assert len(drain_frames(queue)) == 1


def test_unencodable_message_is_logged_and_dropped_without_blocking_queue() -> None:
    queue = open_queue()
    with capture_logs() as lines:
        queue.push(make_envelope("n1", "n2", message=HeartbeatReply(2**64)))
    assert queue.pop_frame() is None
    assert [line["log_level"] for line in lines] == ["error"]
    queue.push(make_envelope("n1", "n2"))
    assert len(drain_frames(queue)) == 1


@given(st.lists(st.integers(0, 3000), max_size=40), st.integers(300, 4000))
def test_frames_preserve_message_order_and_respect_size_limits(
    sizes: list[int], target_frame_bytes: int
) -> None:
    queue = open_queue(target_frame_bytes=target_frame_bytes, max_frame_bytes=4000)
    sent = [blob(size) for size in sizes]
    for message in sent:
        queue.push(message)
    frames = []
    while (frame := queue.pop_frame()) is not None:
        assert len(frame) <= 4000
        frames.append(decode_envelopes(frame))
        if len(frames[-1]) > 1:
            assert len(frame) <= target_frame_bytes + 16
    assert [message for frame in frames for message in frame] == sent[: len(sent)]
    assert queue._pending_bytes == 0


def test_frame_holds_at_most_4096_messages() -> None:
    queue = open_queue(target_frame_bytes=4 << 20)
    for number in range(10_000):
        queue.push(make_envelope("n1", "n2", number))
    assert [len(frame) for frame in drain_frames(queue)] == [4096, 4096, 1808]


def test_status_replaces_pending_status_and_is_sent_after_queued_messages() -> None:
    queue = open_queue()
    queue.push_status(encode_status({"n": 1}))
    queue.push(make_envelope("n1", "n2"))
    queue.push_status(encode_status({"n": 2}))
    first = queue.pop_frame()
    second = queue.pop_frame()
    assert first is not None
    assert second is not None
    assert len(decode_envelopes(first)) == 1
    assert decode_frame(second) == {"n": 2}
    assert queue.pop_frame() is None


async def test_queue_stays_within_byte_limit_when_peer_never_reads() -> None:
    limits = LinkLimits(
        target_frame_bytes=100_000,
        max_frame_bytes=100_000,
        max_queue_bytes=1_000_000,
        ping_interval_ms=3_600_000,
    )
    release = asyncio.Event()

    async def never_read(request: aiohttp.web.BaseRequest) -> aiohttp.web.StreamResponse:
        socket = aiohttp.web.WebSocketResponse()
        await socket.prepare(request)
        await socket.receive()
        await socket.send_bytes(encode_hello(make_hello()))
        assert request.transport is not None
        request.transport.pause_reading()
        await release.wait()
        request.transport.abort()
        return socket

    server = aiohttp.web.ServerRunner(aiohttp.web.Server(never_read))
    await server.setup()
    await aiohttp.web.TCPSite(server, "127.0.0.1", 0).start()
    one = RecordingPeer("n1", {"n2": f"127.0.0.1:{server.addresses[0][1]}"}, limits=limits)
    async with running_peers(one):
        await until(lambda: ("n2", "out", True) in one.link_changes)
        queue = one.network._outgoing_links[N2].main_sender.queue
        written = 0
        while not one.network.count_dropped_messages()[N2]:
            one.network.send([blob(50_000)])
            written += 50_000
            await asyncio.sleep(0)
            # Only the kernel's buffers, the transport's buffer and the queue hold data.
            assert written < 40 << 20
        assert queue._pending_bytes <= limits.max_queue_bytes
        for _ in range(100):
            one.network.send([blob(50_000)])
            await asyncio.sleep(0)
        assert queue._pending_bytes <= limits.max_queue_bytes
        assert one.network.count_dropped_messages()[N2] >= 100
        assert one.lost_peers == []
        release.set()
        await until(lambda: one.lost_peers == [N2])
    await server.cleanup()


async def test_unresponsive_peer_is_reported_lost_while_send_is_blocked() -> None:
    limits = LinkLimits(ping_interval_ms=100, backoff_min_ms=5)

    async def never_read(request: aiohttp.web.BaseRequest) -> aiohttp.web.StreamResponse:
        assert request.path == LINK_PATH
        socket = aiohttp.web.WebSocketResponse(autoping=False)
        await socket.prepare(request)
        await socket.receive()
        await socket.send_bytes(encode_hello(make_hello()))
        assert request.transport is not None
        request.transport.pause_reading()
        await release.wait()
        request.transport.abort()
        return socket

    release = asyncio.Event()
    server = aiohttp.web.ServerRunner(aiohttp.web.Server(never_read))
    await server.setup()
    await aiohttp.web.TCPSite(server, "127.0.0.1", 0).start()
    one = RecordingPeer("n1", {"n2": f"127.0.0.1:{server.addresses[0][1]}"}, limits=limits)
    async with running_peers(one):
        await until(lambda: ("n2", "out", True) in one.link_changes)
        one.network.send([blob(5 << 20)] * 3)
        await until(lambda: one.lost_peers == [N2])
        release.set()
    await server.cleanup()


@pytest.mark.parametrize("count", [1, 3])
def test_draining_queue_resets_pending_bytes_to_zero(count: int) -> None:
    queue = open_queue()
    for number in range(count):
        queue.push(make_envelope("n1", "n2", number))
    assert len(drain_frames(queue)) == 1
    assert queue._pending_bytes == 0
