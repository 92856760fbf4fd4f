"""Tests for requests that wait for the cluster: pipelining, backpressure, errors and idle timeouts."""

from __future__ import annotations

import asyncio
from collections.abc import MutableMapping
from dataclasses import replace
from typing import Any

import pytest

from raftkv.api.http.connection import HttpConnection as ServerConnection
from raftkv.errors import ShuttingDown
from tests.support.api.barriers import HeldBarriers
from tests.support.api.client import Connection, encode_http_request
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop, simulate_process_pause
from tools.harness.api_limits import LIMITS
from tools.harness.encoded import encode_put


def put_sample_keys(node: RestNode) -> None:
    """Put a plain key, an empty value, a value with a content type, and a leased key."""
    service = node.service
    for command in (
        encode_put(b"a/b;c=1", b"value"),
        encode_put(b"empty", b""),
        encode_put(b"text", b"hello\r\n", "text/plain; charset=utf-8"),
        encode_put(b"leased", b"v", ttl_ms=60_000),
    ):
        node.run(service.propose(command))


def test_large_body_is_fully_received_despite_flow_control(loop: MemoryLoop) -> None:
    """aiohttp's stream reader pauses the connection, which must then be resumed."""
    node = RestNode(loop, replace(LIMITS, max_value_bytes=4 << 20, max_request_bytes=5 << 20))
    try:
        with Connection(node) as client:
            for _ in range(2):
                assert client.request("PUT", "/v1/kv/a", (), b"x" * (4 << 20)).status in (200, 201)
            assert len(client.request("GET", "/v1/kv/a").body) == 4 << 20
    finally:
        node.close()


def test_put_over_storage_quota_returns_507(node: RestNode) -> None:
    node.service.database.quota.limit_bytes = 10
    with Connection(node) as client:
        assert client.request("PUT", "/v1/kv/a", (), b"x" * 100).status == 507


