"""Tests for client connections that depend on kernel buffers and TCP resets."""

import asyncio
import os
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import ngh2
import pytest
import uvloop

from tests.support.api.call_socket import RawCallSocket
from tests.support.api.client import Connection, encode_http_request
from tests.support.api.node import RestNode
from tests.support.etcd.http2 import new_client, start_call
from tests.support.loop_thread import LoopThread
from tools.harness.api_limits import LIMITS
from tools.harness.encoded import encode_put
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


# -- writes whose clients have hung up ---------------------------------------------------------------------


@pytest.mark.parametrize(
    "request_bytes",
    [
        PUT,
        encode_http_request("DELETE", "/v1/kv/a"),
        encode_http_request("POST", "/v1/locks/door", body=b'{"ttl": "1m"}'),
        encode_http_request("POST", "/v3/kv/put", body=b'{"key": "YQ=="}'),
    ],
    ids=["put", "delete", "lock", "etcd"],
)
@pytest.mark.parametrize("has_hung_up", [True, False])
def test_write_that_arrives_during_a_pause_is_dropped_only_if_its_client_has_hung_up(
    node: RestNode, idle: Connection, request_bytes: bytes, has_hung_up: bool
) -> None:
    assert idle.request("POST", "/v3/kv/range", body=b'{"key": "YQ=="}').status == 200
    command_count = len(node.service.commands)

    # The event loop does nothing else during this call.
    node.loop.call(lambda: (idle.send(request_bytes), has_hung_up and idle.close()))
    if has_hung_up:
        node.wait_for_no_connections()
    else:
        assert idle.read_response().status in (200, 201)
    assert (len(node.service.commands) == command_count) == has_hung_up


def test_write_on_a_connection_that_was_opened_and_closed_during_a_pause_is_dropped(node: RestNode) -> None:
    def send_and_hang_up() -> None:
        with Connection(node) as client:
            client.send(PUT)

    node.loop.call(send_and_hang_up)
    node.wait(lambda: node._server.request_metrics.finished_count)
    node.wait_for_no_connections()
    assert not node.service.commands
    # This connection gets the same file descriptor.
    with Connection(node) as client:
        client.send(PUT)
        assert client.read_response().status == 201


def test_write_is_dropped_if_client_hangs_up_right_after_the_rest_of_its_body(
    node: RestNode, idle: Connection
) -> None:
    idle.send(PUT[:-1])
    node.wait(lambda: not node.is_idle)
    node.loop.call(lambda: (idle.send(PUT[-1:]), idle.close()))
    node.wait_for_no_connections()
    assert not node.service.commands


def test_websocket_write_is_dropped_if_client_has_hung_up(node: RestNode) -> None:
    websocket = RawCallSocket(node)
    node.loop.call(lambda: (websocket.start_call("PUT", "/v1/kv/a", body=b"v"), websocket.close()))
    node.wait_for_no_connections()
    assert not node.service.commands


def test_grpc_write_is_dropped_if_client_has_hung_up(node: RestNode) -> None:
    http2 = new_client()
    put_request = b"\x00\x00\x00\x00\x03\n\x01a"
    with node.loop.connect(node.port) as connection:
        http2.send_data(start_call(http2, "Put"), put_request, end_stream=True)
        connection.sendall(http2.data_to_send())
        node.wait(lambda: node.store.get_mod_revision(b"a") and node.is_idle)
        command_count = len(node.service.commands)
        http2.send_data(start_call(http2, "Put"), put_request, end_stream=True)
        node.loop.call(
            lambda: (connection.sendall(http2.data_to_send()), connection.shutdown(socket.SHUT_WR))
        )
        node.wait_for_no_connections()
    node.wait(lambda: node.is_idle)
    assert len(node.service.commands) == command_count


# -- slow readers ------------------------------------------------------------------------------------------


class SkippingLoop(asyncio.SelectorEventLoop):
    """An event loop with real sockets, whose clock can be advanced."""

    skipped_s = 0.0

    def time(self) -> float:
        return super().time() + self.skipped_s

    async def skip(self, seconds: int) -> None:
        for _ in range(seconds):
            self.skipped_s += 1
            for _ in range(5):
                await asyncio.sleep(0)


def start_grpc_watch() -> bytes:
    """Return a watch of all keys from revision 1, by a client whose flow-control windows are large."""
    http2 = ngh2.Connection(ngh2.Role.CLIENT)
    http2.initiate_connection({ngh2.Setting.INITIAL_WINDOW_SIZE: 1 << 30})
    http2.set_local_window_size(1 << 30)
    watch_request = b"\n\x08\n\x01\x00\x12\x01\x00\x18\x01"
    http2.send_data(start_call(http2, "Watch"), len(watch_request).to_bytes(5) + watch_request)
    return http2.data_to_send()


@pytest.mark.parametrize(
    "request_bytes",
    [
        encode_http_request("GET", "/v1/watch?prefix=&from=1"),
        encode_http_request("GET", "/v1/snapshot"),
        encode_http_request("POST", "/v3/kv/range", body=b'{"key": "AA==", "range_end": "AA=="}'),
        start_grpc_watch(),
    ],
    ids=["watch", "backup", "etcd-range", "grpc-watch"],
)
def test_slow_reader_is_disconnected_only_when_it_stops(request_bytes: bytes) -> None:
    """In two minutes, the client reads far less than the kernel's send buffer holds."""
    loop = SkippingLoop()
    with (
        closing(LoopThread(lambda: loop)) as thread,
        closing(RestNode(thread)) as node,
        socket.socket() as client,
    ):
        node.budget.max_paused_stream_bytes = 0
        with Connection(node) as other:
            assert other.request("POST", "/v3/kv/range", body=b'{"key": "YQ=="}').status == 200
        for number in range(40):
            node.run(node.service.propose(encode_put(b"%d" % number, os.urandom(256 << 10))))
        node.wait_for_no_connections()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 << 10)
        client.connect(("127.0.0.1", node.port))
        client.sendall(request_bytes)
        client.settimeout(DEADLINE_S)
        assert client.recv(1)
        node.wait(node.connections[0].transport.get_write_buffer_size)
        for _ in range(6):
            # This is more than the receive buffer holds, so the node gets acknowledgements.
            remaining_bytes = 32 << 10
            while remaining_bytes:
                data = client.recv(remaining_bytes)
                assert data
                remaining_bytes -= len(data)
            node.run(loop.skip(20))
            assert node.connections
            assert not node.is_idle
        node.run(loop.skip(70))
        assert not node.connections
