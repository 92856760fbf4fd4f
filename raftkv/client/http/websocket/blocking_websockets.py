"""The blocking client's pool of WebSockets, which carry API calls with less CPU time than REST.

- Each call has exclusive use of a socket, so no thread ever reads another thread's response.
- Opening a socket needs no background thread: one call sends the handshake on an idle REST connection, and a
  later call reads the response.
- Threads share the pool without a lock, because a signal handler may make a call at any time.
"""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from math import inf
from weakref import WeakSet, finalize

from raftkv.client.forks import register_fork_listener
from raftkv.client.http.connections.pending_connections import CONNECT_TIMEOUT_S
from raftkv.client.http.connections.sockets import InterruptibleSocket
from raftkv.client.http.limits import MAX_HTTP_CALLS
from raftkv.client.http.transport import (
    CLOSED_MESSAGE,
    MAX_IDLE_S,
    IdleConnectionClosed,
    NoResponse,
    RequestNotSent,
)
from raftkv.client.http.websocket.dispatcher import OPEN_FAILURE_BACKOFF_S, WAIT_RESOLUTION_S, HandshakeParams
from raftkv.client.http.websocket.protocol import SansIoWebSocket
from raftkv.client.requests import BufferedResponse, Request
from raftkv.client.runtime.threads import current_waiter
from raftkv.protocol.socket_messages import CallRequest

# Limits per endpoint. Each of ``MAX_HTTP_CALLS`` concurrent calls needs its own socket. Falling back to REST
# takes several times the CPU time, which would make the client slowest when it has a backlog.
MAX_SOCKETS = MAX_HTTP_CALLS
_MAX_OPENING_SOCKETS = 8

# Bounds the reads on an idle socket, so that a server that keeps sending unsolicited data can't delay a call.
_MAX_IDLE_READS = 16

# A socket that received a response this recently is reused without checking that it is still connected,
# because it is just as likely to break during the call.
_RECENTLY_USED_S = 0.0005


class _SocketFreeList:
    """The sockets that aren't carrying a call. Once the pool is retired, returned sockets are closed."""

    def __init__(self) -> None:
        self.idle: list[_BlockingWebSocket] = []
        self.opening: list[_BlockingWebSocket] = []
        self.is_pool_retired = False

    def put(self, socket: _BlockingWebSocket) -> None:
        if socket.protocol.has_opened:
            self.idle.append(socket)
        else:
            self.opening.append(socket)

        # Check after appending, because another thread may be retiring the pool concurrently.
        if self.is_pool_retired:
            self.abort_all()

    def abort_all(self) -> None:
        for sockets in (self.idle, self.opening):
            # Pop until that fails, because another thread could take the last socket after a length check.
            with suppress(IndexError):
                while True:
                    sockets.pop().abort()


class _BlockingWebSocket:
    """A WebSocket that carries one call at a time. It implements ``WebSocketCall`` for its current call."""

    # Required by ``WebSocketCall``. Always true, because ``send`` doesn't queue calls.
    was_sent = True

    def __init__(
        self, connection: InterruptibleSocket, handshake: HandshakeParams, free_list: _SocketFreeList
    ) -> None:
        self.protocol = SansIoWebSocket(handshake)
        self.idle_since_s = time.monotonic()
        # The current call's response or error; None until it arrives.
        self.result: BufferedResponse | RequestNotSent | NoResponse | None = None
        self._connection = connection
        self._free_list = free_list
        # Calls are numbered from 1, and a response echoes its call's number.
        self.last_call_number = 0
        connection.start_send(self.protocol.data_to_send())

    def process_pending_data(self) -> None:
        """Process data that has already arrived, such as the handshake response or a close frame."""
        for _ in range(_MAX_IDLE_READS):
            if self.protocol.is_closed or not self._receive_and_process(wait_s=0.0):
                return
        # The server keeps sending unsolicited data.
        self.protocol.is_closed = True

    def send(self, request: Request, target: str, headers: Mapping[str, str]) -> None:
        self.result = None
        self.last_call_number += 1
        call = CallRequest(self.last_call_number, request.method, target, headers, request.body or b"")  # type: ignore[arg-type]
        self._connection.start_send(self.protocol.encode_message((call,)))

    async def wait(self, until: float = inf) -> None:
        """Block until the call finishes, or until the ``time.monotonic()`` value ``until``.

        This never suspends. It is a coroutine only because the async client shares the calling code.
        """
        waiter = current_waiter.get()
        while self.result is None and time.monotonic() < until:
            max_block_s = waiter.poll_and_get_wait_s()  # raises on a timeout or cancellation
            self._receive_and_process(min(max_block_s, WAIT_RESOLUTION_S))

    def close(self) -> None:
        """Finish the call, and return the socket to the free list if it is reusable.

        If the call has no result yet, the socket is closed, which also cancels any wait on the node.
        """
        if self.result is None or self.protocol.is_closed or self.protocol.is_draining:
            self.abort()
        else:
            self.result, self.idle_since_s = None, time.monotonic()
            self._free_list.put(self)

    def abort(self) -> None:
        self._connection.abort()

    def _receive_and_process(self, wait_s: float) -> bool:
        """Process the data that arrives within ``wait_s``, and return whether there was data or EOF."""
        protocol = self.protocol
        if (data := self._connection.receive(wait_s)) is None:
            return False
        if not data:
            protocol.is_closed = True
        else:
            for response in protocol.receive(data):
                if response.number == self.last_call_number:
                    self.result = protocol.handle_call_response(response)
            if unsent := protocol.data_to_send():
                self._connection.start_send(unsent)
        if protocol.is_closed and self.result is None:
            self.result = IdleConnectionClosed(CLOSED_MESSAGE)
        return True


