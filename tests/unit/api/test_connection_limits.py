"""Limits for connections: their number, idle clients, and clients that don't read their responses."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest

from tests.support.api.client import Connection, request_bytes
from tests.support.api.node import LIMITS, RestNode
from tests.support.virtual_time import MemoryLoop
from tests.support.waiting import DEADLINE_S

MOST = 4


@pytest.fixture
def looks_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.api.http.connection_limits._CHECK_S", 0.02)


@pytest.fixture
def small(loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch) -> Iterator[RestNode]:
    """A node for ``MOST`` clients, which counts them as idle at once."""
    monkeypatch.setattr("raftkv.api.http.connection_limits._MIN_IDLE_S", 0.0)
    monkeypatch.setattr("raftkv.api.http.connection_limits._MIN_SILENT_S", 0.0)
    monkeypatch.setattr("raftkv.api.http.connection_limits._CLOSED_AT_ONCE", 1)
    node = RestNode(loop, replace(LIMITS, max_connections=MOST))
    yield node
    node.close()


def test_the_longest_idle_connection_makes_room(small: RestNode) -> None:
    idle = [Connection(small) for _ in range(MOST)]
    for client in (*idle, idle[0]):  # NB: so the second is idle for longest
        assert client.request("GET", "/livez").status == 200
    with Connection(small) as late:
        assert late.request("PUT", "/v1/kv/a", body=b"v").status == 201
    assert idle[1].is_closed()
    for client in (idle[0], *idle[2:]):
        assert client.request("GET", "/livez").status == 200
    for client in idle:
        client.close()


def test_leaked_connections_make_room_before_others_would(
    small: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.api.http.connection_limits._MIN_IDLE_S", float("inf"))
    with Connection(small) as leaked:
        used = [Connection(small) for _ in range(MOST - 1)]
        for client in used:
            assert client.request("GET", "/livez").status == 200
        with Connection(small) as late:
            assert late.request("PUT", "/v1/kv/a", body=b"v").status == 201
        assert leaked.is_closed()
    for client in used:
        client.close()


def test_bodies_that_are_not_wanted_block_nobody(small: RestNode) -> None:
    """They may never arrive, and no credentials are needed to announce them."""
    slow = [Connection(small) for _ in range(MOST)]
    for client in slow:
        client.send(b"PUT /nowhere HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n")
        assert client.reply().status == 404
    with Connection(small) as late:
        assert late.request("PUT", "/v1/kv/a", body=b"v").status == 201
    assert slow[0].is_closed()
    for client in slow:
        client.close()


def test_where_none_is_idle_a_new_client_is_told_so(small: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also one that sends its whole request before it reads."""
    waiting, go_on = threading.Semaphore(0), threading.Event()

    async def barrier(timeout_ms: float, **_: Any) -> None:
        waiting.release()
        await asyncio.to_thread(go_on.wait, DEADLINE_S)

    monkeypatch.setattr(small.service, "barrier", barrier)
    busy = [Connection(small) for _ in range(MOST)]
    for client in busy:
        client.send(request_bytes("GET", "/v1/kv"))
        assert waiting.acquire(timeout=DEADLINE_S)
    with Connection(small) as late:
        reply = late.request("PUT", "/v1/kv/a", body=bytes(100_000))
        assert (reply.status, reply.json["code"], reply.json["outcome"]) == (503, "overloaded", "not_applied")
        assert (reply.headers["connection"], reply.headers["retry-after"]) == ("close", "1")
        assert late.is_closed()
    go_on.set()
    for client in busy:
        assert client.reply().status == 200
        client.close()


@pytest.fixture
def impatient(loop: MemoryLoop) -> Iterator[RestNode]:
    node = RestNode(loop, replace(LIMITS, keep_alive_s=0.05))
    yield node
    node.close()


