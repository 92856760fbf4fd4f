"""Frames that are written without aiohttp are read by it."""

from __future__ import annotations

import asyncio

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftkv.consensus.types import NodeId
from raftkv.transport.limits import LinkLimits
from raftkv.transport.queue import SendQueue
from raftkv.transport.socket import new_session
from raftkv.transport.writer import write_all


async def test_every_form_of_length_and_a_full_buffer() -> None:
    received = asyncio.Queue[bytes]()

    async def receive(request: web.BaseRequest) -> web.StreamResponse:
        socket = web.WebSocketResponse(max_msg_size=0)
        await socket.prepare(request)
        async for message in socket:
            received.put_nowait(message.data)
        return socket

    queue = SendQueue(NodeId("n2"), LinkLimits())
    queue.open()
    async with (
        RawTestServer(receive) as server,
        new_session() as http,
        http.ws_connect(server.make_url("/")) as socket,
        asyncio.timeout(60),
    ):
        writer = asyncio.create_task(write_all(queue, socket))
        await asyncio.sleep(0)
        for size in (125, 126, 65_535, 65_536, 32 << 20):
            queue.publish(b"x" * size)
            queue.publish(b"next")  # after the last size, it must wait
            assert [await received.get(), await received.get()] == [b"x" * size, b"next"]
        writer.cancel()
