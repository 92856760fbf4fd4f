"""Tests for the Origin and Host checks and CORS, which keep other sites' pages from using a node."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from raftkv.api.http.origin_check import EXPOSED_HEADERS
from raftkv.consensus.types import NodeId
from raftkv.replica.interfaces import PeerView
from tests.support.api.client import Connection, Reply, open_streaming_response
from tests.support.api.node import RestNode
from tests.support.api.openapi_conformance import DOCUMENT
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS

APP_ORIGIN = "https://app.example"
CROSS_SITE_SENDERS = {
    "a form or fetch": [
        ("Origin", APP_ORIGIN),
        ("Sec-Fetch-Site", "cross-site"),
        ("Sec-Fetch-Mode", "no-cors"),
    ],
    "an image": [("Sec-Fetch-Site", "cross-site"), ("Sec-Fetch-Dest", "image")],
    "another port of this machine": [("Origin", "http://kv:3000"), ("Sec-Fetch-Site", "same-site")],
    "over plain HTTP": [("Origin", "http://pages.example")],
    "another port over plain HTTP": [("Origin", "http://kv:80")],
    "a sandboxed frame": [("Origin", "null")],
}
TRUSTED_SENDERS = {
    "a program": [],
    "node's fetch": [("Sec-Fetch-Mode", "cors")],
    "an address that a person entered": [("Sec-Fetch-Site", "none"), ("Sec-Fetch-Mode", "navigate")],
    "the node's own page": [("Origin", "http://kv:8001"), ("Sec-Fetch-Site", "same-origin")],
    "its form without a referrer": [("Origin", "null"), ("Sec-Fetch-Site", "same-origin")],
    "its own page over plain HTTP": [("Origin", "http://KV:8001")],
    "its own page behind a proxy with TLS": [("Origin", "https://kv:8001")],
}
REQUESTS = [
    ("GET", "/v1/kv/a", None),
    ("PUT", "/v1/kv/a", b"v"),
    ("DELETE", "/v1/kv/a", None),
    ("GET", "/v1/kv?prefix=", None),
    ("POST", "/v1/txn", b'{"then": [{"delete": {"all_keys": true}}]}'),
    ("POST", "/v1/cluster/leader", b"{}"),
    ("GET", "/v1/watch?prefix=", None),
    ("GET", "/v1/snapshot", None),
    ("GET", "/metrics", None),
    ("OPTIONS", "/v1/kv/a", None),
    ("GET", "/nowhere", None),
]


def send_request(
    node: RestNode,
    method: str,
    target: str,
    headers: list[tuple[str, str]],
    body: bytes | None = None,
    *,
    host: str | None = "kv:8001",
    version: str = "1.1",
) -> Reply:
    """Send a request on a new connection, and return the response."""
    with Connection(node) as client:
        lines = [f"{method} {target} HTTP/{version}", *(f"{name}: {value}" for name, value in headers)]
        lines += [] if host is None else [f"Host: {host}"]
        lines += [] if body is None else [f"Content-Length: {len(body)}"]
        client.send("\r\n".join([*lines, "", ""]).encode() + (body or b""))
        return client.read_response(method)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("method", "target", "body"), REQUESTS)
@pytest.mark.parametrize("headers", CROSS_SITE_SENDERS.values(), ids=CROSS_SITE_SENDERS)
def test_cross_site_request_gets_403_without_cors_headers(
    node: RestNode, method: str, target: str, body: bytes | None, headers: list[tuple[str, str]]
) -> None:
    reply = send_request(node, method, target, headers, body)
    assert (reply.status, reply.json["code"], reply.json["outcome"]) == (403, "cross_site", "not_applied")
    assert not [name for name in reply.headers if name.startswith("access-control")]
    assert node.service.commands == []


def test_browser_request_to_etcd_api_requires_json_content_type(node: RestNode) -> None:
    page = TRUSTED_SENDERS["the node's own page"]
    body = b'{"key": "YQ=="}'
    plain = send_request(node, "POST", "/v3/kv/put", [*page, ("Content-Type", "text/plain")], body)
    assert (plain.status, node.service.commands) == (400, [])
    assert "Content-Type must be" in plain.json["message"]
    assert (
        send_request(node, "POST", "/v3/kv/put", [*page, ("Content-Type", "application/json")], body).status
        == 200
    )


def test_rejection_of_null_origin_does_not_suggest_allow_origin(node: RestNode) -> None:
    assert (
        "--allow-origin"
        not in send_request(node, "GET", "/v1/kv/a", CROSS_SITE_SENDERS["a sandboxed frame"]).json["detail"]
    )


def test_rejection_suggests_allow_origin_or_allow_host_option(node: RestNode) -> None:
    assert (
        f"--allow-origin {APP_ORIGIN}"
        in send_request(node, "GET", "/v1/kv/a", [("Origin", APP_ORIGIN)]).json["detail"]
    )
    reply = send_request(node, "GET", "/v1/kv/a", [], host="kv.example.com:8001")
    assert "--allow-host kv.example.com" in reply.json["detail"]


@pytest.mark.parametrize("headers", TRUSTED_SENDERS.values(), ids=TRUSTED_SENDERS)
def test_same_origin_and_non_browser_requests_are_served(
    node: RestNode, headers: list[tuple[str, str]]
) -> None:
    assert send_request(node, "PUT", "/v1/kv/a", headers, b"v").status == 201
    assert send_request(node, "GET", "/v1/kv/a", headers).body == b"v"
    typed = [*headers, ("Content-Type", "application/json")]
    assert send_request(node, "POST", "/v1/txn", typed, b'{"then": []}').status == 200


# -- Host ------------------------------------------------------------------------------------------------

TRUSTED_HOSTS = [
    *("localhost", "localhost:8001", "LocalHost.:8001", "n1", "my_service:80", "kv.localhost"),
    *("127.0.0.1:8001", "10.1.2.3", "[::1]:8001", "[fe80::1%eth0]", "[::ffff:10.0.0.1]"),
    *("kv.default.svc", "kv.default.svc.cluster.local:8001", "host.docker.internal", "mac.local", ""),
]
UNTRUSTED_HOSTS = [
    *("pages.example", "pages.example:8001", "pages.example.", "127.0.0.1.pages.example", "local.example"),
    *("svc.example", "1.2.3", "notlocal.example", "n1.internal.example", "256.1.1.1"),
]


@pytest.mark.parametrize("host", TRUSTED_HOSTS)
def test_host_header_with_ip_address_or_private_name_is_accepted(node: RestNode, host: str) -> None:
    assert send_request(node, "GET", "/livez", [], host=host).status == 200
    assert send_request(node, "GET", "/v1/kv/a", [], host=host).status == 404


@pytest.mark.parametrize("host", UNTRUSTED_HOSTS)
def test_host_header_with_unknown_public_name_gets_403(node: RestNode, host: str) -> None:
    for target in ("/v1/kv/a", "/v1/kv?prefix=", "/livez"):
        reply = send_request(node, "GET", target, [], host=host)
        assert (reply.status, reply.json["code"]) == (403, "unknown_host")


def test_host_names_advertised_by_members_are_accepted(node: RestNode) -> None:
    view = PeerView(NodeId("n2"), "10.0.0.2:9001", True, "https://KV2.example.com:8001/", None, None)
    assert send_request(node, "GET", "/livez", [], host="kv2.example.com").status == 403
    node.service.peer_views = [view, replace(view, client_url=None), replace(view, client_url="http://[")]
    assert send_request(node, "GET", "/livez", [], host="kv2.example.com").status == 200
    assert send_request(node, "GET", "/livez", [], host="kv3.example.com").status == 403
    node.service.peer_views = [replace(view, address="kv3.example.com:9001")]
    assert send_request(node, "GET", "/livez", [], host="kv3.example.com:8001").status == 200


def test_host_in_absolute_request_target_overrides_host_header(node: RestNode) -> None:
    assert send_request(node, "GET", "http://pages.example/livez", [], host="localhost").status == 403
    assert send_request(node, "GET", "http://[::1]:8001/livez", [], host="pages.example").status == 200


def test_single_valid_host_header_is_required_except_in_http_1_0(node: RestNode) -> None:
    """Load balancer health checks still use HTTP/1.0."""
    assert send_request(node, "GET", "/livez", [], host=None).status == 400
    assert send_request(node, "GET", "/livez", [("Host", "localhost")], host="localhost").status == 400
    assert send_request(node, "GET", "/livez", [], host="a b").status == 400
    assert send_request(node, "GET", "/livez", [], host="user@localhost").status == 400
    assert send_request(node, "GET", "/livez", [], host=None, version="1.0").status == 200


def test_allow_host_accepts_only_exact_names_and_wildcard_subdomains(loop: MemoryLoop) -> None:
    node = RestNode(loop, replace(LIMITS, allow_host=("kv.example", "*.db.example")))
    try:
        for host, status in (
            *(
                ("kv.example", 200),
                ("KV.example:8001", 200),
                ("n1.db.example", 200),
                ("a.n1.db.example", 200),
            ),
            *(("www.kv.example", 403), ("db.example", 403), ("xdb.example", 403)),
        ):
            assert send_request(node, "GET", "/livez", [], host=host).status == status, host
    finally:
        node.close()


def test_repeated_requests_get_same_host_and_origin_check_result(node: RestNode) -> None:
    """The host checks are cached, which must not change their results."""
    for host, status in (("localhost", 404), ("pages.example", 403)):
        for _ in range(3):
            assert send_request(node, "GET", "/v1/kv/a", [], host=host).status == status
    for _ in range(3):
        assert send_request(node, "GET", "/v1/kv/a", [("Sec-Fetch-Site", "cross-site")]).status == 403


# -- allowed sites -----------------------------------------------------------------------------------------


@pytest.fixture
def open_node(loop: MemoryLoop) -> Iterator[RestNode]:
    """A node that allows requests from the app's origin."""
    node = RestNode(loop, replace(LIMITS, allow_origin=(APP_ORIGIN,)))
    yield node
    node.close()


