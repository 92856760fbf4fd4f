"""Simple requests take a fast path, whose responses are the same."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, MutableMapping
from dataclasses import replace
from typing import Any

import pytest
from aiohttp.web_protocol import MAX_MSG_QUEUE_SIZE

from raftkv.api.fast_path import FastPath
from raftkv.errors import NoQuorum, Outcome, ShuttingDown, TimedOut
from raftkv.kv.commands.commands import encode_put
from tests.api.client import Connection, Headers, Reply, request_bytes
from tests.api.fast_path_spy import spy
from tests.api.node import LIMITS, LoopThread, RestNode

CLIENT = [("Accept", "*/*"), ("User-Agent", "x/1"), ("Accept-Encoding", "gzip")]
FORM = [("Content-Type", "application/x-www-form-urlencoded")]


@pytest.fixture
def taken(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Whether each request that came alone on an idle connection was taken for a plain one."""
    return spy(monkeypatch)[0]


def prepare(node: RestNode) -> None:
    """Keys of every kind: as it is, empty, with a type, with a lease, with a type that ends its line."""
    service = node.service
    node.run(service.require("leases"))
    for command in (
        encode_put(b"a/b;c=1", b"value"),
        encode_put(b"empty", b""),
        encode_put(b"text", b"hello\r\n", "text/plain; charset=utf-8"),
        encode_put(b"leased", b"v", ttl_ms=60_000),
        encode_put(b"evil", b"v", "a\r\nX-Evil: 1"),
    ):
        node.run(service.propose(command))


def nothing(node: RestNode) -> None:
    pass


def failing(error: BaseException) -> Callable[[RestNode], None]:
    def fail(node: RestNode) -> None:
        node.service.propose_error = node.service.barrier_error = error

    return fail


def leaderless(node: RestNode) -> None:
    node.service.leader = None


GET, PUT = "GET", "PUT"
PLAIN: list[tuple[str, str, Headers, bytes | None, Callable[[RestNode], None]]] = [
    (GET, "a/b;c=1", (), None, nothing),
    (GET, "a/b;c=1", CLIENT, None, nothing),
    (GET, "a/b;c=1", (), b"", nothing),
    (GET, "text", [("Accept", "application/json, text/plain, */*")], None, nothing),
    (GET, "a/b;c=1?consistency=stale", (), None, nothing),
    (GET, "a/b;c=1?consistency=lease", (), None, nothing),
    (GET, "a/b;c=1", (), None, leaderless),
    (GET, "empty", (), None, nothing),
    (GET, "text", (), None, nothing),
    (GET, "leased", (), None, nothing),
    (GET, "evil", (), None, nothing),
    (GET, "absent", (), None, nothing),
    (GET, "absent?consistency=stale", (), None, nothing),
    (GET, "text", (), None, failing(NoQuorum("nobody leads", retry_after_ms=1500))),
    (GET, "text", (), None, failing(RuntimeError("a mistake"))),
    (PUT, "new", (), b"value", nothing),
    (PUT, "a/b;c=1", CLIENT, b"value", nothing),
    (PUT, "new", FORM, b"value", nothing),
    (PUT, "new", [("Content-Type", "text/plain")], b"\x00\xff", nothing),
    (PUT, "new", (), b"", nothing),
    (PUT, "new", (), b"x" * 1000, nothing),
    (PUT, "new", (), b"value", leaderless),
    (PUT, "new", (), b"value", failing(TimedOut("too late", outcome=Outcome.UNKNOWN))),
    (PUT, "new", (), b"value", failing(RuntimeError("a mistake"))),
]


