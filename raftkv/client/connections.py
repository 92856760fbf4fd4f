"""HTTP/1.1 connections to nodes, with the standard library: aiohttp takes longer to import than a complete
``raftkv get``. Idle connections are reused.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import closing
from functools import partial
from typing import NamedTuple
from urllib.parse import quote, urlencode, urlsplit
from weakref import WeakSet

from raftkv.client.credentials import HEADER as CREDENTIALS
from raftkv.client.forks import disconnect, notify_after_fork
from raftkv.client.requests import Request
from raftkv.client.tls import Tls, TlsSettings, why_no_tls
from raftkv.errors import BadRequest, Overloaded

_NO_REPLY_IN_TIME = "no response in time"
_CLOSED = "the connection was closed without a response"
_CUT_SHORT = "the connection was closed in the middle of the response"
_NOT_HTTP = "the response is not HTTP"
_REJECTED_CERTIFICATE = frozenset(
    {
        "TLSV1_ALERT_UNKNOWN_CA",
        "SSLV3_ALERT_BAD_CERTIFICATE",
        "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE",
        "SSLV3_ALERT_CERTIFICATE_EXPIRED",
        "SSLV3_ALERT_CERTIFICATE_UNKNOWN",
    }
)
_REQUIRED_CERTIFICATE = "TLSV13_ALERT_CERTIFICATE_REQUIRED"  # which only peer ports send
_PIECE_BYTES = 64 << 10
_MAX_IDLE_S = 15.0  # nodes close idle connections later than that


class NotSent(Exception):
    """The node was not reached, so it certainly didn't execute the request. The message is the reason."""


class Absent(NotSent):
    """The endpoint is wrong: nothing listens there, the host name is unknown, or it isn't an HTTPS server."""


class NoReply(Exception):
    """The node may have executed the request, but sent no complete response. The message is the reason."""


class Closed(NoReply):
    """The connection was closed without a response."""


def not_connected(error: OSError) -> NotSent:
    """Why a connection could not be made."""
    if isinstance(error, socket.gaierror) and error.errno == socket.EAI_NONAME:
        return Absent("unknown host name")
    if isinstance(error, ssl.SSLError):
        if error.reason == "WRONG_VERSION_NUMBER":
            return Absent("this node doesn't use TLS: write http:// instead of https://")
        return Absent(why_no_tls(error))
    # NB: if a name has several addresses, asyncio joins their errors into one text.
    refused, others = f"[Errno {errno.ECONNREFUSED}]", "[Errno"
    if 0 < str(error).count(refused) == str(error).count(others):
        return Absent("connection refused")
    return NotSent((error.strerror or str(error)).lower())


def too_many_connections() -> Overloaded:
    return Overloaded(
        "this node has as many connections to other groups as its limit of open files allows: ask a node of "
        "the key's own group, or raise the limit (ulimit -n)",
        retry_after_ms=1000,
    )


class Response(NamedTuple):
    """Close it. ``headers`` have lower-case names. ``pieces``: the body as it arrives; raises ``NoReply``."""

    status: int
    headers: Mapping[str, str]
    pieces: AsyncGenerator[bytes]
    close: Callable[[], None]

    async def read(self) -> bytes:
        """The rest of the body. Raises ``NoReply``."""
        return b"".join([piece async for piece in self.pieces])


class _Connection(asyncio.StreamReader):
    """Responses are read from it, and requests are written to its ``transport``."""

    transport: asyncio.WriteTransport
    idle_since_s = 0.0  # 0: in use
    tls_error: ssl.SSLError | None = None  # that ended it

    def feed_eof(self) -> None:
        super().feed_eof()
        if self.idle_since_s:
            self.transport.abort()

    def set_exception(self, exc: Exception) -> None:
        if isinstance(exc, ssl.SSLError):
            self.tls_error = exc
        self.feed_eof()  # what came before the connection broke can still be read


class _Protocol(asyncio.StreamReaderProtocol):
    def __init__(self, connection: _Connection, on_lost: Callable[[], None]) -> None:
        super().__init__(connection)
        self._on_lost = on_lost

    def connection_lost(self, exc: Exception | None) -> None:
        self._on_lost()
        super().connection_lost(exc)