class BlockingWebSocketPool:
    """The blocking ``WebSocketPool``. It upgrades idle REST connections from ``pop_idle_connection``."""

    def __init__(
        self, handshake: HandshakeParams, pop_idle_connection: Callable[[], InterruptibleSocket | None]
    ) -> None:
        self._handshake = handshake
        self._pop_idle_connection = pop_idle_connection
        self._backoff_until = -inf
        # All sockets, including those that are carrying a call.
        self._sockets: WeakSet[_BlockingWebSocket] = WeakSet()
        self._free_list = _SocketFreeList()
        register_fork_listener(self)

        # If the client is garbage-collected, close its sockets before their finalizers emit a warning.
        finalize(self, self._free_list.abort_all)

    def after_fork(self) -> None:
        """Discard the inherited sockets. The HTTP transport detaches those that are carrying a call."""
        self._sockets = WeakSet()
        self._free_list.abort_all()

    def send(self, request: Request, target: str, headers: Mapping[str, str]) -> _BlockingWebSocket | None:
        """Send a call on an idle socket and return that socket, or return None if no socket is ready."""
        if self._free_list.opening and not self._free_list.idle:
            self._poll_opening_socket()
        while True:
            try:
                socket = self._free_list.idle.pop()
            except IndexError:
                return None
            was_just_used = (
                socket.last_call_number > 0 and time.monotonic() - socket.idle_since_s < _RECENTLY_USED_S
            )
            if not was_just_used:
                socket.process_pending_data()
                if socket.protocol.is_closed or time.monotonic() - socket.idle_since_s >= MAX_IDLE_S:
                    socket.abort()
                    continue
            socket.send(request, target, headers)
            return socket

    def record_rest_response(self) -> None:
        """Do nothing: each socket carries one call, so a stalled socket gets no others anyway."""

    def maybe_open_socket(self) -> None:
        """Send the handshake for one more socket, if the limits and the backoff allow it."""
        free_list = self._free_list
        if len(free_list.opening) >= _MAX_OPENING_SOCKETS or len(self._sockets) >= MAX_SOCKETS:
            return
        if time.monotonic() < self._backoff_until:
            return
        connection = self._pop_idle_connection()
        if connection is not None:
            socket = _BlockingWebSocket(connection, self._handshake, free_list)
            self._sockets.add(socket)
            free_list.put(socket)

    @property
    def has_connected_sockets(self) -> bool:
        return bool(self._sockets)

    def retire(self) -> None:
        """Close the free sockets now, and the others when their calls finish."""
        self._free_list.is_pool_retired = True
        self._free_list.abort_all()

    async def close(self) -> None:
        self.retire()

    def _poll_opening_socket(self) -> None:
        """Poll the next opening socket for its handshake response, and back off if opening has failed."""
        try:
            socket = self._free_list.opening.pop(0)
        except IndexError:
            return
        socket.process_pending_data()
        has_timed_out = time.monotonic() - socket.idle_since_s >= CONNECT_TIMEOUT_S
        if not socket.protocol.has_opened and (socket.protocol.is_closed or has_timed_out):
            self._backoff_until = time.monotonic() + OPEN_FAILURE_BACKOFF_S
            socket.abort()
        else:
            self._free_list.put(socket)
