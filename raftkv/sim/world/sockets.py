"""Simulated TCP connections, which carry all HTTP traffic from clients and between Raft groups.

A connection consists of two ``_SimSocket`` ends, and a ``_OneWayPipe`` in each direction. Written data moves
from the sender's buffer through the pipe, which delays it, to the receiver's buffer and then to its protocol.
Each simulated process has its own event loop, whose ``name`` serves as its host name. When a process dies,
its peers see their connections close.

``SocketNetwork`` adds partitions, random faults, a proxy and a TCP load balancer.
"""

import asyncio
import errno
import sys
from collections import Counter, deque
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, NamedTuple

from raftkv.server.host.worker import resolve_future
from raftkv.sim.world.loop import VirtualLoop
from raftkv.sim.world.world import Callback, SimWorld

ProxyIdleAction = Literal["closes", "drops", "resets", "answers"]

_MIN_DELAY_MS = 0.5
_MEAN_DELAY_MS = 1.0
_HIGH_WATER_BYTES = 64 << 10  # asyncio's default
_UPGRADE_HEADER = b"Upgrade: websocket\r\n"
_UPGRADE_STATUS_LINE = b"HTTP/1.1 101 "

# The end of a stream travels like data, as an empty chunk.
_EOF = b""

# Maximum delay of late data (``SocketFaultRates.late``). The receiver sees EOF this long after the data.
MAX_LATE_DELIVERY_MS = 1_000.0


@dataclass(frozen=True, slots=True)
class SocketFaultRates:
    """The probability of each fault, per socket write."""

    # The connection breaks, and the data never arrives.
    lost: float = 0.0

    # The connection breaks for the sender, but the data still arrives later, as if a proxy had buffered it.
    # If the sender has retried the request in the meantime, the receiver gets a stale duplicate.
    late: float = 0.0

    # The data is delayed by ``mean_delay_ms`` on average, and holds up later data on its connection.
    delayed: float = 0.0
    mean_delay_ms: float = 30.0


@dataclass(frozen=True, slots=True)
class ProxyConfig:
    """The settings of a proxy that terminates connections from ``hosts`` after ``idle_ms`` without traffic.

    ``idle_action`` selects how:

    - "closes": both ends see the connection close.
    - "drops": neither end is notified, as with a firewall.
    - "resets": the server sees the connection close, but the client finds out only when it next sends.
    - "answers": like nginx, the proxy responds with 504 to a pending request, and with 502 if the node is
      down.

    If ``passes_upgrade`` is false, the proxy strips the WebSocket ``Upgrade`` header.
    """

    hosts: Container[str]
    idle_ms: float
    idle_action: ProxyIdleAction
    passes_upgrade: bool = True