class Connections:
    """For one event loop: ``loop``, None once they are abandoned."""

    def __init__(self, tls: TlsSettings | None = None, *, limit: int = 0) -> None:
        """``tls``: None: as in the environment. ``limit``: of open connections, for a node that must keep
        file descriptors free; requests beyond it wait, then raise ``Overloaded``. 0: none.
        """
        self._limit = limit
        self._tls = Tls(tls or TlsSettings.of())
        self.loop: asyncio.AbstractEventLoop | None = asyncio.get_running_loop()
        self._all: WeakSet[_Connection] = WeakSet()
        self._open: WeakSet[_Connection] = WeakSet()  # or being opened
        self._waiting: deque[asyncio.Future[None]] = deque()  # for room below the limit
        self._idle: dict[str, list[_Connection]] = {}  # by endpoint
        notify_after_fork(self)

    async def exchange(
        self, request: Request, endpoint: str, timeout_s: float
    ) -> tuple[int, Mapping[str, str], bytes]:
        """Status, headers and body of the response. Raises ``NotSent`` or ``NoReply``."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        with closing(await self.open(request, endpoint, head_s=timeout_s)) as response:
            try:
                async with asyncio.timeout_at(deadline):
                    return response.status, response.headers, await response.read()
            except TimeoutError:
                raise NoReply(_NO_REPLY_IN_TIME) from None

    async def open(
        self, request: Request, endpoint: str, *, head_s: float, stall_s: float | None = None
    ) -> Response:
        """The response, as soon as its head arrives, within ``head_s``. Then each piece of the body may take
        ``stall_s``. Raises ``NotSent`` or ``NoReply``.
        """
        deadline = asyncio.get_running_loop().time() + head_s
        # NB: the node may close an idle connection at any time, so only repeatable requests use one.
        was_sent = False
        while request.repeatable and (idle := self._take_idle(endpoint)) is not None:
            try:
                return await self._send(request, endpoint, idle, deadline, stall_s)
            except Closed:
                was_sent = True
        try:
            connection = await self._connect(endpoint, deadline)
            return await self._send(request, endpoint, connection, deadline, stall_s)
        except (NotSent, Overloaded) as error:
            if was_sent and request.method not in ("GET", "HEAD"):  # the node may have applied it, and died
                raise Closed(_CLOSED) from error
            raise

    def _take_idle(self, endpoint: str) -> _Connection | None:
        while idle := self._idle.get(endpoint):
            found = idle.pop()
            is_fresh = asyncio.get_running_loop().time() - found.idle_since_s < _MAX_IDLE_S
            if is_fresh and not found.transport.is_closing():
                found.idle_since_s = 0.0
                return found
            found.transport.abort()
        return None

    async def _connect(self, endpoint: str, deadline: float) -> _Connection:
        parts, loop = urlsplit(endpoint), asyncio.get_running_loop()
        tls = self._tls.context() if parts.scheme == "https" else None
        await self._make_room(deadline)
        connection = _Connection(limit=_PIECE_BYTES, loop=loop)
        protocol = _Protocol(connection, partial(self._forget, connection))
        self._open.add(connection)
        try:
            async with asyncio.timeout_at(deadline):
                connection.transport, _ = await loop.create_connection(
                    lambda: protocol, str(parts.hostname), parts.port or (443 if tls else 80), ssl=tls
                )
        except TimeoutError:
            raise NotSent("no connection in time") from None
        except OSError as error:
            raise not_connected(error) from error
        finally:
            if not hasattr(connection, "transport"):
                self._forget(connection)
        self._all.add(connection)
        return connection

    async def _make_room(self, deadline: float) -> None:
        """For one more connection: close an idle one, or wait for one. Raises ``Overloaded``."""
        while self._limit and len(self._open) >= self._limit:
            if idle := next(filter(None, self._idle.values()), None):
                self._open.discard(oldest := idle.pop(0))
                oldest.transport.abort()
                continue
            self._waiting.append(room := asyncio.get_running_loop().create_future())
            try:
                async with asyncio.timeout_at(deadline):
                    await room
            except (TimeoutError, asyncio.CancelledError) as error:
                if not room.cancelled():  # the offer came at the same moment
                    self._offer_room()
                if isinstance(error, TimeoutError):
                    raise too_many_connections() from None
                raise

    def _forget(self, connection: _Connection) -> None:
        self._open.discard(connection)
        self._offer_room()

    def _offer_room(self) -> None:
        while self._waiting:
            if not (room := self._waiting.popleft()).done():
                room.set_result(None)
                return

    async def _send(
        self, request: Request, endpoint: str, connection: _Connection, deadline: float, stall_s: float | None
    ) -> Response:
        transport = connection.transport
        try:
            # NB: there is no waiting until all is sent: a node that rejects a large body responds before.
            transport.write(_request_head(request, endpoint) + (request.body or b""))
            async with asyncio.timeout_at(deadline):
                status, headers, is_kept = await _response_head(connection)
        except BaseException as error:
            transport.abort()
            # With TLS 1.3, a client learns only after its handshake that its certificate is rejected.
            refused = connection.tls_error if isinstance(error, Closed) else None
            if refused is not None and refused.reason == _REQUIRED_CERTIFICATE:
                raise Absent("this port is for other nodes: use the one for clients") from None
            if refused is not None and refused.reason in _REJECTED_CERTIFICATE:
                raise NotSent(f"the node rejects this client's certificate: {why_no_tls(refused)}") from None
            if isinstance(error, TimeoutError):
                raise NoReply(_NO_REPLY_IN_TIME) from None
            raise
        is_complete = False

        async def pieces() -> AsyncGenerator[bytes]:
            nonlocal is_complete
            if request.method != "HEAD":
                async for piece in _body(connection, status, headers, stall_s):
                    yield piece
            is_complete = True

        def close() -> None:
            nonlocal is_complete
            is_usable = is_kept and not connection.at_eof() and not transport.get_write_buffer_size()
            if is_complete and is_usable and request.repeatable:
                is_complete = False
                connection.idle_since_s = asyncio.get_running_loop().time()
                self._idle.setdefault(endpoint, []).append(connection)
                self._offer_room()
            else:
                transport.abort()

        return Response(status, headers, pieces(), close)

    async def close(self) -> None:
        for connection in list(self._all):
            connection.transport.abort()
        await asyncio.sleep(0)  # let the event loop close them

    def abandon(self) -> None:
        """Forget all connections: their event loop has ended."""
        self.loop = None
        self._idle.clear()

    def after_fork(self) -> None:
        still_open = (each.transport for each in self._all if not each.transport.is_closing())
        disconnect(transport.get_extra_info("socket").fileno() for transport in still_open)
        self.abandon()


def _target(request: Request) -> str:
    """Path and query, percent-encoded."""
    if not request.query:
        return request.path
    return f"{request.path}?{urlencode(request.query, quote_via=quote, safe='')}"


def _request_head(request: Request, endpoint: str) -> bytes:
    fields = {"Host": urlsplit(endpoint).netloc, **request.headers}
    if not request.repeatable:
        fields["Connection"] = "close"
    if request.body is not None or request.method != "GET":
        fields["Content-Length"] = str(len(request.body or b""))
    for name, value in fields.items():
        if not value.isprintable():
            shown = "" if name == CREDENTIALS else f": {value!r}"
            raise BadRequest(f"the header {name} must not contain control characters{shown}")
    lines = (f"{name}: {value}\r\n" for name, value in fields.items())
    return f"{request.method} {_target(request)} HTTP/1.1\r\n{''.join(lines)}\r\n".encode()


async def _response_head(reader: asyncio.StreamReader) -> tuple[int, Mapping[str, str], bool]:
    """Status and headers of the final response (RFC 9112 section 4), and whether the connection is kept."""
    status = 100
    while status < 200:
        try:
            head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
        except asyncio.IncompleteReadError as error:
            raise (NoReply(_NOT_HTTP) if error.partial else Closed(_CLOSED)) from None
        except asyncio.LimitOverrunError:
            raise NoReply(_NOT_HTTP) from None
        first, *lines = head.rstrip().split("\r\n")
        version, _, rest = first.partition(" ")
        if not version.startswith("HTTP/1.") or not rest[:3].isdecimal():
            raise NoReply(_NOT_HTTP)
        status = int(rest[:3])
    pairs = (line.partition(":") for line in lines)
    headers = {name.lower(): value.strip() for name, _, value in pairs}
    return status, headers, version == "HTTP/1.1" and headers.get("connection", "").lower() != "close"


async def _body(
    reader: asyncio.StreamReader, status: int, headers: Mapping[str, str], stall_s: float | None
) -> AsyncGenerator[bytes]:
    """The body, piece by piece (RFC 9112 section 6). Raises ``NoReply``."""
    if status in (204, 304):
        return
    try:
        if headers.get("transfer-encoding", "").lower() == "chunked":
            while left := int((await _timed(reader.readline(), stall_s)).partition(b";")[0], 16):
                async for piece in _pieces(reader, left, stall_s):
                    yield piece
                await reader.readline()
            while (await _timed(reader.readline(), stall_s)).strip():
                pass  # trailer fields; the next response begins after an empty line
        elif (length := headers.get("content-length")) is not None:
            async for piece in _pieces(reader, int(length), stall_s):
                yield piece
        else:
            while piece := await _timed(reader.read(_PIECE_BYTES), stall_s):
                yield piece
    except ValueError:  # the size of a chunk that isn't there
        raise NoReply(_CUT_SHORT) from None


async def _pieces(
    reader: asyncio.StreamReader, left_bytes: int, stall_s: float | None
) -> AsyncGenerator[bytes]:
    while left_bytes:
        piece = await _timed(reader.read(min(left_bytes, _PIECE_BYTES)), stall_s)
        if not piece:
            raise NoReply(_CUT_SHORT)
        left_bytes -= len(piece)
        yield piece


async def _timed(reading: Awaitable[bytes], stall_s: float | None) -> bytes:
    try:
        async with asyncio.timeout(stall_s):
            return await reading
    except TimeoutError:
        raise NoReply(f"the node has sent nothing for {stall_s:g} s") from None