APP_HEADERS = [("Origin", APP_ORIGIN), ("Sec-Fetch-Site", "cross-site")]


def test_allowed_origin_gets_cors_headers_on_success_and_error_responses(open_node: RestNode) -> None:
    assert send_request(open_node, "PUT", "/v1/kv/a", APP_HEADERS, b"v").status == 201
    for method, target in (
        *(
            ("GET", "/v1/kv/a"),
            ("GET", "/v1/kv/missing"),
            ("GET", "/v1/kv?limit=x"),
            ("HEAD", "/v1/watch?key=a"),
        ),
        *(("HEAD", "/v1/snapshot"), ("POST", "/v1/status"), ("GET", "/nowhere"), ("OPTIONS", "/")),
    ):
        reply = send_request(open_node, method, target, APP_HEADERS)
        assert reply.headers["access-control-allow-origin"] == APP_ORIGIN, target
        assert "Origin" in reply.headers["vary"]
        assert "ETag" in reply.headers["access-control-expose-headers"]
        assert "access-control-allow-credentials" not in reply.headers
    other = send_request(open_node, "GET", "/v1/kv/a", [("Origin", f"{APP_ORIGIN}.pages.example")])
    assert (other.status, other.headers.get("access-control-allow-origin")) == (403, None)


@pytest.mark.parametrize("target", ["/v1/watch?key=a", "/v1/snapshot"])
def test_allowed_origin_gets_cors_header_on_streamed_responses(open_node: RestNode, target: str) -> None:
    with open_streaming_response(open_node, target, APP_HEADERS) as reply:
        assert (reply.status, reply.headers["Access-Control-Allow-Origin"]) == (200, APP_ORIGIN)


