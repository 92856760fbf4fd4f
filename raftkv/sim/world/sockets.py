"""TCP connections in virtual time: all HTTP of a simulation uses them, from clients and between groups.

Data arrives in order. While a host is cut off, its data waits, as if it were retransmitted. When a process
ends, the other ends see their connections close. A writer must wait once ``SocketNetwork.window_bytes`` of its data
are unread. A ``IdleTimeoutProxy`` and a TCP load balancer may stand between the processes and the nodes, and another
server may have a node's address. With ``SocketFaults``, data is also delayed, lost, and delivered after its
sender has given up.
"""

from __future__ import annotations

import asyncio
import errno
import sys
from collections import Counter, deque
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

from raftkv.sim.world.loop import VirtualLoop, resolve_future
from raftkv.sim.world.world import Callback, SimWorld

ProxyIdleAction = Literal["closes", "drops", "resets", "answers"]

_MIN_DELAY_MS = 0.5
_MEAN_DELAY_MS = 1.0
_HIGH_WATER_BYTES = 64 << 10  # asyncio's default
_UPGRADE_HEADER = b"Upgrade: websocket\r\n"
_UPGRADE_STATUS_LINE = b"HTTP/1.1 101 "

# Late data arrives within this time. Its receiver sees the end of the connection this much later again.
MAX_LATE_DELIVERY_MS = 1_000.0


@dataclass(frozen=True, slots=True)
class SocketFaults:
    """The shares of all writes that meet each fault."""

    # The connection breaks, and the data never arrives.
    lost: float = 0.0

    # The connection breaks for the sender, but the data still arrives later, as if a proxy had held it. If
    # the sender has repeated a request meanwhile, the receiver gets an old copy.
    late: float = 0.0

    # The data takes longer, by ``mean_delay_ms`` on average. What follows on its connection waits for it.
    delayed: float = 0.0
    mean_delay_ms: float = 30.0


@dataclass(frozen=True, slots=True)
class IdleTimeoutProxy:
    """A proxy that ends the connections of ``hosts`` that were idle for ``idle_ms``.

    It "closes" them, or "drops" them without telling either end, as a firewall does. One that "resets" them
    only tells the client when that sends again. Or it "answers" as nginx does: with 504 if a request waits
    for its response, and with 502 if the node is down.

    Unless it ``passes_upgrade``, it removes the header that asks for a WebSocket.
    """

    hosts: Container[str]
    idle_ms: float
    idle_action: ProxyIdleAction
    passes_upgrade: bool = True


