"""A client's connection: a plain asyncio protocol in front of aiohttp's (decision 13).

aiohttp parses all requests and writes their responses. This protocol passes everything on to it, and adds
what aiohttp has no option for:

- A connection that begins like HTTP/2 is handed over to gRPC.
- Idle connections can be closed, and unread responses are counted (``connection_limits.py``).
- A client that closes its side of the connection still gets its responses.
- The headers of a request are limited in total size and in time.
- Only a limited number of bytes is read ahead of the current request.
- Invalid HTTP is answered with a problem document, as all other errors are.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from http import HTTPStatus
from typing import Any, cast

from aiohttp import HttpVersion11, StreamReader, web

from raftkv.api.http.connection_limits import Clients
from raftkv.base.logs import get_logger
from raftkv.database.auth.usage import Usage
from raftkv.errors import BadRequest, RaftkvError, RequestTimeout, UriTooLong

logger = get_logger(__name__)

MAX_HEADER_BYTES = 16_384
MAX_HEAD_BYTES = 131_072  # of all headers
MAX_LINE_BYTES = 32_768  # a key of 8 KiB may take 24 KiB percent-encoded

_HTTP_2 = b"PRI * HTTP/2.0"  # how its connections begin
_MAX_AHEAD_BYTES = 32_768  # of pipelined requests. When more have arrived, nothing is read until their turn
_LINGER_S = 10.0  # how long to read a body that isn't wanted: closed at once, the client would see a reset
_NEVER_S = 1e8
_RETRY_S = 1.0  # after an idle connection could not be closed
# Of the event loop. A complete request needs at most four to get from the kernel to its handler.
_PASSES = 8

Handler = Callable[[web.BaseRequest, "Connection"], Awaitable[web.StreamResponse]]
"""Sends the response, and returns it."""

Http2 = Callable[[str], Awaitable[asyncio.Protocol | None]]
"""Returns the protocol for a client that speaks HTTP/2, given its address. None: there is none."""

_current: ContextVar[Connection] = ContextVar("connection")  # in the tasks that aiohttp creates for it


def http_server(handler: Handler) -> web.Server:
    """The factory of aiohttp's protocols, for all connections of a node."""
    return web.Server(
        lambda http: _current.get().serve(http, handler),
        logger=_ErrorReports(logging.getLogger("aiohttp.server")),
        access_log=None,
        auto_decompress=False,  # values are stored as they were sent
        keepalive_timeout=_NEVER_S,  # ``Connection`` closes idle connections
        lingering_time=_LINGER_S,
        max_line_size=MAX_LINE_BYTES,
        max_field_size=MAX_HEADER_BYTES,
    )


