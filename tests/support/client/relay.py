"""A proxy in front of a node that shows whether a call uses REST or a WebSocket, and injects faults."""

import asyncio
import re
from base64 import b64encode
from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import sha1
from typing import Self

from tests.support.virtual_time import settle
from tools.harness.waiting import until

_REQUEST_LINE = re.compile(rb"([A-Z]+ /\S*?)(\?\S*)? HTTP/1\.1\r\n")
_WEBSOCKET_KEY = re.compile(rb"Sec-WebSocket-Key: (\S+)")

# From RFC 6455, section 1.3.
_ACCEPT_SUFFIX = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
_UPGRADE_RESPONSE = (
    b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Accept: {accept}\r\n\r\n"
)

BAD_HANDSHAKE_RESPONSES = {
    "refusal": b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n",
    "page": b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi",
    "not HTTP": b"hello\r\n",
    "silence": b"",
    "101 and silence": _UPGRADE_RESPONSE,
    "101 and garbage": _UPGRADE_RESPONSE + b"hello" * 30,
    "101 and text": _UPGRADE_RESPONSE + b"\x81\x02hi",
    "101 and another protocol": _UPGRADE_RESPONSE + b"\x82\x02hi",
    "101 and a goodbye": _UPGRADE_RESPONSE + b"\x88\x00",
}
"""Responses to a WebSocket handshake from servers that aren't nodes."""


class RelayedConnection:
    """A client connection and the corresponding connection to the node."""

    def __init__(self, client: asyncio.StreamWriter, node: asyncio.StreamWriter) -> None:
        self.client = client
        self.node = node
        self.is_websocket = False
        self.drops_requests = self.drops_responses = False

    def drop(self) -> None:
        """Silently discard all further traffic in both directions."""
        self.drops_requests = self.drops_responses = True

    def close(self) -> None:
        self.client.transport.abort()
        self.node.transport.abort()


class ClientRelay:
    """A proxy on the test's event loop that forwards new connections to the node at ``port``."""

    def __init__(self, port: int, *, host: str = "127.0.0.1", prefix: str = "") -> None:
        self.port = port
        self.links: list[RelayedConnection] = []

        # The method and path of each REST request.
        self.requests: list[str] = []
        self.handshakes = 0

        # If set, the relay responds to handshakes with these bytes instead of forwarding them.
        self.handshake_response: bytes | None = None
        self._host = host
        self._prefix = prefix
        self._handler_tasks: list[asyncio.Task[None] | None] = []

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._serve, self._host, 0)
        host = f"[{self._host}]" if ":" in self._host else self._host
        self.url = f"http://{host}:{self._server.sockets[0].getsockname()[1]}{self._prefix}"
        return self

    async def __aexit__(self, *error: object) -> None:
        await settle()
        self._server.close()
        while self._handler_tasks:
            for link in self.links:
                link.close()
            self._handler_tasks = [
                task for task in self._handler_tasks if task is not None and not task.done()
            ]
            await asyncio.sleep(0)

    @property
    def sockets(self) -> list[RelayedConnection]:
        return [link for link in self.links if link.is_websocket]

    async def warm_up(self, call: Callable[[], Awaitable[object]]) -> None:
        """Repeat a call until it goes over a WebSocket. Afterwards, ``requests`` is empty."""

        async def uses_websocket() -> bool:
            self.requests.clear()
            await call()
            return not self.requests

        await until(uses_websocket, "a call on a WebSocket")

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._handler_tasks.append(asyncio.current_task())
        from_node, to_node = await asyncio.open_connection("127.0.0.1", self.port)
        self.links.append(link := RelayedConnection(writer, to_node))
        await asyncio.gather(self._forward_requests(reader, link), self._forward_responses(from_node, link))
        self.links.remove(link)

    async def _forward_requests(self, reader: asyncio.StreamReader, link: RelayedConnection) -> None:
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                if not link.is_websocket:
                    data = self._intercept_request(data, link)
                if not link.drops_requests:
                    link.node.write(data)
        link.close()

    async def _forward_responses(self, reader: asyncio.StreamReader, link: RelayedConnection) -> None:
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                if not link.drops_responses:
                    link.client.write(data)
        if not link.drops_responses:
            link.client.close()

    def _intercept_request(self, data: bytes, link: RelayedConnection) -> bytes:
        """Record a request, and return the bytes to forward. Drop requests without the relay's prefix."""
        if (request := _REQUEST_LINE.match(data)) is None:
            return data
        if f" {self._prefix}/".encode() not in request[1]:
            return b""
        if (key := _WEBSOCKET_KEY.search(data)) is None:
            self.requests.append(request[1].decode())
        else:
            link.is_websocket = True
            self.handshakes += 1
            if self.handshake_response is not None:
                link.drop()
                accept = b64encode(sha1(key[1] + _ACCEPT_SUFFIX, usedforsecurity=False).digest())
                link.client.write(self.handshake_response.replace(b"{accept}", accept))
        return data.replace(self._prefix.encode(), b"", 1)
