"""Limits the connections of a node's clients.

Rules:

- If there are too many, the ones that were idle for longest are closed. If none is idle, new clients get 503
  (``OverloadRejectionProtocol``).
- A client that reads nothing of its response for too long is disconnected. If unread responses use up the
  byte budget, or large reads wait for memory, this happens sooner, and to watching clients first: they can
  resume.
- etcd's clients may not resume. So a connection with their streams stays, as long as the unread data of all
  such connections fits into its share of the byte budget. The ones with the least data come first.
- Thousands of connections can end at once, as when a proxy restarts. Only a few are cleaned up in each pass
  of the event loop, so that heartbeats go on.
- Nothing here runs per request. All connections are checked once a second.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections import deque
from collections.abc import Callable
from email.utils import formatdate
from heapq import nsmallest
from typing import Any, NamedTuple, Protocol

from raftkv.api.http.budget import ByteBudget
from raftkv.api.http.client_certificates import has_certificate
from raftkv.api.http.limits import ApiLimits
from raftkv.api.http.response import Headers, error_response
from raftkv.base.cluster_id import CLUSTER_HEADER
from raftkv.base.logs import get_logger
from raftkv.errors import Overloaded, RaftkvError

logger = get_logger(__name__)

_CHECK_INTERVAL_S = 1.0

# A connection isn't closed to make room before it is idle for this long: its client may be about to send the
# next request.
_MIN_IDLE_S = 0.5

# A connection that has sent nothing gets less time: the first request follows the handshake at once, unless
# the connection was leaked.
_MIN_SILENT_S = 0.02

# When memory is short, a client that reads nothing is disconnected after this time.
MIN_STALL_S = 2.0

# With fewer unread bytes than this, a transport lets its writer continue.
_LOW_WATER_BYTES = 16 << 10

# Idle connections are closed in batches, because finding them takes longer than closing them.
_CLOSE_BATCH_SIZE = 64

# Each pass of the event loop cleans up this many ended connections. Each takes up to 0.2 ms.
_CLEANUP_BATCH_SIZE = 32

# A pass cleans up 1/128 of the waiting connections if that is more, so it keeps up at any rate.
_CLEANUP_BACKLOG_DIVISOR = 128

# At most this many clients are refused at a time, because they use reserved file descriptors.
_MAX_REJECTED_CONNECTIONS = 32
_REJECTION_LINGER_S = 2.0

# With this value of SO_LINGER, the kernel discards unsent data, too.
_LINGER_RESET = struct.pack("ii", 1, 0)


class ClientConnection(Protocol):
    """A client's connection over HTTP/1 or gRPC. ``connection.HttpConnection`` describes the methods."""

    has_sent_nothing: bool
    is_watcher: bool
    lacks_certificate: bool
    unread_bytes: int

    @property
    def may_pause(self) -> bool:
        """Whether the connection has streams that must outlast a client that doesn't read."""
        ...

    @property
    def queued_bytes(self) -> int:
        """The size of the responses that haven't been passed to the transport yet."""
        ...

    @property
    def unused_since_s(self) -> float | None: ...

    def drain(self) -> None:
        """Tell the connection that the node is stopping."""
        ...

    def close_if_idle(self) -> bool: ...

    def close_if_unused(self) -> bool: ...

    def cancel_for_shutdown(self) -> None: ...


class _WriteStall(NamedTuple):
    since_s: float
    unread_bytes: int


