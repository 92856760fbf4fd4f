"""The second connection to a peer, for large messages. A value of 1 MiB takes a second at 10 Mbit/s, and
heartbeats, votes and acknowledgements must not wait behind it.

- It exists as long as the main connection (``link.py``), which alone decides whether the peer is reachable.
- There are no pings: they would wait behind the data, and a slow connection would look dead.
- Messages that a broken connection had accepted may be lost. ``on_up`` is called for every new connection.
- The kernel's send buffer is small, because messages in it can't be withdrawn.
"""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Awaitable, Callable

import aiohttp

from raftkv.consensus.types import NodeId
from raftkv.logs import get_logger
from raftkv.transport.hello import BULK_PATH, LinkRejected
from raftkv.transport.limits import Backoff, LinkLimits
from raftkv.transport.queue import SendQueue
from raftkv.transport.socket import (
    PeerSession,
    bound_retransmission,
    failure_of,
    next_message,
    target,
)
from raftkv.transport.tls.reloading import Certificates
from raftkv.transport.wire.frames import WireError
from raftkv.transport.writer import write_all

logger = get_logger(__name__)

Greet = Callable[[aiohttp.ClientWebSocketResponse], Awaitable[object]]
"""Exchanges hellos on a new connection."""


class BulkLink:
    def __init__(
        self,
        peer: NodeId,
        *,
        limits: LinkLimits,
        rng: random.Random,
        on_up: Callable[[NodeId], None],
        certificates: Certificates | None = None,
    ) -> None:
        self.queue = SendQueue(peer, limits)
        self._peer = peer
        self._limits = limits
        self._rng = rng
        self._on_up = on_up
        self._certificates = certificates

    async def run(self, address: str, greet: Greet) -> None:
        """Keep a connection to ``address`` open until cancelled."""
        backoff = Backoff(self._limits, self._rng)
        while True:
            session = PeerSession()
            try:
                await self._serve(session, address, greet)
                logger.debug("Bulk connection to peer lost", peer=self._peer)
            except (aiohttp.ClientError, OSError, TimeoutError, WireError, ValueError, LinkRejected) as error:
                logger.info("Bulk connection to peer failed", peer=self._peer, reason=failure_of(error))
            finally:
                self.queue.close()
                session.abort()
                await session.close()
            await asyncio.sleep(backoff.next_s())

    async def _serve(self, session: PeerSession, address: str, greet: Greet) -> None:
        limits = self._limits
        async with asyncio.timeout(limits.connect_timeout_ms / 1000):
            connection = await session.http.ws_connect(
                **target(address, BULK_PATH, self._certificates),
                autoclose=False,
                max_msg_size=limits.max_frame_bytes + 1,
            )
            await greet(connection)
        bound_retransmission(connection, limits)
        handle = connection.get_extra_info("socket")
        if handle is not None:
            handle.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, limits.bulk_send_buffer_bytes)
        self.queue.open()
        self._on_up(self._peer)
        reader = asyncio.create_task(next_message(connection))  # ends with the connection
        writer = asyncio.create_task(write_all(self.queue, connection))
        try:
            await asyncio.wait((reader, writer), return_when=asyncio.FIRST_COMPLETED)
        finally:
            reader.cancel()
            writer.cancel()
            await asyncio.gather(reader, writer, return_exceptions=True)
