"""Tests for simulated socket faults, as seen from both ends of a connection."""

import asyncio
from math import inf

from raftkv.sim.world.network_loop import NetworkLoop
from raftkv.sim.world.sockets import MAX_LATE_DELIVERY_MS, SocketFaultRates, SocketNetwork
from raftkv.sim.world.world import SimWorld


class RecordingEndpoint(asyncio.Protocol):
    """One end of a connection, in a process of its own. It records what arrives, and when."""

    transport: asyncio.Transport

    def __init__(self, sockets: SocketNetwork, name: str) -> None:
        self.loop = NetworkLoop(sockets, name)
        self.world = sockets.world
        self.data = b""
        self.received_ms = self.ended_ms = inf

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.data += data
        self.received_ms = self.world.now_ms

    def connection_lost(self, exc: Exception | None) -> None:
        self.ended_ms = self.world.now_ms


def connected(faults: SocketFaultRates | None) -> tuple[SimWorld, RecordingEndpoint, RecordingEndpoint]:
    world = SimWorld(0)
    sockets = SocketNetwork(world)
    sockets.faults = faults
    client = RecordingEndpoint(sockets, "client")
    server = RecordingEndpoint(sockets, "server")
    sockets.listeners["server"] = server.loop, lambda: server
    client.loop.create_task(client.loop.create_connection(lambda: client, "server"))
    world.run(100.0)
    return world, client, server


def test_lost_data_closes_connection_at_both_ends() -> None:
    world, client, server = connected(SocketFaultRates(lost=1.0))
    client.transport.write(b"request")
    world.run(200.0)
    assert server.data == b""
    assert max(client.ended_ms, server.ended_ms) < inf


def test_late_data_arrives_after_sender_sees_connection_close() -> None:
    world, client, server = connected(SocketFaultRates(late=1.0))
    client.transport.write(b"request")
    world.run(3 * MAX_LATE_DELIVERY_MS)
    assert server.data == b"request"
    assert client.ended_ms < server.received_ms < server.ended_ms < inf


def test_delayed_data_arrives_in_order_and_connection_stays_open() -> None:
    world, client, server = connected(SocketFaultRates(delayed=0.5, mean_delay_ms=1_000.0))
    for number in range(20):
        client.transport.write(bytes([number]))
    world.run(60_000.0)
    assert server.data == bytes(range(20))
    assert server.received_ms > 500.0
    assert client.ended_ms == server.ended_ms == inf


def test_killed_process_closes_connection_without_sending_more_data() -> None:
    world, client, server = connected(None)

    async def say_goodbye() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            client.transport.write(b"goodbye")

    client.loop.create_task(say_goodbye())
    world.run(200.0)
    client.loop.kill()
    world.run(300.0)
    assert server.data == b""
    assert server.ended_ms < inf
