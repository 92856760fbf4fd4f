"""Requests are recognized correctly, however their bytes are split into packets."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.api.client import Connection, chunked, request_bytes
from tests.support.api.node import RestNode

EVIL = request_bytes("PUT", "/v1/kv/evil", body=b"v")


@pytest.mark.parametrize(
    "whole",
    [
        request_bytes("PUT", "/v1/kv/a", body=EVIL),
        b"\r\n" + request_bytes("PUT", "/v1/kv/a", body=EVIL),
        request_bytes("PUT", "/v1/kv/a", [("Transfer-Encoding", "chunked")], chunked(EVIL)),
    ],
    ids=["length", "blank line", "chunked"],
)
def test_no_request_begins_within_another(node: RestNode, client: Connection, whole: bytes) -> None:
    assert client.request("PUT", "/v1/kv/a", body=b"").status == 201
    (served,) = node.connections

    async def arrive(*pieces: bytes) -> None:
        for piece in pieces:
            served.data_received(piece)
            for _ in range(4):  # so that the handler begins
                await asyncio.sleep(0)

    for cut in range(1, len(whole)):
        node.run(arrive(whole[:cut], whole[cut:]))
        assert client.reply().status == 200
    assert client.request("GET", "/v1/kv/a").body == EVIL
    assert node.store.get(b"evil") is None


def test_nor_in_what_follows_a_connect(node: RestNode, client: Connection) -> None:
    """It has no body, whatever it says."""
    start = b"PUT /v1/kv/good HTTP/1.1\r\nX-Note: "
    client.send(b"CONNECT a:80 HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(start))
    assert client.reply().status == 404
    client.send(start + EVIL)
    client.end()
    client.lines()
    assert node.store.get(b"evil") is None


def test_a_first_packet_that_could_also_begin_http_2(node: RestNode, client: Connection) -> None:
    node.wait(lambda: bool(node.connections))

    async def arrive() -> None:
        node.connections[0].data_received(b"P")

    node.run(arrive())
    client.send(request_bytes("PUT", "/v1/kv/a", body=b"v")[1:])
    assert client.reply().status == 201


@pytest.mark.parametrize(("method", "target"), [("GET", "/livez"), ("GET", "/v1/kv/a"), ("PUT", "/v1/kv/a")])
def test_a_length_of_thousands_of_zeros(client: Connection, method: str, target: str) -> None:
    client.send(f"{method} {target} HTTP/1.1\r\nHost: x\r\nContent-Length: {'0' * 5000}\r\n\r\n".encode())
    assert client.reply().status in (200, 201, 404)
