"""Tests for read consistency options, freshness metadata and long polls."""

import pytest

from raftkv import AsyncClient, Item, NoSuchLease, ReadResult
from tests.support.client.stub import StubNode, StubResponse, make_problem

READ_HEADERS = {
    "Raftkv-Revision": "9",
    "Raftkv-Node": "n2",
    "Raftkv-Leader": "n1",
    "Raftkv-Consistency": "stale",
}
ITEM = Item("k", b"v", 3, 7, 2)
ITEM_JSON = {"key": "k", "value": "v", "create_revision": 3, "mod_revision": 7, "version": 2, "lease": None}
UNCHANGED = StubResponse({}, 304, headers=READ_HEADERS)


async def test_read_sends_consistency_options_and_returns_revision_and_staleness() -> None:
    stale = READ_HEADERS | {"Raftkv-Staleness-Ms": "1500"}
    async with StubNode([StubResponse(ITEM_JSON, headers=stale)]) as node, AsyncClient(node.url) as client:
        result = await client.read("k", consistency="stale", max_staleness=2.0, min_revision=5)
        assert result == ReadResult(ITEM, 9, "n2", "n1", "stale", 1.5)
        query = node.requests[0].query
        assert (query["consistency"], query["max_staleness"], query["min_revision"]) == (
            "stale",
            "2000ms",
            "5",
        )


async def test_read_of_missing_key_returns_revision_and_node_metadata() -> None:
    gone = make_problem(404, "key_not_found")
    absent = StubResponse(gone.document, 404, gone.content_type, READ_HEADERS)
    async with StubNode([absent]) as node, AsyncClient(node.url) as client:
        assert await client.read("k") == ReadResult(None, 9, "n2", "n1", "stale")
        assert await client.get("k") is None


async def test_client_requests_and_parses_packed_headers() -> None:
    packed = {"Raftkv-Packed": "revision=9 node=n2 leader=n1 consistency=stale staleness-ms=1500 cluster=c1"}
    async with StubNode([StubResponse(ITEM_JSON, headers=packed)]) as node, AsyncClient(node.url) as client:
        assert await client.read("k") == ReadResult(ITEM, 9, "n2", "n1", "stale", 1.5)
        node.cluster = "c1"
        await client.read("k")
        assert node.requests[0].headers["Prefer"] == "raftkv-packed"
        assert node.requests[1].headers["Raftkv-Cluster"] == "c1"


async def test_get_raises_on_404_other_than_key_not_found() -> None:
    async with StubNode([make_problem(404, "no_such_lease")]) as node, AsyncClient(node.url) as client:
        with pytest.raises(NoSuchLease):
            await client.get("k")


async def test_poll_continues_from_latest_revision_after_early_304() -> None:
    async with (
        StubNode([UNCHANGED, UNCHANGED, StubResponse(ITEM_JSON, headers=READ_HEADERS)]) as node,
        AsyncClient(node.url) as client,
    ):
        result = await client.poll("k", since=6, wait=3600.0)
        assert result is not None
        assert (result.item, result.revision) == (ITEM, 9)
        assert [request.query["since"] for request in node.requests] == ["6", "9", "9"]
        assert node.requests[0].query["wait"] == "5000ms"


async def test_poll_returns_none_when_wait_expires_without_change() -> None:
    async with StubNode([UNCHANGED]) as node, AsyncClient(node.url) as client:
        assert await client.poll("k", wait=0.001) is None
        assert "since" not in node.requests[0].query


async def test_scan_sends_consistency_options() -> None:
    page = {"items": [ITEM_JSON], "revision": 9, "cursor": None}
    async with StubNode([StubResponse(page)]) as node, AsyncClient(node.url) as client:
        items = client.scan("k", consistency="stale", max_staleness=0.5, min_revision=5)
        assert [item async for item in items] == [ITEM]
        query = node.requests[0].query
        assert (query["consistency"], query["max_staleness"], query["min_revision"]) == (
            "stale",
            "500ms",
            "5",
        )
