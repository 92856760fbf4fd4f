"""Tests that a WebSocket only carries the methods that its client can also send over HTTP."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from unittest import mock

import pytest

from raftkv import AsyncClient, AsyncTransaction, Put
from raftkv.api.app import RequestDispatcher
from raftkv.api.http.call_socket import RestFallbackRequired, WebSocketCallExchange
from raftkv.api.http.socket_methods import SocketMethodRegistry, SocketMethods
from raftkv.protocol.packed_headers import SOCKET_ID_HEADER
from raftkv.protocol.socket_messages import STATUS_USE_REST
from tests.support.api.call_socket import RawCallSocket
from tests.support.api.client import Connection, Reply
from tests.support.api.groups import JSON
from tests.support.api.node import RestNode
from tests.support.client.relay import ClientRelay
from tests.support.virtual_time import MemoryLoop

WRITES = {
    "PUT": ("/v1/kv/k", b"v"),
    "POST": ("/v1/txn", b'{"then": [{"put": {"key": "k", "value": "v"}}]}'),
    "DELETE": ("/v1/kv/k", None),
}


@pytest.fixture
def node(loop: MemoryLoop) -> Iterator[RestNode]:
    with closing(RestNode(loop)) as node:
        yield node


@pytest.fixture
def socket(node: RestNode) -> Iterator[RawCallSocket]:
    with RawCallSocket(node, is_unlocked=False) as socket:
        yield socket


def call(socket: RawCallSocket, method: str) -> Reply:
    target, body = WRITES[method]
    return socket.call(method, target, JSON, body)


def list_carried_writes(socket: RawCallSocket) -> list[str]:
    return [method for method in WRITES if call(socket, method).status != STATUS_USE_REST]


def send_with_id(node: RestNode, socket_id: str, method: str, target: str, body: bytes | None) -> Reply:
    with Connection(node) as connection:
        return connection.request(method, target, [*JSON, (SOCKET_ID_HEADER, socket_id)], body)


def test_new_socket_carries_reads_and_declines_writes(node: RestNode, socket: RawCallSocket) -> None:
    assert socket.call("GET", "/v1/kv/k").status == 404
    assert list_carried_writes(socket) == []
    assert not node.service.commands
    assert list(node.service.metrics.errors) == ["key_not_found"]


@pytest.mark.parametrize("operation", [b'"put": {"key": "k", "value": "v"}', b'"get": {"key": "k"}'])
def test_socket_carries_batch_only_after_a_post_has_reached_its_node(
    node: RestNode, socket: RawCallSocket, operation: bytes
) -> None:
    body = b'{"ops": [{%b}]}' % operation
    socket_id = socket.call("POST", "/v1/batch", JSON, body).headers[SOCKET_ID_HEADER]
    # This is all that a proxy that allows only GET lets through.
    assert send_with_id(node, socket_id, "GET", "/v1/batch", body).status == 405
    assert socket.call("GET", "/v1/batch", JSON, body).status == STATUS_USE_REST
    assert socket.call("POST", "/v1/batch", JSON, body).status == STATUS_USE_REST
    assert not node.service.commands

    assert send_with_id(node, socket_id, "POST", "/v1/batch", body).status == 200
    assert socket.call("POST", "/v1/batch", JSON, body).status == 200


@pytest.mark.parametrize("method", WRITES)
def test_resent_write_unlocks_only_its_method_on_its_socket(
    node: RestNode, socket: RawCallSocket, method: str
) -> None:
    with RawCallSocket(node, is_unlocked=False) as other_socket:
        reply = send_with_id(node, call(socket, method).headers[SOCKET_ID_HEADER], method, *WRITES[method])
        assert "connection" not in reply.headers
        assert list_carried_writes(socket) == [method]
        assert list_carried_writes(other_socket) == []


@pytest.mark.parametrize(
    "request_line", ["GET /v1/kv/k", "HEAD /v1/kv/k", "OPTIONS /v1/txn", "POST /v1/tokens", "POST /unknown"]
)
def test_request_that_read_only_proxy_may_allow_unlocks_nothing(
    node: RestNode, socket: RawCallSocket, request_line: str
) -> None:
    method, target = request_line.split()
    send_with_id(node, call(socket, "POST").headers[SOCKET_ID_HEADER], method, target, None)
    assert list_carried_writes(socket) == []


def test_write_that_reaches_other_node_is_applied_and_ends_its_connection(
    socket: RawCallSocket, loop: MemoryLoop
) -> None:
    with closing(RestNode(loop)) as other:
        reply = send_with_id(other, call(socket, "PUT").headers[SOCKET_ID_HEADER], "PUT", *WRITES["PUT"])
        assert (other.store.revision, reply.headers["connection"]) == (1, "close")
    assert list_carried_writes(socket) == []


def test_socket_that_stays_locked_rarely_asks_for_further_attempts(socket: RawCallSocket) -> None:
    has_id = [SOCKET_ID_HEADER in call(socket, "PUT").headers for _ in range(130)]
    assert all(has_id[:30])
    assert 1 <= sum(has_id[40:]) <= 4


async def test_client_sends_only_first_write_of_each_method_over_http(loop: MemoryLoop) -> None:
    async with (
        RestNode(loop) as node,
        ClientRelay(node.port) as relay,
        AsyncClient(relay.url, learn=False) as client,
    ):
        await relay.warm_up(lambda: client.get("k"))
        for count in range(1, 4):
            await client.put("k", "v")
            assert (await client.increment("n")).value == count
            await client.delete("k")
        assert relay.requests == ["PUT /v1/kv/k", "POST /v1/txn", "DELETE /v1/kv/k"]


@pytest.mark.parametrize("is_old_node", [False, True])
async def test_transaction_reads_over_socket_unless_node_declines_batches(
    loop: MemoryLoop, *, is_old_node: bool
) -> None:
    async def copy(transaction: AsyncTransaction) -> None:
        a, b = await transaction.get("a"), await transaction.get("b")
        assert a is not None
        assert b is not None
        transaction.put("a", a.value + b.value)

    route_call = RequestDispatcher._route_socket_call

    def decline_batches(app: RequestDispatcher, exchange: WebSocketCallExchange) -> object:
        if is_old_node and exchange.path == "/v1/batch":
            raise RestFallbackRequired
        return route_call(app, exchange)

    with mock.patch.object(RequestDispatcher, "_route_socket_call", decline_batches):
        async with (
            RestNode(loop) as node,
            ClientRelay(node.port) as relay,
            AsyncClient(relay.url, learn=False) as client,
        ):
            await client.batch([Put("a", ""), Put("b", "x")])
            await relay.warm_up(lambda: client.increment("n"))
            for _ in range(3):
                await client.transact(copy)
            assert set(relay.requests) == ({"POST /v1/batch"} if is_old_node else set())
            assert await client.get_many(["a"]) == {"a": await client.get("a")}
            assert node.store.get(b"a")[0] == b"xxx"  # type: ignore[index]


@pytest.mark.slow
async def test_client_rarely_offers_writes_to_socket_that_declines_them_until_it_carries_one(
    loop: MemoryLoop,
) -> None:
    async with (
        RestNode(loop) as node,
        ClientRelay(node.port) as relay,
        AsyncClient(relay.url, learn=False) as client,
    ):
        await relay.warm_up(lambda: client.get("k"))
        with (
            # As if the balancer sent each plain write to another node.
            mock.patch.object(SocketMethodRegistry, "unlock", return_value=True),
            mock.patch.object(
                SocketMethods, "decline_call", autospec=True, side_effect=SocketMethods.decline_call
            ) as decline_call,
        ):
            for _ in range(100):
                await client.put("k", "v")
            assert decline_call.call_count < 20
            assert (await client.get("k")).version == 100
            assert set(relay.requests) == {"PUT /v1/kv/k"}, "reads stay on the socket"

        await relay.warm_up(lambda: client.put("k", "v"))
        for _ in range(40):
            await client.put("k", "v")
        assert relay.requests == []


@pytest.mark.slow
async def test_concurrent_first_writes_that_are_all_declined_move_to_socket(loop: MemoryLoop) -> None:
    async with (
        RestNode(loop) as node,
        ClientRelay(node.port) as relay,
        AsyncClient(relay.url, learn=False) as client,
    ):
        await relay.warm_up(lambda: client.get("k"))
        for _ in range(3):
            relay.requests.clear()
            await asyncio.gather(*(client.put("k", "v") for _ in range(40)))
        assert relay.requests == []
