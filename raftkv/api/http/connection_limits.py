"""Limits on client connections: the connection count, idle eviction and slow readers.

At the connection limit, the longest-idle connections are evicted. If none is idle, new clients get a 503.

A client that stops reading its response (a stall) ties up memory, so it is disconnected after a timeout. All
connections are checked for stalls once a second, so requests need no timers for this. The kernel buffers
megabytes, so a slow reader's progress shows in TCP's acknowledgements long before it shows in our buffers.
"""

import asyncio
import socket
import struct
from collections import deque
from collections.abc import Callable
from email.utils import formatdate
from heapq import nsmallest
from typing import Any, NamedTuple, Protocol

from raftkv.api.client_certificates import has_certificate
from raftkv.api.http.budget import RequestMemoryBudget
from raftkv.api.http.limits import ApiLimits
from raftkv.api.http.response import Headers, error_response
from raftkv.api.http.tcp import DisconnectMonitor, get_acked_bytes
from raftkv.api.http.waiting_connections import WaitingConnections
from raftkv.base.logs import get_logger
from raftkv.errors import Overloaded, RaftkvError
from raftkv.protocol.cluster_id import CLUSTER_HEADER

logger = get_logger(__name__)

_CHECK_INTERVAL_S = 1.0

# Minimum idle time before eviction, because the client may be about to send its next request.
_MIN_IDLE_S = 0.5

# The same for a connection that has never sent anything. It is shorter because the first request follows the
# handshake immediately, unless the client has leaked the connection.
_MIN_IDLE_IF_UNUSED_S = 0.02

# The stall timeout while memory for clients (``RequestMemoryBudget``) is exhausted, or while large reads wait
# for memory that the client holds.
LOW_MEMORY_STALL_TIMEOUT_S = 2.0

# A node that relays a response to a slow client reads it in bursts, which are minutes apart. It enforces the
# normal stall timeout on that client, so its own can be this many times as long.
_RELAY_STALL_FACTOR = 20

# Idle connections are closed in batches, because finding them takes longer than closing them.
_CLOSE_BATCH_SIZE = 64

# Closed connections to clean up per event loop iteration. Each takes up to 0.2 ms.
_CLEANUP_BATCH_SIZE = 32

# A batch grows to 1/128 of the backlog if that is larger, so that cleanup keeps up with any disconnect rate.
_CLEANUP_BACKLOG_DIVISOR = 128

# Only a few rejected connections are held open for their 503, because they use reserved file descriptors.
_MAX_LINGERING_REJECTIONS = 32
_REJECTION_LINGER_S = 2.0

# The ``SO_LINGER`` socket option (enabled, timeout 0) that makes the kernel discard unsent data on close.
_SO_LINGER_DISCARD_UNSENT = struct.pack("ii", 1, 0)


class ManagedConnection(Protocol):
    """What ``ConnectionRegistry`` needs from an HTTP/1 (``connection.HttpConnection``) or gRPC connection."""

    has_sent_nothing: bool
    # Set by the registry as soon as the kernel knows that the client has disconnected.
    is_abandoned: bool
    # Whether the connection carries a watch or another long-running stream. Always False for gRPC.
    has_long_running_stream: bool
    # Whether the client is a node that relays the response to its own client. Always False for gRPC.
    is_relayed: bool
    # Whether the node requires a client certificate, and the client has presented none.
    lacks_certificate: bool
    # Unread response bytes that are currently charged to the byte budget.
    unread_bytes: int

    @property
    def may_stall_indefinitely(self) -> bool:
        """Whether the connection has streams that must stay open even if the client stops reading."""
        ...

    @property
    def has_memory_reservation(self) -> bool:
        """Whether a response holds memory that other large reads may have to wait for."""
        ...

    @property
    def unsent_body_bytes(self) -> int:
        """The size of the responses that haven't been passed to the transport yet."""
        ...

    @property
    def idle_since_s(self) -> float | None:
        """The event loop time at which the connection became idle, or None if it is busy."""
        ...

    def drain(self) -> None:
        """Notify the connection that the node is shutting down."""
        ...

    def close_if_idle(self) -> bool:
        """Start closing the connection if it is idle, and return whether it is closing."""
        ...

    def evict_if_idle(self) -> bool:
        """Like ``close_if_idle``, but don't wait for the rest of a request body that is no longer needed."""
        ...

    def cancel_for_shutdown(self) -> None:
        """Cancel the requests in progress, so that they get an immediate response."""
        ...


