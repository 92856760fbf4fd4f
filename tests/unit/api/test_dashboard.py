"""Tests for the dashboard's origin policy and static files. ``tests/system/dashboard`` uses a browser."""

from urllib.parse import urljoin

import pytest

from raftkv.replica.interfaces import PeerView
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.client import Connection
from tests.support.api.node import N2, RestNode
from tests.support.virtual_time import MemoryLoop

BROWSER_ACCEPT = ("Accept", "text/html,application/xml;q=0.9,*/*;q=0.8")
CROSS_SITE_LINK_HEADERS = [("Sec-Fetch-Site", "cross-site"), ("Sec-Fetch-Mode", "navigate")]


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
def test_origin_is_allowed_only_if_member_advertises_matching_url(
    node: RestNode, client: Connection, advertised: str, origin: str, is_allowed: bool
) -> None:
    node.service.peer_views = [PeerView(N2, "n2:1", True, advertised, None, None)]
    reply = client.request("PUT", "/v1/kv/k", [("Origin", origin)], b"")
    assert (reply.status, reply.headers.get("access-control-allow-origin")) == (
        (201, origin) if is_allowed else (403, None)
    )
    assert (origin in client.request("GET", "/ui").headers["content-security-policy"]) == is_allowed


def test_cross_site_navigation_opens_dashboard_but_gets_403_for_api_or_asset_or_iframe(
    client: Connection,
) -> None:
    assert [
        client.request("GET", path, CROSS_SITE_LINK_HEADERS).status
        for path in ("/ui", "/ui/", "/v1/overview", "/ui/dom.js")
    ] == [200, 200, 403, 403]
    assert (
        client.request("GET", "/ui", [*CROSS_SITE_LINK_HEADERS, ("Sec-Fetch-Dest", "iframe")]).status == 403
    )


@pytest.mark.parametrize("root_url", ["http://kv:8001/", "https://proxy.example/prefix/"])
def test_browser_at_root_is_redirected_to_dashboard(client: Connection, root_url: str) -> None:
    for headers in ([BROWSER_ACCEPT], [BROWSER_ACCEPT, *CROSS_SITE_LINK_HEADERS]):
        reply = client.request("GET", "/", headers)
        assert (reply.status, urljoin(root_url, reply.headers["location"])) == (302, f"{root_url}ui")


def test_other_clients_methods_and_paths_are_not_redirected(client: Connection) -> None:
    assert client.request("GET", "/", [("Accept", "*/*")]).status == 200
    assert client.request("DELETE", "/", [BROWSER_ACCEPT]).status == 404
    assert client.request("GET", "/nothing", [BROWSER_ACCEPT]).status == 404


def test_curl_at_root_gets_index_of_paths_that_exist(client: Connection) -> None:
    reply = client.request("GET", "/", [("Accept", "*/*")])
    assert (reply.status, reply.headers["content-type"]) == (200, "text/plain; charset=utf-8")
    assert client.request("HEAD", "/").status == 200

    paths = [word for word in reply.body.decode().split() if word.startswith("/")]
    assert "/v1/kv?prefix=PREFIX" in paths
    assert [path for path in paths if client.request("OPTIONS", path).status != 200] == []


def test_index_of_secured_node_needs_credentials(loop: MemoryLoop) -> None:
    node = RestNode(loop, root_token=ROOT_TOKEN)
    with Connection(node) as client:
        statuses = [
            client.request("GET", "/", [("Authorization", f"Bearer {token}")]).status
            for token in (ROOT_TOKEN, "wrong")
        ]
    node.close()
    assert statuses == [200, 401]


def test_redirect_to_dashboard_needs_no_credentials(loop: MemoryLoop) -> None:
    node = RestNode(loop, root_token=ROOT_TOKEN)
    with Connection(node) as client:
        statuses = [client.request("GET", "/", headers).status for headers in ([BROWSER_ACCEPT], [])]
    node.close()
    assert statuses == [302, 401]


def test_asset_route_serves_script_but_not_index_html_or_parent_directory(client: Connection) -> None:
    assert [
        client.request("GET", f"/ui/{name}").status for name in ("dom.js", "index.html", "..%2F__init__.py")
    ] == [200, 404, 404]