class Connection(asyncio.Protocol):
    """A ``connection_limits.ClientConnection``. It has at most one request at a time."""

    def __init__(self, server: web.Server, clients: Clients, http2: Http2 | None) -> None:
        self.transport: asyncio.Transport | None = None  # None once it is lost
        self.client = ""  # its address
        self.handling: asyncio.Task[Any] | None = None  # the request that has no response yet
        self.when_lost: set[asyncio.Task[Any]] = set()  # to cancel, since they only work for this client
        self.usage: Usage | None = None  # of its user, who has limits
        self.has_ended = False  # no more requests will come
        self.has_sent_nothing = True
        self.is_watcher = False
        self.is_websocket = False
        self.lacks_certificate = False  # although this node requires one
        self.queued_bytes = 0
        self.unread_bytes = 0
        self._server = server
        self._clients = clients
        self._http2 = http2
        self._loop = asyncio.get_running_loop()
        self._protocol: asyncio.Protocol | None = None  # aiohttp's, once the first bytes have shown HTTP/1
        self._first_bytes = b""
        self._switching: asyncio.Task[None] | None = None  # to HTTP/2
        self._requests = 0  # that have begun
        self._body: StreamReader | None = None  # of the last one
        self._head_bytes = 0  # that have arrived of the next one
        self._ahead_bytes = 0  # that have arrived behind requests in progress
        self._has_paused = False  # because of these
        self._answered_s: float | None = self._loop.time()  # None: a request is in progress
        self._is_leaving = False  # it is closed in a moment, unless a request begins
        self._idle_timer: asyncio.TimerHandle | None = None
        self._writable = asyncio.Event()
        self._writable.set()

    # -- events of the transport ---------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.client = address_of(transport)
        if (own := transport.get_extra_info("socket")) is not None:
            with suppress(OSError):  # the client is gone already, or it is a Unix socket
                own.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # also for gRPC
                own.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._clients.opened(self, transport)
        self._idle_timer = self._loop.call_later(self._clients.keep_alive_s, self._check_idle)

    def data_received(self, data: bytes) -> None:
        if self._protocol is None:
            self._choose_protocol(data)
            return
        is_for_next_request = not (self._is_within_body or self.is_websocket)
        self._protocol.data_received(data)
        if is_for_next_request and self._answered_s is None:
            self._count_ahead(len(data))
        elif is_for_next_request:
            self._count_head(len(data))

    def eof_received(self) -> bool:
        """The client sends nothing more, but may still read (as ``nc`` does): answer its requests first.
        Requests that may wait for long are cancelled, since a dead client looks the same.
        """
        if self._protocol is None or self._is_within_body:
            return False
        self.has_ended = True
        self._clients.clean_up_soon(self._after_end)
        return True

    def _after_end(self) -> None:
        for task in self.when_lost:
            task.cancel()
        if self._answered_s is not None:
            self._unless_a_request_begins(self.close)

    def pause_writing(self) -> None:
        self._writable.clear()
        self.count_unread()
        if self._protocol is not None:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._writable.set()
        self._clients.note_progress(self)
        self._clients.count(self, self.queued_bytes)
        if self._protocol is not None:
            self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        protocol = self._protocol
        self._detach()
        if self.usage is not None:
            self.usage.disconnected(self)
        if protocol is not None:
            self._clients.clean_up_soon(partial(self._after_loss, protocol, exc))

    def _after_loss(self, protocol: asyncio.Protocol, error: Exception | None) -> None:
        protocol.connection_lost(error)
        for task in self.when_lost:
            task.cancel()

    def _detach(self) -> None:
        self.transport = self._protocol = self._body = None
        self._writable.set()
        self._clients.closed(self)
        if self._idle_timer is not None:
            self._idle_timer.cancel()

    # -- HTTP/1 or HTTP/2 ----------------------------------------------------------------------------------

    def _choose_protocol(self, data: bytes) -> None:
        self._first_bytes += data
        if self.transport is None or self._switching is not None or _HTTP_2.startswith(self._first_bytes):
            return
        self.has_sent_nothing = False
        if self._http2 is not None and self._first_bytes.startswith(_HTTP_2):
            self.transport.pause_reading()
            self._switching = self._loop.create_task(self._switch(self._http2))
        else:
            self._begin_http_1(self.transport)

    def _begin_http_1(self, transport: asyncio.Transport) -> None:
        self._protocol, context = self._server(), copy_context()
        context.run(_current.set, self)
        context.run(self._protocol.connection_made, transport)
        data, self._first_bytes = self._first_bytes, b""
        self.data_received(data)

    async def _switch(self, http2: Http2) -> None:
        protocol, transport = await http2(self.client), self.transport
        if transport is None or transport.is_closing():
            return
        transport.resume_reading()
        if protocol is None:
            self._begin_http_1(transport)  # which rejects it
            return
        self._detach()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        protocol.data_received(self._first_bytes)

    # -- requests ------------------------------------------------------------------------------------------

    async def serve(self, http: web.BaseRequest, handler: Handler) -> web.StreamResponse:
        """Have ``handler`` answer a request that aiohttp has parsed."""
        self._requests += 1
        self._body, self._head_bytes, self._answered_s = http.content, 0, None
        try:
            transport = self.open_transport()  # else its client may have been told that it wasn't executed
            if self.has_ended and self._is_within_body:
                raise ConnectionResetError("the request is incomplete")
            if (invalid := _missed_by_parser(http)) is not None:
                self.close(invalid)
                return web.Response()  # it isn't sent
            if self._is_leaving:
                self._is_leaving = False
                self._clients.opened(self, transport)
            if self._is_within_body:
                self._read_on()
            return await handler(http, self)
        except ConnectionError as error:
            error.__traceback__ = None  # aiohttp keeps the error, so the request would stay in a cycle
            self.close()
            return web.Response()  # aiohttp needs one, and notices that it can't be sent
        finally:
            self._answered_s = self._loop.time()
            if self.has_ended:
                self._unless_a_request_begins(self.close)
            elif self._has_paused:
                self._unless_a_request_begins(self._read_on)

    def _count_head(self, size_bytes: int) -> None:
        before, self._head_bytes = self._head_bytes, self._head_bytes + size_bytes
        if before <= MAX_HEAD_BYTES < self._head_bytes:
            error = BadRequest(f"the headers are too long: at most {MAX_HEAD_BYTES} bytes in all")
            self._unless_a_request_begins(lambda: self.close(error))

    def _count_ahead(self, size_bytes: int) -> None:
        """While a request waits, aiohttp would collect megabytes of the next one's headers, and its release
        3.13 any number of requests.
        """
        self._ahead_bytes += size_bytes
        if self._ahead_bytes > _MAX_AHEAD_BYTES and self.transport and self.transport.is_reading():
            self._has_paused = True
            self.transport.pause_reading()

    def _read_on(self) -> None:
        """All requests that were read ahead have begun."""
        if self._has_paused and self.transport is not None:
            self.transport.resume_reading()
        self._ahead_bytes, self._has_paused = 0, False

    @property
    def _is_within_body(self) -> bool:
        """Whether the body of the last request is still arriving."""
        return self._body is not None and not self._body.is_eof()

    def _unless_a_request_begins(self, action: Callable[[], None]) -> None:
        """Call ``action`` in a moment, unless a request has arrived completely. Only aiohttp's parser knows
        that, so this waits until aiohttp would have called the handler.
        """
        requests = self._requests

        def look(passes_left: int) -> None:
            if self.transport is None or self._requests != requests:
                return
            if passes_left:
                self._loop.call_soon(look, passes_left - 1)
            else:
                action()

        look(_PASSES)

    # -- writing -------------------------------------------------------------------------------------------

    def open_transport(self) -> asyncio.Transport:
        """The transport. Raises ``ConnectionResetError`` if nothing can be sent any more."""
        if self.transport is None or self.transport.is_closing():
            raise ConnectionResetError("the client is gone")
        return self.transport

    async def until_writable(self) -> None:
        """Return when the client has read nearly all that was written, or is gone."""
        await self._writable.wait()

    def count_unread(self) -> None:
        """Count what the client hasn't read towards the byte budget. Watches count their events instead."""
        if self.transport is not None and not (self.is_watcher or self.transport.is_closing()):
            buffered_bytes = 0 if self._writable.is_set() else self.transport.get_write_buffer_size()
            self._clients.count(self, buffered_bytes + self.queued_bytes)

    # -- closing -------------------------------------------------------------------------------------------

    def close(self, error: RaftkvError | None = None) -> None:
        """Close it when everything is sent. ``error``: the response to a request that has no handler."""
        if self.transport is not None and not self.transport.is_closing():
            if error is not None:
                self.transport.write(self._clients.last_response(error))
            self.transport.close()

    @property
    def unused_since_s(self) -> float | None:
        """Since when it has had no request, by the event loop's clock; None: it has one. The rest of a body
        that isn't wanted, such as that of a request without credentials, doesn't count.
        """
        return self._answered_s

    def close_unused(self) -> bool:
        """Close it in a moment if it is still unused. Returns whether it was.

        A request that the kernel has already received is still answered, and keeps the connection open. One
        that is on its way is lost, and its client sees a reset: HTTP can't prevent that (RFC 9112, section
        9.5).
        """
        if self._answered_s is None or self.transport is None or self.transport.get_write_buffer_size():
            return False
        if not self._is_leaving:
            self._is_leaving = True
            self._unless_a_request_begins(self._leave)
        return True

    def _leave(self) -> None:
        if not self._head_bytes:
            self.close()
            return
        # NB: a complete request may have arrived just now, too late to have reached its handler.
        error = RequestTimeout("the request's headers did not arrive in time")
        self._unless_a_request_begins(lambda: self.close(error))

    def close_idle(self) -> bool:
        """As ``close_unused``, but not while a body arrives: its client may not have read the response."""
        return not self._is_within_body and self.close_unused()

    def _check_idle(self) -> None:
        """Close it if it has been idle for ``--keep-alive``."""
        now_s = self._loop.time()
        due_s = (now_s if self._answered_s is None else self._answered_s) + self._clients.keep_alive_s
        if due_s <= now_s:
            self.close_idle()
            due_s = now_s + _RETRY_S
        self._idle_timer = self._loop.call_at(due_s, self._check_idle)

    def drain(self) -> None:
        """Do nothing: the next response says that it is the last."""

    def cut_short(self) -> None:
        """Cancel the current request, and answer it now: the node is stopping."""
        if self.handling is not None:
            self.has_ended = True
            self.handling.cancel()


