"""Web pages of other sites can't use a node, unless they are allowed to; programs aren't restricted."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from raftkv.api.http.origin_check import EXPOSED_HEADERS
from raftkv.consensus.types import NodeId
from raftkv.replica.interfaces import PeerView
from tests.support.api.client import Connection, Reply, streamed
from tests.support.api.described import DOCUMENT
from tests.support.api.node import LIMITS, RestNode
from tests.support.virtual_time import MemoryLoop

APP = "https://app.example"
FOREIGN = {
    "a form or fetch": [("Origin", APP), ("Sec-Fetch-Site", "cross-site"), ("Sec-Fetch-Mode", "no-cors")],
    "an image": [("Sec-Fetch-Site", "cross-site"), ("Sec-Fetch-Dest", "image")],
    "another port of this machine": [("Origin", "http://kv:3000"), ("Sec-Fetch-Site", "same-site")],
    "over plain HTTP": [("Origin", "http://pages.example")],
    "another port over plain HTTP": [("Origin", "http://kv:80")],
    "a sandboxed frame": [("Origin", "null")],
}
OWN = {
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


def ask(
    node: RestNode,
    method: str,
    target: str,
    headers: list[tuple[str, str]],
    body: bytes | None = None,
    *,
    host: str | None = "kv:8001",
    version: str = "1.1",
) -> Reply:
    """On a connection of its own."""
    with Connection(node) as client:
        lines = [f"{method} {target} HTTP/{version}", *(f"{name}: {value}" for name, value in headers)]
        lines += [] if host is None else [f"Host: {host}"]
        lines += [] if body is None else [f"Content-Length: {len(body)}"]
        client.send("\r\n".join([*lines, "", ""]).encode() + (body or b""))
        return client.reply(method)


@pytest.mark.parametrize(("method", "target", "body"), REQUESTS)
@pytest.mark.parametrize("headers", FOREIGN.values(), ids=FOREIGN)
def test_pages_of_other_sites_are_rejected(
    node: RestNode, method: str, target: str, body: bytes | None, headers: list[tuple[str, str]]
) -> None:
    reply = ask(node, method, target, headers, body)
    assert (reply.status, reply.json["code"], reply.json["outcome"]) == (403, "cross_site", "not_applied")
    assert not [name for name in reply.headers if name.startswith("access-control")]
    assert node.service.commands == []


def test_pages_must_declare_json_for_etcds_api_too(node: RestNode) -> None:
    page = OWN["the node's own page"]
    body = b'{"key": "YQ=="}'
    plain = ask(node, "POST", "/v3/kv/put", [*page, ("Content-Type", "text/plain")], body)
    assert (plain.status, node.service.commands) == (400, [])
    assert "Content-Type must be" in plain.json["message"]
    assert ask(node, "POST", "/v3/kv/put", [*page, ("Content-Type", "application/json")], body).status == 200


def test_a_page_without_an_origin_cant_be_allowed(node: RestNode) -> None:
    assert "--allow-origin" not in ask(node, "GET", "/v1/kv/a", FOREIGN["a sandboxed frame"]).json["detail"]


def test_a_rejection_names_the_option_to_set(node: RestNode) -> None:
    assert f"--allow-origin {APP}" in ask(node, "GET", "/v1/kv/a", [("Origin", APP)]).json["detail"]
    reply = ask(node, "GET", "/v1/kv/a", [], host="kv.example.com:8001")
    assert "--allow-host kv.example.com" in reply.json["detail"]


@pytest.mark.parametrize("headers", OWN.values(), ids=OWN)
def test_others_are_served(node: RestNode, headers: list[tuple[str, str]]) -> None:
    assert ask(node, "PUT", "/v1/kv/a", headers, b"v").status == 201
    assert ask(node, "GET", "/v1/kv/a", headers).body == b"v"
    typed = [*headers, ("Content-Type", "application/json")]
    assert ask(node, "POST", "/v1/txn", typed, b'{"then": []}').status == 200


# -- Host ------------------------------------------------------------------------------------------------

HOSTS = [
    *("localhost", "localhost:8001", "LocalHost.:8001", "n1", "my_service:80", "kv.localhost"),
    *("127.0.0.1:8001", "10.1.2.3", "[::1]:8001", "[fe80::1%eth0]", "[::ffff:10.0.0.1]"),
    *("kv.default.svc", "kv.default.svc.cluster.local:8001", "host.docker.internal", "mac.local", ""),
]
FOREIGN_HOSTS = [
    *("pages.example", "pages.example:8001", "pages.example.", "127.0.0.1.pages.example", "local.example"),
    *("svc.example", "1.2.3", "notlocal.example", "n1.internal.example", "256.1.1.1"),
]


@pytest.mark.parametrize("host", HOSTS)
def test_names_that_no_foreign_site_can_have(node: RestNode, host: str) -> None:
    assert ask(node, "GET", "/livez", [], host=host).status == 200
    assert ask(node, "GET", "/v1/kv/a", [], host=host).status == 404


@pytest.mark.parametrize("host", FOREIGN_HOSTS)
def test_names_that_one_could_have(node: RestNode, host: str) -> None:
    for target in ("/v1/kv/a", "/v1/kv?prefix=", "/livez"):
        reply = ask(node, "GET", target, [], host=host)
        assert (reply.status, reply.json["code"]) == (403, "unknown_host")


def test_what_members_advertise(node: RestNode) -> None:
    view = PeerView(NodeId("n2"), "10.0.0.2:9001", True, "https://KV2.example.com:8001/", None, None)
    assert ask(node, "GET", "/livez", [], host="kv2.example.com").status == 403
    node.service.peer_views = [view, replace(view, client_url=None), replace(view, client_url="http://[")]
    assert ask(node, "GET", "/livez", [], host="kv2.example.com").status == 200
    assert ask(node, "GET", "/livez", [], host="kv3.example.com").status == 403
    node.service.peer_views = [replace(view, address="kv3.example.com:9001")]
    assert ask(node, "GET", "/livez", [], host="kv3.example.com:8001").status == 200


def test_the_host_of_an_absolute_target_counts(node: RestNode) -> None:
    assert ask(node, "GET", "http://pages.example/livez", [], host="localhost").status == 403
    assert ask(node, "GET", "http://[::1]:8001/livez", [], host="pages.example").status == 200


def test_one_host_is_needed(node: RestNode) -> None:
    """... by HTTP/1.1; health checks of load balancers still speak 1.0."""
    assert ask(node, "GET", "/livez", [], host=None).status == 400
    assert ask(node, "GET", "/livez", [("Host", "localhost")], host="localhost").status == 400
    assert ask(node, "GET", "/livez", [], host="a b").status == 400
    assert ask(node, "GET", "/livez", [], host="user@localhost").status == 400
    assert ask(node, "GET", "/livez", [], host=None, version="1.0").status == 200


def test_allowed_hosts(loop: MemoryLoop) -> None:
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
            assert ask(node, "GET", "/livez", [], host=host).status == status, host
    finally:
        node.close()


def test_a_known_request_is_checked_as_any_other(node: RestNode) -> None:
    """Header lines that were seen before aren't parsed again; rejected ones are never remembered."""
    for host, status in (("localhost", 404), ("pages.example", 403)):
        for _ in range(3):
            assert ask(node, "GET", "/v1/kv/a", [], host=host).status == status
    for _ in range(3):
        assert ask(node, "GET", "/v1/kv/a", [("Sec-Fetch-Site", "cross-site")]).status == 403


