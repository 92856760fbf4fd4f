"""Tests for the connection limit, idle and stall timeouts, and the memory budget for buffers."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.support.api.barriers import HeldBarriers
from tests.support.api.client import Connection, encode_http_request
from tests.support.api.node import RestNode
from tests.support.etcd.node import etcd_node
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS

pytestmark = pytest.mark.usefixtures("with_and_without_tls")

MAX_CONNECTIONS = 4


@pytest.fixture
def small(loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch) -> Iterator[RestNode]:
    """A node with a low connection limit, which evicts one idle connection at a time."""
    monkeypatch.setattr("raftkv.api.http.connection_limits._CLOSE_BATCH_SIZE", 1)
    node = RestNode(loop, replace(LIMITS, max_connections=MAX_CONNECTIONS))
    yield node
    node.close()


def test_longest_idle_connection_is_evicted_at_connection_limit(small: RestNode, loop: MemoryLoop) -> None:
    idle = [Connection(small) for _ in range(MAX_CONNECTIONS)]
    for client in (*idle, idle[0]):  # leaves the second connection idle the longest
        assert client.request("GET", "/livez").status == 200
    loop.skip(1)
    with Connection(small) as late:
        assert late.request("PUT", "/v1/kv/a", body=b"v").status == 201
    assert idle[1].is_closed()
    for client in (idle[0], *idle[2:]):
        assert client.request("GET", "/livez").status == 200
    for client in idle:
        client.close()


def test_never_used_connection_is_evicted_after_short_idle_time_at_limit(
    small: RestNode, loop: MemoryLoop
) -> None:
    with Connection(small) as leaked:
        used = [Connection(small) for _ in range(MAX_CONNECTIONS - 1)]
        for client in used:
            assert client.request("GET", "/livez").status == 200
        loop.skip(0.1)
        with Connection(small) as late:
            assert late.request("PUT", "/v1/kv/a", body=b"v").status == 201
        assert leaked.is_closed()
    for client in used:
        client.close()


def test_connection_awaiting_body_of_rejected_request_is_evicted_for_new_client(
    small: RestNode, loop: MemoryLoop
) -> None:
    """The body may never arrive, and announcing it requires no credentials."""
    slow = [Connection(small) for _ in range(MAX_CONNECTIONS)]
    for client in slow:
        client.send(b"PUT /nowhere HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n")
        assert client.read_response().status == 404
    loop.skip(1)
    with Connection(small) as late:
        assert late.request("PUT", "/v1/kv/a", body=b"v").status == 201
    assert slow[0].is_closed()
    for client in slow:
        client.close()


def test_connection_with_incomplete_headers_is_evicted_with_408_for_new_client(
    small: RestNode, loop: MemoryLoop
) -> None:
    slow = [Connection(small) for _ in range(MAX_CONNECTIONS)]
    for client in slow:
        client.send(b"GET /livez HTTP/1.1\r\nHost:")
    loop.skip(1)
    with Connection(small) as late:
        assert late.request("PUT", "/v1/kv/a", body=b"v").status == 201
    assert slow[0].read_response().status == 408
    for client in slow:
        client.close()


def test_evicted_connection_completing_its_request_gets_503_at_limit(
    small: RestNode, loop: MemoryLoop
) -> None:
    """Otherwise, repeating this sequence would grow the connection count without bound."""
    # The body never arrives, so this request keeps its connection busy.
    waiting = encode_http_request("PUT", "/v1/kv/a", body=b"v")[:-1]
    slow = [Connection(small) for _ in range(MAX_CONNECTIONS)]
    for client in slow:
        client.send(waiting[:20])
    loop.skip(1)
    late = [Connection(small) for _ in range(MAX_CONNECTIONS)]
    for client in late:
        client.send(waiting)
    loop.skip(0.02)
    for client in slow:
        client.send(waiting[20:])
    loop.skip(1)
    assert [connection.idle_since_s for connection in small.connections] == [None] * MAX_CONNECTIONS
    for client in slow:
        reply = client.read_response()
        assert (reply.status, reply.json["outcome"]) == (503, "not_applied")
        assert client.is_closed()
    for client in slow + late:
        client.close()


def test_evicted_connection_cannot_bypass_limit_by_sending_http2_preface(loop: MemoryLoop) -> None:
    with etcd_node(loop, max_connections=1) as node, Connection(node) as silent:
        loop.skip(1)
        with Connection(node) as late:
            assert late.request("GET", "/livez").status == 200
            silent.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            loop.skip(0.1)
            assert len(node.connections) == 1
            assert silent.is_closed()


def test_new_client_gets_503_at_limit_if_no_connection_is_idle(
    small: RestNode, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This client sends its whole request before it reads."""
    held = HeldBarriers(small, monkeypatch)
    busy = [Connection(small) for _ in range(MAX_CONNECTIONS)]
    for client in busy:
        client.send(encode_http_request("GET", "/v1/kv"))
    held.wait_for(MAX_CONNECTIONS)
    loop.skip(1)
    with Connection(small) as late:
        reply = late.request("PUT", "/v1/kv/a", body=bytes(100_000))
        assert (reply.status, reply.json["code"], reply.json["outcome"]) == (503, "overloaded", "not_applied")
        assert (reply.headers["connection"], reply.headers["retry-after"]) == ("close", "1")
        assert late.is_closed()
    for number, client in enumerate(busy):
        held.release(number)
        assert client.read_response().status == 200
        client.close()


