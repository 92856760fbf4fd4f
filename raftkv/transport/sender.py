"""Sends the frames of a queue on a connection to a peer (decision 129).

- On an idle connection, ``flush`` sends at once, without a task and without a pass of the event loop.
- If the peer doesn't keep up, ``send_bytes`` waits. Only then does a task continue the work. Further messages
  stay in the bounded queue meanwhile, and share frames afterwards.
"""

from __future__ import annotations

import asyncio

import aiohttp

from raftkv.base.eager import start_eagerly
from raftkv.transport.queue import SendQueue


class FrameSender:
    """Empties ``queue`` into one connection after another."""

    def __init__(self, queue: SendQueue) -> None:
        self.queue = queue
        # This is the connection, while it can take a frame now.
        self._idle_socket: aiohttp.ClientWebSocketResponse | None = None
        # This is the last task that had to wait for the peer.
        self._send_task: asyncio.Task[None] | None = None
        # This gets the error that ends the connection.
        self._errors: asyncio.Queue[Exception] = asyncio.Queue()

    def flush(self) -> None:
        """Send what is in the queue: now if the connection is idle, or else after the earlier frames. It
        neither blocks nor raises.
        """
        socket = self._idle_socket
        if socket is not None:
            self._idle_socket = None
            self._send_task = start_eagerly(self._send_all(socket))

    async def send_until_failure(self, socket: aiohttp.ClientWebSocketResponse) -> str:
        """Use ``socket`` until sending fails, and return why it did. Nothing is sent after this has ended."""
        self._errors = asyncio.Queue()
        self._idle_socket = socket
        try:
            self.flush()
            error = await self._errors.get()
        finally:
            self._idle_socket = None
            if self._send_task is not None:
                self._send_task.cancel()
                await asyncio.wait([self._send_task])
        if not isinstance(error, OSError):
            raise error
        return "connection lost"

    async def _send_all(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        try:
            while (frame := self.queue.pop_frame()) is not None:
                await socket.send_bytes(frame)
        except Exception as error:
            self._errors.put_nowait(error)
        else:
            self._idle_socket = socket
