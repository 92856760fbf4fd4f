"""Tests for draining at shutdown: each connection closes after a response with ``Connection: close``."""

import pytest

from tests.support.api.barriers import HeldBarriers
from tests.support.api.client import Connection, encode_http_request
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop

pytestmark = pytest.mark.usefixtures("with_and_without_tls")


def test_draining_node_closes_each_connection_after_next_response(node: RestNode, loop: MemoryLoop) -> None:
    with Connection(node) as one, Connection(node) as two:
        for client in (one, two):
            reply = client.request("PUT", "/v1/kv/before", body=b"v")
            assert "connection" not in reply.headers
        drained = node.drain(60.0)
        for client in (one, two):
            loop.skip(0.2)
            assert not drained.done()
            reply = client.request("PUT", "/v1/kv/after", body=b"v")
            assert (reply.status, reply.headers["connection"]) == (200 if client is two else 201, "close")
            assert client.is_closed()
        drained.result(0.1)


def test_error_response_during_drain_has_connection_close_header(node: RestNode, client: Connection) -> None:
    assert client.request("GET", "/livez").status == 200
    drained = node.drain(60.0)
    reply = client.request("GET", "/nothing")
    assert (reply.status, reply.headers["connection"]) == (404, "close")
    drained.result(0.1)


def test_drain_without_connections_finishes_immediately(node: RestNode) -> None:
    node.drain(60.0).result(0.001)


def test_idle_connection_delays_drain_by_at_most_300_ms(node: RestNode, client: Connection) -> None:
    assert client.request("GET", "/livez").status == 200
    node.drain(60.0).result(0.3)


def test_drain_waits_for_request_in_progress(
    node: RestNode, client: Connection, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    held = HeldBarriers(node, monkeypatch)
    client.send(encode_http_request("GET", "/v1/kv"))
    held.wait_for(1)
    drained = node.drain(60.0)
    loop.skip(3)
    assert not drained.done()
    held.release(0)
    reply = client.read_response()
    assert (reply.status, reply.headers["connection"]) == (200, "close")
    assert client.is_closed()
    drained.result(0.1)


def test_drain_finishes_by_timeout_despite_stalled_request(node: RestNode, client: Connection) -> None:
    client.send(
        encode_http_request("PUT", "/v1/kv/slow?timeout=60s", [("Content-Length", "1000")]) + b"half of it"
    )
    node.drain(1.0).result(1.1)
