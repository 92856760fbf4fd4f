"""Tests that a route without a body refuses one, instead of ignoring the filter or condition in it."""

import re
from collections.abc import Iterator

import pytest

from raftkv.api.http.request import MAX_DOCUMENT_BYTES
from raftkv.api.http.routes import Route
from raftkv.api.route_list import list_routes
from raftkv.features.installed import FEATURES
from tests.support.api.accounts import ROOT_TOKEN, bearer
from tests.support.api.call_socket import RawCallSocket
from tests.support.api.client import Connection, Reply, encode_chunked, encode_http_request
from tests.support.api.groups import KEY, GroupPair
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop

ROUTES = [route for route in list_routes(FEATURES) if route.body is None]
JSON = [("Content-Type", "application/json")]
MSGPACK = [("Content-Type", "application/msgpack")]
CHUNKED = [("Transfer-Encoding", "chunked")]
CONDITION = b'{"if_revision": 7}'
KEY_PATH = f"/v1/kv/{KEY}"


@pytest.fixture
def node(node: RestNode) -> RestNode:
    node.store.put(KEY.encode(), b"", None)
    return node


def iter_requests(routes: list[Route]) -> Iterator[tuple[str, str]]:
    """Yield a method and a valid path for each route. Keys and names are in the shard of ``KEY``."""
    for route in routes:
        path = re.sub("{key}|{name}", KEY, route.path).replace("tokens/{id}", "tokens/shop~5f0c1a2b3c4d")
        yield route.method, re.sub(r"{\w+}", "1", path)


def is_refusal(reply: Reply) -> bool:
    return reply.status == 400 and "takes no body" in reply.json["detail"]


def test_every_route_without_a_body_refuses_one(node: RestNode, client: Connection) -> None:
    assert {route.method for route in ROUTES} == {"GET", "PUT", "POST", "DELETE"}
    for method, path in iter_requests(ROUTES):
        assert is_refusal(client.request(method, path, JSON, CONDITION)), (method, path)
    assert client.request("HEAD", KEY_PATH, JSON, CONDITION).status == 400
    assert not node.service.commands


def test_every_such_call_on_a_websocket_refuses_one(node: RestNode) -> None:
    requests = list(iter_requests([route for route in ROUTES if route.allows_websocket]))
    assert {("GET", KEY_PATH), ("DELETE", KEY_PATH)} < set(requests)
    with RawCallSocket(node) as socket:
        for method, path in requests:
            assert is_refusal(socket.call(method, path, JSON, CONDITION)), (method, path)
        assert not node.service.commands
        for method, path in requests:
            assert not is_refusal(socket.call(method, path, JSON, b"{}")), (method, path)
    assert not node.store.get(KEY.encode())


@pytest.mark.slow
def test_every_such_route_refuses_one_through_another_group(groups: GroupPair) -> None:
    groups.move("g2")
    groups.request(groups.home, "PUT", KEY_PATH, b"")
    nodes = groups.home, groups.other
    revisions = [node.store.revision for node in nodes]
    for node in nodes:
        for method, path in iter_requests(ROUTES):
            assert is_refusal(groups.request(node, method, path, CONDITION)), (method, path)
    assert [node.store.revision for node in nodes] == revisions

    for method, path in ("GET", KEY_PATH), ("GET", "/v1/kv"), ("DELETE", KEY_PATH):
        assert groups.request(groups.home, method, path, {}).status == 200
    assert not groups.other.store.get(KEY.encode())


def test_group_refuses_a_body_that_an_earlier_release_has_forwarded(groups: GroupPair) -> None:
    groups.move("g2")
    with Connection(groups.other) as connection:
        assert is_refusal(connection.request("DELETE", KEY_PATH, groups.forwarding_headers(), CONDITION))


def test_refusal_names_the_query_parameters(client: Connection) -> None:
    problem = client.request("DELETE", "/v1/queues/mail/jobs", body=b"state=dead").json
    assert re.search("query. It takes .*state", problem["detail"])
    assert problem["outcome"] == "not_applied"


def test_credentials_are_checked_before_the_body(loop: MemoryLoop) -> None:
    node = RestNode(loop, root_token=ROOT_TOKEN)
    with Connection(node) as connection:
        assert connection.request("DELETE", KEY_PATH, body=CONDITION).status == 401
        assert is_refusal(connection.request("DELETE", KEY_PATH, bearer(ROOT_TOKEN), CONDITION))
    node.close()


@pytest.mark.mostly_slow
@pytest.mark.parametrize("method", ["GET", "DELETE"])
@pytest.mark.parametrize(
    ("headers", "body"),
    [
        *((JSON, body) for body in (b"", b"{}", b"null", b" \r\n", b"{ }\n", b"\tnull\n")),
        ([], b"{}"),
        (MSGPACK, b"\x80"),
        (MSGPACK, b"\xc0"),
        (CHUNKED, encode_chunked()),
        (CHUNKED, encode_chunked(b"{", b"}")),
    ],
)
def test_body_that_says_nothing_passes(
    client: Connection, method: str, headers: list[tuple[str, str]], body: bytes
) -> None:
    assert client.request(method, KEY_PATH, headers, body).status == 200


@pytest.mark.mostly_slow
@pytest.mark.parametrize("method", ["GET", "DELETE"])
@pytest.mark.parametrize(
    ("headers", "body"),
    [
        *((JSON, body) for body in (b"[]", b"0", b"nu ll", b"{}{}", b'{"a": null}', b"\x80")),
        (MSGPACK, b"\x81\xa1a\x01"),
        (CHUNKED, encode_chunked(b"{}", b"state=dead")),
        pytest.param([], b" " * MAX_DOCUMENT_BYTES + b"state=dead", id="large"),
        pytest.param(CHUNKED, encode_chunked(b" " * MAX_DOCUMENT_BYTES, b"state=dead"), id="large chunked"),
    ],
)
def test_any_other_body_is_refused(
    node: RestNode, client: Connection, method: str, headers: list[tuple[str, str]], body: bytes
) -> None:
    assert is_refusal(client.request(method, KEY_PATH, headers, body))
    assert not node.service.commands


@pytest.mark.parametrize(("body", "status"), [(b"{}", 200), (CONDITION, 400)])
def test_small_body_is_awaited_after_100_continue(client: Connection, body: bytes, status: int) -> None:
    client.send(encode_http_request("DELETE", KEY_PATH, [("Expect", "100-continue")], body)[: -len(body)])
    assert client.read_response().status == 100
    client.send(body)
    assert client.read_response().status == status


def test_large_body_is_refused_before_it_is_sent(client: Connection) -> None:
    reply = client.request("DELETE", KEY_PATH, [("Expect", "100-continue"), ("Content-Length", "9000000")])
    assert is_refusal(reply)
    assert reply.headers["connection"] == "close"
