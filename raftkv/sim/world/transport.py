"""A minimal HTTP/1.1 client transport for simulated clients and nodes.

It replaces aiohttp's client, which needs real sockets, and supports only the HTTP features that nodes and the
simulated proxy use. All layers above it are the real client code.
"""

import asyncio
import ssl
from collections.abc import AsyncGenerator, Mapping
from urllib.parse import urlsplit

from raftkv.client.http.transport import (
    CLOSED_MESSAGE,
    MAX_IDLE_S,
    TRUNCATED_MESSAGE,
    ConnectionClosed,
    NoResponse,
    SendProgress,
    StreamingResponse,
    build_request_target,
    translate_connect_error,
)
from raftkv.client.requests import Request

_CHUNK_BYTES = 64 << 10
_CRLF_BYTES = len(b"\r\n")


class _HttpConnection(asyncio.StreamReader):
    """A connection: responses are read from this reader, and requests are written to its ``transport``."""

    transport: asyncio.WriteTransport
    # When the connection entered the idle pool, or None while it is in use.
    idle_since_s: float | None = None

    def feed_eof(self) -> None:
        super().feed_eof()
        # The server has closed a pooled connection, and no request is there to close this end.
        if self.idle_since_s is not None:
            self.transport.abort()


class SimHttpTransport:
    """Implements the client's ``Transport`` on the running event loop, with a keep-alive connection pool."""

    def __init__(self, max_idle_s: float = MAX_IDLE_S) -> None:
        self._max_idle_s = max_idle_s
        self._open_connections: list[_HttpConnection] = []
        self._idle_by_endpoint: dict[str, list[_HttpConnection]] = {}

    async def send(
        self, request: Request, endpoint: str, tls: ssl.SSLContext | None, progress: SendProgress
    ) -> StreamingResponse:
        """Send ``request``, and return once the response headers have arrived. ``tls`` is ignored.

        ``progress`` is updated, so that after a failure the caller knows whether the request may have been
        sent.
        """
        # A pooled connection may turn out to be closed, so only requests that are safe to retry use the pool.
        pooled_connection = self._pop_idle_connection(endpoint) if request.repeatable else None
        connection = pooled_connection or await self._connect(endpoint)
        progress.is_connected = True
        progress.is_reused = pooled_connection is not None
        try:
            connection.transport.write(_encode_request(request, endpoint))
            status, headers, keep_alive = await _read_response_head(connection)
        except BaseException:
            connection.transport.abort()
            raise
        is_body_complete = False
        is_closed = False

        async def iter_body() -> AsyncGenerator[bytes]:
            nonlocal is_body_complete
            if request.method != "HEAD":
                async for chunk in _read_response_body(connection, status, headers):
                    yield chunk
            is_body_complete = True

        def close() -> None:
            nonlocal is_closed
            if is_closed:
                return
            is_closed = True
            if is_body_complete and keep_alive and request.repeatable and not connection.at_eof():
                connection.idle_since_s = asyncio.get_running_loop().time()
                self._idle_by_endpoint.setdefault(endpoint, []).append(connection)
            else:
                connection.transport.abort()

        return StreamingResponse(status, headers, iter_body(), close)

    async def close(self) -> None:
        for connection in self._open_connections:
            connection.transport.abort()

    def _pop_idle_connection(self, endpoint: str) -> _HttpConnection | None:
        """Take a usable connection from the pool, closing any expired connections along the way."""
        min_idle_since_s = asyncio.get_running_loop().time() - self._max_idle_s
        while pool := self._idle_by_endpoint.get(endpoint):
            connection = pool.pop()
            idle_since_s = connection.idle_since_s
            connection.idle_since_s = None
            if (
                idle_since_s is not None
                and idle_since_s > min_idle_since_s
                and not connection.transport.is_closing()
            ):
                return connection
            connection.transport.abort()
        return None

    async def _connect(self, endpoint: str) -> _HttpConnection:
        url = urlsplit(endpoint)
        connection = _HttpConnection()
        try:
            connection.transport, _ = await asyncio.get_running_loop().create_connection(
                lambda: asyncio.StreamReaderProtocol(connection), str(url.hostname), url.port or 80
            )
        except OSError as error:
            raise translate_connect_error(error) from error
        self._open_connections = [
            conn for conn in (*self._open_connections, connection) if not conn.transport.is_closing()
        ]
        return connection


def _encode_request(request: Request, endpoint: str) -> bytes:
    body = request.body or b""
    headers = {"Host": urlsplit(endpoint).netloc, **request.headers, "Content-Length": str(len(body))}
    if not request.repeatable:
        headers["Connection"] = "close"
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"{request.method} {build_request_target(request)} HTTP/1.1\r\n{lines}\r\n".encode() + body


async def _read_response_head(connection: _HttpConnection) -> tuple[int, Mapping[str, str], bool]:
    """Read a response head, and return the status, the headers and whether the connection stays open."""
    try:
        head = await connection.readuntil(b"\r\n\r\n")
    except asyncio.IncompleteReadError:
        raise ConnectionClosed(CLOSED_MESSAGE) from None
    status_line, *lines = head.decode().rstrip().split("\r\n")
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    return int(status_line.split()[1]), headers, headers.get("connection") != "close"


async def _read_response_body(
    connection: _HttpConnection, status: int, headers: Mapping[str, str]
) -> AsyncGenerator[bytes]:
    if status in (204, 304):
        return
    try:
        if headers.get("transfer-encoding") == "chunked":
            while size_bytes := int(await connection.readuntil(b"\r\n"), 16):
                yield (await connection.readexactly(size_bytes + _CRLF_BYTES))[:-_CRLF_BYTES]
            await connection.readexactly(_CRLF_BYTES)
        elif "content-length" in headers:
            # Like aiohttp, pass on the data as it arrives.
            remaining_bytes = int(headers["content-length"])
            while remaining_bytes:
                chunk = await connection.read(remaining_bytes)
                if not chunk:
                    raise NoResponse(TRUNCATED_MESSAGE)
                remaining_bytes -= len(chunk)
                yield chunk
        else:
            while chunk := await connection.read(_CHUNK_BYTES):
                yield chunk
    except asyncio.IncompleteReadError:
        raise NoResponse(TRUNCATED_MESSAGE) from None
