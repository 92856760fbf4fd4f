"""Tests for HTTP request framing: requests split across packets, and request smuggling."""

import asyncio

import pytest

from tests.support.api.client import Connection, encode_chunked, encode_http_request
from tests.support.api.node import RestNode

SMUGGLED_REQUEST = encode_http_request("PUT", "/v1/kv/evil", body=b"v")


@pytest.mark.slow
@pytest.mark.parametrize(
    "whole",
    [
        encode_http_request("PUT", "/v1/kv/a", body=SMUGGLED_REQUEST),
        b"\r\n" + encode_http_request("PUT", "/v1/kv/a", body=SMUGGLED_REQUEST),
        encode_http_request(
            "PUT", "/v1/kv/a", [("Transfer-Encoding", "chunked")], encode_chunked(SMUGGLED_REQUEST)
        ),
    ],
    ids=["length", "blank line", "chunked"],
)
def test_body_is_never_parsed_as_request_at_any_packet_boundary(
    node: RestNode, client: Connection, whole: bytes
) -> None:
    assert client.request("PUT", "/v1/kv/a", body=b"").status == 201
    (server_connection,) = node.connections

    async def deliver(*pieces: bytes) -> None:
        for piece in pieces:
            server_connection.data_received(piece)
            for _ in range(4):  # let the handler start
                await asyncio.sleep(0)

    for cut in range(1, len(whole)):
        node.run(deliver(whole[:cut], whole[cut:]))
        assert client.read_response().status == 200
    assert client.request("GET", "/v1/kv/a").body == SMUGGLED_REQUEST
    assert node.store.get(b"evil") is None


def test_connect_with_content_length_cannot_smuggle_request(node: RestNode, client: Connection) -> None:
    """A CONNECT request has no body, regardless of its Content-Length."""
    start = b"PUT /v1/kv/good HTTP/1.1\r\nX-Note: "
    client.send(b"CONNECT a:80 HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(start))
    assert client.read_response().status == 404
    client.send(start + SMUGGLED_REQUEST)
    client.half_close()
    client.read_lines()
    assert node.store.get(b"evil") is None


def test_http1_request_is_served_when_first_packet_is_prefix_of_http2_preface(
    node: RestNode, client: Connection
) -> None:
    node.wait(lambda: bool(node.connections))

    async def deliver() -> None:
        node.connections[0].data_received(b"P")

    node.run(deliver())
    client.send(encode_http_request("PUT", "/v1/kv/a", body=b"v")[1:])
    assert client.read_response().status == 201


@pytest.mark.parametrize(("method", "target"), [("GET", "/livez"), ("GET", "/v1/kv/a"), ("PUT", "/v1/kv/a")])
def test_content_length_of_5000_zeros_is_accepted(client: Connection, method: str, target: str) -> None:
    client.send(f"{method} {target} HTTP/1.1\r\nHost: x\r\nContent-Length: {'0' * 5000}\r\n\r\n".encode())
    assert client.read_response().status in (200, 201, 404)