def test_preflight_from_allowed_origin_permits_requested_method_and_headers(open_node: RestNode) -> None:
    preflight_headers = [
        *APP_HEADERS,
        ("Access-Control-Request-Method", "PUT"),
        ("Access-Control-Request-Headers", "content-type,if-match"),
        ("Access-Control-Request-Private-Network", "true"),
    ]
    reply = send_request(open_node, "OPTIONS", "/v1/kv/a", preflight_headers)
    assert (reply.status, reply.body) == (200, b"")
    assert reply.headers["access-control-allow-origin"] == APP_ORIGIN
    assert {"PUT", "DELETE"} <= set(reply.headers["access-control-allow-methods"].split(", "))
    assert reply.headers["access-control-allow-headers"] == "content-type,if-match"
    assert reply.headers["access-control-allow-private-network"] == "true"
    assert open_node.service.commands == []


def test_wildcard_allow_origin_accepts_any_origin_but_still_checks_host(loop: MemoryLoop) -> None:
    node = RestNode(loop, replace(LIMITS, allow_origin=("*",)))
    try:
        for headers in CROSS_SITE_SENDERS.values():
            reply = send_request(node, "GET", "/v1/status", headers)
            assert reply.status == 200
            allowed = "*" if headers[0][0] == "Origin" else None
            assert reply.headers.get("access-control-allow-origin") == allowed
        assert send_request(node, "GET", "/v1/status", [], host="pages.example").status == 403
    finally:
        node.close()


