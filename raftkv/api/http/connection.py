"""A client's connection: aiohttp's, with a fast path for simple requests.

aiohttp creates a task, a writer and a request object for each request. A simple GET or PUT (``fast_path.py``)
needs none of them. So ``_Parser`` stands between the connection and aiohttp's parser, and takes simple
requests out if the connection is idle. aiohttp handles all others. See docs/decisions.
"""

from __future__ import annotations

import asyncio
import select
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from aiohttp import web
from aiohttp.http_exceptions import BadHttpMessage
from aiohttp.streams import EMPTY_PAYLOAD

from raftkv.api.http.connection_limits import Clients
from raftkv.api.http.invalid import MAX_HEAD_BYTES, MAX_HEADER_BYTES, MAX_LINE_BYTES, error_of
from raftkv.api.http.response import Response, problem
from raftkv.database.auth.usage import Usage
from raftkv.errors import RequestTimeout
from raftkv.kv.store.fair_share import NO_USER

if TYPE_CHECKING:
    from raftkv.api.fast_path import FastPath

HEAD_END = b"\r\n\r\n"
_HTTP_2 = b"PRI * HTTP/2.0"  # how its connections begin
_POLL_S = 0.02
_LATE_S = 1.0  # until then, a request that arrived just before its connection was to be closed is read


