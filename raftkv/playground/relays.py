"""TCP relays (proxies) between nodes, which tests and the playground use to partition a cluster.

Each node reaches each peer through a dedicated relay, which can break the link in two ways:

- ``block`` holds back all data, which looks like a network that drops packets.
- ``abort_and_reject_connections`` also aborts the connections on one node's side, and rejects new ones. The
  other node isn't notified, so its connections are left half-open.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Sequence
from typing import Protocol

from raftkv.launcher import HOST, NodeProcess, reserve_ports


class RelayEndpoint(Protocol):
    """What a relay needs to know about each of its two ends: a node, or a host that runs nodes."""

    @property
    def name(self) -> str: ...

    @property
    def peer_port(self) -> int: ...


class TcpRelay:
    """A proxy for the connections that ``source`` opens to ``target``.

    Either call ``open`` to listen on ``port``, or accept connections elsewhere and pass them to ``forward``.
    """

    def __init__(self, source: RelayEndpoint, target: RelayEndpoint, port: int = 0) -> None:
        self.source = source
        self.target = target
        self.port = port
        # The delay added before each chunk of data is forwarded.
        self.delay_s = 0.0
        # The bandwidth limit per direction, shared by all connections.
        self.bytes_per_s = math.inf
        # For each receiver, the monotonic time until which the link to it is busy.
        self._busy_until_s: dict[str, float] = {source.name: 0.0, target.name: 0.0}
        self._unblocked_event = asyncio.Event()
        self._unblocked_event.set()
        self._is_rejecting = False
        self._tasks: set[asyncio.Task[None]] = set()
        # The open connections between the relay and each of its two endpoints, by endpoint name.
        self._writers: dict[str, set[asyncio.StreamWriter]] = {source.name: set(), target.name: set()}
        self._server: asyncio.Server | None = None

    async def open(self) -> None:
        self._server = await asyncio.start_server(self.forward, HOST, self.port)

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    @property
    def is_blocked(self) -> bool:
        return not self._unblocked_event.is_set()

    def block(self) -> None:
        """Hold back all data in both directions until ``heal`` is called."""
        self._unblocked_event.clear()

    def abort_and_reject_connections(self, endpoint: RelayEndpoint) -> None:
        """Block the relay, abort the connections on ``endpoint``'s side only, and reject new ones."""
        self.block()
        self._is_rejecting = True
        for writer in self._writers[endpoint.name]:
            writer.transport.abort()

    def heal(self) -> None:
        """Accept connections and forward data again."""
        self._is_rejecting = False
        self._unblocked_event.set()

    async def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one connection until it is closed."""
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        writers = {self.source.name: writer}
        try:
            if not self._is_rejecting:
                target_reader, target_writer = await asyncio.open_connection(HOST, self.target.peer_port)
                writers[self.target.name] = target_writer
                for name, endpoint_writer in writers.items():
                    self._writers[name].add(endpoint_writer)
                await asyncio.gather(
                    self._forward_stream(reader, target_writer, self.target),
                    self._forward_stream(target_reader, writer, self.source),
                )
        except OSError, asyncio.CancelledError:
            # The target is down, or the relay is being closed.
            pass
        finally:
            for name, endpoint_writer in writers.items():
                endpoint_writer.transport.abort()
                self._writers[name].discard(endpoint_writer)
            self._tasks.discard(task)

    async def _forward_stream(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, receiver: RelayEndpoint
    ) -> None:
        """Forward one direction of a connection. While the relay is blocked, EOF is held back like data."""
        while True:
            data = b""
            with contextlib.suppress(ConnectionError):
                data = await reader.read(1 << 16)
            if self.delay_s:
                await asyncio.sleep(self.delay_s)
            await asyncio.sleep(self.reserve_bandwidth(len(data), receiver, time.monotonic()))
            await self._unblocked_event.wait()
            if not data or writer.is_closing():
                writer.transport.abort()
                return
            writer.write(data)
            with contextlib.suppress(ConnectionError):
                await writer.drain()

    def reserve_bandwidth(self, size_bytes: int, receiver: RelayEndpoint, now_s: float) -> float:
        """Reserve the link to ``receiver``. Return the seconds until this and earlier data has arrived."""
        start_at_s = max(now_s, self._busy_until_s[receiver.name])
        self._busy_until_s[receiver.name] = start_at_s + size_bytes / self.bytes_per_s
        return self._busy_until_s[receiver.name] - now_s


def install_relays(nodes: Sequence[NodeProcess]) -> list[TcpRelay]:
    """Create an unopened relay for each ordered pair of nodes, and configure the nodes to use the relays."""
    pairs = [(source, target) for source in nodes for target in nodes if source is not target]
    ports = reserve_ports(len(pairs))
    relays = [TcpRelay(source, target, port) for (source, target), port in zip(pairs, ports, strict=True)]
    for node in nodes:
        peer_ports = {relay.target.name: relay.port for relay in relays if relay.source is node}
        # Give the node an unusable address (port 1) for itself, so that no node can bypass the relays.
        peer_ports[node.name] = 1
        node.cluster = ",".join(f"{name}={HOST}:{port}" for name, port in sorted(peer_ports.items()))
    return relays
