"""Tests for long polling with ``GET /v1/kv/{key}?wait=``."""

import pytest

from tests.support.api.client import Connection, encode_http_request
from tests.support.api.node import RestNode
from tests.support.api.watch_stream import compact
from tests.support.virtual_time import MemoryLoop


def put(client: Connection, key: str, value: str = "v") -> int:
    revision: int = client.request("PUT", f"/v1/kv/{key}", body=value.encode()).json["revision"]
    return revision


def start_long_poll(node: RestNode, path: str) -> Connection:
    """Start a long poll, and return its connection once the request is waiting."""
    connection = Connection(node)
    connection.send(encode_http_request("GET", path))
    node.wait(lambda: len(node.service.hub) == 1)
    return connection


def test_long_poll_returns_new_value_when_key_changes(node: RestNode, client: Connection) -> None:
    revision = put(client, "a", "old")
    client.request("GET", "/v1/kv/none?wait=1ms")
    poll = start_long_poll(node, f"/v1/kv/a?wait=10s&since={revision}")
    put(client, "b")
    put(client, "a", "new")
    reply = poll.read_response()
    assert (reply.status, reply.body) == (200, b"new")


def test_long_poll_returns_404_when_key_is_deleted(node: RestNode, client: Connection) -> None:
    put(client, "a")
    client.request("GET", "/v1/kv/none?wait=1ms")
    poll = start_long_poll(node, "/v1/kv/a?wait=10s")
    client.request("DELETE", "/v1/kv/a")
    reply = poll.read_response()
    assert (reply.status, reply.json["code"]) == (404, "key_not_found")


def test_long_poll_returns_current_state_if_key_already_changed(
    node: RestNode, client: Connection, loop: MemoryLoop
) -> None:
    client.request("GET", "/v1/kv/none?wait=1ms")
    revision = put(client, "a", "1")
    put(client, "a", "2")
    assert client.request("GET", f"/v1/kv/a?wait=10s&since={revision}").body == b"2"
    client.request("DELETE", "/v1/kv/a")
    assert client.request("GET", f"/v1/kv/a?wait=10s&since={revision}").status == 404
    put(client, "b")
    compact(node, loop, 4)
    assert client.request("GET", f"/v1/kv/a?wait=10s&since={revision}").status == 404, "it can't be known"


def test_long_poll_returns_304_when_wait_expires_without_change(client: Connection) -> None:
    revision = put(client, "a")
    put(client, "b")
    for query in (f"since={revision}&wait=1ms", "wait=1ms", "since=2&wait=1ms"):
        reply = client.request("GET", f"/v1/kv/a?{query}")
        assert (reply.status, reply.body, reply.headers["raftkv-revision"]) == (304, b"", "2")


def test_graceful_shutdown_ends_long_poll_with_304(node: RestNode, client: Connection) -> None:
    client.request("GET", "/v1/kv/none?wait=1ms")
    poll = start_long_poll(node, "/v1/kv/a?wait=60s")
    client.close()
    node.drain(60.0).result()
    reply = poll.read_response()
    assert (reply.status, reply.headers["connection"]) == (304, "close")


@pytest.mark.parametrize(
    "query", ["since=1", "revision=1&wait=1s", "wait=soon", "wait=2m", "wait=1s&since=x"]
)
def test_long_poll_with_invalid_query_is_rejected(client: Connection, query: str) -> None:
    reply = client.request("GET", f"/v1/kv/a?{query}")
    assert (reply.status, reply.json["code"]) == (400, "bad_request")


@pytest.mark.slow
def test_expiring_long_poll_finds_deletion_behind_many_unrelated_changes(
    client: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client resumes from the response's revision, so all changes up to there must be scanned."""
    monkeypatch.setattr("raftkv.state_machine.store.watch._CHANGES_SCANNED_PER_PULL", 1)
    client.request("GET", "/v1/kv/none?wait=1ms")
    since = put(client, "a")
    for _ in range(300):
        put(client, "other")
    client.request("DELETE", "/v1/kv/a")
    assert client.request("GET", f"/v1/kv/a?wait=1ms&since={since}").status == 404
