"""Tests for client connections that depend on kernel buffers and TCP resets."""

from __future__ import annotations

import asyncio
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest
import uvloop

from tests.support.api.client import Connection, encode_http_request
from tests.support.api.node import RestNode
from tests.support.loop_thread import LoopThread
from tools.harness.api_limits import LIMITS
from tools.harness.waiting import DEADLINE_S

PUT = encode_http_request("PUT", "/v1/kv/a", body=b"v")


@pytest.fixture(params=[uvloop.new_event_loop, asyncio.SelectorEventLoop], ids=["uvloop", "asyncio"])
def node(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[RestNode]:
    """Nodes run on uvloop, and embedded ones on the loop of their program."""
    monkeypatch.setattr("raftkv.api.http.connection._PARTIAL_REQUEST_TIMEOUT_S", DEADLINE_S)
    monkeypatch.setattr("raftkv.api.http.connection_limits._MIN_IDLE_S", 0.0)
    monkeypatch.setattr("raftkv.api.http.connection_limits._CHECK_INTERVAL_S", 0.02)
    with closing(LoopThread(request.param)) as loop, closing(RestNode(loop)) as node:
        yield node


@pytest.fixture
def idle(node: RestNode) -> Iterator[Connection]:
    with Connection(node) as client:
        assert client.request("GET", "/livez").status == 200
        node.wait(lambda: node.connections[0].idle_since_s is not None)
        yield client


def block_the_loop() -> None:
    """Make the timers that close idle connections overdue, as a long garbage collection would."""
    until_s = time.monotonic() + 0.05
    while time.monotonic() < until_s:
        pass


def test_request_in_kernel_buffer_is_served_during_shutdown(node: RestNode, idle: Connection) -> None:
    async def stop() -> None:
        stopping = asyncio.create_task(node._server.close(DEADLINE_S))
        asyncio.get_running_loop().call_soon(lambda: (idle.send(PUT), block_the_loop()))
        await stopping

    node.run(stop())
    reply = idle.read_response()
    assert (reply.status, reply.headers["connection"]) == (201, "close")


def test_request_in_kernel_buffer_saves_connection_from_idle_eviction(
    node: RestNode, idle: Connection
) -> None:
    async def send_and_evict() -> None:
        idle.send(PUT)
        node._server.connections.evict_idle_connections()
        assert not node.connections
        block_the_loop()

    node.run(send_and_evict())
    assert idle.read_response().status == 201
    assert len(node.connections) == 1


def test_connection_reset_cancels_pending_watch(node: RestNode) -> None:
    with socket.create_connection(("127.0.0.1", node.port)) as client:
        client.sendall(encode_http_request("GET", "/v1/watch?key=a"))
        node.wait(lambda: len(node.service.hub) == 1)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    node.wait(lambda: not len(node.service.hub))
    node.wait_for_no_connections()


def test_server_resets_connection_and_frees_response_memory_if_client_stops_reading(node: RestNode) -> None:
    """After a normal close, the kernel would keep the unsent data."""
    with closing(RestNode(node.loop, replace(LIMITS, max_stall_ms=50.0))) as strict, socket.socket() as stuck:
        strict.store.put(b"a", bytes(16 << 20), None)
        stuck.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        stuck.connect(("127.0.0.1", strict.port))
        stuck.sendall(encode_http_request("GET", "/v1/kv/a"))
        assert stuck.recv(1)
        strict.wait_for_no_connections()
        assert strict.budget.used_bytes == 0
        with pytest.raises(ConnectionResetError), stuck.makefile("rb") as rest:
            rest.read()