# -- allowed sites -----------------------------------------------------------------------------------------


@pytest.fixture
def open_node(loop: MemoryLoop) -> Iterator[RestNode]:
    """Pages of ``APP`` may use it."""
    node = RestNode(loop, replace(LIMITS, allow_origin=(APP,)))
    yield node
    node.close()


CROSS = [("Origin", APP), ("Sec-Fetch-Site", "cross-site")]


def test_a_page_that_is_allowed_may_read_every_answer(open_node: RestNode) -> None:
    """... also errors, streams and backups."""
    assert ask(open_node, "PUT", "/v1/kv/a", CROSS, b"v").status == 201
    for method, target in (
        *(
            ("GET", "/v1/kv/a"),
            ("GET", "/v1/kv/missing"),
            ("GET", "/v1/kv?limit=x"),
            ("HEAD", "/v1/watch?key=a"),
        ),
        *(("HEAD", "/v1/snapshot"), ("POST", "/v1/status"), ("GET", "/nowhere"), ("OPTIONS", "/")),
    ):
        reply = ask(open_node, method, target, CROSS)
        assert reply.headers["access-control-allow-origin"] == APP, target
        assert "Origin" in reply.headers["vary"]
        assert "ETag" in reply.headers["access-control-expose-headers"]
        assert "access-control-allow-credentials" not in reply.headers
    other = ask(open_node, "GET", "/v1/kv/a", [("Origin", f"{APP}.pages.example")])
    assert (other.status, other.headers.get("access-control-allow-origin")) == (403, None)


