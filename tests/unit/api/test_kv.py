"""Tests for PUT, GET, HEAD and DELETE of a single key: values, headers and JSON."""

from base64 import b64encode

import pytest

from raftkv.state_machine.store.row import to_client_key
from tests.support.api.client import Connection, encode_chunked, quote
from tests.support.api.node import RestNode


def test_put_returns_201_on_create_and_200_on_replace(client: Connection) -> None:
    created = client.request("PUT", "/v1/kv/a", body=b"1")
    assert created.status == 201
    assert created.json == {"key": "a", "revision": 1, "version": 1, "created": True}
    assert created.body.endswith(b"\n")
    assert created.headers["content-type"] == "application/json"
    assert created.headers["etag"] == '"1.0123456789abcdef"'
    assert created.headers["raftkv-revision"] == "1"
    replaced = client.request("PUT", "/v1/kv/a", body=b"2")
    assert replaced.status == 200
    assert replaced.json == {"key": "a", "revision": 2, "version": 2, "created": False}
    assert replaced.headers["etag"] == '"2.0123456789abcdef"'


def test_get_returns_raw_value_with_metadata_headers(client: Connection) -> None:
    client.request("PUT", "/v1/kv/other", body=b"")
    value = bytes(range(256))
    client.request("PUT", "/v1/kv/a", body=value)
    client.request("PUT", "/v1/kv/a", body=value)
    reply = client.request("GET", "/v1/kv/a")
    assert (reply.status, reply.body) == (200, value)
    expected = {
        "content-type": "application/octet-stream",
        "x-content-type-options": "nosniff",
        "etag": '"3.0123456789abcdef"',
        "raftkv-revision": "3",
        "raftkv-create-revision": "2",
        "raftkv-mod-revision": "3",
        "raftkv-version": "2",
        "raftkv-node": "n1",
        "raftkv-leader": "n2",
        "raftkv-consistency": "linearizable",
        "content-length": "256",
    }
    assert expected.items() <= reply.headers.items()
    assert "raftkv-staleness-ms" not in reply.headers


def test_empty_value_is_stored_and_returned(client: Connection) -> None:
    assert client.request("PUT", "/v1/kv/a").status == 201
    reply = client.request("GET", "/v1/kv/a")
    assert (reply.status, reply.body, reply.headers["content-length"]) == (200, b"", "0")


@pytest.mark.parametrize("target", ["/v1/kv/a", "/v1/kv/a?format=json", "/v1/kv/missing", "/v1/kv", "/livez"])
def test_head_returns_same_status_and_headers_as_get_without_body(client: Connection, target: str) -> None:
    client.request("PUT", "/v1/kv/a", body=b"value")
    get = client.request("GET", target)
    head = client.request("HEAD", target)
    assert (head.status, head.body) == (get.status, b"")
    del get.headers["date"], head.headers["date"]
    assert head.headers == get.headers


def test_delete_removes_key_and_second_delete_changes_nothing(client: Connection) -> None:
    client.request("PUT", "/v1/kv/a", body=b"1")
    reply = client.request("DELETE", "/v1/kv/a")
    assert (reply.status, reply.json) == (200, {"deleted": 1, "revision": 2})
    assert reply.headers["raftkv-revision"] == "2"
    again = client.request("DELETE", "/v1/kv/a")
    assert (again.status, again.json) == (200, {"deleted": 0, "revision": 2})
    gone = client.request("GET", "/v1/kv/a")
    assert (gone.status, gone.json["code"], gone.json["revision"]) == (404, "key_not_found", 2)


def test_leader_header_is_omitted_when_no_leader_is_known(node: RestNode, client: Connection) -> None:
    node.service.leader = None
    assert "raftkv-leader" not in client.request("PUT", "/v1/kv/a").headers


# -- content types ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("sent", "echoed"),
    [
        ("text/html; charset=utf-8", "text/html; charset=utf-8"),
        ("Image/PNG", "Image/PNG"),
        ("text/é", "text/é"),
        ("x" * 256, "x" * 256),
        ("application/x-www-form-urlencoded", "application/octet-stream"),  # curl's default
        ("", "application/octet-stream"),
        (None, "application/octet-stream"),
    ],
)
def test_get_returns_stored_content_type_or_octet_stream_default(
    client: Connection, sent: str | None, echoed: str
) -> None:
    client.request("PUT", "/v1/kv/a", [] if sent is None else [("Content-Type", sent)], b"v")
    assert client.request("GET", "/v1/kv/a").headers["content-type"] == echoed
    stored_type = client.request("GET", "/v1/kv/a?format=json").json["content_type"]
    assert (stored_type or "application/octet-stream") == echoed


def test_put_without_content_type_clears_previous_content_type(client: Connection) -> None:
    client.request("PUT", "/v1/kv/a", [("Content-Type", "text/plain")], b"v")
    client.request("PUT", "/v1/kv/a", [], b"v")
    assert client.request("GET", "/v1/kv/a?format=json").json["content_type"] is None


