"""Tests for HTTP keep-alive, pipelining, ``Expect: 100-continue``, and connection reuse after errors."""

import pytest

from tests.support.api.client import Connection, encode_chunked, encode_http_request
from tests.support.api.node import RestNode
from tools.harness.api_limits import LIMITS

pytestmark = pytest.mark.usefixtures("with_and_without_tls")

TOO_LARGE = b"v" * (LIMITS.max_value_bytes + 1)
REJECTED_REQUESTS = {
    "not found": (encode_http_request("GET", "/v1/kv/missing"), 404),
    "unknown path": (encode_http_request("GET", "/nowhere"), 404),
    "unknown path with a body": (encode_http_request("POST", "/nowhere", body=b"v" * 1000), 404),
    "wrong method with a body": (encode_http_request("POST", "/v1/kv/a", body=b"v" * 1000), 405),
    "wrong query with a body": (encode_http_request("PUT", "/v1/kv/a?tll=1s", body=b"v" * 1000), 400),
    "empty key with a body": (encode_http_request("PUT", "/v1/kv/", body=b"v"), 400),
    "bad condition with a body": (encode_http_request("PUT", "/v1/kv/a", [("If-Match", "x")], b"v"), 400),
    "condition failed": (encode_http_request("PUT", "/v1/kv/a", [("If-Match", "*")], b"v"), 412),
    "too large": (encode_http_request("PUT", "/v1/kv/a", body=TOO_LARGE), 413),
    "too large in chunks": (
        encode_http_request(
            "PUT", "/v1/kv/a", [("Transfer-Encoding", "chunked")], encode_chunked(*[TOO_LARGE] * 10)
        ),
        413,
    ),
    "a body where none is expected": (
        encode_http_request("GET", "/v1/kv/missing", body=b"GET / HTTP/1.1"),
        400,
    ),
}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", REJECTED_REQUESTS)
def test_connection_is_reusable_after_error_response(client: Connection, name: str) -> None:
    request, status = REJECTED_REQUESTS[name]
    for _ in range(3):
        client.send(request)
        assert client.read_response().status == status
    assert client.request("PUT", "/v1/kv/b", body=b"v").status == 201
    assert client.request("GET", "/v1/kv/b").body == b"v"


@pytest.mark.mostly_slow
def test_pipelined_requests_get_responses_in_order(client: Connection) -> None:
    requests = [encode_http_request("PUT", f"/v1/kv/{i}", body=b"%d" % i) for i in range(50)]
    requests += [encode_http_request("GET", f"/v1/kv/{i}") for i in range(50)]
    client.send(b"".join(requests))
    assert [client.read_response().json["revision"] for _ in range(50)] == list(range(1, 51))
    assert [client.read_response().body for _ in range(50)] == [b"%d" % i for i in range(50)]


def test_errors_do_not_block_pipelined_requests(client: Connection) -> None:
    for request, _ in REJECTED_REQUESTS.values():
        client.send(request + encode_http_request("GET", "/livez"))
    for _, status in REJECTED_REQUESTS.values():
        assert client.read_response().status == status
        assert client.read_response().status == 200


def test_write_pipelined_with_invalid_http_is_executed_only_if_acknowledged(
    node: RestNode, client: Connection
) -> None:
    put = encode_http_request("PUT", "/v1/kv/a", body=b"v")
    client.send(put + b"nonsense\r\n\r\n" + put)
    statuses = []
    while not client.is_closed():
        statuses.append(client.read_response().status)
    assert statuses in ([400], [201, 400])
    assert node.store.revision == statuses.count(201)


def test_request_sent_byte_by_byte_is_served(client: Connection) -> None:
    for byte in encode_http_request("PUT", "/v1/kv/a", [("Content-Type", "text/plain")], b"value"):
        client.send(bytes([byte]))
    assert client.read_response().status == 201
    assert client.request("GET", "/v1/kv/a").body == b"value"


def test_100_continue_is_sent_before_body_arrives(client: Connection) -> None:
    headers = [("Content-Length", "5"), ("Expect", "100-continue")]
    client.send(encode_http_request("PUT", "/v1/kv/a", headers))
    assert client.read_response().status == 100
    client.send(b"value")
    assert client.read_response().status == 201
    assert client.request("GET", "/v1/kv/a").body == b"value"


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("target", "length", "status"),
    [("/v1/kv/a", len(TOO_LARGE), 413), ("/v1/kv/a?tll=1s", 5, 400), ("/nowhere", 5, 404)],
)
def test_rejected_request_gets_error_with_connection_close_header_instead_of_100_continue(
    client: Connection, target: str, length: int, status: int
) -> None:
    """The connection must close, because the server can't know whether the body will still be sent."""
    headers = [("Content-Length", str(length)), ("Expect", "100-continue")]
    client.send(encode_http_request("PUT", target, headers))
    reply = client.read_response()
    assert reply.status == status
    assert reply.headers["connection"] == "close"


def test_http_1_0_request_gets_no_100_continue(client: Connection) -> None:
    """RFC 9110, section 10.1.1."""
    client.send(b"PUT /v1/kv/a HTTP/1.0\r\nContent-Length: 1\r\nExpect: 100-continue\r\n\r\nv")
    assert client.read_response().status == 201


def test_connection_close_header_closes_connection_after_response(client: Connection) -> None:
    assert client.request("GET", "/livez", [("Connection", "close")]).status == 200
    assert client.is_closed()


def test_http_1_0_connection_is_closed_after_response(client: Connection) -> None:
    client.send(b"GET /livez HTTP/1.0\r\n\r\n")
    assert client.read_response().status == 200
    assert client.is_closed()


@pytest.mark.mostly_slow
@pytest.mark.parametrize("upgrade", ["h2c", "tcp", "TLS/1.0"])
def test_unsupported_upgrade_header_is_ignored(client: Connection, upgrade: str) -> None:
    """``curl --http2`` sends these headers."""
    headers = [("Connection", "Upgrade, HTTP2-Settings"), ("Upgrade", upgrade), ("HTTP2-Settings", "AAM")]
    assert client.request("PUT", "/v1/kv/a", headers, b"value").status == 201
    assert client.request("GET", "/v1/kv/a").body == b"value"


def test_body_of_websocket_upgrade_request_cannot_smuggle_another_request(
    node: RestNode, client: Connection
) -> None:
    headers = [("Connection", "Upgrade"), ("Upgrade", "websocket")]
    assert client.request("GET", "/livez", headers).status == 200
    reply = client.request("PUT", "/v1/kv/a", headers, encode_http_request("PUT", "/v1/kv/evil", body=b"v"))
    assert reply.status == 201
    assert client.request("GET", "/v1/kv/evil").status == 404
    assert node.store.revision == 1


@pytest.mark.slow
def test_writes_on_concurrent_connections_get_distinct_consecutive_revisions(node: RestNode) -> None:
    clients = [Connection(node) for _ in range(30)]
    for i, client in enumerate(clients):
        client.send(encode_http_request("PUT", f"/v1/kv/{i}", body=b"v"))
    assert sorted(client.read_response().json["revision"] for client in clients) == list(range(1, 31))
    for client in clients:
        client.close()
    node.wait_for_no_connections()