class Connection(web.RequestHandler):
    """Also answers invalid requests with a problem document. When it is lost, the tasks that work only for
    this client are cancelled (``Request.while_connected``).
    """

    __slots__ = (
        "_answered_s",
        "_early",
        "_fast_path",
        "_held_bytes",
        "_holder",
        "_is_busy",
        "clients",
        "handling",
        "has_ended",
        "has_sent_nothing",
        "is_watcher",
        "lacks_certificate",
        "unread_bytes",
        "usage",
        "when_lost",
    )
    queued_bytes = 0

    def __init__(
        self,
        manager: web.Server,
        loop: asyncio.AbstractEventLoop,
        fast_path: FastPath,
        clients: Clients,
        **settings: Any,
    ) -> None:
        super().__init__(
            manager,
            loop=loop,
            max_line_size=MAX_LINE_BYTES,
            max_field_size=MAX_HEADER_BYTES,
            **settings,
        )
        self.when_lost: set[asyncio.Task[Any]] = set()
        self.clients = clients
        self.handling: asyncio.Task[Any] | None = None  # the request on the general path
        self.has_ended = False  # no more requests will come
        self.has_sent_nothing = True  # its client has never sent anything
        self.unread_bytes = 0
        self._held_bytes = 0
        self._holder = NO_USER  # of these bytes
        self._answered_s = float("inf")  # when the last request was, on the general path
        self.is_watcher = False
        self.lacks_certificate = False  # although this node requires one
        self.usage: Usage | None = None  # of its user, who has limits
        self._fast_path = fast_path
        self._is_busy = False  # with a simple request
        self._early = b""  # received meanwhile
        self._parser: Any = _Parser(self._parser, self)

    # -- fast path -----------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if self.has_sent_nothing:
            data, self._early = self._early + data, b""
            if _HTTP_2.startswith(data):
                self._early = data
                return
            if data.startswith(_HTTP_2) and self._switch_to_grpc(data):
                return
            self.has_sent_nothing = False
        if self._is_busy:
            # Pipelined: its response must not overtake the current one.
            self._early += data
            self._pause_transport_reading()
            return
        took_fast_path = self._parser.boundary.is_here and self.take(data)
        if not took_fast_path:
            super().data_received(data)  # aiohttp parses it

    def _switch_to_grpc(self, data: bytes) -> bool:
        server: Any = self._manager  # a ``server.RestServer``
        if not (loading := server.load_grpc()).done():
            self._early, self._is_busy = data, True
            self._pause_transport_reading()
            loading.add_done_callback(lambda _: self._take_early())
            return True
        transport, handler = self.transport, self._task_handler
        if transport is None or handler is None or (protocol := server.grpc(self.client)) is None:
            return False
        self.transport = None  # so that aiohttp leaves it open
        self.connection_lost(None)
        handler.cancel()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        protocol.data_received(data)
        return True

    def take(self, data: bytes, parsed: tuple[Any, Any] | None = None, *, is_whole: bool = True) -> bool:
        """Whether ``data`` is a simple request, which is being answered now. ``parsed``: its parsed form."""
        # NB: only while aiohttp is idle, and waits for the next request.
        if self._waiter is None or self._messages or self.writing_paused or self._close or self._force_close:
            return False
        if self.lacks_certificate:  # the general path rejects it
            return False
        self._is_busy = True
        if parsed is None:
            taken = self._fast_path.take_unparsed(self, data)
        else:
            taken = self._fast_path.take(self, *parsed, data if is_whole else None)
        self._is_busy = self._is_busy and taken  # NB: it may be answered already
        return taken

    def answer(self, response: Response) -> None:
        """Respond to the request that was taken."""
        self._is_busy = bool(self._early)
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        self._next_keepalive_close_time = self._loop.time() + self._keepalive_timeout
        response.send(transport, self._fast_path.common_lines)
        if not response.keep_alive:
            transport.close()  # after everything is sent
            return
        if self._early:
            self._loop.call_soon(self._take_early)  # NB: its errors must not reach the caller

    def _take_early(self) -> None:
        if self.transport is None:
            return
        self._is_busy, early, self._early = False, self._early, b""
        self._resume_transport_reading()
        self.data_received(early)

    @property
    def client(self) -> str:
        """Its address, without the port; "" for a Unix socket."""
        peer = None if self.transport is None else self.transport.get_extra_info("peername")
        return str(peer[0]) if isinstance(peer, tuple) else ""

    @property
    def common_lines(self) -> str:
        return self._fast_path.common_lines

    def resume_reading(self, resume_parser: bool = True) -> None:
        # A body's reader calls this with every piece, even if nothing is paused.
        if self._reading_paused:
            super().resume_reading(resume_parser)

    # -- idle ----------------------------------------------------------------------------------------------

    @property
    def idle_since_s(self) -> float | None:
        """Since when it has waited for a request, by the event loop's clock; None: it has one."""
        waiter = self._waiter
        if waiter is None or waiter.done() or self._is_busy or self._messages:
            return None
        return self._next_keepalive_close_time - self._keepalive_timeout

    def close_idle(self) -> bool:
        """Close it if it is still idle. Returns whether it was.

        A request that the kernel has already received is still answered. One that is on its way is lost, and
        its client sees a reset: HTTP can't prevent that (RFC 9112, section 9.5).
        """
        transport = self.transport
        if self.idle_since_s is None or transport is None or transport.get_write_buffer_size():
            return False
        if _has_arrived(transport):
            return False
        if self._parser.head_bytes:
            response = problem(RequestTimeout("the request's headers did not arrive in time"))
            response.force_close()
            response.send(transport, self.common_lines)
        self.force_close()
        return True

    @property
    def unused_since_s(self) -> float | None:
        """Like ``idle_since_s``, but also if it only receives the rest of a body that isn't wanted, such as
        that of a request without credentials.
        """
        if self._waiter is None and self.handling is None and self._parser.boundary.is_within_body:
            return self._answered_s
        return self.idle_since_s

    def close_unused(self) -> bool:
        """Close it if it is still unused. Returns whether it was."""
        transport = self.transport
        if self.idle_since_s is not None or self.unused_since_s is None or transport is None:
            return self.close_idle()
        if transport.get_write_buffer_size():
            return False
        self.force_close()
        return True

    def _process_keepalive(self) -> None:
        """The connection may have been idle for ``--keep-alive``: aiohttp's timer."""
        self._keepalive_handle = None
        if self._force_close or not self._keepalive:
            return
        now_s = self._loop.time()
        due_s = self._next_keepalive_close_time
        if now_s >= due_s:
            if self.close_idle():
                return
            due_s = now_s + _LATE_S
        self._keepalive_handle = self._loop.call_at(due_s, self._process_keepalive)

    def eof_received(self) -> bool:  # type: ignore[override]
        """The client sends nothing more, but may still read (as ``nc`` does): answer its request first.
        Requests that may wait for long are cancelled, since a dead client looks the same.
        """
        if self.idle_since_s is not None or self._parser.boundary.is_within_body:
            return False
        self.has_ended = True
        for task in self.when_lost:
            task.cancel()
        self._close_when_answered()
        return True

    def _close_when_answered(self) -> None:
        if self.transport is None:
            return
        if self.idle_since_s is None:
            self._loop.call_later(_POLL_S, self._close_when_answered)
        else:
            self.force_close()

    def drain(self) -> None:
        """Do nothing: the next response says that it is the last."""

    def cut_short(self) -> None:
        """Cancel the current request, and answer it now: the node is stopping."""
        if self.handling is not None:
            self.has_ended = True
            self.handling.cancel()

    # -- memory --------------------------------------------------------------------------------------------

    def hold(self, size_bytes: int, user: str = NO_USER) -> None:
        """Count ``size_bytes`` of the current request, which is ``user``'s. Raises as ``ByteBudget.hold``."""
        self.clients.budget.hold(user, size_bytes)
        self._holder = user
        self._held_bytes += size_bytes

    def begin(self) -> None:
        """The next request has arrived, perhaps without its body."""
        self._answered_s = float("inf")

    def release(self) -> None:
        """The current request is answered: stop counting its body."""
        self._answered_s = self._loop.time()
        if self._held_bytes:
            self.clients.budget.release(self._holder, self._held_bytes)
            self._held_bytes = 0

    def pause_writing(self) -> None:
        super().pause_writing()
        if not self.is_watcher and self.transport is not None:
            self.clients.count(self, self.transport.get_write_buffer_size())

    def resume_writing(self) -> None:
        super().resume_writing()
        self.clients.count(self, 0)

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        if self.usage is not None:
            self.usage.disconnected(self)
        for task in self.when_lost:
            task.cancel()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        response = problem(error_of(status, exc, message))
        # NB: not the connection's own force_close, which would drop the response.
        response.force_close()
        return response