def test_cors_exposes_all_response_headers_in_openapi_document() -> None:
    assert set(DOCUMENT["components"]["headers"]) <= set(EXPOSED_HEADERS.split(", "))


# -- documents ---------------------------------------------------------------------------------------------


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("method", "target", "body"),
    [
        ("POST", "/v1/txn", b'{"then": []}'),
        ("POST", "/v1/leases", b'{"ttl": "5s"}'),
        ("POST", "/v1/cluster/leader", b'{"id": "n2"}'),
        ("POST", "/v1/cluster/members", b'{"id": "n4", "address": "d:4"}'),
    ],
)
def test_only_requests_with_browser_headers_must_declare_json_content_type(
    node: RestNode, method: str, target: str, body: bytes
) -> None:
    """Other clients are exempt, because curl sends a form content type by default."""
    form = "application/x-www-form-urlencoded"
    text = "text/plain;charset=UTF-8"
    for sender in TRUSTED_SENDERS.values():
        for content_type in (None, form, text, "Application/JSON; charset=utf-8"):
            headers = sender + ([] if content_type is None else [("Content-Type", content_type)])
            reply = send_request(node, method, target, headers, body)
            if not sender or (content_type and "JSON" in content_type):
                assert reply.status in (200, 201), (sender, content_type)
            else:
                assert (reply.status, reply.json["code"]) == (415, "unsupported_media_type"), (
                    sender,
                    content_type,
                )


def test_browser_request_without_body_needs_no_content_type(node: RestNode) -> None:
    headers = TRUSTED_SENDERS["the node's own page"]
    assert send_request(node, "POST", "/v1/cluster/leader", headers, b"").status == 200
    assert send_request(node, "DELETE", "/v1/cluster/members/n2", headers).status == 200


def test_stored_html_is_served_with_sandbox_and_same_origin_headers(
    node: RestNode, client: Connection
) -> None:
    """A stored page must not run with the node's origin, and other sites must not be able to load it."""
    client.request("PUT", "/v1/kv/a", [("Content-Type", "text/html")], b"<script>")
    headers = client.request("GET", "/v1/kv/a").headers
    assert headers["content-security-policy"] == "sandbox"
    assert headers["cross-origin-resource-policy"] == "same-origin"
    assert headers["x-content-type-options"] == "nosniff"
