"""Tests that oversized, malformed and non-HTTP requests get a clear error, and don't harm the node."""

from collections.abc import Iterator, MutableMapping
from dataclasses import replace
from typing import Any

import pytest

from raftkv.config import MAX_KEY_BYTES
from tests.support.api.client import Connection, Headers, encode_chunked, encode_http_request
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS

CHUNKED = [("Transfer-Encoding", "chunked")]
PROBLEM_FIELDS = {"type", "title", "status", "detail", "code", "outcome"}


@pytest.fixture(autouse=True)
def _check_node_health(
    node: RestNode, log_lines: list[MutableMapping[str, Any]], caplog: pytest.LogCaptureFixture
) -> Iterator[None]:
    """After each test, the node serves other clients and has no connections left. Its log is still empty."""
    yield
    with Connection(node) as client:
        assert client.request("PUT", "/v1/kv/after", body=b"v").status == 201
    node.wait_for_no_connections()
    assert [line for line in log_lines if line["log_level"] != "debug"] == []
    assert caplog.get_records("call") == []


def assert_rejected(client: Connection, status: int, code: str, method: str = "PUT") -> None:
    reply = client.read_response(method)
    assert (reply.status, reply.json["code"]) == (status, code), reply.body
    assert reply.headers["content-type"] == "application/problem+json"
    assert set(reply.json) == PROBLEM_FIELDS
    assert reply.json["outcome"] == "not_applied"


def assert_rejected_by_aiohttp(client: Connection) -> None:
    assert client.read_response().status == 400
    assert client.is_closed()


# -- too large -------------------------------------------------------------------------------------------


