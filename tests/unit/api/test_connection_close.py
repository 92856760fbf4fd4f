"""Tests for requests in flight when a connection closes: idle eviction, client disconnect and shutdown."""

import asyncio
from collections.abc import MutableMapping
from dataclasses import replace
from typing import Any

import pytest

from raftkv.api.http.exchange import HttpExchange
from raftkv.errors import Outcome, RequestTimeout, ShuttingDown
from tests.support.api.client import Connection, encode_http_request
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS

pytestmark = pytest.mark.usefixtures("with_and_without_tls")

PUT = encode_http_request("PUT", "/v1/kv/a", body=b"v")


@pytest.fixture
def idle(node: RestNode, client: Connection, loop: MemoryLoop) -> Any:
    """The server's end of the connection ``client``, which has been idle for a second."""
    assert client.request("GET", "/livez").status == 200
    loop.skip(1)
    (server_connection,) = node.connections
    return server_connection


# -- the node closes an idle connection --------------------------------------------------------------------


@pytest.mark.usefixtures("idle")
def test_unread_request_cancels_idle_eviction_of_its_connection(
    node: RestNode, client: Connection, loop: MemoryLoop
) -> None:
    client.send(PUT)
    loop.call(node._server.connections.evict_idle_connections)
    assert not node.connections
    assert client.read_response().status == 201
    loop.skip(1)
    assert len(node.connections) == 1, "it counts again"
    assert client.request("GET", "/livez").status == 200


@pytest.mark.slow
def test_request_racing_with_idle_close_either_succeeds_or_is_not_executed(
    node: RestNode, loop: MemoryLoop
) -> None:
    """The request never gets 408, because it is complete."""
    responded = []
    for delay_us in (0, 5000, *range(9900, 10_100, 10), 20_000):
        with Connection(node) as client:
            assert client.request("GET", "/livez").status == 200
            (server_connection,) = node.connections
            node.wait(lambda: loop.call(server_connection.close_if_idle))  # noqa: B023
            loop.skip(delay_us / 1e6)
            client.send(PUT)
            responded.append(not client.is_closed())
            assert not responded[-1] or client.read_response().status in (200, 201)
        node.wait_for_no_connections()
    assert (responded[:2], responded[-1]) == ([True, True], False)
    assert node.store.revision == sum(responded)


def test_partially_received_request_gets_grace_period_on_idle_close(
    client: Connection, idle: Any, loop: MemoryLoop
) -> None:
    client.send(PUT[:20])
    assert loop.call(idle.close_if_idle)
    loop.skip(0.05)
    client.send(PUT[20:])
    assert client.read_response().status == 201


def test_request_is_not_executed_after_timeout_error_was_sent(
    node: RestNode, client: Connection, idle: Any, loop: MemoryLoop
) -> None:
    """The connection stays open until the client has read the error, which is longer than any buffer."""
    loop.call(idle.data_received, PUT)
    loop.call(idle.close, RequestTimeout("too late" * 100_000))
    loop.skip(1)
    assert client.read_response().json["outcome"] == "not_applied"
    node.wait_for_no_connections()
    assert node.store.revision == 0


def test_client_that_sends_entire_oversized_body_before_reading_gets_413(client: Connection) -> None:
    assert client.request("PUT", "/v1/kv/a", body=bytes(200 * LIMITS.max_request_bytes)).status == 413


def test_exception_while_sending_response_is_logged_and_closes_connection(
    node: RestNode,
    client: Connection,
    monkeypatch: pytest.MonkeyPatch,
    log_lines: list[MutableMapping[str, Any]],
) -> None:
    monkeypatch.setattr(HttpExchange, "send_response", None)
    client.send(PUT)
    assert client.is_closed()
    assert [line["event"] for line in log_lines if line["log_level"] == "error"] == ["Response failed"]
    assert node.service.metrics.errors == {"internal": 1}


# -- the client leaves -------------------------------------------------------------------------------------


def test_long_poll_is_cancelled_when_client_half_closes(
    node: RestNode, client: Connection, loop: MemoryLoop
) -> None:
    client.send(encode_http_request("GET", "/v1/kv/a?wait=60s"))
    node.wait(lambda: len(node.service.hub) == 1)
    client.half_close()
    loop.skip(0.01)
    assert not len(node.service.hub)
    assert client.is_closed()


