"""Tests for common response headers, and for large responses that are written in chunks."""

import pytest

from tests.support.api.client import Connection, encode_http_request
from tests.support.api.node import RestNode


def test_response_headers_have_cluster_id_and_no_server_version(node: RestNode, client: Connection) -> None:
    headers = client.request("GET", "/livez").headers
    assert (headers["raftkv-cluster"], headers["server"]) == (node.service.cluster_id, "raftkv")
    assert headers["date"].endswith(" GMT")


def test_http_1_0_keep_alive_request_gets_keep_alive_header(client: Connection) -> None:
    for _ in range(2):
        client.send(b"GET /v1/kv/a HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        assert client.read_response().headers["connection"] == "keep-alive"


def test_non_ascii_content_type_is_returned_unchanged(node: RestNode, client: Connection) -> None:
    node.store.put(b"a", b"v", "text/ö")
    assert client.request("GET", "/v1/kv/a").headers["content-type"] == "text/ö"


@pytest.mark.parametrize("value", ["a\r\nSet-Cookie: x", "a\nb", "a\rb"])
def test_line_break_in_content_type_returns_500_without_header_injection(
    node: RestNode, client: Connection, value: str
) -> None:
    node.store.put(b"a", b"v", value)
    reply = client.request("GET", "/v1/kv/a")
    assert (reply.status, reply.json["code"], "set-cookie" in reply.headers) == (500, "internal", False)
    assert client.request("GET", "/livez").status == 200


def test_head_has_content_length_for_value_but_not_for_stream(node: RestNode, client: Connection) -> None:
    node.store.put(b"a", b"abc", None)
    assert client.request("HEAD", "/v1/kv/a").headers["content-length"] == "3"
    reply = client.request("HEAD", "/v1/watch?key=a")
    assert (reply.status, "content-length" in reply.headers) == (200, False)
    assert client.request("GET", "/livez").status == 200


def test_not_modified_response_has_no_body_or_content_length(client: Connection) -> None:
    tag = client.request("PUT", "/v1/kv/a", body=b"abc").headers["etag"]
    reply = client.request("GET", "/v1/kv/a", [("If-None-Match", tag)])
    assert (reply.status, reply.headers["etag"], "content-length" in reply.headers) == (304, tag, False)
    assert client.request("GET", "/livez").status == 200


def test_large_body_is_sent_completely_before_connection_closes(node: RestNode, client: Connection) -> None:
    node.store.put(b"a", value := bytes(range(256)) * (8 << 10), None)
    assert client.request("GET", "/v1/kv/a", [("Connection", "close")]).body == value
    assert client.is_closed()


def test_head_content_length_matches_get_body_for_large_listing(node: RestNode, client: Connection) -> None:
    node.store.put(b"a", b"v" * (1 << 20), None)
    head, get = (client.request(method, "/v1/kv") for method in ("HEAD", "GET"))
    assert int(head.headers["content-length"]) == len(get.body)
    assert get.json["items"][0]["value"] == "v" * (1 << 20)


def test_unsent_response_counts_toward_memory_budget_until_disconnect(node: RestNode) -> None:
    node.store.put(b"a", b"v" * (4 << 20), None)
    with Connection(node) as stuck:
        stuck.send(encode_http_request("GET", "/v1/kv"))
        node.wait(lambda: node.connections[0].transport.get_write_buffer_size() > 0)
        node.wait(lambda: node.budget.used_bytes > 2 << 20)
    node.wait(lambda: node.budget.used_bytes == 0)