class _WriteStall(NamedTuple):
    """When a connection's stall started, and the byte counts at the latest check."""

    since_s: float
    unread_bytes: int
    acked_bytes: int


class ConnectionRegistry:
    """Tracks the client connections on one port, and enforces their limits."""

    def __init__(self, limits: ApiLimits, cluster_id: str) -> None:
        # Headers for HTTP/1 responses. aiohttp's own responses to invalid HTTP lack them.
        self.common_headers: Headers = {CLUSTER_HEADER: cluster_id, "Server": "raftkv"}
        self.keep_alive_s = limits.keep_alive_s
        self.accepts_websockets = limits.websocket
        self.budget = RequestMemoryBudget(limits.max_buffer_bytes)
        self.waiting = WaitingConnections(limits.max_connections)

        # Maintained by ``OverloadRejectionProtocol``.
        self.lingering_rejection_count = 0
        self._limits = limits
        self._transports: dict[ManagedConnection, asyncio.WriteTransport] = {}
        self._disconnect_monitor = DisconnectMonitor()
        self._stalls: dict[ManagedConnection, _WriteStall] = {}
        self._pending_cleanups: deque[Callable[[], None]] = deque()
        self._stall_check_timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._transports)

    def list_connections(self) -> list[ManagedConnection]:
        return list(self._transports)

    def register(self, connection: ManagedConnection, transport: Any) -> None:
        self._transports[connection] = transport
        self._disconnect_monitor.add(connection, transport)
        connection.lacks_certificate = self._limits.client_cert_auth and not has_certificate(transport)
        if self._stall_check_timer is None:
            self._stall_check_timer = asyncio.get_running_loop().call_later(
                _CHECK_INTERVAL_S, self._check_for_stalls
            )

    def unregister(self, connection: ManagedConnection) -> None:
        self._transports.pop(connection, None)
        self._disconnect_monitor.remove(connection)
        self._stalls.pop(connection, None)
        self.set_unread_bytes(connection, 0)

    def schedule_cleanup(self, cleanup: Callable[[], None]) -> None:
        """Queue the cleanup of a closed connection. Cleanups run in batches, in FIFO order.

        Otherwise, thousands of simultaneous disconnects, as in a proxy restart, would delay heartbeats.
        """
        if not self._pending_cleanups:
            asyncio.get_running_loop().call_soon(self._run_cleanup_batch)
        self._pending_cleanups.append(cleanup)

    def _run_cleanup_batch(self) -> None:
        loop = asyncio.get_running_loop()
        backlog = len(self._pending_cleanups)
        batch_size = max(_CLEANUP_BATCH_SIZE, backlog // _CLEANUP_BACKLOG_DIVISOR)
        for _ in range(min(backlog, batch_size)):
            # Each cleanup is a separate callback, so that an exception in one doesn't stop the others.
            loop.call_soon(self._pending_cleanups.popleft())
        if self._pending_cleanups:
            loop.call_soon(self._run_cleanup_batch)

    def encode_error_response(self, error: RaftkvError) -> bytes:
        """Encode a raw HTTP error response, bypassing aiohttp. Close the connection after sending it."""
        response = error_response(error).to_aiohttp()
        assert isinstance(response.body, bytes)
        headers = {**response.headers, **self.common_headers, "Date": formatdate(usegmt=True)}
        headers |= {"Content-Length": str(len(response.body)), "Connection": "close"}
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        return f"HTTP/1.1 {response.status} {response.reason}\r\n{lines}\r\n".encode() + response.body

    # -- number of connections -----------------------------------------------------------------------------

    def try_ensure_capacity(self) -> bool:
        """Evict idle connections if necessary, and return whether another client may connect."""
        if len(self) >= self._limits.max_connections:
            self.evict_idle_connections()
        return len(self) < self._limits.max_connections

    def try_reregister(self, connection: ManagedConnection, transport: Any) -> bool:
        """Register a connection again after a possible eviction. Return False if no slot is free.

        An evicted HTTP/1 connection closes after a short grace period, in which a request may still arrive.
        """
        if connection not in self._transports and not self.try_ensure_capacity():
            return False
        self.register(connection, transport)
        return True

    def make_connection_limit_error(self) -> Overloaded:
        """Return the error for a client that exceeds the connection limit."""
        return Overloaded(
            f"this node has {len(self)} connections, and none is idle (--max-connections): retry "
            "shortly, or try another node",
            retry_after_ms=1000,
        )

    def evict_idle_connections(self) -> None:
        """Close a batch of the longest-idle connections."""
        now_s = asyncio.get_running_loop().time()
        idle_since_by_connection: dict[ManagedConnection, float] = {}
        for connection in self._transports:
            idle_since_s = connection.idle_since_s
            if idle_since_s is None:
                continue
            min_idle_s = _MIN_IDLE_IF_UNUSED_S if connection.has_sent_nothing else _MIN_IDLE_S
            if now_s - idle_since_s >= min_idle_s:
                idle_since_by_connection[connection] = idle_since_s
        longest_idle = nsmallest(
            _CLOSE_BATCH_SIZE, idle_since_by_connection, key=idle_since_by_connection.__getitem__
        )
        evicted = [connection for connection in longest_idle if connection.evict_if_idle()]
        if evicted:
            logger.info(
                "Closed idle connections to accept new ones", closed=len(evicted), connections=len(self)
            )
        for connection in evicted:
            self.unregister(connection)

    # -- unread responses ----------------------------------------------------------------------------------

    def set_unread_bytes(self, connection: ManagedConnection, unread_bytes: int) -> None:
        """Record that ``connection`` has ``unread_bytes`` of responses that its client hasn't read."""
        self.budget.adjust_used_bytes(unread_bytes - connection.unread_bytes)
        connection.unread_bytes = unread_bytes

    def record_read_progress(self, connection: ManagedConnection) -> None:
        """Reset the stall timer, because the client has read part of a response.

        The buffer size alone can't show progress, because the next write may leave just as many bytes unread.
        """
        self._stalls.pop(connection, None)

    def _check_for_stalls(self) -> None:
        """Update each connection's unread bytes and stall time, and enforce the stall timeouts."""
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        self._stall_check_timer = (
            loop.call_later(_CHECK_INTERVAL_S, self._check_for_stalls) if self._transports else None
        )
        stalls: dict[ManagedConnection, _WriteStall] = {}
        for connection, transport in self._transports.items():
            unread_bytes = transport.get_write_buffer_size() + connection.unsent_body_bytes
            if unread_bytes:
                stall = _WriteStall(now_s, unread_bytes, get_acked_bytes_if_blocked(transport))
                previous = self._stalls.get(connection)
                # The stall continues unless the unread data has shrunk, or the client has received more.
                if previous is not None and (
                    stall.unread_bytes >= previous.unread_bytes and stall.acked_bytes <= previous.acked_bytes
                ):
                    stall = stall._replace(since_s=previous.since_s)
                stalls[connection] = stall
            if unread_bytes or connection.unread_bytes:
                # Watches charge their events to the byte budget themselves.
                self.set_unread_bytes(connection, 0 if connection.has_long_running_stream else unread_bytes)
        self._stalls = stalls
        self._disconnect_stalled(now_s)

    def _disconnect_stalled(self, now_s: float) -> None:
        """Reset the connections that have stalled for too long. Streams go first, as they can be resumed."""

        def streams_then_oldest(item: tuple[ManagedConnection, _WriteStall]) -> tuple[bool, float]:
            connection, stall = item
            return not connection.has_long_running_stream, stall.since_s

        stalls = sorted(self._stalls.items(), key=streams_then_oldest)
        exempt = self._select_stall_exempt_connections()
        for connection, stall in stalls:
            if connection in exempt:
                continue
            if now_s - stall.since_s >= self._get_stall_timeout_s(connection):
                logger.info(
                    "Disconnected a client that didn't read its response",
                    unread_bytes=stall.unread_bytes,
                    stalled_ms=round((now_s - stall.since_s) * 1000),
                )
                reset_connection(self._transports[connection])
                self.unregister(connection)

    def _get_stall_timeout_s(self, connection: ManagedConnection) -> float:
        timeout_s = self._limits.max_stall_ms / 1000
        if self.budget.is_exhausted or (self.budget.has_waiters and connection.has_memory_reservation):
            return min(timeout_s, LOW_MEMORY_STALL_TIMEOUT_S)
        return timeout_s * _RELAY_STALL_FACTOR if connection.is_relayed else timeout_s

    def _select_stall_exempt_connections(self) -> set[ManagedConnection]:
        """Return the stalled connections that may stay open, because their etcd clients might not resume.

        Their total unread data must fit in ``max_paused_stream_bytes``, and those with the least come first.
        For example, with a limit of 64 MiB, and 10, 20 and 40 MiB unread, the first two are exempt.
        """
        unread_by_connection = {
            connection: stall.unread_bytes
            for connection, stall in self._stalls.items()
            if connection.may_stall_indefinitely
        }
        exempt = set()
        available_bytes = self.budget.max_paused_stream_bytes
        for connection in sorted(unread_by_connection, key=unread_by_connection.__getitem__):
            available_bytes -= unread_by_connection[connection]
            if available_bytes >= 0:
                exempt.add(connection)
        return exempt


def get_acked_bytes_if_blocked(transport: asyncio.WriteTransport) -> int:
    """Return the bytes that the client has acknowledged, or 0 if the socket accepts all that is written.

    If HTTP/2's flow control holds a response back instead, acknowledgements are for other frames, like pings.
    """
    return get_acked_bytes(transport) if transport.get_write_buffer_size() else 0


def reset_connection(transport: Any) -> None:
    """Reset the connection and discard unsent data, including the kernel's send buffer."""
    sock = transport.get_extra_info("socket")
    if sock is not None and sock.family != socket.AF_UNIX:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _SO_LINGER_DISCARD_UNSENT)
    transport.abort()


class OverloadRejectionProtocol(asyncio.Protocol):
    """The protocol for connections above the limit, which responds to the first request with a 503.

    It keeps reading briefly afterwards, because otherwise the client would see a reset instead of the
    response. Connections beyond ``_MAX_LINGERING_REJECTIONS`` are closed without a response.
    """

    def __init__(self, registry: ConnectionRegistry) -> None:
        self._registry = registry
        self._transport: Any = None
        self._abort_timer: asyncio.TimerHandle | None = None
        self._has_responded = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._registry.lingering_rejection_count += 1
        if self._registry.lingering_rejection_count <= _MAX_LINGERING_REJECTIONS:
            self._abort_timer = asyncio.get_running_loop().call_later(
                _REJECTION_LINGER_S, self._transport.abort
            )
        else:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        if self._has_responded:
            return
        self._has_responded = True
        self._transport.write(
            self._registry.encode_error_response(self._registry.make_connection_limit_error())
        )
        self._transport.write_eof()

    def connection_lost(self, exc: BaseException | None) -> None:
        self._registry.lingering_rejection_count -= 1
        if self._abort_timer is not None:
            self._abort_timer.cancel()