class SocketNetwork:
    """All connections of a simulation."""

    def __init__(self, world: SimWorld) -> None:
        self.world = world
        # The kernels of both ends buffer this much in each direction of a new connection.
        self.window_bytes = sys.maxsize

        # The next three fields are indexed by host.
        self.listeners: dict[str, tuple[VirtualLoop, Callable[[], asyncio.Protocol]]] = {}
        self.cuts: Counter[str] = Counter()
        self.slow_ms: dict[str, float] = {}  # additional delay
        self.open_sockets: dict[_SimSocket, None] = {}

        # The data in these pipes waits for the end of a cut.
        self.blocked_pipes: dict[_OneWayPipe, None] = {}

        # The proxy only applies to new connections.
        self.proxy: IdleTimeoutProxy | None = None

        # While one of these hosts is down, another server answers its requests with this status line.
        self.foreign_statuses: dict[str, str] = {}

        # A TCP load balancer passes the connections of these clients on to these hosts.
        self._balanced_clients: Container[str] = ()
        self._backends: Sequence[str] = ()

        # The faults apply to all connections.
        self.faults: SocketFaults | None = None

    def draw_delay_ms(self, one: str, other: str) -> float:
        slow_ms = self.slow_ms.get(one, 0.0) + self.slow_ms.get(other, 0.0)
        return _MIN_DELAY_MS + self.world.random.expovariate(1 / _MEAN_DELAY_MS) + slow_ms

    def draw_fault(self, kind: Literal["lost", "late", "delayed"]) -> bool:
        """Draws whether a write meets the fault ``kind``."""
        if self.faults is None or self.world.random.random() >= getattr(self.faults, kind):
            return False
        self.world.probes[f"data {kind} on a socket"] += 1
        return True

    def draw_extra_delay_ms(self) -> float:
        """Draws the time by which a fault delays a write. It is usually 0."""
        if self.faults is None or not self.draw_fault("delayed"):
            return 0.0
        return self.world.random.expovariate(1 / self.faults.mean_delay_ms)

    def reconnect(self, host: str) -> None:
        """Ends one of the ``cuts`` of ``host``."""
        self.cuts[host] -= 1
        waiting, self.blocked_pipes = self.blocked_pipes, {}
        for pipe in waiting:
            self.world.call_later(self.draw_delay_ms(*pipe.hosts), pipe.deliver)

    def enable_load_balancer(self, clients: Container[str], backends: Sequence[str]) -> None:
        """Passes each new connection of ``clients`` on to any of the ``backends`` at which something listens.

        If there is none, the load balancer accepts the connection and closes it.
        """
        self._balanced_clients = clients
        self._backends = backends

    def inject_foreign_responses(self, host: str, status: str) -> None:
        """Answers the clients that wait for ``host``, as a proxy does that has turned to another server."""
        for socket in list(self.open_sockets):
            if socket.peer is not None and socket.peer.loop.name == host and socket.is_awaiting_response:
                socket.peer.peer = None
                socket.peer = None
                socket.feed_data_and_eof(_build_error_response(status))

    def _is_listening(self, host: str) -> bool:
        return host in self.listeners and not self.listeners[host][0].is_closed()

    def reset_connections(self, loop: VirtualLoop) -> None:
        """Closes the connections of a process."""
        for socket in [each for each in self.open_sockets if each.loop is loop]:
            socket.abort()

    async def connect(
        self, loop: VirtualLoop, host: str, protocol: asyncio.Protocol
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        """Connects to ``host``, as ``create_connection`` does. Raises ``ConnectionRefusedError``."""
        is_balanced = loop.name in self._balanced_clients
        if is_balanced:
            alive = [
                each for each in self._backends if self._is_listening(each) or each in self.foreign_statuses
            ]
            host = self.world.random.choice(alive or self._backends)
        there = _OneWayPipe(self, loop.name, host)
        back = _OneWayPipe(self, host, loop.name)
        own = _SimSocket(self, loop, there)
        accepted = loop.create_future()
        proxy = self.proxy if self.proxy is not None and loop.name in self.proxy.hosts else None

        def arrive() -> None:
            server, make_protocol = self.listeners.get(host, (None, asyncio.Protocol))
            error = None

            # A connection is accepted even if the process is paused, as a kernel would do.
            if server is not None and not server.is_closed():
                other = own.peer = _SimSocket(self, server, back)
                other.peer = own
                server.post_callback(lambda: other.attach_protocol(make_protocol()))
            elif host in self.foreign_statuses:
                back.send(partial(own.feed_data_and_eof, _build_error_response(self.foreign_statuses[host])))
            elif proxy is not None and proxy.idle_action == "answers":
                back.send(partial(own.feed_data_and_eof, _build_error_response("502 Bad Gateway")))
            elif is_balanced:
                back.send(partial(own.feed_data_and_eof, b""))
            else:
                error = ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
            back.send(partial(loop.post_callback, resolve_future, accepted, None, error))

        there.send(arrive)
        own.may_upgrade = proxy is None or proxy.passes_upgrade
        own.attach_protocol(protocol)
        try:
            await accepted
        except BaseException:
            own.abort()
            raise
        if proxy is not None:
            own.close_when_idle(proxy)
        return own, protocol


def _build_error_response(status: str) -> bytes:
    page = f"<html><body><h1>{status}</h1></body></html>"
    return f"HTTP/1.1 {status}\r\nContent-Type: text/html\r\nConnection: close\r\n\r\n{page}".encode()


class _OneWayPipe:
    """One direction of a connection."""

    def __init__(self, sockets: SocketNetwork, *hosts: str) -> None:
        self.hosts = hosts
        self._sockets = sockets
        self._queue: deque[tuple[float, Callback]] = deque()

    def send(self, arrive: Callback, extra_ms: float = 0.0) -> None:
        world = self._sockets.world
        at_ms = world.now_ms + self._sockets.draw_delay_ms(*self.hosts) + extra_ms
        self._queue.append((at_ms, arrive))
        world.call_at(at_ms, self.deliver)

    def deliver(self) -> None:
        sockets = self._sockets
        queue = self._queue
        if any(map(sockets.cuts.get, self.hosts)):
            sockets.blocked_pipes[self] = None
            return
        while queue and queue[0][0] <= sockets.world.now_ms:
            queue.popleft()[1]()


class _SimSocket(asyncio.Transport):
    """One end of a connection."""

    def __init__(self, sockets: SocketNetwork, loop: VirtualLoop, outgoing: _OneWayPipe) -> None:
        super().__init__({"peername": (outgoing.hosts[1], 0)})
        self.loop = loop
        self.peer: _SimSocket | None = None
        self.may_upgrade = True

        # The node has accepted this client's WebSocket, so what follows isn't HTTP.
        self._is_upgraded = False

        # A proxy has forgotten the connection, and ends it when more data arrives.
        self._is_dropped_by_proxy = False
        self._sockets = sockets
        self._world = sockets.world
        self._open_sockets = sockets.open_sockets
        self._outgoing = outgoing
        self._protocol = asyncio.Protocol()

        # An empty item marks the end of the connection.
        self._receive_buffer: deque[bytes] = deque()
        self._is_reading = True
        self._is_closing = False
        # The window is the room for more unread data. What doesn't fit waits in the transport's buffer.
        self._window_bytes = sockets.window_bytes
        self._unsent = bytearray()
        self._must_send_eof = False
        self._is_writing_paused = False
        self.set_write_buffer_limits()

        # These are the times of the last write and of the last arrival.
        self._written_ms = self._received_ms = sockets.world.now_ms
        self._open_sockets[self] = None

    def attach_protocol(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol
        protocol.connection_made(self)

    def get_protocol(self) -> asyncio.Protocol:
        return self._protocol

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def write(self, data: Any) -> None:
        if data and not self.is_closing():
            if not self.may_upgrade and data.startswith(b"GET ") and _UPGRADE_HEADER in data:
                self._world.probes["upgrade removed by a proxy"] += 1
                data = data.replace(_UPGRADE_HEADER, b"")
            self._written_ms = self._world.now_ms
            self._unsent += data
            self._flush()
            if len(self._unsent) > self._high_bytes and not self._is_writing_paused:
                self._is_writing_paused = True
                self._protocol.pause_writing()

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._must_send_eof = True
        self._flush()

    def _flush(self) -> None:
        """Sends as much as the window allows."""
        if self not in self._open_sockets:
            return
        if size_bytes := min(len(self._unsent), self._window_bytes):
            data = bytes(self._unsent[:size_bytes])
            self._outgoing.send(partial(self._deliver_to_peer, data), self._sockets.draw_extra_delay_ms())
            self._window_bytes -= size_bytes
            del self._unsent[:size_bytes]
        if self._unsent:
            if self.peer is not None and self.peer not in self._open_sockets:
                self._finish_close(ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"))
        elif self._is_closing:
            self._finish_close(None)
        elif self._must_send_eof:
            self._must_send_eof = False
            self._outgoing.send(partial(self._deliver_to_peer, b""))

    def _open_window(self, size_bytes: int) -> None:
        """Called when the other end has read ``size_bytes``, or has closed the connection."""
        self._window_bytes += size_bytes
        if self._unsent:
            self.loop.call_soon(self._on_writable)

    def _on_writable(self) -> None:
        self._flush()
        if self._is_writing_paused and len(self._unsent) <= self._low_bytes and self in self._open_sockets:
            self._is_writing_paused = False
            self._protocol.resume_writing()

    def _deliver_to_peer(self, data: bytes) -> None:
        peer = self.peer
        world = self._world
        if peer is None:
            if data and self._is_dropped_by_proxy:
                world.probes["WebSocket reset by a proxy"] += self._is_upgraded
                self.feed_data_and_eof(b"")
            return
        if data and self._sockets.draw_fault("lost"):
            self._break_connection(peer, "is lost")
            peer.feed_data_and_eof(b"")
        elif data and self._sockets.draw_fault("late"):
            late_ms = world.random.uniform(0, MAX_LATE_DELIVERY_MS)
            self._break_connection(peer, f"arrives {late_ms:.0f} ms later")
            world.call_later(late_ms, partial(peer._receive, data))
            world.call_later(late_ms + MAX_LATE_DELIVERY_MS, partial(peer.feed_data_and_eof, b""))
        else:
            peer._receive(data)

    def _break_connection(self, peer: _SimSocket, fate: str) -> None:
        """Separates the two ends, and ends the connection at this one. ``fate`` is that of the data."""
        self._world.trace(f"a connection breaks, and data from {self.loop.name} to {peer.loop.name} {fate}")
        self.peer = peer.peer = None
        self.feed_data_and_eof(b"")

    def _receive(self, data: bytes) -> None:
        if data.startswith(_UPGRADE_STATUS_LINE):
            self._is_upgraded = True
            self._world.probes["WebSocket opened"] += 1
        self._received_ms = self._world.now_ms
        self._receive_buffer.append(data)
        self.loop.post_callback(self._drain_receive_buffer)

    def feed_data_and_eof(self, data: bytes) -> None:
        """Receives ``data``, if there is any, and then the end of the connection."""
        if data:
            self._receive(data)
        self._receive(b"")

    @property
    def is_awaiting_response(self) -> bool:
        return self._written_ms > self._received_ms and not self._is_upgraded

    def close_when_idle(self, proxy: IdleTimeoutProxy) -> None:
        """Lets ``proxy`` end the connection once it is idle. Must be called on the client's end."""
        peer = self.peer
        idle_at_ms = max(self._written_ms, self._received_ms) + proxy.idle_ms
        if peer is None or self.is_closing():
            return
        if self._world.now_ms < idle_at_ms:
            self._world.call_at(idle_at_ms, partial(self.close_when_idle, proxy))
            return
        self.peer = peer.peer = None
        self._world.probes["idle WebSocket ended by a proxy"] += self._is_upgraded
        if proxy.idle_action == "resets":
            self._is_dropped_by_proxy = True
            peer.feed_data_and_eof(b"")
        elif proxy.idle_action != "drops":
            answers = proxy.idle_action == "answers" and self.is_awaiting_response
            self.feed_data_and_eof(_build_error_response("504 Gateway Time-out") if answers else b"")
            peer.feed_data_and_eof(b"")

    def _drain_receive_buffer(self) -> None:
        while self._receive_buffer and self.is_reading():
            if data := self._receive_buffer.popleft():
                if self.peer is not None:
                    self.peer._open_window(len(data))
                self._protocol.data_received(data)
            elif not self._protocol.eof_received():
                self.close()

    def is_reading(self) -> bool:
        return self._is_reading and not self._is_closing

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self.loop.call_soon(self._drain_receive_buffer)

    def get_write_buffer_size(self) -> int:
        return len(self._unsent)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._low_bytes, self._high_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_bytes = _HIGH_WATER_BYTES if high is None else high
        self._low_bytes = self._high_bytes // 4 if low is None else low

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        """Closes the connection when all that was written has been sent."""
        self._is_closing = True
        self._flush()

    def abort(self) -> None:
        """Closes the connection at once, and drops what hasn't been sent."""
        if self in self._open_sockets:
            self._finish_close(None)

    def _finish_close(self, error: Exception | None) -> None:
        del self._open_sockets[self]
        self._is_closing = True
        self._unsent.clear()
        self._outgoing.send(partial(self._deliver_to_peer, b""))
        self.loop.call_soon(lambda: self._protocol.connection_lost(error))
        if self.peer is not None:
            self.peer._open_window(0)
