"""TCP relays between nodes, with which tests and the playground partition a cluster.

Every node has its own addresses for its peers, which are relays. A relay can *block*: it holds all data, like
a network that drops packets. It can also *reset* the connections of one node and refuse new ones, while the
other node notices nothing: the connections are half-open.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Sequence
from typing import Protocol

from raftkv.launcher import HOST, NodeProcess, reserve_ports


class RelayEndpoint(Protocol):
    """A node, or a host for nodes."""

    @property
    def name(self) -> str: ...

    @property
    def peer_port(self) -> int: ...


class TcpRelay:
    """Forwards the connections that ``source`` opens to ``target``.

    It listens on ``port`` after ``open``. Without that, the caller accepts the connections, and calls
    ``forward``.
    """

    def __init__(self, source: RelayEndpoint, target: RelayEndpoint, port: int = 0) -> None:
        self.source = source
        self.target = target
        self.port = port
        self.delay_s = 0.0
        # This limit applies in each direction, to all connections together.
        self.bytes_per_s = math.inf
        # The link to each receiver is busy until this time.
        self._idle_at_s: dict[str, float] = {source.name: 0.0, target.name: 0.0}
        self._forwarding = asyncio.Event()
        self._forwarding.set()
        self._is_rejecting = False
        self._tasks: set[asyncio.Task[None]] = set()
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
        return not self._forwarding.is_set()

    def block(self) -> None:
        """Hold all data, in both directions."""
        self._forwarding.clear()

    def reset(self, endpoint: RelayEndpoint) -> None:
        """Reset the connections of ``endpoint``, and refuse new ones. The other end notices nothing."""
        self.block()
        self._is_rejecting = True
        for writer in self._writers[endpoint.name]:
            writer.transport.abort()

    def heal(self) -> None:
        self._is_rejecting = False
        self._forwarding.set()

    async def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one connection until it is closed."""
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        writers = {self.source.name: writer}
        try:
            if not self._is_rejecting:
                target_reader, writers[self.target.name] = await asyncio.open_connection(
                    HOST, self.target.peer_port
                )
                for name, each in writers.items():
                    self._writers[name].add(each)
                await asyncio.gather(
                    self._forward_stream(reader, writers[self.target.name], self.target),
                    self._forward_stream(target_reader, writer, self.source),
                )
        except (OSError, asyncio.CancelledError):
            # The target is down, or the relay is being closed.
            pass
        finally:
            for name, each in writers.items():
                each.transport.abort()
                self._writers[name].discard(each)
            self._tasks.discard(task)

    async def _forward_stream(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, receiver: RelayEndpoint
    ) -> None:
        """Forward one direction. The end of the stream is held like data."""
        while True:
            data = b""
            with contextlib.suppress(ConnectionError):
                data = await reader.read(1 << 16)
            if self.delay_s:
                await asyncio.sleep(self.delay_s)
            await asyncio.sleep(self.reserve_transfer_time_s(len(data), receiver, time.monotonic()))
            await self._forwarding.wait()
            if not data or writer.is_closing():
                writer.transport.abort()
                return
            writer.write(data)
            with contextlib.suppress(ConnectionError):
                await writer.drain()

    def reserve_transfer_time_s(self, size_bytes: int, receiver: RelayEndpoint, now_s: float) -> float:
        """How long it takes until ``receiver`` has this data and all that was sent before it."""
        start_s = max(now_s, self._idle_at_s[receiver.name])
        self._idle_at_s[receiver.name] = start_s + size_bytes / self.bytes_per_s
        return self._idle_at_s[receiver.name] - now_s


def make_relays(nodes: Sequence[NodeProcess]) -> list[TcpRelay]:
    """Returns a relay for each ordered pair, and sets the nodes to use them. The caller opens them."""
    pairs = [(source, target) for source in nodes for target in nodes if source is not target]
    ports = reserve_ports(len(pairs))
    relays = [TcpRelay(source, target, port) for (source, target), port in zip(pairs, ports, strict=True)]
    for node in nodes:
        addresses = {relay.target.name: relay.port for relay in relays if relay.source is node}
        # The node's own address is invalid, so that no node bypasses the relays.
        addresses[node.name] = 1
        node.cluster = ",".join(f"{name}={HOST}:{port}" for name, port in sorted(addresses.items()))
    return relays
