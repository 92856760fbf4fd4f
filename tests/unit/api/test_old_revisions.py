"""Tests for reads at old revisions, compaction, listing with a delimiter, counts, and range deletion."""

import json

import pytest

from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from tests.support.api.client import Connection, Reply
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop
from tools.harness.encoded import encode_level


@pytest.fixture(autouse=True)
def _with_history(node: RestNode, loop: MemoryLoop) -> None:
    loop.run(node.service.propose(encode_level(FEATURE_LEVEL)))
    node.service.commands.clear()


def put(client: Connection, *keys: str, value: bytes = b"") -> None:
    for key in keys:
        assert client.request("PUT", f"/v1/kv/{key}", body=value).status in (200, 201)


def compact(client: Connection, revision: object) -> Reply:
    return client.request("POST", "/v1/compact", body=json.dumps({"revision": revision}).encode())


def page_keys(page: Reply) -> list[str]:
    assert page.status == 200, page.body
    return [item["key"] for item in page.json["items"]]


def test_get_returns_value_at_past_revision_and_rejects_future_revision(client: Connection) -> None:
    put(client, "k", value=b"1")
    put(client, "k", value=b"2")
    client.request("DELETE", "/v1/kv/k")
    first = client.request("GET", "/v1/kv/k?revision=1")
    assert (first.body, first.headers["raftkv-revision"]) == (b"1", "3")
    assert first.headers["etag"] == '"1.0123456789abcdef"'
    assert client.request("GET", "/v1/kv/k?revision=2&format=json").json["value"] == "2"
    assert client.request("GET", "/v1/kv/k?revision=3").status == 404
    future = client.request("GET", "/v1/kv/k?revision=4")
    assert (future.status, future.json["code"], future.json["revision"]) == (400, "future_revision", 3)


def test_read_at_compacted_revision_returns_410_with_oldest_revision(client: Connection) -> None:
    for value in (b"1", b"2", b"3"):
        put(client, "k", value=value)
    done = compact(client, 2)
    assert (done.status, done.json) == (200, {"compacted": 2, "revision": 3})
    assert compact(client, 1).json == {"compacted": 2, "revision": 3}
    for path in ("/v1/kv/k?revision=1", "/v1/kv?revision=1", "/v1/kv?revision=1&count=true&limit=0"):
        gone = client.request("GET", path)
        assert (gone.status, gone.json["code"], gone.json["oldest"]) == (410, "compacted", 2)
    assert client.request("GET", "/v1/kv/k?revision=2").body == b"2"
    future = compact(client, 4)
    assert (future.status, future.json["code"]) == (400, "future_revision")
    for revision in ("1", -1, 1.5, True, None, 1 << 63):
        assert compact(client, revision).status == 400


def test_cursor_pins_listing_to_revision_of_first_page(client: Connection) -> None:
    put(client, "a", "c", "e")
    for query, expected in (("", ["a", "c", "e"]), ("&reverse=true", ["e", "c", "a"])):
        first = client.request("GET", f"/v1/kv?limit=1{query}")
        put(client, "b", "d")
        client.request("DELETE", "/v1/kv/c")
        revision = first.json["revision"]
        cursor = first.json["cursor"]
        second = client.request("GET", f"/v1/kv?limit=9{query}&cursor={cursor}&count=true")
        assert page_keys(first) + page_keys(second) == expected
        assert second.json["revision"] == revision
        assert second.json["count"] == 3
        again = client.request("GET", f"/v1/kv?{query}&cursor={cursor}&revision={revision + 1}")
        assert again.status == 400, "a cursor of another revision"
        for key in ("b", "d"):
            client.request("DELETE", f"/v1/kv/{key}")
        put(client, "c")


def test_cursor_at_compacted_revision_returns_410(client: Connection) -> None:
    put(client, "a", "b")
    cursor = client.request("GET", "/v1/kv?limit=1").json["cursor"]
    put(client, "c")
    compact(client, 3)
    reply = client.request("GET", f"/v1/kv?cursor={cursor}")
    assert (reply.status, reply.json["code"]) == (410, "compacted")