def test_key_at_size_limit_is_accepted_and_longer_key_gets_413(node: RestNode, client: Connection) -> None:
    longest = LIMITS.max_key_bytes
    for method in ("PUT", "GET", "DELETE"):
        assert client.request(method, "/v1/kv/" + "k" * longest).status in (200, 201)
        assert client.request(method, "/v1/kv/" + "%6b" * longest).status in (200, 201, 404)
        for too_long in ("k" * (longest + 1), "%C3%A9" * (longest // 2 + 1), "k" * 20_000):
            client.send(encode_http_request(method, f"/v1/kv/{too_long}"))
            assert_rejected(client, 413, "too_large", method)


def test_value_at_size_limit_is_accepted_and_larger_value_gets_413(client: Connection) -> None:
    largest = b"v" * LIMITS.max_value_bytes
    assert client.request("PUT", "/v1/kv/a", body=largest).status == 201
    assert (
        client.request("PUT", "/v1/kv/b", CHUNKED, encode_chunked(largest[:100], largest[100:])).status == 201
    )
    for headers, body in (([], largest + b"x"), (CHUNKED, encode_chunked(largest, b"x"))):
        client.send(encode_http_request("PUT", "/v1/kv/c", headers, body))
        assert_rejected(client, 413, "too_large")
    assert client.request("GET", "/v1/kv/c").status == 404
    assert client.request("GET", "/v1/kv/b").body == largest


def test_oversized_chunked_body_gets_413_before_final_chunk(node: RestNode) -> None:
    with Connection(node) as client:
        client.send(encode_http_request("PUT", "/v1/kv/a", CHUNKED, b""))
        client.send(b"1000\r\n" + b"v" * 0x1000 + b"\r\n")
        for _ in range(LIMITS.max_request_bytes // 0x1000):
            client.send(b"1000\r\n" + b"v" * 0x1000 + b"\r\n")
        assert_rejected(client, 413, "too_large")


def test_oversized_content_length_gets_413_before_body_is_sent(node: RestNode) -> None:
    with Connection(node) as client:
        client.send(encode_http_request("PUT", "/v1/kv/a", [("Content-Length", "99999999999")]))
        assert_rejected(client, 413, "too_large")


def test_delete_body_over_value_size_limit_gets_400(client: Connection) -> None:
    client.send(encode_http_request("DELETE", "/v1/kv/a", [], b"v" * (LIMITS.max_value_bytes + 1)))
    assert_rejected(client, 400, "bad_request", "DELETE")


def test_value_may_fill_entire_request_size_limit(loop: MemoryLoop) -> None:
    node = RestNode(loop, replace(LIMITS, max_value_bytes=1000, max_request_bytes=1000))
    with Connection(node) as client:
        for headers, body in (([], b"v" * 1000), (CHUNKED, encode_chunked(b"v" * 1000))):
            assert client.request("PUT", "/v1/kv/a", headers, body).status in (200, 201)
        for headers, body in (([], b"v" * 1001), (CHUNKED, encode_chunked(b"v" * 1001))):
            assert client.request("PUT", "/v1/kv/a", headers, body).status == 413
    node.close()


def test_longest_percent_encoded_key_fits_in_request_line(loop: MemoryLoop) -> None:
    node = RestNode(loop, replace(LIMITS, max_key_bytes=MAX_KEY_BYTES))
    with Connection(node) as client:
        assert client.request("PUT", "/v1/kv/" + "%FF" * MAX_KEY_BYTES, body=b"v").status == 201
    node.close()


def test_overlong_request_line_gets_400_and_closes_connection(client: Connection) -> None:
    client.send(encode_http_request("GET", "/v1/kv/" + "k" * 40_000))
    assert_rejected_by_aiohttp(client)


@pytest.mark.parametrize(
    "headers", [[("X", "y" * 20_000)], [("X" * 20_000, "y")], [(f"X{i}", "y") for i in range(1000)]]
)
def test_overlong_or_too_many_headers_get_400_and_close_connection(
    client: Connection, headers: Headers
) -> None:
    client.send(encode_http_request("GET", "/v1/kv/a", headers))
    assert_rejected_by_aiohttp(client)


# -- keys ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("target", ["/v1/kv/", "/v1/kv/?timeout=1s"])
def test_empty_key_is_rejected_with_400(client: Connection, target: str) -> None:
    for method in ("PUT", "GET", "DELETE"):
        client.send(encode_http_request(method, target))
        assert_rejected(client, 400, "bad_request", method)


@pytest.mark.parametrize("path", ["%", "a%2", "%zz", "%%41", "a%G0", "%u0041", "100%"])
def test_invalid_percent_encoding_in_key_is_rejected_with_400(client: Connection, path: str) -> None:
    for method in ("PUT", "GET", "DELETE"):
        client.send(encode_http_request(method, f"/v1/kv/{path}"))
        assert_rejected(client, 400, "bad_request", method)


@pytest.mark.parametrize("path", ["a#b", "#b"])
def test_url_with_fragment_is_rejected_with_400(client: Connection, path: str) -> None:
    client.send(encode_http_request("PUT", f"/v1/kv/{path}", body=b"v"))
    assert_rejected(client, 400, "bad_request")


@pytest.mark.parametrize(
    "target", [b"/v1/kv/\xff", "/v1/kv/é".encode(), b"/v1/kv/a?timeout=\xff", b"/\xc3\xa9"]
)
def test_unescaped_non_ascii_bytes_in_url_are_rejected_with_400(node: RestNode, target: bytes) -> None:
    """RFC 3986 forbids these bytes, but curl sends them as typed."""
    with Connection(node) as client:
        client.send(encode_http_request("PUT", target, body=b"v"))
        assert client.read_response().status == 400
    assert len(node.store) == 0


# -- broken requests -------------------------------------------------------------------------------------

MALFORMED_REQUESTS = {
    "control bytes": b"\x00\x01\x02\x03\r\n\r\n",
    "a TLS hello": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(100),
    "text": b"hello, is anybody there?\r\n\r\n",
    "no target": b"GET\r\n\r\n",
    "nearly HTTP/2": b"PRI * HTTP/2.1\r\n\r\nSM\r\n\r\n",
    "HTTP/9": b"GET /livez HTTP/9.9\r\nHost: x\r\n\r\n",
    "unknown method": b"FETCH /livez HTTP/1.1\r\nHost: x\r\n\r\n",
    "no host": b"GET /livez HTTP/1.1\r\n\r\n",
    "a header without a colon": b"GET /livez HTTP/1.1\r\nHost: x\r\nnonsense\r\n\r\n",
    "a header with a control byte": b"GET /livez HTTP/1.1\r\nHost: x\r\nX: \x01\r\n\r\n",
    "a folded header": b"GET /livez HTTP/1.1\r\nHost: x\r\nX: y\r\n z\r\n\r\n",
    "a space before the colon": b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length : 1\r\n\r\nv",
    "a negative length": b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: -5\r\n\r\n",
    "a length with a sign": b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: +1\r\n\r\nv",
    "a length in hex": b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 0x1\r\n\r\nv",
    "a length without end": b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: " + b"9" * 40 + b"\r\n\r\n",
    "two lengths": b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nvv",
    "a length and chunks": b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n"
    b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    "chunked twice": b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\n"
    b"Transfer-Encoding: chunked, chunked\r\n\r\n0\r\n\r\n",
    "an unknown transfer encoding": b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: zip\r\n\r\n",
    "a chunk size that is none": encode_http_request("PUT", "/v1/kv/a", CHUNKED, b"xyz\r\nabc\r\n0\r\n\r\n"),
    "a chunk size too large": encode_http_request("PUT", "/v1/kv/a", CHUNKED, b"f" * 20 + b"\r\nabc\r\n"),
    "a chunk longer than it says": encode_http_request("PUT", "/v1/kv/a", CHUNKED, b"1\r\nabc\r\n0\r\n\r\n"),
    "two hosts": b"GET /livez HTTP/1.1\r\nHost: x\r\nHost: y\r\n\r\n",
}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", MALFORMED_REQUESTS)
def test_malformed_http_gets_400_and_closes_connection(node: RestNode, name: str) -> None:
    with Connection(node) as client:
        client.send(MALFORMED_REQUESTS[name])
        assert_rejected_by_aiohttp(client)
    assert len(node.store) == 0


def test_malformed_chunk_after_handler_starts_reading_gets_408(node: RestNode) -> None:
    """The parser's error doesn't reach a handler that is reading the body, so the request times out."""
    with Connection(node) as client, Connection(node) as other:
        client.send(encode_http_request("PUT", "/v1/kv/a?timeout=50ms", CHUNKED, b"3\r\nabc\r\n"))
        assert other.request("GET", "/livez").status == 200
        client.send(b"no size\r\n")
        assert_rejected(client, 408, "request_timeout")
    assert len(node.store) == 0


@pytest.mark.parametrize("headers", [CHUNKED, [("Content-Length", "10")]], ids=["chunked", "length"])
@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_body_timeout_returns_408_and_closes_connection(
    node: RestNode, method: str, headers: Headers
) -> None:
    with Connection(node) as client:
        client.send(encode_http_request(method, "/v1/kv/a?timeout=20ms", headers))
        assert_rejected(client, 408, "request_timeout", method)
        assert client.is_closed()
    assert len(node.store) == 0


def test_time_waiting_for_body_counts_against_request_timeout(node: RestNode) -> None:
    with Connection(node) as client:
        client.send(encode_http_request("PUT", "/v1/kv/a?timeout=4s", [("Content-Length", "1")]))
        node.loop.skip(1)
        client.send(b"v")
        assert client.read_response("PUT").status == 201
    (left_ms,) = node.service.timeouts_ms
    assert 0 < left_ms <= 3000


TRUNCATED_REQUESTS = {
    "in the request line": b"PUT /v1/k",
    "in the headers": b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nConte",
    "before the body": encode_http_request("PUT", "/v1/kv/a", [("Content-Length", "10")]),
    "in the body": encode_http_request("PUT", "/v1/kv/a", [("Content-Length", "10")]) + b"abc",
    "in a chunk": encode_http_request("PUT", "/v1/kv/a", CHUNKED, b"10\r\nabc"),
    "between chunks": encode_http_request("PUT", "/v1/kv/a", CHUNKED, b"3\r\nabc\r\n"),
    "before the last line": encode_http_request("PUT", "/v1/kv/a", CHUNKED, b"3\r\nabc\r\n0\r\n"),
    "while it waits for leave": encode_http_request(
        "PUT", "/v1/kv/a", [("Content-Length", "10"), ("Expect", "100-continue")]
    ),
    "at once": b"",
}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", TRUNCATED_REQUESTS)
@pytest.mark.parametrize("half", [True, False], ids=["half-closed", "closed"])
def test_truncated_request_leaves_store_unchanged(node: RestNode, name: str, half: bool) -> None:
    with Connection(node) as client:
        client.send(TRUNCATED_REQUESTS[name])
        if half:
            client.half_close()
            if "Expect" not in TRUNCATED_REQUESTS[name].decode():
                assert client.is_closed()
    node.wait_for_no_connections()
    assert len(node.store) == 0


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/txn", '{"if": [{"key": "a", "value": "1"}], "if": [], "then": [{"put": PUT}]}'),
        ("/v1/batch", '{"ops": [{"put": {"key": "a", "value": "1"}, "put": PUT}]}'),
    ],
)
def test_repeated_json_field_gets_400_and_writes_nothing(client: Connection, path: str, body: str) -> None:
    reply = client.request("POST", path, body=body.replace("PUT", '{"key": "k", "value": "v"}').encode())
    assert (reply.status, reply.json["outcome"]) == (400, "not_applied")
    assert "occurs twice" in reply.json["detail"]
    assert client.request("GET", "/v1/kv/k").status == 404