@pytest.fixture
def held(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> HeldBarriers:
    put_sample_keys(node)
    return HeldBarriers(node, monkeypatch)


def test_pipelined_responses_do_not_overtake_waiting_request(node: RestNode, held: HeldBarriers) -> None:
    with Connection(node) as client:
        client.send(encode_http_request("GET", "/v1/kv/text"))
        held.wait_for(1)
        client.send(encode_http_request("GET", "/v1/kv/empty?consistency=stale") * 2)
        client.send(encode_http_request("GET", "/livez"))
        with Connection(node) as another:
            # lets the pipelined requests arrive
            assert another.request("GET", "/livez").status == 200
        held.release(0)
        assert [client.read_response().body for _ in range(3)] == [b"hello\r\n", b"", b""]
        assert client.read_response().status == 200


@pytest.mark.parametrize(
    ("ahead", "statuses"),
    [
        (encode_http_request("GET", "/livez", [("X-Note", "x" * 10_000)]) * 20, [200] * 20),
        (
            encode_http_request("GET", "/livez", [(f"X-{number}", "x" * 10_000) for number in range(20)]),
            [200],
        ),
        (encode_http_request("PUT", "/nowhere", body=bytes(200_000)), [404]),
    ],
    ids=["requests", "headers", "body"],
)
def test_socket_reading_pauses_behind_waiting_request_and_resumes_after_response(
    node: RestNode, held: HeldBarriers, ahead: bytes, statuses: list[int]
) -> None:
    """aiohttp alone would read all of this, and much more."""
    with Connection(node) as client:
        client.send(encode_http_request("GET", "/v1/kv/text"))
        held.wait_for(1)
        client.send(ahead[:-1])
        node.wait(lambda: not node.connections[0].transport.is_reading())
        client.send(ahead[-1:])
        held.release(0)
        assert client.read_response().body == b"hello\r\n"
        assert [client.read_response().status for _ in statuses] == statuses
        assert client.request("GET", "/livez").status == 200


def test_reading_stays_paused_while_pipelined_requests_wait(
    node: RestNode, client: Connection, loop: MemoryLoop, held: HeldBarriers
) -> None:
    client.send(encode_http_request("GET", "/v1/kv/text"))
    held.wait_for(1)
    client.send(encode_http_request("GET", "/v1/kv/text", [("X-Note", "x" * 10_000)]) * 20)
    loop.skip(0.1)
    held.release(0)
    loop.skip(0.1)
    assert not node.connections[0].transport.is_reading()


@pytest.mark.parametrize("is_busy", [False, True])
@pytest.mark.parametrize(
    "first",
    [
        encode_http_request("PUT", "/v1/kv/a", body=b"v"),
        encode_http_request("POST", "/v3/kv/put", body=b'{"key": "YQ=="}'),
    ],
    ids=["REST", "etcd"],
)
def test_read_ahead_stays_bounded_for_pipelined_requests_with_bodies(
    node: RestNode, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch, first: bytes, is_busy: bool
) -> None:
    propose = node.service.propose
    received = []
    data_received = ServerConnection.data_received

    async def slow(command: bytes, deadline: float) -> Any:
        await asyncio.sleep(0.1)
        return await propose(command, deadline)

    async def serve_while_busy(connection: ServerConnection, *arguments: Any) -> Any:
        response = await serve(connection, *arguments)
        simulate_process_pause(20 * is_busy)
        return response

    serve = ServerConnection.serve_request
    monkeypatch.setattr(node.service, "propose", slow)
    monkeypatch.setattr(ServerConnection, "serve_request", serve_while_busy)
    monkeypatch.setattr(
        ServerConnection,
        "data_received",
        lambda connection, data: (received.append(len(data)), data_received(connection, data)),
    )
    loop.sockets.window_bytes = 200_000
    large = encode_http_request("PUT", "/v1/kv/b", body=bytes(200_000))
    transport, _ = loop.run(loop.create_connection(asyncio.Protocol, port=node.port))
    loop.call(transport.write, first * 10 + encode_http_request("GET", "/v1/kv/c?wait=1m") + large * 15)
    loop.skip(3)
    assert len(node.service.commands) >= 10
    assert sum(received) < 500_000
    loop.call(transport.abort)


def test_requests_sent_together_get_responses_in_order(node: RestNode, client: Connection) -> None:
    put_sample_keys(node)
    targets = ["text", "empty", "leased", "absent", "text"]
    client.send(b"".join(encode_http_request("GET", f"/v1/kv/{target}") for target in targets))
    assert [client.read_response().status for _ in targets] == [200, 200, 200, 404, 200]


def test_later_read_uses_own_read_barrier_and_can_finish_before_earlier_read(
    node: RestNode, held: HeldBarriers
) -> None:
    with Connection(node) as early, Connection(node) as late:
        early.send(encode_http_request("GET", "/v1/kv/text"))
        held.wait_for(1)
        late.send(encode_http_request("GET", "/v1/kv/text"))
        held.wait_for(2)
        node.run(node.service.propose(encode_put(b"text", b"new")))
        held.release(1)
        assert late.read_response().body == b"new"
        held.release(0)
        assert early.read_response().body == b"new"


def test_request_of_disconnected_client_finishes_without_warning(
    node: RestNode,
    held: HeldBarriers,
    log_lines: list[MutableMapping[str, Any]],
    caplog: pytest.LogCaptureFixture,
) -> None:
    with Connection(node) as client:
        client.send(encode_http_request("GET", "/v1/kv/text"))
        held.wait_for(1)
    held.release(0)
    node.wait_for_no_connections()
    metrics = node._server.request_metrics
    node.wait(lambda: metrics.started_count == metrics.finished_count == 1)
    assert [line for line in log_lines if line["log_level"] != "debug"] == []
    assert caplog.records == [], "the event loop complains"


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [
        (ShuttingDown("this node is stopping", retry_after_ms=1000), 503, "shutting_down"),
        (RuntimeError("a mistake"), 500, "internal"),
    ],
    ids=str,
)
def test_synchronous_service_error_is_returned_and_connection_stays_usable(
    node: RestNode, monkeypatch: pytest.MonkeyPatch, error: Exception, status: int, code: str
) -> None:
    def fail(*_: Any, **__: Any) -> Any:
        raise error

    monkeypatch.setattr(node.service, "read_barrier", fail)
    with Connection(node) as client:
        reply = client.request("GET", "/v1/kv/a")
        assert (reply.status, reply.json["code"]) == (status, code)
        assert client.request("GET", "/livez").status == 200


def test_each_request_resets_idle_timeout(node: RestNode, loop: MemoryLoop) -> None:
    with Connection(node) as client:
        for _ in range(4):
            assert client.request("GET", "/v1/kv/a").status == 404
            node.wait(lambda: node.connections[0].idle_since_s is not None)
            loop.skip(0.6 * LIMITS.keep_alive_s)
        loop.skip(LIMITS.keep_alive_s)
        assert client.is_closed()


def test_idle_timeout_does_not_close_connection_with_waiting_request(
    node: RestNode, loop: MemoryLoop, held: HeldBarriers
) -> None:
    with Connection(node) as client:
        client.send(encode_http_request("GET", "/v1/kv/text"))
        held.wait_for(1)
        loop.skip(2 * LIMITS.keep_alive_s)
        with Connection(node) as another:
            assert another.request("GET", "/livez").status == 200
        held.release(0)
        assert client.read_response().body == b"hello\r\n"
