"""HTTP/1.1 connections to nodes, with the standard library: aiohttp takes longer to import than a complete
``raftkv get``. Idle connections are reused.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import closing
from functools import partial
from typing import NamedTuple
from urllib.parse import urlsplit
from weakref import WeakSet

from raftkv.client.forks import disconnect, notify_after_fork
from raftkv.client.http.attempts import Attempt
from raftkv.client.http.http1 import (
    CLOSED,
    NO_REPLY_IN_TIME,
    PIECE_BYTES,
    Closed,
    NoReply,
    NotSent,
    TlsFailed,
    not_connected,
    request_head,
    response_body,
    response_head,
)
from raftkv.client.http.tls import CurrentContext, Tls, TlsSettings, why_no_tls
from raftkv.client.requests import Request
from raftkv.errors import Overloaded

_REJECTED_CERTIFICATE = frozenset(
    {
        "TLSV1_ALERT_UNKNOWN_CA",
        "TLSV1_ALERT_DECRYPT_ERROR",  # its CA has the name of one that the node trusts
        "SSLV3_ALERT_BAD_CERTIFICATE",
        "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE",
        "SSLV3_ALERT_CERTIFICATE_EXPIRED",
        "SSLV3_ALERT_CERTIFICATE_UNKNOWN",
    }
)
_REQUIRED_CERTIFICATE = "TLSV13_ALERT_CERTIFICATE_REQUIRED"  # which only peer ports send
_MAX_IDLE_S = 15.0  # nodes close idle connections later than that
_LOOK_S = 1.0  # for new certificates, while connections are reused


class _CertificateRejected(TlsFailed):
    """The node doesn't accept this client's."""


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
    context: ssl.SSLContext | None = None  # the current one when it was opened
    tls_error: ssl.SSLError | None = None  # that ended it

    def feed_eof(self) -> None:
        super().feed_eof()
        if self.idle_since_s:
            self.transport.abort()

    def set_exception(self, exc: Exception) -> None:
        if isinstance(exc, ssl.SSLError):
            self.tls_error = exc
        self.feed_eof()  # what came before the connection broke can still be read


class _Reader(NamedTuple):
    """An ``http1.Reader``. Each call may take ``stall_s``, then raises ``NoReply``."""

    connection: _Connection
    stall_s: float | None

    async def read(self, size_bytes: int) -> bytes:
        return await self._timed(self.connection.read(size_bytes))

    async def until(self, separator: bytes) -> bytes:
        try:
            return await self._timed(self.connection.readuntil(separator))
        except asyncio.IncompleteReadError as error:
            return error.partial
        except asyncio.LimitOverrunError as error:
            raise ValueError(str(error)) from None

    async def _timed(self, reading: Awaitable[bytes]) -> bytes:
        if self.stall_s is None:
            return await reading
        try:
            async with asyncio.timeout(self.stall_s):
                return await reading
        except TimeoutError:
            raise NoReply(f"the node has sent nothing for {self.stall_s:g} s") from None


class _Protocol(asyncio.StreamReaderProtocol):
    def __init__(self, connection: _Connection, on_lost: Callable[[], None]) -> None:
        super().__init__(connection)
        self._on_lost = on_lost

    def connection_lost(self, exc: Exception | None) -> None:
        self._on_lost()
        super().connection_lost(exc)


ConnectTls = Callable[[asyncio.Protocol, str, int, ssl.SSLContext], Awaitable[asyncio.Transport]]
"""Connects a protocol to a host and port. Raises ``OSError``."""


class Connections:
    """For one event loop: ``loop``, None once they are abandoned."""

    def __init__(
        self,
        tls: TlsSettings | CurrentContext | None = None,
        *,
        limit: int = 0,
        connect_tls: ConnectTls | None = None,
    ) -> None:
        """``tls``: None: as in the environment. ``limit``: of open connections, for a node that must keep
        file descriptors free; requests beyond it wait, then raise ``Overloaded``. 0: none. ``connect_tls``:
        instead of the event loop's TLS layer.
        """
        self._limit = limit
        self._connect_tls = connect_tls
        self._current_context = tls if callable(tls) else Tls(tls or TlsSettings.of()).context
        self._context: ssl.SSLContext | None = None
        self._accepted: ssl.SSLContext | None = None  # the last one with which a node has responded
        self._looked_s = 0.0
        self.loop: asyncio.AbstractEventLoop | None = asyncio.get_running_loop()
        self._all: WeakSet[_Connection] = WeakSet()
        self._open: WeakSet[_Connection] = WeakSet()  # or being opened
        self._waiting: deque[asyncio.Future[None]] = deque()  # for room below the limit
        self._idle: dict[str, list[_Connection]] = {}  # by endpoint
        notify_after_fork(self)

    async def exchange(
        self, request: Request, endpoint: str, timeout_s: float, attempt: Attempt | None = None
    ) -> tuple[int, Mapping[str, str], bytes]:
        """Status, headers and body of the response. ``attempt``: limits the time to connect, and is told of
        progress. Raises ``NotSent`` or ``NoReply``.
        """
        deadline, pieces = asyncio.get_running_loop().time() + timeout_s, []
        connect_s = None if attempt is None else attempt.connect_s
        with closing(await self.open(request, endpoint, head_s=timeout_s, connect_s=connect_s)) as response:
            try:
                async with asyncio.timeout_at(deadline):
                    async for piece in response.pieces:
                        pieces.append(piece)
                        if attempt is not None:
                            attempt.note_progress()
            except TimeoutError:
                raise NoReply(NO_REPLY_IN_TIME) from None
            return response.status, response.headers, b"".join(pieces)

    async def open(
        self,
        request: Request,
        endpoint: str,
        *,
        head_s: float,
        connect_s: float | None = None,
        stall_s: float | None = None,
    ) -> Response:
        """The response, as soon as its head arrives, within ``head_s``. Of that, connecting may take
        ``connect_s``. Then each piece of the body may take ``stall_s``. Raises ``NotSent`` or ``NoReply``.
        """
        now = asyncio.get_running_loop().time()
        deadline = now + head_s
        # NB: the node may close an idle connection at any time, so only repeatable requests use one.
        was_sent = False
        while request.repeatable and (idle := self._take_idle(endpoint)) is not None:
            try:
                return await self._send(request, endpoint, idle, deadline, stall_s)
            except Closed:
                was_sent = True
        try:
            connect_by = deadline if connect_s is None else now + connect_s
            return await self._send_on_new(request, endpoint, connect_by, deadline, stall_s)
        except (NotSent, Overloaded) as error:
            if was_sent and request.method not in ("GET", "HEAD"):  # the node may have applied it, and died
                raise Closed(CLOSED) from error
            raise

    async def _send_on_new(
        self, request: Request, endpoint: str, connect_by: float, deadline: float, stall_s: float | None
    ) -> Response:
        """If the node rejects a new certificate, the former one is tried: the node may lack the new CA yet,
        or its clock may be behind.
        """
        tls = self._look() if endpoint.startswith("https:") else None
        try:
            connection = await self._connect(endpoint, tls, connect_by)
            response = await self._send(request, endpoint, connection, deadline, stall_s)
        except _CertificateRejected:
            former = self._accepted
            if not (tls and former and former is not tls and _cas_of(former) <= _cas_of(tls)):
                raise  # NB: a CA that was removed must not be trusted again
            connection = await self._connect(endpoint, former, connect_by)
            return await self._send(request, endpoint, connection, deadline, stall_s)
        self._accepted = tls
        return response

    def _look(self) -> ssl.SSLContext:
        """The current context. Raises ``BadRequest`` if there is none."""
        self._context, self._looked_s = self._current_context(), asyncio.get_running_loop().time()
        return self._context

    def _take_idle(self, endpoint: str) -> _Connection | None:
        now_s = asyncio.get_running_loop().time()
        if self._context is not None and now_s - self._looked_s >= _LOOK_S:
            self._look()
        while idle := self._idle.get(endpoint):
            found = idle.pop()
            is_fresh = now_s - found.idle_since_s < _MAX_IDLE_S and found.context is self._context
            if is_fresh and not found.transport.is_closing():
                found.idle_since_s = 0.0
                return found
            found.transport.abort()
        return None

    async def _connect(self, endpoint: str, tls: ssl.SSLContext | None, deadline: float) -> _Connection:
        parts, loop = urlsplit(endpoint), asyncio.get_running_loop()
        await self._make_room(deadline)
        connection = _Connection(limit=PIECE_BYTES, loop=loop)
        connection.context = self._context
        protocol = _Protocol(connection, partial(self._forget, connection))
        self._open.add(connection)
        host, port = str(parts.hostname), parts.port or (443 if tls else 80)
        try:
            async with asyncio.timeout_at(deadline):
                if tls and self._connect_tls:
                    connection.transport = await self._connect_tls(protocol, host, port, tls)
                else:
                    connection.transport, _ = await loop.create_connection(
                        lambda: protocol, host, port, ssl=tls
                    )
        except ssl.SSLError as error:
            if error.reason == "WRONG_VERSION_NUMBER":
                raise TlsFailed("this node doesn't use TLS: write http:// instead of https://") from error
            raise TlsFailed(why_no_tls(error)) from error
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
            transport.write(request_head(request, endpoint) + (request.body or b""))
            async with asyncio.timeout_at(deadline):
                status, headers, is_kept = await response_head(_Reader(connection, None))
        except BaseException as error:
            transport.abort()
            # With TLS 1.3, a client learns only after its handshake that its certificate is rejected.
            refused = connection.tls_error if isinstance(error, Closed) else None
            if refused is not None and refused.reason == _REQUIRED_CERTIFICATE:
                raise TlsFailed("this port is for other nodes: use the one for clients") from None
            if refused is not None and refused.reason in _REJECTED_CERTIFICATE:
                raise _CertificateRejected(
                    f"the node rejects this client's certificate: {why_no_tls(refused)}"
                ) from None
            if isinstance(error, TimeoutError):
                raise NoReply(NO_REPLY_IN_TIME) from None
            raise
        is_complete = False

        async def pieces() -> AsyncGenerator[bytes]:
            nonlocal is_complete
            if request.method != "HEAD":
                async for piece in response_body(_Reader(connection, stall_s), status, headers):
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


def _cas_of(context: ssl.SSLContext) -> set[bytes]:
    return set(context.get_ca_certs(binary_form=True))