class ConnectionRegistry:
    """The connections of a node's clients."""

    def __init__(self, limits: ApiLimits, cluster_id: str) -> None:
        # Every response has these headers.
        self.common_headers: Headers = {CLUSTER_HEADER: cluster_id, "Server": "raftkv"}
        self.keep_alive_s = limits.keep_alive_s
        self.accepts_websockets = limits.websocket
        self.budget = ByteBudget(limits.max_buffer_bytes)

        # This counts the open connections above the limit. See ``OverloadRejectionProtocol``.
        self.rejected_connections = 0
        self._limits = limits
        self._transports: dict[ClientConnection, asyncio.WriteTransport] = {}
        self._stalls: dict[ClientConnection, _WriteStall] = {}
        self._cleanups: deque[Callable[[], None]] = deque()
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._transports)

    def list_connections(self) -> list[ClientConnection]:
        return list(self._transports)

    def register(self, connection: ClientConnection, transport: Any) -> None:
        self._transports[connection] = transport
        connection.lacks_certificate = self._limits.client_cert_auth and not has_certificate(transport)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_CHECK_INTERVAL_S, self._check_for_stalls)

    def unregister(self, connection: ClientConnection) -> None:
        self._transports.pop(connection, None)
        self._stalls.pop(connection, None)
        self.set_unread_bytes(connection, 0)

    def schedule_cleanup(self, cleanup: Callable[[], None]) -> None:
        """Call ``cleanup`` for a connection that has ended, after those that ended earlier."""
        if not self._cleanups:
            asyncio.get_running_loop().call_soon(self._run_cleanup_batch)
        self._cleanups.append(cleanup)

    def _run_cleanup_batch(self) -> None:
        loop = asyncio.get_running_loop()
        waiting = len(self._cleanups)
        for _ in range(min(waiting, max(_CLEANUP_BATCH_SIZE, waiting // _CLEANUP_BACKLOG_DIVISOR))):
            # Each cleanup is a callback of its own, so that an error in one doesn't stop the others.
            loop.call_soon(self._cleanups.popleft())
        if self._cleanups:
            loop.call_soon(self._run_cleanup_batch)

    def encode_error_response(self, error: RaftkvError) -> bytes:
        """Encode an error response for a request that aiohttp doesn't answer. Close the connection next."""
        response = error_response(error).to_aiohttp()
        assert isinstance(response.body, bytes)
        headers = {**response.headers, **self.common_headers, "Date": formatdate(usegmt=True)}
        headers |= {"Content-Length": str(len(response.body)), "Connection": "close"}
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        return f"HTTP/1.1 {response.status} {response.reason}\r\n{lines}\r\n".encode() + response.body

    # -- number of connections -----------------------------------------------------------------------------

    def try_ensure_capacity(self) -> bool:
        """Whether one more client may connect, after closing idle connections if necessary."""
        if len(self) >= self._limits.max_connections:
            self.evict_idle_connections()
        return len(self) < self._limits.max_connections

    def try_reregister(self, connection: ClientConnection, transport: Any) -> bool:
        """Count a connection again that was about to be closed. Returns False if its place is taken."""
        if connection not in self._transports and not self.try_ensure_capacity():
            return False
        self.register(connection, transport)
        return True

    def connection_limit_error(self) -> Overloaded:
        """The error for a client above the limit."""
        return Overloaded(
            f"this node has {len(self)} connections, and none is idle (--max-connections): try again in a "
            "moment, or ask another node",
            retry_after_ms=1000,
        )

    def evict_idle_connections(self) -> None:
        """Close the connections that were idle for longest."""
        now_s = asyncio.get_running_loop().time()
        idle = [
            (since_s, number, connection)
            for number, connection in enumerate(self._transports)
            if (since_s := connection.unused_since_s) is not None
            and now_s - since_s >= (_MIN_SILENT_S if connection.has_sent_nothing else _MIN_IDLE_S)
        ]
        longest = nsmallest(_CLOSE_BATCH_SIZE, idle)
        closed = [connection for *_, connection in longest if connection.close_if_unused()]
        if closed:
            logger.info(
                "Closed idle connections to accept new ones", closed=len(closed), connections=len(self)
            )
        for connection in closed:
            self.unregister(connection)

    # -- unread responses ----------------------------------------------------------------------------------

    def set_unread_bytes(self, connection: ClientConnection, unread_bytes: int) -> None:
        """Record that ``connection`` has ``unread_bytes`` of responses that its client hasn't read."""
        self.budget.add_usage(unread_bytes - connection.unread_bytes)
        connection.unread_bytes = unread_bytes

    def record_read_progress(self, connection: ClientConnection) -> None:
        """Record that the client has read a part of a response.

        The size alone can't show that, because the next part may leave just as many bytes unread.
        """
        self._stalls.pop(connection, None)

    def _check_for_stalls(self) -> None:
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        self._timer = loop.call_later(_CHECK_INTERVAL_S, self._check_for_stalls) if self._transports else None
        stalls: dict[ClientConnection, _WriteStall] = {}
        for connection, transport in self._transports.items():
            left_bytes = transport.get_write_buffer_size() + connection.queued_bytes
            if left_bytes:
                before = self._stalls.get(connection)
                is_stalled = before is not None and left_bytes >= before.unread_bytes
                stalls[connection] = _WriteStall(
                    before.since_s if before and is_stalled else now_s, left_bytes
                )
            if left_bytes or connection.unread_bytes:
                self.set_unread_bytes(connection, 0 if connection.is_watcher else left_bytes)
        self._stalls = stalls
        self._disconnect_stalled(now_s)

    def _disconnect_stalled(self, now_s: float) -> None:
        """Disconnect clients that read nothing for too long, watching ones first."""
        stalls = sorted(self._stalls.items(), key=lambda item: (not item[0].is_watcher, item[1].since_s))
        limits = self._limits
        paused = self._select_exempt_connections()
        for connection, stall in stalls:
            if connection in paused:
                continue
            max_s = (limits.max_watch_stall_ms if connection.is_watcher else limits.max_stall_ms) / 1000
            if self.budget.is_exhausted or (
                self.budget.has_waiters and stall.unread_bytes >= _LOW_WATER_BYTES
            ):
                max_s = min(max_s, MIN_STALL_S)
            if now_s - stall.since_s >= max_s:
                logger.info(
                    "Disconnected a client that didn't read its response",
                    unread_bytes=stall.unread_bytes,
                    stalled_ms=round((now_s - stall.since_s) * 1000),
                )
                reset_connection(self._transports[connection])
                self.unregister(connection)

    def _select_exempt_connections(self) -> set[ClientConnection]:
        """Return the stalled connections that may stay open indefinitely."""
        sizes = {each: stall.unread_bytes for each, stall in self._stalls.items() if each.may_pause}
        paused = set()
        room_bytes = self.budget.max_paused_bytes
        for connection in sorted(sizes, key=sizes.__getitem__):
            room_bytes -= sizes[connection]
            if room_bytes >= 0:
                paused.add(connection)
        return paused


def reset_connection(transport: Any) -> None:
    """Reset the connection, and discard unsent data, in the kernel too."""
    own = transport.get_extra_info("socket")
    if own is not None and own.family != socket.AF_UNIX:
        own.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
    transport.abort()


class OverloadRejectionProtocol(asyncio.Protocol):
    """Answers the first request with 503, and continues to read for a moment. Otherwise the client would see
    a reset instead of the response.
    """

    def __init__(self, clients: ConnectionRegistry) -> None:
        self._connections = clients
        self._transport: Any = None
        self._timer: asyncio.TimerHandle | None = None
        self._has_responded = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._connections.rejected_connections += 1
        if self._connections.rejected_connections <= _MAX_REJECTED_CONNECTIONS:
            self._timer = asyncio.get_running_loop().call_later(_REJECTION_LINGER_S, self._transport.abort)
        else:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        if self._has_responded:
            return
        self._has_responded = True
        self._transport.write(
            self._connections.encode_error_response(self._connections.connection_limit_error())
        )
        self._transport.write_eof()

    def connection_lost(self, exc: BaseException | None) -> None:
        self._connections.rejected_connections -= 1
        if self._timer is not None:
            self._timer.cancel()