@pytest.mark.parametrize(("method", "target", "headers", "body", "given"), PLAIN)
def test_both_ways_answer_alike(  # noqa: PLR0917 - all that a request is
    node: RestNode,
    monkeypatch: pytest.MonkeyPatch,
    log_lines: list[MutableMapping[str, Any]],
    method: str,
    target: str,
    headers: Headers,
    body: bytes | None,
    given: Callable[[RestNode], None],
) -> None:
    """... on two nodes of the same history, and leave the same behind; at first and when it is known."""
    taken, unparsed = spy(monkeypatch)
    general = RestNode(node._thread)
    try:
        answers, logs = [], []
        for each in (node, general):
            prepare(each)
            given(each)
            if each is general:
                monkeypatch.setattr(FastPath, "take", lambda *_: False)
                monkeypatch.setattr(FastPath, "take_unparsed", lambda *_: False)
            log_lines.clear()
            with Connection(each) as client:
                answers += [client.request(method, f"/v1/kv/{target}", headers, body) for _ in range(2)]
                assert client.request("GET", "/livez").status == 200, "the connection is kept"
            logs.append([(line["event"], line["log_level"], line.get("path")) for line in log_lines])
        assert taken[:2] == [True, True], "it isn't plain"
        assert unparsed == [False, True]
        assert [*map(told, answers[:2])] == [*map(told, answers[2:])]
        assert logs[0] == logs[1]
        one, other = node.service, general.service
        assert (one.commands, one.timeouts_ms, one.by_lease) == (
            other.commands,
            other.timeouts_ms,
            other.by_lease,
        )
        assert {route: sum(histogram.counts) for route, histogram in one.histograms.requests.items()} == {
            route: sum(histogram.counts) for route, histogram in other.histograms.requests.items()
        }
        assert one.histograms.errors == other.histograms.errors
    finally:
        general.close()


def told(reply: Reply) -> tuple[int, list[tuple[str, str]], bytes]:
    """All of an answer, in order, but when it was made."""
    return reply.status, [(name, text) for name, text in reply.headers.items() if name != "date"], reply.body


UNUSUAL: list[tuple[str, str, Headers, bytes | None]] = [
    (GET, "a%20b", (), None),
    (GET, "a?consistency=linearizable", (), None),
    (GET, "a?consistency=stale&max_staleness=1s", (), None),
    (GET, "a?timeout=1s", (), None),
    (GET, "a#b", (), None),
    (GET, "", (), None),
    (GET, "a" * 5000, (), None),
    (GET, "ä", (), None),
    (GET, "a", [("Accept", "application/json")], None),
    (GET, "a", [("Origin", "http://test")], None),
    (GET, "a", [("sec-fetch-site", "none")], None),
    (GET, "a", [("Host", "test")], None),
    (PUT, "a", [("Content-Encoding", "gzip")], b"v"),
    (PUT, "a", [("Content-Range", "bytes 0-0/2")], b"v"),
    (GET, "a", [("If-None-Match", '"1"')], None),
    (GET, "a", [("if-match", "*")], None),
    (GET, "a", [("Connection", "close")], None),
    (GET, "a", [("Connection", "upgrade"), ("Upgrade", "websocket")], None),
    ("HEAD", "a", (), None),
    ("DELETE", "a", (), None),
    ("POST", "a", (), b""),
    (PUT, "a", [("Idempotency-Key", "1")], b"v"),
    (PUT, "a", [("If-None-Match", "*")], b"v"),
    (PUT, "a", [("Expect", "100-continue")], b"v"),
    (PUT, "a", [("Content-Type", "text/a\tb")], b"v"),
    (PUT, "a?consistency=stale", (), b"v"),
    (PUT, "a?ttl=5s", (), b"v"),
    (PUT, "a", (), b"x" * (128 * 1024 + 1)),
]


@pytest.mark.parametrize(("method", "target", "headers", "body"), UNUSUAL)
def test_what_is_unusual_takes_the_general(  # noqa: PLR0917 - all that a request is
    node: RestNode, taken: list[bool], method: str, target: str, headers: Headers, body: bytes | None
) -> None:
    with Connection(node) as client:
        client.send(request_bytes(method, f"/v1/kv/{target}", headers, body))
        reply = client.reply(method)
        if reply.status == 100:
            reply = client.reply(method)
    assert reply.status in (200, 201, 400, 404, 405, 412, 413, 415)
    assert not any(taken)


