"""Requests whose headers were seen before aren't parsed again, and are never confused with others."""

from __future__ import annotations

import pytest

from raftkv.api.fast_path import _MAX_LINES_BYTES
from raftkv.api.http.connection import Connection as Served
from tests.api.client import Connection
from tests.api.fast_path_spy import spy
from tests.api.node import RestNode


@pytest.fixture
def unparsed(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Whether each plain request was recognized by its bytes."""
    return spy(monkeypatch)[1]


HEAD = b"PUT /v1/kv/%s HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\n"


def test_a_known_request_is_none_within_anothers_body(node: RestNode, unparsed: list[bool]) -> None:
    """... nor within its head, whatever pieces they come in."""
    known = HEAD % b"evil" + b"value"
    with Connection(node) as client:
        for _ in range(2):
            client.send(HEAD % b"good" + b"value")
            assert client.reply().status in (200, 201)
        assert unparsed == [False, True]
        assert node._server is not None
        (served,) = node._server.connections
        for start in (
            b"PUT /v1/kv/good HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(known),
            b"PUT /v1/kv/good HTTP/1.1\r\nX-Note: ",
        ):
            client.send(start)
            node.wait(lambda: not served._parser.boundary.is_here)  # it has come
            client.send(known)
            assert client.reply().status == 200
        assert node.store.get(b"evil") is None


def test_nor_in_what_follows_a_connect(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
    came: list[bytes] = []
    receive = Served.data_received

    def spy_received(self: Served, data: bytes) -> None:
        came.append(data)
        receive(self, data)

    monkeypatch.setattr(Served, "data_received", spy_received)
    start = b"PUT /v1/kv/good HTTP/1.1\r\nX-Note: "
    with Connection(node) as client:
        client.send(HEAD % b"good" + b"value")
        assert client.reply().status == 201
        client.send(b"CONNECT a:80 HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(start))
        assert client.reply().status == 404
        client.send(start)
        node.wait(lambda: came[-1] == start)
        client.send(HEAD % b"evil" + b"value")
        assert client.reply().status == 200
    assert node.store.get(b"evil") is None


@pytest.mark.parametrize(("method", "target"), [("GET", "/livez"), ("GET", "/v1/kv/a"), ("PUT", "/v1/kv/a")])
def test_a_length_of_thousands_of_zeros(node: RestNode, method: str, target: str) -> None:
    with Connection(node) as client:
        client.send(f"{method} {target} HTTP/1.1\r\nHost: x\r\nContent-Length: {'0' * 5000}\r\n\r\n".encode())
        assert client.reply().status in (200, 201, 404)


def test_what_is_remembered_of_heads_is_bounded(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
    assert node._server is not None
    heads = node._server._dispatcher.fast_path._heads
    monkeypatch.setattr("raftkv.api.fast_path._MAX_HEADS", 50)
    with Connection(node) as client:
        for number in range(60):
            assert client.request("GET", "/v1/kv/a", [("X-Request-Id", str(number))]).status == 404
            assert len(heads) <= 50
        assert client.request("GET", "/v1/kv/a", [("X-Long", "x" * _MAX_LINES_BYTES)]).status == 404
    assert max(map(len, heads)) <= _MAX_LINES_BYTES + len("GET")


def test_nothing_is_known_that_the_parser_would_refuse(node: RestNode) -> None:
    """... as the lines that stand behind a blank line that comes first."""
    with Connection(node) as client:
        client.send(b"\r\nGET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n")
        assert client.reply().status == 404
        client.send(b"GET /v1/kv/b HTTP/1.1\r\nGET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n")
        assert client.reply().status == 400