def _has_arrived(transport: Any) -> bool:
    """Whether the kernel has data that the connection hasn't received yet."""
    if (socket := transport.get_extra_info("socket")) is None:  # a simulated connection
        return False
    poll = select.poll()
    poll.register(socket.fileno(), select.POLLIN)
    return bool(poll.poll(0))


class _Parser:
    """aiohttp's parser, which doesn't pass on simple requests."""

    def __init__(self, parser: Any, connection: Connection) -> None:
        self.head_bytes = 0  # of a request whose headers have not arrived in full
        self._parser = parser
        self._connection = connection
        self.boundary = RequestBoundary()

    def feed_data(self, data: bytes) -> tuple[Sequence[Any], bool, bytes]:
        boundary, connection = self.boundary, self._connection
        was_here = boundary.is_here
        was_within_body = boundary.is_within_body
        found: tuple[Sequence[Any], bool, bytes] = self._parser.feed_data(data)
        messages, is_upgraded, _ = found
        boundary.pass_over(data, messages)
        if messages:
            connection.begin()
        if messages or was_within_body:
            self.head_bytes = 0
        else:
            self.head_bytes += len(data)
            if self.head_bytes > MAX_HEAD_BYTES:
                raise BadHttpMessage(f"the headers are too long: at most {MAX_HEAD_BYTES} bytes in all")
        is_one = len(messages) == 1 and not is_upgraded
        if is_one and connection.take(data, messages[0], is_whole=was_here and boundary.is_here):
            self._parser.message_consumed()
            return (), False, b""
        return found

    def __getattr__(self, name: str) -> Any:
        return getattr(self._parser, name)


class RequestBoundary:
    """Whether the next byte begins a request.

    The worst possible error would be to treat a part of a body as a request (request smuggling). So messages
    are only counted from such a boundary on, and the parser must find a message complete exactly when all its
    bytes are counted (for CONNECT, it ignores the body). After headers that arrive in pieces, or two messages
    at once, the boundary stays unknown.
    """

    __slots__ = ("_last", "_left_bytes", "_payload")

    def __init__(self) -> None:
        self._left_bytes = 0  # of the current message; negative: unknown
        self._payload: Any = EMPTY_PAYLOAD
        self._last: Any = EMPTY_PAYLOAD  # that of the last message, even if the boundary is unknown

    @property
    def is_here(self) -> bool:
        return self._left_bytes == 0

    @property
    def is_within_body(self) -> bool:
        """Whether the last message's body is still arriving."""
        return not self._last.is_eof()

    def pass_over(self, data: bytes, messages: Sequence[Any]) -> None:
        """``data`` was received, and with it the headers of ``messages`` are complete."""
        left = self._left_bytes
        if messages:
            self._last = messages[-1][1]
        if messages and left == 0:
            message, self._payload = messages[0]
            left = data.find(HEAD_END) + len(HEAD_END) + (length_of(message.headers) or 0)
        left -= len(data)
        self._left_bytes = left if left >= 0 and self._payload.is_eof() == (left == 0) else -1


def length_of(headers: Mapping[str, str]) -> int | None:
    """The Content-Length, which the parser has already checked; None if there is none."""
    digits = headers.get("Content-Length")
    # NB: it may have any number of leading zeros, and int() rejects thousands of digits.
    return None if digits is None else int(digits.lstrip("0") or "0")
