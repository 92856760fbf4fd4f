"""Which pages may use a node, and what its own page may do. ``tests/system/dashboard`` uses a browser."""

from __future__ import annotations

import pytest

from raftkv.replica.interfaces import PeerView
from tests.support.api.client import Connection
from tests.support.api.node import N2, RestNode

LINK = [("Sec-Fetch-Site", "cross-site"), ("Sec-Fetch-Mode", "navigate")]


@pytest.mark.parametrize(
    ("advertised", "origin", "is_allowed"),
    [
        ("http://127.0.0.1:8002", "http://localhost:8002", True),
        ("http://localhost:8002/", "http://127.0.0.1:8002", True),
        ("https://N2.example:443", "https://n2.example", True),
        ("https://n2.example", "http://n2.example", False),
        ("http://127.0.0.1:8002", "http://127.0.0.1:8003", False),
        ("http://a http://b", "http://b", False),
    ],
)
def test_origins_of_members(
    node: RestNode, client: Connection, advertised: str, origin: str, is_allowed: bool
) -> None:
    node.service.peer_views = [PeerView(N2, "n2:1", True, advertised, None, None)]
    reply = client.request("PUT", "/v1/kv/k", [("Origin", origin)], b"")
    assert (reply.status, reply.headers.get("access-control-allow-origin")) == (
        (201, origin) if is_allowed else (403, None)
    )
    assert (origin in client.request("GET", "/ui").headers["content-security-policy"]) == is_allowed


def test_a_link_opens_only_the_page(client: Connection) -> None:
    assert [
        client.request("GET", path, LINK).status for path in ("/ui", "/ui/", "/v1/overview", "/ui/dom.js")
    ] == [200, 200, 403, 403]
    assert client.request("GET", "/ui", [*LINK, ("Sec-Fetch-Dest", "iframe")]).status == 403


def test_only_its_own_files_are_served(client: Connection) -> None:
    assert [
        client.request("GET", f"/ui/{name}").status for name in ("dom.js", "index.html", "..%2F__init__.py")
    ] == [200, 404, 404]