class SocketNetwork:
    """All listeners and TCP connections of a simulation, and the faults that affect them."""

    def __init__(self, world: SimWorld) -> None:
        self.world = world
        # The limit on sent but unread data per direction (both kernel buffers). Applies to new connections.
        self.window_bytes = sys.maxsize

        # Host -> (event loop, protocol factory).
        self.listeners: dict[str, tuple[VirtualLoop, Callable[[], asyncio.Protocol]]] = {}
        # The number of active partitions of each host.
        self.partition_counts: Counter[str] = Counter()
        self.host_delays_ms: dict[str, float] = {}  # extra delay per host
        # The dict serves as an ordered set, which keeps iteration deterministic.
        self.open_sockets: dict[_SimSocket, None] = {}

        # Ordered set of the pipes that hold data until a partition heals, as if TCP were retransmitting.
        self.blocked_pipes: dict[_OneWayPipe, None] = {}

        # None if there is no proxy. A change only applies to new connections.
        self.proxy: ProxyConfig | None = None

        # Host -> the HTTP status with which a server other than raftkv responds while that host is down.
        self.non_raftkv_status_by_host: dict[str, str] = {}

        # The clients and backend hosts of the TCP load balancer.
        self._load_balancer_clients: Container[str] = ()
        self._backends: Sequence[str] = ()

        # None disables these faults. A change also applies to existing connections.
        self.faults: SocketFaultRates | None = None

    def draw_delay_ms(self, sender: str, receiver: str) -> float:
        host_delay_ms = self.host_delays_ms.get(sender, 0.0) + self.host_delays_ms.get(receiver, 0.0)
        return _MIN_DELAY_MS + self.world.random.expovariate(1 / _MEAN_DELAY_MS) + host_delay_ms

    def roll_for_fault(self, kind: Literal["lost", "late", "delayed"]) -> bool:
        """Decide randomly whether the fault ``kind`` affects a write."""
        if self.faults is None or self.world.random.random() >= getattr(self.faults, kind):
            return False
        self.world.probes[f"data {kind} on a socket"] += 1
        return True

    def draw_fault_delay_ms(self) -> float:
        """Return the extra delay that a "delayed" fault adds to a write, which is usually 0."""
        if self.faults is None or not self.roll_for_fault("delayed"):
            return 0.0
        return self.world.random.expovariate(1 / self.faults.mean_delay_ms)

    def heal_partition(self, host: str) -> None:
        """Heal one partition of ``host``, and retry delivery on all blocked pipes."""
        self.partition_counts[host] -= 1
        blocked, self.blocked_pipes = self.blocked_pipes, {}
        for pipe in blocked:
            self.world.call_later(self.draw_delay_ms(*pipe.hosts), pipe.deliver_due_packets)

    def enable_load_balancer(self, clients: Container[str], backends: Sequence[str]) -> None:
        """Route each new connection from ``clients`` to a random backend that is listening.

        If no backend is listening, the load balancer accepts the connection and then closes it.
        """
        self._load_balancer_clients = clients
        self._backends = backends

    def inject_foreign_responses(self, host: str, status: str) -> None:
        """Respond with ``status`` to clients waiting on ``host``, like a proxy that has switched servers."""
        for socket in list(self.open_sockets):
            if socket.peer is not None and socket.peer.loop.name == host and socket.is_awaiting_response:
                socket.detach_from_peer()
                socket.feed_data_and_eof(_build_error_response(status))

    def _is_listening(self, host: str) -> bool:
        if host not in self.listeners:
            return False
        loop, _ = self.listeners[host]
        return not loop.is_closed()

    def _pick_backend(self) -> str:
        live_backends = [
            backend
            for backend in self._backends
            if self._is_listening(backend) or backend in self.non_raftkv_status_by_host
        ]
        return self.world.random.choice(live_backends or self._backends)

    def reset_connections(self, loop: VirtualLoop) -> None:
        """Abort all connections of the process that runs on ``loop``."""
        loop_sockets = [socket for socket in self.open_sockets if socket.loop is loop]
        for socket in loop_sockets:
            socket.abort()

    async def connect(
        self, loop: VirtualLoop, host: str, protocol: asyncio.Protocol
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        """Connect to ``host`` like ``loop.create_connection``, or raise ``ConnectionRefusedError``."""
        uses_load_balancer = loop.name in self._load_balancer_clients
        if uses_load_balancer:
            host = self._pick_backend()
        to_server = _OneWayPipe(self, loop.name, host)
        to_client = _OneWayPipe(self, host, loop.name)
        client_socket = _SimSocket(self, loop, to_server)
        accepted = loop.create_future()
        proxy = self.proxy if self.proxy is not None and loop.name in self.proxy.hosts else None

        def accept_or_refuse() -> None:
            """Handle the connection request when it reaches ``host``, and send the result back."""
            error = None

            # Like a kernel, accept the connection even if the server process is paused.
            if self._is_listening(host):
                server_loop, make_protocol = self.listeners[host]
                server_socket = _SimSocket(self, server_loop, to_client)
                client_socket.peer = server_socket
                server_socket.peer = client_socket
                server_loop.post_external_callback(lambda: server_socket.attach_protocol(make_protocol()))
            elif host in self.non_raftkv_status_by_host:
                response = _build_error_response(self.non_raftkv_status_by_host[host])
                to_client.send(partial(client_socket.feed_data_and_eof, response))
            elif proxy is not None and proxy.idle_action == "answers":
                response = _build_error_response("502 Bad Gateway")
                to_client.send(partial(client_socket.feed_data_and_eof, response))
            elif uses_load_balancer:
                to_client.send(client_socket.feed_eof)
            else:
                error = ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
            finish_connect = partial(loop.post_external_callback, resolve_future, accepted, None, error)
            to_client.send(finish_connect)

        to_server.send(accept_or_refuse)
        client_socket.may_upgrade = proxy is None or proxy.passes_upgrade
        client_socket.attach_protocol(protocol)
        try:
            await accepted
        except BaseException:
            client_socket.abort()
            raise
        if proxy is not None:
            client_socket.enforce_idle_timeout(proxy)
        return client_socket, protocol


def _build_error_response(status: str) -> bytes:
    page = f"<html><body><h1>{status}</h1></body></html>"
    return f"HTTP/1.1 {status}\r\nContent-Type: text/html\r\nConnection: close\r\n\r\n{page}".encode()


class _Packet(NamedTuple):
    arrival_at_ms: float
    on_arrival: Callback


class _OneWayPipe:
    """One direction of a connection. It delays each packet randomly, but preserves their order."""

    def __init__(self, network: SocketNetwork, sender: str, receiver: str) -> None:
        self.hosts = (sender, receiver)
        self._network = network
        self._queue: deque[_Packet] = deque()

    def send(self, on_arrival: Callback, extra_delay_ms: float = 0.0) -> None:
        world = self._network.world
        arrival_at_ms = world.now_ms + self._network.draw_delay_ms(*self.hosts) + extra_delay_ms
        self._queue.append(_Packet(arrival_at_ms, on_arrival))
        world.call_at(arrival_at_ms, self.deliver_due_packets)

    def deliver_due_packets(self) -> None:
        """Run the callbacks that are due, in order, unless either host is partitioned."""
        network = self._network
        queue = self._queue
        sender, receiver = self.hosts
        if network.partition_counts.get(sender) or network.partition_counts.get(receiver):
            network.blocked_pipes[self] = None
            return
        while queue and queue[0].arrival_at_ms <= network.world.now_ms:
            queue.popleft().on_arrival()


class _SimSocket(asyncio.Transport):
    """One end of a connection."""

    def __init__(self, network: SocketNetwork, loop: VirtualLoop, outgoing_pipe: _OneWayPipe) -> None:
        _, peer_host = outgoing_pipe.hosts
        super().__init__({"peername": (peer_host, 0)})
        self.loop = loop
        # The other end. None until a node accepts the connection, and after a fault or proxy severs it.
        self.peer: _SimSocket | None = None
        # False if a proxy strips the WebSocket ``Upgrade`` header from this end's requests.
        self.may_upgrade = True

        # Whether the node has accepted this client's WebSocket upgrade, so that further data isn't HTTP.
        self._is_upgraded = False

        # Whether a proxy has discarded the connection, and will close it when this end next sends data.
        self._resets_on_next_send = False
        self._network = network
        self._world = network.world
        self._open_sockets = network.open_sockets
        self._outgoing_pipe = outgoing_pipe
        self._protocol = asyncio.Protocol()

        # Received chunks that the protocol hasn't read yet, possibly including ``_EOF``.
        self._receive_buffer: deque[bytes] = deque()
        self._is_reading = True
        self._is_closing = False
        # The remaining send window. Data that doesn't fit waits in ``_send_buffer`` until the peer reads.
        self._send_window_bytes = network.window_bytes
        self._send_buffer = bytearray()
        self._must_send_eof = False
        self._is_writing_paused = False
        self.set_write_buffer_limits()

        # The times of the last write and the last received data.
        self._written_at_ms = self._received_at_ms = network.world.now_ms
        # Add this socket to the network's ordered set.
        self._open_sockets[self] = None

    def attach_protocol(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol
        protocol.connection_made(self)

    def get_protocol(self) -> asyncio.Protocol:
        return self._protocol

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    @property
    def _is_closed(self) -> bool:
        return self not in self._open_sockets

    def detach_from_peer(self) -> None:
        """Sever the connection without notifying either end. Data in transit is lost."""
        if self.peer is not None:
            self.peer.peer = None
            self.peer = None

    def write(self, data: Any) -> None:
        if data and not self.is_closing():
            if not self.may_upgrade and data.startswith(b"GET ") and _UPGRADE_HEADER in data:
                self._world.probes["upgrade removed by a proxy"] += 1
                data = data.replace(_UPGRADE_HEADER, b"")
            self._written_at_ms = self._world.now_ms
            self._send_buffer += data
            self._flush()
            if len(self._send_buffer) > self._high_water_bytes and not self._is_writing_paused:
                self._is_writing_paused = True
                self._protocol.pause_writing()

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._must_send_eof = True
        self._flush()

    def _flush(self) -> None:
        """Send as much as the window allows. Once all data is sent, carry out a pending close or EOF."""
        if self._is_closed:
            return
        if size_bytes := min(len(self._send_buffer), self._send_window_bytes):
            data = bytes(self._send_buffer[:size_bytes])
            self._outgoing_pipe.send(
                partial(self._deliver_to_peer, data), self._network.draw_fault_delay_ms()
            )
            self._send_window_bytes -= size_bytes
            del self._send_buffer[:size_bytes]
        if self._send_buffer:
            if self.peer is not None and self.peer._is_closed:
                self._finish_close(ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"))
        elif self._is_closing:
            self._finish_close(None)
        elif self._must_send_eof:
            self._must_send_eof = False
            self._outgoing_pipe.send(partial(self._deliver_to_peer, _EOF))

    def _grow_send_window(self, size_bytes: int) -> None:
        """Grow the send window after the peer has read ``size_bytes``, and retry sending."""
        self._send_window_bytes += size_bytes
        self._wake_blocked_writer()

    def _wake_blocked_writer(self) -> None:
        if self._send_buffer:
            self.loop.call_soon(self._on_writable)

    def _on_writable(self) -> None:
        self._flush()
        if (
            self._is_writing_paused
            and len(self._send_buffer) <= self._low_water_bytes
            and not self._is_closed
        ):
            self._is_writing_paused = False
            self._protocol.resume_writing()

    def _deliver_to_peer(self, data: bytes) -> None:
        """Pass ``data``, which may be ``_EOF``, to the other end, unless a fault intervenes."""
        peer = self.peer
        world = self._world
        if peer is None:
            if data != _EOF and self._resets_on_next_send:
                # This coverage counter only counts WebSocket connections.
                world.probes["WebSocket reset by a proxy"] += int(self._is_upgraded)
                self.feed_eof()
            return
        if data == _EOF:
            peer.feed_eof()
        elif self._network.roll_for_fault("lost"):
            self._break_connection(peer, "is lost")
            peer.feed_eof()
        elif self._network.roll_for_fault("late"):
            late_ms = world.random.uniform(0, MAX_LATE_DELIVERY_MS)
            self._break_connection(peer, f"arrives {late_ms:.0f} ms later")
            world.call_later(late_ms, partial(peer._receive, data))
            world.call_later(late_ms + MAX_LATE_DELIVERY_MS, peer.feed_eof)
        else:
            peer._receive(data)

    def _break_connection(self, peer: _SimSocket, data_outcome: str) -> None:
        """Detach the two ends, and signal EOF at this end. ``data_outcome`` completes the trace line."""
        self._world.trace(
            f"a connection breaks, and data from {self.loop.name} to {peer.loop.name} {data_outcome}"
        )
        self.detach_from_peer()
        self.feed_eof()

    def _receive(self, data: bytes) -> None:
        if data.startswith(_UPGRADE_STATUS_LINE):
            self._is_upgraded = True
            self._world.probes["WebSocket opened"] += 1
        self._received_at_ms = self._world.now_ms
        self._receive_buffer.append(data)
        self.loop.post_external_callback(self._drain_receive_buffer)

    def feed_data_and_eof(self, data: bytes) -> None:
        """Receive ``data``, if any, followed by EOF."""
        if data:
            self._receive(data)
        self.feed_eof()

    def feed_eof(self) -> None:
        self._receive(_EOF)

    @property
    def is_awaiting_response(self) -> bool:
        return self._written_at_ms > self._received_at_ms and not self._is_upgraded

    def enforce_idle_timeout(self, proxy: ProxyConfig) -> None:
        """Apply the proxy's idle timeout to this connection. Must be called on the client's end."""
        peer = self.peer
        idle_deadline_ms = max(self._written_at_ms, self._received_at_ms) + proxy.idle_ms
        if peer is None or self.is_closing():
            return
        if self._world.now_ms < idle_deadline_ms:
            self._world.call_at(idle_deadline_ms, partial(self.enforce_idle_timeout, proxy))
            return
        self.detach_from_peer()
        self._world.probes["idle WebSocket ended by a proxy"] += int(self._is_upgraded)
        if proxy.idle_action == "resets":
            self._resets_on_next_send = True
            peer.feed_eof()
        elif proxy.idle_action in ("closes", "answers"):
            if proxy.idle_action == "answers" and self.is_awaiting_response:
                self._receive(_build_error_response("504 Gateway Time-out"))
            self.feed_eof()
            peer.feed_eof()

    def _drain_receive_buffer(self) -> None:
        while self._receive_buffer and self.is_reading():
            data = self._receive_buffer.popleft()
            if data == _EOF:
                keep_open = self._protocol.eof_received()
                if not keep_open:
                    self.close()
            else:
                if self.peer is not None:
                    self.peer._grow_send_window(len(data))
                self._protocol.data_received(data)

    def is_reading(self) -> bool:
        return self._is_reading and not self._is_closing

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self.loop.call_soon(self._drain_receive_buffer)

    def get_write_buffer_size(self) -> int:
        return len(self._send_buffer)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._low_water_bytes, self._high_water_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_water_bytes = _HIGH_WATER_BYTES if high is None else high
        self._low_water_bytes = self._high_water_bytes // 4 if low is None else low

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        """Close the connection once all buffered data has been sent."""
        self._is_closing = True
        self._flush()

    def abort(self) -> None:
        """Close the connection immediately, and discard unsent data."""
        if not self._is_closed:
            self._finish_close(None)

    def _finish_close(self, error: Exception | None) -> None:
        del self._open_sockets[self]
        self._is_closing = True
        self._send_buffer.clear()
        self._outgoing_pipe.send(partial(self._deliver_to_peer, _EOF))
        self.loop.call_soon(lambda: self._protocol.connection_lost(error))
        if self.peer is not None:
            # If the peer still has data to send, it gets a connection reset.
            self.peer._wake_blocked_writer()
