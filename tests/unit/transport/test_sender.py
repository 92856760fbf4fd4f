"""Tests for FrameSender: immediate sends, backpressure and connection errors."""

import asyncio
from typing import Any

import pytest

from raftkv.consensus.types import NodeId
from raftkv.transport.limits import LinkLimits
from raftkv.transport.queue import SendQueue
from raftkv.transport.sender import FrameSender
from raftkv.transport.wire.codec import decode_envelopes
from tests.support.transport.nodes import make_envelope, make_peer_pair, running_peers
from tools.harness.waiting import until


class Connection:
    """A sender with a socket that records the rounds in each frame. It waits while ``has_room`` isn't set."""

    def __init__(self) -> None:
        self.sender = FrameSender(SendQueue(NodeId("n2"), LinkLimits()))
        self.sender.queue.open()
        self.frames: list[list[int]] = []
        self.error: Exception | None = None
        self.has_room = asyncio.Event()
        self.has_room.set()

    async def open(self) -> asyncio.Task[str]:
        socket: Any = self
        serving = asyncio.create_task(self.sender.send_until_failure(socket))
        await asyncio.sleep(0)
        return serving

    def send(self, number: int) -> None:
        self.sender.queue.push(make_envelope("n1", "n2", number))
        self.sender.flush()

    async def send_bytes(self, frame: bytes) -> None:
        self.frames.append([sent.message.context for sent in decode_envelopes(frame)])
        await self.has_room.wait()
        if self.error is not None:
            raise self.error


async def test_idle_link_sends_immediately_without_creating_task() -> None:
    one, two = make_peer_pair()
    async with running_peers(one, two):
        await until(lambda: one.bulk_up and two.bulk_up)
        tasks = asyncio.all_tasks()
        one.network.send([make_envelope("n1", "n2", 1), make_envelope("n1", "n2", 2)])
        one.network.publish_status({"n": 1})
        assert one.network._outgoing_links[two.name].main_sender.queue.pop_frame() is None
        assert asyncio.all_tasks() == tasks
        await until(lambda: two.network.get_peer_views()[0].status)
        assert two.numbers == [1, 2]


async def test_messages_queued_behind_blocked_send_share_next_frame() -> None:
    connection = Connection()
    serving = await connection.open()
    connection.has_room.clear()
    for number in range(3):
        connection.send(number)
    await asyncio.sleep(1)
    assert connection.frames == [[0]]
    connection.has_room.set()
    connection.send(3)
    await asyncio.sleep(1)
    connection.send(4)
    assert connection.frames == [[0], [1, 2, 3], [4]]
    serving.cancel()


@pytest.mark.parametrize("is_slow", [False, True])
async def test_message_queued_after_sender_is_cancelled_waits_for_next_connection(is_slow: bool) -> None:
    connection = Connection()
    tasks = asyncio.all_tasks()
    serving = await connection.open()
    if is_slow:
        connection.has_room.clear()
    connection.send(0)
    serving.cancel()
    await asyncio.wait([serving])
    assert asyncio.all_tasks() == tasks
    connection.has_room.set()
    connection.send(1)
    await asyncio.sleep(1)
    assert connection.frames == [[0]]

    serving = await connection.open()
    assert connection.frames == [[0], [1]]
    serving.cancel()


@pytest.mark.parametrize("is_slow", [False, True])
@pytest.mark.parametrize("error", [ConnectionResetError(), TypeError()], ids=["lost", "bug"])
async def test_send_error_ends_connection_without_raising_in_caller(error: Exception, is_slow: bool) -> None:
    connection = Connection()
    serving = await connection.open()
    connection.error = error
    if is_slow:
        connection.has_room.clear()
    connection.send(0)
    connection.send(1)
    connection.has_room.set()
    (result,) = await asyncio.gather(serving, return_exceptions=True)
    assert result == ("connection lost" if isinstance(error, OSError) else error)
    assert connection.frames == [[0]]