def test_http_1_0_is_told_that_its_connection_stays(node: RestNode, taken: list[bool]) -> None:
    with Connection(node) as client:
        client.send(b"GET /v1/kv/a HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        assert client.reply().headers["connection"] == "keep-alive"
    assert taken == [False]


def test_a_body_that_aiohttp_holds_back_comes_whole(loop_thread: LoopThread) -> None:
    """Its reader pauses the connection, and must have it resumed."""
    node = RestNode(loop_thread, replace(LIMITS, max_value_bytes=4 << 20, max_request_bytes=5 << 20))
    try:
        with Connection(node) as client:
            for _ in range(2):
                assert client.request("PUT", "/v1/kv/a", (), b"x" * (4 << 20)).status in (200, 201)
            assert len(client.request("GET", "/v1/kv/a").body) == 4 << 20
    finally:
        node.close()


def test_any_number_on_one_connection(node: RestNode, taken: list[bool]) -> None:
    """aiohttp's parser counts what it has handed out, and stops at a number."""
    requests = 2 * MAX_MSG_QUEUE_SIZE + 1
    with Connection(node) as client:
        for _ in range(requests):
            assert client.request("GET", "/v1/kv/a").status == 404
        assert taken == [True] * requests
        client.send(request_bytes("GET", "/v1/kv/a") * 3)
        assert [client.reply().status for _ in range(3)] == [404] * 3


def test_a_body_that_comes_later_takes_the_general(node: RestNode, taken: list[bool]) -> None:
    whole = request_bytes("PUT", "/v1/kv/a", (), b"value")
    with Connection(node) as client:
        client.send(whole[:-3])
        node.wait(lambda: len(taken) == 1)
        client.send(whole[-3:])
        assert client.reply().status == 201
    assert taken == [False]
    assert node.store.get(b"a") is not None


def test_a_node_over_its_quota_refuses(node: RestNode, taken: list[bool]) -> None:
    node.service.database._quota_bytes = 10
    with Connection(node) as client:
        assert client.request("PUT", "/v1/kv/a", (), b"x" * 100).status == 507
    assert taken == [True]


class Held:
    """A node whose barriers wait until they are let go."""

    def __init__(self, node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
        self._node = node
        self.waiting: list[asyncio.Future[None]] = []
        monkeypatch.setattr(node.service, "barrier", self._barrier)

    def _barrier(self, timeout_ms: float, *, by_lease: bool = False) -> asyncio.Future[None]:
        self.waiting.append(asyncio.get_running_loop().create_future())
        return self.waiting[-1]

    def wait_for(self, number: int) -> None:
        self._node.wait(lambda: len(self.waiting) == number)

    def let_go(self, number: int) -> None:
        async def go() -> None:
            self.waiting[number].set_result(None)

        self._node.run(go())


@pytest.fixture
def held(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> Held:
    prepare(node)
    return Held(node, monkeypatch)


def test_no_answer_overtakes_another(node: RestNode, held: Held, taken: list[bool]) -> None:
    """What is sent while a plain request waits is answered after it, in its order."""
    with Connection(node) as client:
        client.send(request_bytes("GET", "/v1/kv/text"))
        held.wait_for(1)
        client.send(request_bytes("GET", "/v1/kv/empty?consistency=stale") * 2)
        client.send(request_bytes("GET", "/livez"))
        with Connection(node) as another:
            assert another.request("GET", "/livez").status == 200  # it had time for the others, too
        held.let_go(0)
        assert [client.reply().body for _ in range(3)] == [b"hello\r\n", b"", b""]
        assert client.reply().status == 200
    assert taken[0]


def test_several_at_once_are_answered_in_order(node: RestNode, client: Connection) -> None:
    prepare(node)
    targets = ["text", "empty", "leased", "absent", "text"]
    client.send(b"".join(request_bytes("GET", f"/v1/kv/{target}") for target in targets))
    assert [client.reply().status for _ in targets] == [200, 200, 200, 404, 200]


def test_reads_of_one_pass_share_a_barrier(node: RestNode, held: Held) -> None:
    """... and each has its own answer."""
    targets = {"text": b"hello\r\n", "empty": b"", "a/b;c=1": b"value"}
    with Connection(node) as one, Connection(node) as two, Connection(node) as three:
        clients = [one, two, three]
        for client in clients:  # each connection is idle again, and its server's end known
            assert client.request("GET", "/livez").status == 200
        assert node._server is not None
        served = list(node._server.connections)

        async def come_together() -> None:
            for connection, target in zip(served, targets, strict=True):
                connection.data_received(request_bytes("GET", f"/v1/kv/{target}"))
            assert held.waiting == [], "a barrier says nothing of writes acknowledged after it is asked"

        node.run(come_together())
        held.wait_for(1)
        held.let_go(0)
        assert sorted(client.reply().body for client in clients) == sorted(targets.values())
    assert len(held.waiting) == 1
    assert sum(node.service.histograms.requests["GET", "/v1/kv/{key}"].counts) == len(targets)


def test_a_read_that_comes_later_waits_for_a_barrier_of_its_own(node: RestNode, held: Held) -> None:
    with Connection(node) as early, Connection(node) as late:
        early.send(request_bytes("GET", "/v1/kv/text"))
        held.wait_for(1)
        late.send(request_bytes("GET", "/v1/kv/text"))
        held.wait_for(2)
        node.run(node.service.propose(encode_put(b"text", b"new")))
        held.let_go(1)
        assert late.reply().body == b"new"
        held.let_go(0)
        assert early.reply().body == b"new"


def test_whose_client_is_gone_does_no_harm(
    node: RestNode,
    held: Held,
    log_lines: list[MutableMapping[str, Any]],
    caplog: pytest.LogCaptureFixture,
) -> None:
    with Connection(node) as client:
        client.send(request_bytes("GET", "/v1/kv/text"))
        held.wait_for(1)
    held.let_go(0)
    node.wait_for_no_connections()
    traffic = node._server._dispatcher.traffic  # type: ignore[union-attr] # it has been started
    node.wait(lambda: traffic.begun == traffic.ended == 1)
    assert [line for line in log_lines if line["log_level"] != "debug"] == []
    assert caplog.records == [], "the event loop complains"


def test_one_under_way_when_its_node_stops_is_the_last_on_its_connection(node: RestNode, held: Held) -> None:
    with Connection(node) as client:
        client.send(request_bytes("GET", "/v1/kv/text"))
        held.wait_for(1)
        drained = node.drain(60.0)
        node.wait(lambda: node._server is not None and node._server._dispatcher.traffic.is_draining)
        held.let_go(0)
        reply = client.reply()
        assert (reply.status, reply.headers["connection"]) == (200, "close")
        assert client.is_closed()
        drained.result(10.0)


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [
        (ShuttingDown("this node is stopping", retry_after_ms=1000), 503, "shutting_down"),
        (RuntimeError("a mistake"), 500, "internal"),
    ],
    ids=str,
)
def test_a_service_that_refuses_at_once(
    node: RestNode, monkeypatch: pytest.MonkeyPatch, error: Exception, status: int, code: str
) -> None:
    def refuse(*_: Any, **__: Any) -> Any:
        raise error

    monkeypatch.setattr(node.service, "barrier", refuse)
    with Connection(node) as client:
        reply = client.request("GET", "/v1/kv/a")
        assert (reply.status, reply.json["code"]) == (status, code)
        assert client.request("GET", "/livez").status == 200


def test_a_connection_in_use_is_not_idle(node: RestNode, taken: list[bool]) -> None:
    """aiohttp closes who asks for nothing; it hears of no plain request."""
    with Connection(node) as client:
        assert client.request("GET", "/v1/kv/a").status == 404
        assert node._server is not None
        (served,) = node._server.connections
        served._next_keepalive_close_time = 0.0
        assert client.request("GET", "/v1/kv/a").status == 404
        assert served._next_keepalive_close_time > 0.0
    assert taken == [True, True]


def test_nor_is_one_whose_request_waits(node: RestNode, held: Held, taken: list[bool]) -> None:
    """It was quiet for long, and asks right before it would be closed."""
    with Connection(node) as client:
        client.send(request_bytes("GET", "/v1/kv/text"))
        held.wait_for(1)
        assert node._server is not None
        (served,) = node._server.connections

        async def come_due() -> None:
            served._next_keepalive_close_time = 0.0
            served._process_keepalive()

        node.run(come_due())
        held.let_go(0)
        assert client.reply().body == b"hello\r\n"
    assert taken == [True]