@pytest.mark.mostly_slow
@pytest.mark.parametrize("how", ["closes", "closes its side", "closes its side and reads nothing"])
def test_lock_is_not_granted_to_disconnected_waiter(loop: MemoryLoop, how: str) -> None:
    """A connection with unread data isn't lost immediately when the node closes it."""
    loop.sockets.window_bytes = 1000
    node = RestNode(loop, replace(LIMITS, max_value_bytes=1 << 20))
    node.store.put(b"large", bytes(10_000), None)
    with Connection(node) as holder, Connection(node) as waiter:
        token = holder.request("POST", "/v1/locks/a", body=b'{"ttl": "60s"}').json["fencing_token"]
        if how.endswith("reads nothing"):
            waiter.send(encode_http_request("GET", "/v1/kv/large"))
        waiter.send(encode_http_request("POST", "/v1/locks/a?wait=60s", body=b'{"ttl": "60s"}'))
        loop.skip(0.01)
        assert holder.request("GET", "/v1/locks/a").json["waiters"] == 1
        waiter.close() if how == "closes" else waiter.half_close()
        loop.skip(0.01)
        assert holder.request("DELETE", f"/v1/locks/a?fencing_token={token}").status == 200
        assert holder.request("GET", "/v1/locks/a").json["holder"] is None
    node.close()


# -- the node stops ----------------------------------------------------------------------------------------


@pytest.mark.usefixtures("idle")
def test_shutdown_serves_unread_request_with_connection_close_header(
    node: RestNode, client: Connection
) -> None:
    client.send(PUT)
    node.close()
    reply = client.read_response()
    assert (reply.status, reply.headers["connection"]) == (201, "close")


def test_shutdown_rejects_partially_received_body_with_503_not_applied(
    node: RestNode, client: Connection
) -> None:
    """This also holds without draining, as after a disk failure. Clients wouldn't retry after a 400."""
    client.send(encode_http_request("PUT", "/v1/kv/a", [("Content-Length", "1000")]) + b"half of it")
    node.wait(lambda: node.budget.used_bytes > 0)
    node.close()
    reply = client.read_response()
    assert (reply.status, reply.json["code"], reply.json["outcome"]) == (503, "shutting_down", "not_applied")
    assert reply.headers["connection"] == "close"
    assert client.is_closed()
    assert node.store.revision == 0


@pytest.mark.mostly_slow
@pytest.mark.parametrize("target", ["/v1/kv/a?timeout=4s", "/v1/leases"])
@pytest.mark.parametrize(("fails_after_s", "outcome"), [(0.05, "not_applied"), (60, "unknown")])
def test_shutdown_reports_write_outcome_as_unknown_unless_proposal_fails_quickly(
    node: RestNode, monkeypatch: pytest.MonkeyPatch, target: str, fails_after_s: float, outcome: str
) -> None:
    async def propose(command: bytes, deadline: float) -> Any:
        await asyncio.sleep(fails_after_s)
        raise ShuttingDown("this node is stopping", outcome=Outcome.NOT_APPLIED)

    monkeypatch.setattr(node.service, "propose", propose)
    with Connection(node) as client:
        client.send(
            encode_http_request("POST" if "leases" in target else "PUT", target, body=b'{"ttl": "30s"}')
        )
        node.wait(lambda: not node.is_idle)
        node.close()
        reply = client.read_response()
        assert (reply.status, reply.json["outcome"]) == (503, outcome)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("target", ["/v1/kv/a", "/v1/leases/1", "/v1/services/a/b"])
def test_delete_is_not_proposed_while_its_unused_body_is_incomplete(
    node: RestNode, client: Connection, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch, target: str
) -> None:
    """At shutdown, a node reports every incomplete request as not applied."""
    proposed = []

    async def propose(command: bytes, deadline: float) -> Any:
        proposed.append(command)
        await asyncio.sleep(60)

    monkeypatch.setattr(node.service, "propose", propose)
    client.send(encode_http_request("DELETE", target, [("Content-Length", "2")]) + b"{")
    loop.skip(0.01)
    node.close()
    assert (client.read_response().json["outcome"], proposed) == ("not_applied", [])