def test_an_idle_connection_is_closed(impatient: RestNode) -> None:
    with Connection(impatient) as client:
        assert client.is_closed()
    with Connection(impatient) as client:
        client.send(request_bytes("GET", "/livez"))
        assert client.reply().status == 200
        assert client.is_closed()


def test_half_a_request_is_answered_before_its_connection_closes(impatient: RestNode) -> None:
    with Connection(impatient) as client:
        client.send(b"GET /livez HTTP/1.1\r\nHost:")
        reply = client.reply()
        assert (reply.status, reply.json["code"], reply.headers["connection"]) == (
            408,
            "request_timeout",
            "close",
        )
        assert client.is_closed()


def test_headers_without_end_are_refused(client: Connection) -> None:
    client.send(b"GET /livez HTTP/1.1\r\nHost: x\r\n")
    with suppress(OSError):
        for number in range(100):
            client.send(b"X-%d: %s\r\n" % (number, bytes(8000).replace(b"\0", b"x")))
    assert client.reply().status == 400


@pytest.mark.parametrize("target", ["/v1/kv?limit=1000", "/v1/kv/0"])
def test_a_client_that_does_not_read_is_disconnected(
    loop: MemoryLoop, looks_often: None, target: str
) -> None:
    """Of a response in pieces, and of a whole one. One that reads, if slowly, is not."""
    large = replace(LIMITS, max_value_bytes=1 << 20, max_request_bytes=2 << 20, max_stall_ms=50.0)
    node = RestNode(loop, large)
    with Connection(node) as writer:
        for key in range(8):
            assert writer.request("PUT", f"/v1/kv/{key}", body=bytes(1 << 20)).status == 201
    stuck = socket.socket()
    stuck.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    stuck.connect(("127.0.0.1", node.port))
    with suppress(OSError):  # as many as it takes to fill what the kernel holds
        for _ in range(20):
            stuck.sendall(request_bytes("GET", target))
    node.wait_for_no_connections()
    node.wait(lambda: node.budget.used_bytes == 0)
    stuck.close()
    node.close()


def test_without_memory_requests_are_refused_but_the_node_can_be_asked_how_it_is(
    node: RestNode, client: Connection
) -> None:
    assert client.request("PUT", "/v1/kv/a", body=b"v").status == 201
    node.budget.add(LIMITS.max_buffer_bytes)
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
    node.budget.add(-LIMITS.max_buffer_bytes)
    assert client.request("GET", "/v1/kv/a").status == 200


def test_a_body_counts_while_it_arrives(node: RestNode, client: Connection) -> None:
    client.send(request_bytes("PUT", "/v1/kv/a", [("Content-Length", "3000")]) + bytes(1000))
    node.wait(lambda: node.budget.used_bytes == 1000)
    client.send(bytes(2000))
    assert client.reply().status == 201
    node.wait(lambda: node.budget.used_bytes == 0)


@pytest.mark.parametrize(
    ("method", "path", "outcome"),
    [
        ("GET", "/v1/kv/k", "not_applied"),
        ("GET", "/v1/kv?prefix=k", "not_applied"),
        ("POST", "/v1/txn", "unknown"),
    ],
)
def test_large_responses_need_memory_when_they_are_ready(
    node: RestNode, monkeypatch: pytest.MonkeyPatch, method: str, path: str, outcome: str
) -> None:
    """Other requests use it up while this one waits for the cluster."""
    node.store.put(b"k", b"v" * (1 << 20), None)
    body = (
        b'{"then": [{"put": {"key": "a", "value": ""}}, {"get": {"key": "k"}}]}' if method == "POST" else None
    )
    step = getattr(node.service, name := "propose" if body else "barrier")

    async def wait(*arguments: object, **options: object) -> object:
        node.budget.add(LIMITS.max_buffer_bytes)
        return await step(*arguments, **options)

    monkeypatch.setattr(node.service, name, wait)
    with Connection(node) as client:
        reply = client.request(method, path, body=body)
    assert (reply.status, reply.json["outcome"]) == (503, outcome)
