"""A TCP relay that disturbs one kind of link between two peers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from tests.support.transport.nodes import (
    RecordingPeer,
)


class Relay:
    """A TCP relay to ``node`` that stalls the connections to ``path`` until ``is_open`` is set.

    Afterwards, it awaits ``throttle`` before each 4 KiB of such a connection.
    """

    def __init__(self, node: RecordingPeer, path: str) -> None:
        self._node = node
        self._path = path
        self.is_open = asyncio.Event()
        self.address = ""
        self.downstream: list[asyncio.StreamWriter] = []
        self.received_bytes = 0
        self.throttle: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)
        # The relay silently drops what it should write to these, and doesn't close them.
        self.black_holes: set[asyncio.StreamWriter] = set()
        self.upstream: list[asyncio.StreamWriter] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        upstream_reader, upstream_writer = await asyncio.open_connection(*self._node.network.listen_address)
        upstream_writer.write(head)
        is_disturbed = self._path.encode() in head
        if is_disturbed:
            self.downstream.append(writer)
            self.upstream.append(upstream_writer)
        await asyncio.gather(
            self._pump(reader, upstream_writer, is_disturbed), self._pump(upstream_reader, writer, False)
        )

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_disturbed: bool
    ) -> None:
        passed = 0
        with contextlib.suppress(OSError):
            while data := await reader.read(4096):
                passed += len(data)
                if is_disturbed:
                    self.received_bytes += len(data)
                if is_disturbed and passed > 4096:  # after the hello
                    await self.is_open.wait()
                    await self.throttle()
                if writer not in self.black_holes:
                    writer.write(data)
                    await writer.drain()
        if writer not in self.black_holes:
            writer.close()


@asynccontextmanager
async def relayed(node: RecordingPeer, path: str) -> AsyncIterator[Relay]:
    relay = Relay(node, path)
    server = await asyncio.start_server(relay.serve, "127.0.0.1", 0, limit=8192)
    host, port = server.sockets[0].getsockname()
    relay.address = f"{host}:{port}"
    try:
        yield relay
    finally:
        relay.is_open.set()
        for writer in relay.black_holes:
            writer.close()
        server.close()
