"""The WebSockets of a blocking client. Each call takes a socket for itself, so no thread reads for another.

No thread opens them, either. An idle REST connection gets the handshake, and a later call finds the response.
Threads share the sockets without a lock, because a signal handler may make a call at any time.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from math import inf
from weakref import WeakSet, finalize

from raftkv.base.socket_messages import CallRequest
from raftkv.client.forks import register_fork_listener
from raftkv.client.http.limits import MAX_CALLS
from raftkv.client.http.pending_connections import CONNECT_TIMEOUT_S
from raftkv.client.http.sockets import InterruptibleSocket
from raftkv.client.http.transport import (
    CLOSED_MESSAGE,
    MAX_IDLE_S,
    IdleConnectionClosed,
    NoResponse,
    RequestNotSent,
)
from raftkv.client.http.websocket.dispatcher import OPEN_BACKOFF_S, TICK_S, HandshakeParams
from raftkv.client.http.websocket.protocol import WebSocketProtocol
from raftkv.client.requests import BufferedResponse, Request
from raftkv.client.runtime.threads import current_waiter

# These limits are for each endpoint. Each call of a full lane needs a socket: REST takes several times the
# CPU time, so the client would be slowest when it has a backlog.
MAX_SOCKETS = MAX_CALLS
_MAX_OPENING = 8

# A server that keeps sending without being asked must not hold up a call.
_MAX_IDLE_READS = 16

# A socket that has had an answer within this time isn't checked: it could just as well break during the call.
_RECENTLY_USED_S = 0.0005


class _SocketFreeList:
    """The sockets that carry no call. Once ``is_retired``, they are closed instead of kept."""

    def __init__(self) -> None:
        self.idle: list[_BlockingWebSocket] = []
        self.opening: list[_BlockingWebSocket] = []
        self.is_retired = False

    def put(self, socket: _BlockingWebSocket) -> None:
        (self.idle if socket.websocket.max_calls else self.opening).append(socket)

        # NB: This check comes last, because another thread may be retiring the sockets.
        if self.is_retired:
            self.abort_all()

    def abort_all(self) -> None:
        for sockets in (self.idle, self.opening):
            with suppress(IndexError):
                while True:
                    sockets.pop().abort()


class _BlockingWebSocket:
    """A socket, and the ``socket_calls.WebSocketCall`` that it carries."""

    was_sent = True

    def __init__(
        self, connection: InterruptibleSocket, handshake: HandshakeParams, unused: _SocketFreeList
    ) -> None:
        self.websocket = WebSocketProtocol(handshake)
        self.last_used_s = time.monotonic()
        self.result: BufferedResponse | RequestNotSent | NoResponse | None = None
        self._connection = connection
        self._free_list = unused
        self._call_number = 0
        connection.send(self.websocket.data_to_send())

    def is_usable(self) -> bool:
        """Reads what has arrived while the socket was idle. Returns whether it can carry a call."""
        if self._call_number and time.monotonic() - self.last_used_s < _RECENTLY_USED_S:
            return True
        for _ in range(_MAX_IDLE_READS):
            if self.websocket.is_closed or not self._read(0.0):
                return not self.websocket.is_closed and time.monotonic() - self.last_used_s < MAX_IDLE_S
        self.websocket.is_closed = True
        return False

    def send(self, request: Request, target: str, headers: Mapping[str, str]) -> None:
        self.result = None
        self._call_number += 1
        call = CallRequest(self._call_number, request.method, target, headers, request.body or b"")  # type: ignore[arg-type]
        self._connection.send(self.websocket.encode((call,)))

    async def wait(self, until: float = inf) -> None:
        waiter = current_waiter.get()
        while self.result is None and time.monotonic() < until:
            self._read(min(waiter.check_interrupts(), TICK_S))

    def close(self) -> None:
        """Ends the call. Without an answer, the socket is closed, which also ends a wait at the node."""
        if self.result is None or self.websocket.is_closed or self.websocket.is_retired:
            self.abort()
        else:
            self.result, self.last_used_s = None, time.monotonic()
            self._free_list.put(self)

    def abort(self) -> None:
        self._connection.abort()

    def _read(self, wait_s: float) -> bool:
        """Returns whether anything has arrived within ``wait_s``."""
        websocket = self.websocket
        if (data := self._connection.receive(wait_s)) is None:
            return False
        if not data:
            websocket.is_closed = True
        else:
            for answer in websocket.receive(data):
                if answer.number == self._call_number:
                    self.result = websocket.convert_response(answer)
            if unsent := websocket.data_to_send():
                self._connection.send(unsent)
        if websocket.is_closed and self.result is None:
            self.result = IdleConnectionClosed(CLOSED_MESSAGE)
        return True


class BlockingWebSocketPool:
    """A ``socket_calls.WebSocketPool``. ``take_idle`` removes an idle connection from the pool of REST."""

    def __init__(
        self, handshake: HandshakeParams, take_idle: Callable[[], InterruptibleSocket | None]
    ) -> None:
        self._handshake = handshake
        self._pop_idle_connection = take_idle
        self._backoff_until = -inf
        self._sockets: WeakSet[_BlockingWebSocket] = WeakSet()
        self._free_list = _SocketFreeList()
        register_fork_listener(self)

        # If the client is garbage, its sockets must be closed before they are finalized, or they would warn.
        finalize(self, self._free_list.abort_all)

    def after_fork(self) -> None:
        """Forgets the sockets. The transport disconnects those that are in use."""
        self._sockets = WeakSet()
        self._free_list.abort_all()

    def send(self, request: Request, target: str, headers: Mapping[str, str]) -> _BlockingWebSocket | None:
        if self._free_list.opening and not self._free_list.idle:
            self._finish_opening()
        while True:
            try:
                socket = self._free_list.idle.pop()
            except IndexError:
                return None
            if socket.is_usable():
                socket.send(request, target, headers)
                return socket
            socket.abort()

    def open(self) -> None:
        unused = self._free_list
        if len(unused.opening) >= _MAX_OPENING or len(self._sockets) >= MAX_SOCKETS:
            return
        if (
            time.monotonic() >= self._backoff_until
            and (connection := self._pop_idle_connection()) is not None
        ):
            socket = _BlockingWebSocket(connection, self._handshake, unused)
            self._sockets.add(socket)
            unused.put(socket)

    @property
    def is_in_use(self) -> bool:
        return bool(self._sockets)

    def retire(self) -> None:
        self._free_list.is_retired = True
        self._free_list.abort_all()

    async def close(self) -> None:
        self.retire()

    def _finish_opening(self) -> None:
        try:
            socket = self._free_list.opening.pop(0)
        except IndexError:
            return
        socket.is_usable()
        has_failed = socket.websocket.is_closed or time.monotonic() - socket.last_used_s >= CONNECT_TIMEOUT_S
        if has_failed and not socket.websocket.max_calls:
            self._backoff_until = time.monotonic() + OPEN_BACKOFF_S
            socket.abort()
        else:
            self._free_list.put(socket)