@pytest.mark.parametrize("content_type", [b"text/\xff", b"text/\x7f", b"text/a\tb", b"x" * 257])
def test_malformed_or_overlong_content_type_gets_400(
    node: RestNode, client: Connection, content_type: bytes
) -> None:
    reply = client.request("PUT", "/v1/kv/a", [("Content-Type", content_type)], b"v")
    assert reply.status == 400
    # A control character makes the request invalid HTTP, which aiohttp rejects with its own error body.
    assert b"\x7f" in content_type or reply.json["code"] == "bad_request"
    assert node.store.revision == 0


@pytest.mark.parametrize(
    "content_type", [b"text/a\rX-Evil: 1", b"text/a\nX-Evil: 1", b"text/a\x00", b"a\x01"]
)
def test_content_type_cannot_inject_response_header(node: RestNode, content_type: bytes) -> None:
    """If the parser accepts a bare line feed, the text after it is just another request header."""
    with Connection(node) as client:
        client.send(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Type: ")
        client.send(content_type + b"\r\n\r\nv")
        assert client.read_response("PUT").status in (400, 201)
    with Connection(node) as client:
        assert "x-evil" not in client.request("GET", "/v1/kv/a").headers


@pytest.mark.parametrize("encoding", ["gzip", "identity, BR", "zstd"])
def test_body_with_compressed_content_encoding_gets_415(
    node: RestNode, client: Connection, encoding: str
) -> None:
    """The encoding isn't stored, so a later read would return something other than what was sent."""
    for method, target in (
        *(("PUT", "/v1/kv/a"), ("PUT", "/v1/kv/a?ttl=5s"), ("POST", "/v1/txn"), ("POST", "/v1/leases")),
        *(("POST", "/v1/cluster/members"), ("POST", "/v1/locks/a")),
    ):
        reply = client.request(method, target, [("Content-Encoding", encoding)], b"compressed")
        assert (reply.status, reply.json["code"]) == (415, "unsupported_media_type")
        assert reply.headers["accept-encoding"] == "identity"
        assert "application/gzip" in reply.json["detail"]
    assert node.service.commands == []


def test_body_with_gzip_transfer_encoding_gets_415(client: Connection) -> None:
    headers = [("Transfer-Encoding", "gzip, chunked")]
    assert client.request("PUT", "/v1/kv/a", headers, encode_chunked(b"compressed")).status == 415


def test_content_encoding_is_accepted_if_identity_or_without_body(client: Connection) -> None:
    assert client.request("PUT", "/v1/kv/a", [("Content-Encoding", "identity")], b"v").status == 201
    assert client.request("GET", "/v1/kv/a", [("Content-Encoding", "gzip")]).body == b"v", "it has no body"


def test_gzip_value_without_content_encoding_is_returned_unchanged(client: Connection) -> None:
    gzipped = b"\x1f\x8b\x08\x00"
    assert client.request("PUT", "/v1/kv/a", [("Content-Type", "application/gzip")], gzipped).status == 201
    reply = client.request("GET", "/v1/kv/a", [("Accept-Encoding", "gzip")])
    assert (reply.body, reply.headers["content-type"]) == (gzipped, "application/gzip")
    assert "content-encoding" not in reply.headers


def test_put_with_content_range_gets_400_and_leaves_value_unchanged(client: Connection) -> None:
    client.request("PUT", "/v1/kv/a", body=b"value")
    assert client.request("PUT", "/v1/kv/a", [("Content-Range", "bytes 0-0/5")], b"V").status == 400
    assert client.request("GET", "/v1/kv/a").body == b"value"


# -- JSON ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("target", "accept"),
    [
        ("?format=json", None),
        ("?format=json", "text/html"),
        ("", "application/json"),
        ("", "text/html;q=0.8, application/json;q=0.9"),
    ],
)
def test_get_returns_json_envelope_if_requested_by_format_or_accept(
    client: Connection, target: str, accept: str | None
) -> None:
    client.request("PUT", "/v1/kv/a", [("Content-Type", "text/plain")], "żółw".encode())
    reply = client.request("GET", f"/v1/kv/a{target}", [] if accept is None else [("Accept", accept)])
    assert reply.headers["content-type"] == "application/json"
    assert reply.headers["etag"] == ('"1.0123456789abcdef"' if target else '"1.0123456789abcdef-json"')
    assert reply.json == {
        "key": "a",
        "value": "żółw",
        "create_revision": 1,
        "mod_revision": 1,
        "version": 1,
        "lease": None,
        "content_type": "text/plain",
    }


def test_format_raw_overrides_accept_header(client: Connection) -> None:
    client.request("PUT", "/v1/kv/a", body=b"v")
    reply = client.request("GET", "/v1/kv/a?format=raw", [("Accept", "application/json")])
    assert reply.body == b"v"


def test_non_utf8_key_and_value_are_base64_encoded_in_json(client: Connection) -> None:
    key = b"\xff\x00"
    value = b"\xfe"
    put = client.request("PUT", f"/v1/kv/{quote(key)}", body=value)
    assert put.json["key_base64"] == b64encode(key).decode()
    assert "key" not in put.json
    item = client.request("GET", f"/v1/kv/{quote(key)}?format=json").json
    assert item["key_base64"] == b64encode(key).decode()
    assert item["value_base64"] == b64encode(value).decode()
    assert "value" not in item