def test_delimiter_groups_nested_keys_into_prefixes(client: Connection) -> None:
    put(client, "a", "b/1", "b/2/x", "c", "d/1", "%FF/1")
    page = client.request("GET", "/v1/kv?delimiter=/")
    assert page_keys(page) == ["a", "c"]
    assert page.json["prefixes"] == ["b/", "d/", {"prefix_base64": "/y8="}]
    inner = client.request("GET", "/v1/kv?prefix=b/&delimiter=/&count=true").json
    assert ([item["key"] for item in inner["items"]], inner["prefixes"]) == (["b/1"], ["b/2/"])
    assert inner["count"] == 2, "of keys, whatever folder they are in"
    assert client.request("GET", "/v1/kv?prefix=b&delimiter=/").json["prefixes"] == ["b/"]
    assert "prefixes" not in client.request("GET", "/v1/kv").json


@pytest.mark.parametrize("reverse", ["false", "true"])
def test_paging_with_delimiter_returns_each_key_and_prefix_once(client: Connection, reverse: str) -> None:
    put(client, "a", "b/1", "b/2", "c", "d/1", "d/2", "e")
    seen: list[str] = []
    cursor = ""
    while True:
        page = client.request("GET", f"/v1/kv?delimiter=/&limit=1&reverse={reverse}{cursor}")
        assert len(page.json["items"]) + len(page.json["prefixes"]) == 1
        seen += page_keys(page) + page.json["prefixes"]
        if page.json["cursor"] is None:
            break
        cursor = f"&cursor={page.json['cursor']}"
        put(client, "b/3", "c/1")  # newer than the cursor's revision
    assert seen == (["e", "d/", "c", "b/", "a"] if reverse == "true" else ["a", "b/", "c", "d/", "e"])


def test_count_with_limit_zero_returns_count_without_items(client: Connection) -> None:
    put(client, "a", "b", "c")
    page = client.request("GET", "/v1/kv?start=b&count=true&limit=0").json
    assert page == {"items": [], "cursor": None, "revision": 3, "count": 2}
    client.request("DELETE", "/v1/kv/b")
    assert client.request("GET", "/v1/kv?count=true&limit=0").json["count"] == 2
    assert client.request("GET", "/v1/kv?count=true&limit=0&revision=3").json["count"] == 3


@pytest.mark.parametrize(
    ("query", "left"),
    [
        ("prefix=b", ["a", "c"]),
        ("all_keys=true", []),
        ("start=b", ["a"]),
        ("end=b2", ["b2", "c"]),
        ("start=b&end=b2", ["a", "b2", "c"]),
        ("start=c&end=a", ["a", "b1", "b2", "c"]),
    ],
)
def test_range_deletion_removes_matching_keys_in_single_revision(
    client: Connection, query: str, left: list[str]
) -> None:
    put(client, "a", "b1", "b2", "c")
    reply = client.request("DELETE", f"/v1/kv?{query}")
    deleted = 4 - len(left)
    assert (reply.status, reply.json) == (200, {"deleted": deleted, "revision": 4 + bool(deleted)})
    assert reply.headers["raftkv-revision"] == str(4 + bool(deleted))
    assert page_keys(client.request("GET", "/v1/kv")) == left


@pytest.mark.parametrize("query", ["", "?timeout=5s", "?prefix=a&start=b", "?prefix=a&limit=0"])
def test_range_deletion_with_missing_range_or_invalid_query_is_rejected(
    node: RestNode, client: Connection, query: str
) -> None:
    reply = client.request("DELETE", f"/v1/kv{query}")
    assert (reply.status, reply.json["code"]) == (400, "bad_request")
    assert node.service.commands == []


def test_clients_cannot_read_list_or_delete_reserved_keys(node: RestNode, client: Connection) -> None:
    node.store.put(b"\0lock/x", b"mine", None)
    put(client, "a")
    for method, status in (("GET", 404), ("PUT", 201), ("DELETE", 200)):
        assert client.request(method, "/v1/kv/%00lock/x", body=b"").status == status
    for query in ("", "start=", "start=%00", "prefix="):
        assert page_keys(client.request("GET", f"/v1/kv?{query}")) == ["a"]
        assert page_keys(client.request("GET", f"/v1/kv?{query}&reverse=true")) == ["a"]
        assert client.request("GET", f"/v1/kv?{query}&count=true&limit=0").json["count"] == 1
    assert client.request("DELETE", "/v1/kv?end=b").json["deleted"] == 1
    assert node.store.get(b"\0lock/x") is not None
