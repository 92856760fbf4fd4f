"""Tests for pages of more than 1,000 keys: their slices, their memory, and nodes that don't have them."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raftkv import AsyncClient
from raftkv.api.http.memory_reservation import ITEM_OVERHEAD_BYTES, PAGE_BYTES, RequestMemoryTracker
from raftkv.api.rest import ranges
from raftkv.base.timestamps import format_rfc3339
from raftkv.database.history.reading import HistoryReader
from raftkv.errors import BadRequest
from tests.support.api.client import Connection
from tests.support.api.history import HistoryStore
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop

pytestmark = pytest.mark.slow


@pytest.fixture
def node(loop: MemoryLoop) -> Iterator[RestNode]:
    with closing(RestNode(loop)) as node:
        yield node


def fill(node: RestNode, count: int, *, key_bytes: int = 5, value_bytes: int = 1) -> list[str]:
    keys = [f"{number:0{key_bytes}}" for number in range(count)]
    node.store.apply_writes((key.encode(), b"v" * value_bytes, None) for key in keys)
    return keys


def fill_store(store: HistoryStore, operation: str) -> list[str]:
    """Put or delete 2,100 keys in one shard. ``operation`` is the JSON for a key."""
    keys = [f"{{k}}{number:04}" for number in range(2100)]
    store.now_ms += 1000
    body = b'{"ops": [%b]}' % ",".join(operation % key for key in keys).encode()
    assert store.request("POST /v1/batch", body).status == 200
    return keys


def test_other_tasks_run_between_slices_and_do_not_change_the_page(node: RestNode) -> None:
    keys = fill(node, 5001)
    steps: list[int | str] = []
    build_items = ranges.build_listed_items

    def record_slice(items: list[Any], *arguments: Any, **options: Any) -> object:
        steps.append(len(items))
        node.loop.call_soon(steps.append, "other")  # type: ignore[union-attr]
        node.store.put(keys[4999].encode(), b"changed", None)
        return build_items(items, *arguments, **options)

    with mock.patch.object(ranges, "build_listed_items", record_slice), Connection(node) as client:
        page = client.request("GET", "/v1/kv?limit=5000").json
    assert [(item["key"], item["value"]) for item in page["items"]] == [(key, "v") for key in keys[:5000]]
    assert steps[:9] == [1000, "other"] * 4 + [1000]


@pytest.mark.parametrize(
    ("query", "key_bytes", "value_bytes"), [("", 5, 900), ("&keys_only=true", 900, 1)], ids=["values", "keys"]
)
def test_large_page_needs_no_more_memory_than_a_full_page_of_1000_keys(
    node: RestNode, query: str, key_bytes: int, value_bytes: int
) -> None:
    keys = fill(node, 5000, key_bytes=key_bytes, value_bytes=value_bytes)
    resize = RequestMemoryTracker.resize_reservation
    with (
        mock.patch.object(
            RequestMemoryTracker, "resize_reservation", autospec=True, side_effect=resize
        ) as reservations,
        Connection(node) as client,
    ):
        first = client.request("GET", f"/v1/kv?limit=5000{query}").json
        second = client.request("GET", f"/v1/kv?limit=5000{query}&cursor={first['cursor']}").json
    assert [item["key"] for item in first["items"] + second["items"]] == keys
    assert max(call.args[1] for call in reservations.mock_calls) <= PAGE_BYTES + 1000 * ITEM_OVERHEAD_BYTES


@pytest.mark.parametrize("is_sharded", [False, True])
def test_page_from_history_or_several_groups_has_one_slice(
    loop: MemoryLoop, tmp_path: Path, *, is_sharded: bool
) -> None:
    with closing(HistoryStore(loop, tmp_path, is_sharded=is_sharded)) as store:
        store.move("g2")
        keys = fill_store(store, '{"put": {"key": "%s", "value": "v"}}')
        at = format_rfc3339(store.now_ms)
        store.set("later", "v")
        for query, sizes in (
            ({"prefix": "{k}"}, [2100]),
            ({"end": "~", "start": "m"}, [1000, 1000, 100] if is_sharded else [2100]),
            ({"prefix": "{k}", "at": at}, [1000, 1000, 100]),
        ):
            pages = [page["items"] for page in store.fetch_pages("GET /v1/kv", limit=5000, **query)]
            assert list(map(len, pages)) == sizes
            assert [item["key"] for page in pages for item in page] == keys


def test_full_page_of_history_takes_one_read(loop: MemoryLoop, tmp_path: Path) -> None:
    with closing(HistoryStore(loop, tmp_path, is_sharded=False)) as store:
        fill_store(store, '{"put": {"key": "%s", "value": "v"}}')
        since = format_rfc3339(store.now_ms)
        keys = fill_store(store, '{"delete": {"key": "%s"}}')
        for field, route, query in (
            ("changes", "GET /v1/diff", {"from": since}),
            ("keys", "GET /v1/history/deleted", {}),
        ):
            with mock.patch.object(
                HistoryReader, "read_page", autospec=True, side_effect=HistoryReader.read_page
            ) as read_page:
                entries = store.fetch_all(field, route, prefix="{k}", limit=1000, **query)
            assert [entry["key"] for entry in entries] == keys
            assert read_page.call_count == 3


async def test_scan_and_view_use_larger_pages_after_the_first(loop: MemoryLoop) -> None:
    async with RestNode(loop) as node, AsyncClient(node.url, learn=False) as client:
        keys = fill(node, 2500)
        with mock.patch.object(client, "page", side_effect=client.page) as page:
            assert [item.key async for item in client.scan()] == keys
            async with client.view("") as view:
                assert sorted(view) == keys
        assert [call.kwargs["limit"] for call in page.mock_calls] == [1000, 5000] * 2


async def test_scan_raises_the_refusal_of_a_later_page(loop: MemoryLoop) -> None:
    async with RestNode(loop) as node, AsyncClient(node.url, learn=False) as client:
        fill(node, 1001)
        pages = [await client.page(limit=1000), BadRequest("second")]
        with mock.patch.object(client, "page", side_effect=pages), pytest.raises(BadRequest, match="second"):
            [item async for item in client.scan()]