# -- keys ------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_key_may_contain_any_byte(node: RestNode, client: Connection) -> None:
    for byte in range(256):
        key = bytes([byte])
        assert client.request("PUT", f"/v1/kv/{quote(key)}", body=key).status == 201
        assert client.request("GET", f"/v1/kv/%{byte:02x}").body == key
    assert [to_client_key(key) for key, _ in node.store.iter_rows(b"", None)] == [
        bytes([b]) for b in range(256)
    ]
    assert client.request("PUT", "/v1/kv/a%00", body=b"").status == 201


@pytest.mark.parametrize(
    ("path", "key"),
    [
        ("a/b", b"a/b"),
        ("a%2Fb", b"a/b"),
        ("a/../b", b"a/../b"),
        ("..", b".."),
        (".", b"."),
        ("a/./b/", b"a/./b/"),
        ("/a//b", b"/a//b"),
        ("%2E%2E/a", b"../a"),
        ("a+b", b"a+b"),
        ("a%20b", b"a b"),
        ("a%2520", b"a%20"),
        ("a:b@c", b"a:b@c"),
        ("http://x/y", b"http://x/y"),
        ("a;b=c,d", b"a;b=c,d"),
        ("~-_.!$&'()*", b"~-_.!$&'()*"),
        ("%C3%A9", "é".encode()),
        ("%3Fa%23b", b"?a#b"),
        ("%01%0d%0a", b"\1\r\n"),
        ('[]{}|^`"<>', b'[]{}|^`"<>'),
    ],
)
def test_key_path_is_percent_decoded_but_not_normalized(
    node: RestNode, client: Connection, path: str, key: bytes
) -> None:
    assert client.request("PUT", f"/v1/kv/{path}", body=b"v").status == 201
    assert [key for key, _ in node.store.read_page(b"", None, 9).items] == [key]
    assert client.request("GET", f"/v1/kv/{path}").body == b"v"


def test_absolute_form_request_target_reads_key_without_normalizing_path(client: Connection) -> None:
    client.request("PUT", "/v1/kv/a/../b", body=b"v")
    assert client.request("GET", "http://elsewhere:80/v1/kv/a/../b").body == b"v"


# -- consistency and timeouts ----------------------------------------------------------------------------


@pytest.mark.parametrize("target", ["/v1/kv/a", "/v1/kv"])
def test_reads_default_to_linearizable_and_stale_reads_skip_read_barrier(
    node: RestNode, client: Connection, target: str
) -> None:
    client.request("PUT", "/v1/kv/a", body=b"v")
    node.service.timeouts_ms.clear()
    stale = client.request("GET", f"{target}?consistency=stale")
    assert stale.headers["raftkv-consistency"] == "stale"
    assert stale.headers["raftkv-staleness-ms"] == "12"
    assert node.service.timeouts_ms == [], "a stale read asks nobody"
    for query in ("", "?consistency=linearizable"):
        reply = client.request("GET", f"{target}{query}")
        assert reply.headers["raftkv-consistency"] == "linearizable"
    assert len(node.service.timeouts_ms) == 2
    node.service.staleness = None
    unknown = client.request("GET", f"{target}?consistency=stale")
    assert (unknown.status, unknown.json["code"]) == (503, "no_quorum")


@pytest.mark.parametrize(
    ("text", "timeout_ms"), [("1ms", 1), ("500ms", 500), ("2s", 2000), ("1m", 60_000), ("60000ms", 60_000)]
)
def test_cluster_operation_gets_95_percent_of_request_timeout(
    node: RestNode, client: Connection, text: str, timeout_ms: float
) -> None:
    client.request("PUT", f"/v1/kv/a?timeout={text}", body=b"v")
    client.request("GET", f"/v1/kv/a?timeout={text}")
    client.request("GET", f"/v1/kv?timeout={text}")
    client.request("DELETE", f"/v1/kv/a?timeout={text}")
    service_timeout_ms = timeout_ms * 0.95  # The rest is reserved for delivering the response.
    assert node.service.timeouts_ms == [round(service_timeout_ms)] * 4
    client.request("DELETE", "/v1/kv/a")
    assert node.service.timeouts_ms[-1] == 4750


@pytest.mark.parametrize(
    ("target", "status"),
    [
        ("/v1/named/kv/-", 404),
        ("/v1/named/kv/-?name=a&name=b", 404),
        ("/v1/named/kv/a?name=b", 404),
        ("/v1/named/-?name=credentials", 404),
        ("/v1/named/kv/-?name=", 400),
        ("/v1/named/kv/-?name=%zz", 400),
        ("/v1/named/kv/-?name=a#b", 400),
        ("/v1/kv/-?name=a", 400),
    ],
)
def test_put_with_invalid_key_name_query_parameter_is_rejected_and_stores_nothing(
    client: Connection, target: str, status: int
) -> None:
    assert client.request("PUT", target, body=b"v").status == status
    assert client.request("GET", "/v1/kv").json["items"] == []