def address_of(transport: asyncio.BaseTransport | None) -> str:
    """The client's address, without the port; "" for a Unix socket, or if the client is gone."""
    peer = None if transport is None else transport.get_extra_info("peername")
    return str(peer[0]) if isinstance(peer, tuple) else ""


class _ErrorReports(logging.LoggerAdapter[logging.Logger]):
    """aiohttp's logger. aiohttp reports an invalid request here just before it would answer in plain text, so
    this answers first. Errors of clients aren't logged: anyone could fill the log with them.
    """

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        error = kwargs.get("exc_info")
        if getattr(error, "code", None) == HTTPStatus.BAD_REQUEST:
            _current.get().close(_invalid(getattr(error, "message", "")))
        elif level >= logging.WARNING and not isinstance(error, ConnectionError | web.RequestPayloadError):
            logger.error("Connection failed", error=repr(error or msg))


def _missed_by_parser(http: web.BaseRequest) -> RaftkvError | None:
    """The error for an invalid request that aiohttp 3.13 accepts. It would mistake the body of a WebSocket
    handshake for the next request.
    """
    headers = http.headers
    if "Host" not in headers and http.version >= HttpVersion11:
        return _invalid("the header Host is missing")
    if any(each.lower() == "websocket" for each in headers.getall("Upgrade", ())) and (
        "Transfer-Encoding" in headers or headers.get("Content-Length", "").strip("0")
    ):
        return _invalid("a request with Upgrade: websocket must not have a body")
    return None


def _invalid(reason: str) -> RaftkvError:
    """The error for a request that aiohttp can't parse."""
    if reason.startswith(f"Got more than {MAX_LINE_BYTES} bytes"):
        return UriTooLong(f"the path and query are too long: at most {MAX_LINE_BYTES} bytes")
    if reason.startswith(f"Got more than {MAX_HEADER_BYTES} bytes"):
        return BadRequest(f"a header is too long: at most {MAX_HEADER_BYTES} bytes")
    return BadRequest(f"this isn't a valid HTTP request: {' '.join(reason.split())[:200] or 'unreadable'}")