@pytest.mark.parametrize("requests", [0, 1])
def test_idle_connection_is_closed_after_keep_alive_timeout(
    node: RestNode, client: Connection, loop: MemoryLoop, requests: int
) -> None:
    for _ in range(requests):
        assert client.request("GET", "/livez").status == 200
    loop.skip(LIMITS.keep_alive_s - 1)
    assert node.connections
    loop.skip(2)
    assert not node.connections
    assert client.is_closed()


def test_trickled_headers_get_408_after_keep_alive_timeout(
    node: RestNode, client: Connection, loop: MemoryLoop
) -> None:
    client.send(b"GET /livez HTTP/1.1\r\nHost: ")
    for _ in range(10):
        client.send(b"x")
        loop.skip(LIMITS.keep_alive_s / 9.9)
    assert not node.connections
    reply = client.read_response()
    assert (reply.status, reply.json["code"], reply.json["outcome"]) == (
        408,
        "request_timeout",
        "not_applied",
    )
    assert reply.headers["connection"] == "close"
    assert client.is_closed()


def test_request_with_huge_total_header_size_gets_408_and_is_not_executed(
    node: RestNode, client: Connection, loop: MemoryLoop
) -> None:
    """aiohttp's own limits would accept these headers."""
    request = encode_http_request(
        "PUT", "/v1/kv/a", [(f"X-{number}", "x" * 16_000) for number in range(15)], b"v"
    )
    client.send(request[:150_000])
    loop.skip(1)
    client.send(request[150_000:])
    loop.skip(LIMITS.keep_alive_s)
    assert client.read_response().status == 408
    assert node.store.revision == 0


def test_large_request_body_does_not_delay_next_request(client: Connection, loop: MemoryLoop) -> None:
    """Until the handler starts, the body is indistinguishable from huge headers."""
    assert client.request("PUT", "/nowhere", body=bytes(200_000)).status == 404
    started_s = loop.time()
    assert client.request("GET", "/livez").status == 200
    assert loop.time() - started_s < 0.001


@pytest.mark.mostly_slow
@pytest.mark.parametrize("target", ["/v1/kv?limit=1000", "/v1/kv/a"], ids=["in pieces", "whole"])
def test_stalled_reader_is_disconnected_and_its_buffers_are_released(
    node: RestNode, client: Connection, loop: MemoryLoop, target: str
) -> None:
    node.store.put(b"a", b"v" * (1 << 20), None)
    client.send(encode_http_request("GET", target) * 20)
    loop.skip(LIMITS.max_stall_ms / 1000 - 1)
    assert node.connections
    assert node.budget.used_bytes > 0
    loop.skip(3)
    assert (node.connections, node.budget.used_bytes) == ([], 0)


def test_exhausted_memory_budget_rejects_data_requests_but_not_liveness_or_status(
    node: RestNode, client: Connection
) -> None:
    assert client.request("PUT", "/v1/kv/a", body=b"v").status == 201
    node.budget.adjust_used_bytes(LIMITS.max_buffer_bytes)
    for method, target, body in (
        ("GET", "/v1/kv/a", None),
        ("PUT", "/v1/kv/a", b"v"),
        ("GET", "/v1/kv", None),
        ("GET", "/v1/watch?key=a", None),
    ):
        reply = client.request(method, target, body=body)
        assert (reply.status, reply.json["code"], reply.headers["retry-after"]) == (503, "overloaded", "1")
    for target in ("/livez", "/v1/status"):
        assert client.request("GET", target).status == 200
    node.budget.adjust_used_bytes(-LIMITS.max_buffer_bytes)
    assert client.request("GET", "/v1/kv/a").status == 200


def test_partial_body_counts_against_memory_budget_until_request_finishes(
    node: RestNode, client: Connection
) -> None:
    client.send(encode_http_request("PUT", "/v1/kv/a", [("Content-Length", "3000")]) + bytes(1000))
    node.wait(lambda: node.budget.used_bytes == 1000)
    client.send(bytes(2000))
    assert client.read_response().status == 201
    node.wait(lambda: node.budget.used_bytes == 0)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("method", "path", "outcome"),
    [
        ("GET", "/v1/kv/k", "not_applied"),
        ("GET", "/v1/kv?prefix=k", "not_applied"),
        ("POST", "/v1/txn", "unknown"),
    ],
)
def test_large_response_becomes_503_if_memory_budget_runs_out_during_request(
    node: RestNode, monkeypatch: pytest.MonkeyPatch, method: str, path: str, outcome: str
) -> None:
    """Other requests exhaust the budget while this request waits for the cluster."""
    node.store.put(b"k", b"v" * (1 << 20), None)
    body = (
        b'{"then": [{"put": {"key": "a", "value": ""}}, {"get": {"key": "k"}}]}' if method == "POST" else None
    )
    original = getattr(node.service, name := "propose" if body else "read_barrier")

    async def exhaust_budget_and_call(*arguments: object, **options: object) -> object:
        node.budget.adjust_used_bytes(LIMITS.max_buffer_bytes)
        return await original(*arguments, **options)

    monkeypatch.setattr(node.service, name, exhaust_budget_and_call)
    with Connection(node) as client:
        reply = client.request(method, path, body=body)
    assert (reply.status, reply.json["outcome"]) == (503, outcome)