@pytest.mark.parametrize("target", ["/v1/watch?key=a", "/v1/snapshot"])
def test_it_may_read_streams(open_node: RestNode, target: str) -> None:
    with streamed(open_node, target, CROSS) as reply:
        assert (reply.status, reply.headers["Access-Control-Allow-Origin"]) == (200, APP)


def test_a_browser_that_asks_first(open_node: RestNode) -> None:
    asked = [
        *CROSS,
        ("Access-Control-Request-Method", "PUT"),
        ("Access-Control-Request-Headers", "content-type,if-match"),
        ("Access-Control-Request-Private-Network", "true"),
    ]
    reply = ask(open_node, "OPTIONS", "/v1/kv/a", asked)
    assert (reply.status, reply.body) == (200, b"")
    assert reply.headers["access-control-allow-origin"] == APP
    assert {"PUT", "DELETE"} <= set(reply.headers["access-control-allow-methods"].split(", "))
    assert reply.headers["access-control-allow-headers"] == "content-type,if-match"
    assert reply.headers["access-control-allow-private-network"] == "true"
    assert open_node.service.commands == []


def test_all_sites(loop: MemoryLoop) -> None:
    node = RestNode(loop, replace(LIMITS, allow_origin=("*",)))
    try:
        for headers in FOREIGN.values():
            reply = ask(node, "GET", "/v1/status", headers)
            assert reply.status == 200
            allowed = "*" if headers[0][0] == "Origin" else None
            assert reply.headers.get("access-control-allow-origin") == allowed
        assert ask(node, "GET", "/v1/status", [], host="pages.example").status == 403
    finally:
        node.close()


def test_all_headers_may_be_read() -> None:
    assert set(DOCUMENT["components"]["headers"]) <= set(EXPOSED_HEADERS.split(", "))


# -- documents ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "target", "body"),
    [
        ("POST", "/v1/txn", b'{"then": []}'),
        ("POST", "/v1/leases", b'{"ttl": "5s"}'),
        ("POST", "/v1/cluster/leader", b'{"id": "n2"}'),
        ("POST", "/v1/cluster/members", b'{"id": "n4", "address": "d:4"}'),
    ],
)
def test_pages_say_the_type_of_documents(node: RestNode, method: str, target: str, body: bytes) -> None:
    """Programs needn't; curl says that it is a form."""
    form = "application/x-www-form-urlencoded"
    text = "text/plain;charset=UTF-8"
    for sender in OWN.values():
        for sent in (None, form, text, "Application/JSON; charset=utf-8"):
            headers = sender + ([] if sent is None else [("Content-Type", sent)])
            reply = ask(node, method, target, headers, body)
            if not sender or (sent and "JSON" in sent):
                assert reply.status in (200, 201), (sender, sent)
            else:
                assert (reply.status, reply.json["code"]) == (415, "unsupported_media_type"), (sender, sent)


def test_a_page_may_send_no_document_at_all(node: RestNode) -> None:
    own = OWN["the node's own page"]
    assert ask(node, "POST", "/v1/cluster/leader", own, b"").status == 200
    assert ask(node, "DELETE", "/v1/cluster/members/n2", own).status == 200


def test_a_value_is_no_page_of_the_node(node: RestNode, client: Connection) -> None:
    """Shown in a browser, one that somebody stored has no rights here; other sites can't load it."""
    client.request("PUT", "/v1/kv/a", [("Content-Type", "text/html")], b"<script>")
    headers = client.request("GET", "/v1/kv/a").headers
    assert headers["content-security-policy"] == "sandbox"
    assert headers["cross-origin-resource-policy"] == "same-origin"
    assert headers["x-content-type-options"] == "nosniff"
