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
from raftkv.client.forks import notify_after_fork
from raftkv.client.http.connecting import CONNECT_S
from raftkv.client.http.limits import MAX_CALLS
from raftkv.client.http.sockets import Connection
from raftkv.client.http.transport import CLOSED, MAX_IDLE_S, NoReply, NotSent, Stale
from raftkv.client.http.websocket.protocol import WebSocket
from raftkv.client.http.websocket.socket_calls import REFUSED_S, TICK_S, Handshake
from raftkv.client.requests import Reply, Request
from raftkv.client.runtime.threads import current_waiter

# These limits are for each endpoint. Each call of a full lane needs a socket: REST takes several times the
# CPU time, so the client would be slowest when it has a backlog.
MAX_SOCKETS = MAX_CALLS
_MAX_OPENING = 8

# A server that keeps sending without being asked must not hold up a call.
_MAX_IDLE_READS = 16

# A socket that has had an answer within this time isn't checked: it could just as well break during the call.
_JUST_USED_S = 0.0005


class _Unused:
    """The sockets that carry no call. Once ``is_retired``, they are closed instead of kept."""

    def __init__(self) -> None:
        self.idle: list[_Socket] = []
        self.opening: list[_Socket] = []
        self.is_retired = False

    def keep(self, socket: _Socket) -> None:
        (self.idle if socket.websocket.max_calls else self.opening).append(socket)

        # NB: This check comes last, because another thread may be retiring the sockets.
        if self.is_retired:
            self.abort()

    def abort(self) -> None:
        for sockets in (self.idle, self.opening):
            with suppress(IndexError):
                while True:
                    sockets.pop().abort()


class _Socket:
    """A socket, and the ``socket_calls.SentCall`` that it carries."""

    has_left = True

    def __init__(self, connection: Connection, handshake: Handshake, unused: _Unused) -> None:
        self.websocket = WebSocket(handshake)
        self.used_s = time.monotonic()
        self.result: Reply | NotSent | NoReply | None = None
        self._connection = connection
        self._unused = unused
        self._number = 0
        connection.send(self.websocket.unsent())

    def is_usable(self) -> bool:
        """Reads what has arrived while the socket was idle. Returns whether it can carry a call."""
        if self._number and time.monotonic() - self.used_s < _JUST_USED_S:
            return True
        for _ in range(_MAX_IDLE_READS):
            if self.websocket.is_closed or not self._read(0.0):
                return not self.websocket.is_closed and time.monotonic() - self.used_s < MAX_IDLE_S
        self.websocket.is_closed = True
        return False

    def send(self, request: Request, target: str, headers: Mapping[str, str]) -> None:
        self.result = None
        self._number += 1
        call = CallRequest(self._number, request.method, target, headers, request.body or b"")  # type: ignore[arg-type]
        self._connection.send(self.websocket.encode((call,)))

    async def wait(self, until: float = inf) -> None:
        waiter = current_waiter.get()
        while self.result is None and time.monotonic() < until:
            self._read(min(waiter.check(), TICK_S))

    def close(self) -> None:
        """Ends the call. Without an answer, the socket is closed, which also ends a wait at the node."""
        if self.result is None or self.websocket.is_closed or self.websocket.is_retired:
            self.abort()
        else:
            self.result, self.used_s = None, time.monotonic()
            self._unused.keep(self)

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
                if answer.number == self._number:
                    self.result = websocket.result_of(answer)
            if unsent := websocket.unsent():
                self._connection.send(unsent)
        if websocket.is_closed and self.result is None:
            self.result = Stale(CLOSED)
        return True


class BlockingWebSockets:
    """A ``socket_calls.WebSockets``. ``take_idle`` removes an idle connection from the pool of REST."""

    def __init__(self, handshake: Handshake, take_idle: Callable[[], Connection | None]) -> None:
        self._handshake = handshake
        self._take_idle = take_idle
        self._refused_until = -inf
        self._all: WeakSet[_Socket] = WeakSet()
        self._unused = _Unused()
        notify_after_fork(self)

        # If the client is garbage, its sockets must be closed before they are finalized, or they would warn.
        finalize(self, self._unused.abort)

    def after_fork(self) -> None:
        """Forgets the sockets. The transport disconnects those that are in use."""
        self._all = WeakSet()
        self._unused.abort()

    def send(self, request: Request, target: str, headers: Mapping[str, str]) -> _Socket | None:
        if self._unused.opening and not self._unused.idle:
            self._finish_opening()
        while True:
            try:
                socket = self._unused.idle.pop()
            except IndexError:
                return None
            if socket.is_usable():
                socket.send(request, target, headers)
                return socket
            socket.abort()

    def open(self) -> None:
        unused = self._unused
        if len(unused.opening) >= _MAX_OPENING or len(self._all) >= MAX_SOCKETS:
            return
        if time.monotonic() >= self._refused_until and (connection := self._take_idle()) is not None:
            socket = _Socket(connection, self._handshake, unused)
            self._all.add(socket)
            unused.keep(socket)

    @property
    def is_in_use(self) -> bool:
        return bool(self._all)

    def retire(self) -> None:
        self._unused.is_retired = True
        self._unused.abort()

    async def close(self) -> None:
        self.retire()

    def _finish_opening(self) -> None:
        try:
            socket = self._unused.opening.pop(0)
        except IndexError:
            return
        socket.is_usable()
        has_failed = socket.websocket.is_closed or time.monotonic() - socket.used_s >= CONNECT_S
        if has_failed and not socket.websocket.max_calls:
            self._refused_until = time.monotonic() + REFUSED_S
            socket.abort()
        else:
            self._unused.keep(socket)
