"""A request that was read gets a response before its connection closes. Otherwise, clients would retry it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from raftkv.errors import RequestTimeout
from tests.support.api.client import Connection, request_bytes
from tests.support.api.node import LIMITS, RestNode
from tests.support.virtual_time import MemoryLoop
from tests.support.waiting import DEADLINE_S


@pytest.fixture
def stopping(loop: MemoryLoop) -> Iterator[RestNode]:
    """A node that the test closes."""
    node = RestNode(loop)
    yield node
    node.close()


def test_who_closes_its_side_after_its_requests_is_answered(node: RestNode) -> None:
    """As ``printf ... | nc`` does."""
    with Connection(node) as client:
        client.send(request_bytes("PUT", "/v1/kv/a", body=b"v") + request_bytes("GET", "/v1/kv/a"))
        client.end()
        assert client.reply().status == 201
        assert client.reply().body == b"v"
        assert client.is_closed()


def test_a_request_that_has_arrived_is_answered_although_its_connection_seems_idle(node: RestNode) -> None:
    async def close_after_it_has_arrived() -> None:
        client.send(request_bytes("PUT", "/v1/kv/a", body=b"v"))  # the event loop can't have seen it
        node._server.clients.make_room()  # type: ignore[union-attr]
        assert not node.connections

    with Connection(node) as client:
        assert client.request("GET", "/livez").status == 200
        node.wait(lambda: node.connections[0].unused_since_s is not None)
        node.loop.skip(1)
        node.run(close_after_it_has_arrived())
        assert client.reply().status == 201
        assert len(node.connections) == 1, "it counts again"


@pytest.mark.parametrize("passes", range(8))
def test_a_request_that_arrives_while_its_idle_connection_is_being_closed_is_not_called_late(
    node: RestNode, passes: int
) -> None:
    async def arrive_meanwhile() -> None:
        (served,) = node.connections
        assert served.close_idle()
        for _ in range(passes):
            await asyncio.sleep(0)
        served.data_received(request_bytes("PUT", "/v1/kv/a", body=b"v"))

    with Connection(node) as client:
        assert client.request("GET", "/livez").status == 200
        node.wait(lambda: node.connections[0].unused_since_s is not None)
        node.run(arrive_meanwhile())
        assert client.reply().status == 201


def test_a_request_that_is_completed_after_its_timeout_was_sent_is_not_executed(node: RestNode) -> None:
    async def complete_too_late() -> None:
        (served,) = node.connections
        served.data_received(request_bytes("PUT", "/v1/kv/a", body=b"v"))
        served.close(RequestTimeout("too late"))

    with Connection(node) as client:
        assert client.request("GET", "/livez").status == 200
        node.run(complete_too_late())
        assert client.reply().json["outcome"] == "not_applied"
    node.wait_for_no_connections()
    assert node.store.revision == 0


def test_what_waits_for_long_ends_when_the_client_closes_its_side(node: RestNode) -> None:
    """A client that died looks the same, and must not be given a lock."""
    with Connection(node) as client:
        client.send(request_bytes("GET", "/v1/kv/a?wait=60s"))
        node.wait(lambda: len(node.service.hub) == 1)
        client.end()
        assert client.reply().status == 400
        assert client.is_closed()
    node.wait(lambda: not len(node.service.hub))


def test_a_node_that_ends_answers_half_sent_bodies(stopping: RestNode) -> None:
    """Also without notice, as when its disk fails: a 400 would keep clients from trying another node."""
    with Connection(stopping) as client:
        client.send(request_bytes("PUT", "/v1/kv/a", [("Content-Length", "1000")]) + b"half of it")
        stopping.wait(lambda: stopping.budget.used_bytes > 0)
        stopping.close()
        reply = client.reply()
        assert (reply.status, reply.json["code"], reply.json["outcome"]) == (
            503,
            "shutting_down",
            "not_applied",
        )
        assert reply.headers["connection"] == "close"
        assert client.is_closed()
    assert stopping.store.revision == 0


@pytest.mark.parametrize("target", ["/v1/kv/a?timeout=4s", "/v1/leases"])
def test_a_node_that_ends_answers_what_hangs(
    stopping: RestNode, monkeypatch: pytest.MonkeyPatch, target: str
) -> None:
    begun = threading.Event()

    async def propose(command: bytes, timeout_ms: float) -> Any:
        begun.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(stopping.service, "propose", propose)
    with Connection(stopping) as client:
        client.send(request_bytes("POST" if "leases" in target else "PUT", target, body=b'{"ttl": "30s"}'))
        assert begun.wait(DEADLINE_S)
        stopping.close()
        reply = client.reply()
        assert (reply.status, reply.json["outcome"]) == (503, "unknown")


def test_a_client_that_sends_first_and_reads_then_learns_that_it_was_too_much(
    loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.api.http.connection._LINGER_S", DEADLINE_S)
    node = RestNode(loop)
    with Connection(node) as client:
        assert client.request("PUT", "/v1/kv/a", body=bytes(1000 * LIMITS.max_request_bytes)).status == 413
    node.close()
