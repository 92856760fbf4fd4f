"""Tests that results are the same in msgpack as in JSON, and that their ``document`` has the JSON form."""

import copy
import dataclasses
import json
import pickle
from collections.abc import Awaitable, Callable
from typing import Any

import msgpack
import pytest

from raftkv import AsyncClient, Get, GetRange, Increment, InvalidResponse, Item, Put, Txn, TxnResult
from raftkv.client.documents import MSGPACK
from raftkv.client.http.executor import RequestExecutor
from raftkv.client.reads import parse_page_response
from raftkv.client.requests import BufferedResponse, Request
from tests.support.client.stub import StubNode, StubResponse

VALUES = {
    "a/text": "Grüße".encode(),
    "b/\udcff": b"\xff\x00",
    "c/empty": b"",
    "d/zeros": bytes(70_000),
    "e/long": b"x" * 70_000,
    "\udcfe/folder": b"1",
    "\0first": b"[" * 5_000,
}


class Proxy:
    """Records the content types of responses, and may remove the Accept header of requests."""

    def __init__(self) -> None:
        self.removes_accept = False
        self.content_types: list[str] = []


@pytest.fixture
async def proxy(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> Proxy:
    for key, value in VALUES.items():
        await client.put(key, value)
    await client.put("f/typed", {"a": 1}, ttl=60)
    proxy = Proxy()
    call = RequestExecutor.call

    async def forward(executor: RequestExecutor, request: Request, *more: Any) -> BufferedResponse:
        if proxy.removes_accept:
            headers = {name: value for name, value in request.headers.items() if name != "Accept"}
            request = request._replace(headers=headers)
        response = await call(executor, request, *more)
        proxy.content_types.append(response.headers["content-type"])
        return response

    monkeypatch.setattr(RequestExecutor, "call", forward)
    return proxy


READS = [Get("b/\udcff"), Get("absent"), GetRange(prefix=""), GetRange(prefix="b", keys_only=True)]
CALLS: dict[str, Callable[[AsyncClient], Awaitable[Any]]] = {
    **{ascii(key): lambda client, key=key: client.read(key) for key in (*VALUES, "f/typed")},  # type: ignore[misc]
    "poll": lambda client: client.poll("b/\udcff", since=0, wait=1),
    "page": lambda client: client.page(count=True),
    "keys": lambda client: client.page(keys_only=True, limit=3),
    "folders": lambda client: client.page(delimiter="/"),
    "batch": lambda client: client.batch([*READS, Increment("a/text"), Txn(then=READS)]),
    "gets": lambda client: client.batch(map(Get, (*VALUES, "absent", "f/typed"))),
    "gets and a range": lambda client: client.batch(READS),
    "txn": lambda client: client.txn().then(*READS, Txn(then=READS)).commit(),
}


def without_remaining_time(result: Any) -> str:
    return json.dumps(json.loads(json.dumps(result.document), object_hook=lambda o: o | {"remaining_ms": 0}))


@pytest.mark.mostly_slow
@pytest.mark.parametrize("min_bulk_bytes", [0, 1 << 30])
@pytest.mark.parametrize("name", CALLS)
async def test_result_and_document_equal_those_of_json(
    client: AsyncClient, proxy: Proxy, name: str, min_bulk_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.client.reads._MIN_BULK_PAGE_BYTES", min_bulk_bytes)
    result = await CALLS[name](client)
    assert proxy.content_types == [MSGPACK]
    proxy.removes_accept = True
    expected = await CALLS[name](client)
    assert proxy.content_types[-1] == "application/json"
    assert without_remaining_time(result) == without_remaining_time(expected)
    assert type(result.document) is dict
    assert result.document is result.document
    if name == "batch":
        # Errors are only equal to themselves.
        assert result.results[:4] == expected.results[:4]
    else:
        assert result == expected
    if name in ("batch", "txn"):
        assert isinstance(result.results[-1], TxnResult)
        assert without_remaining_time(result.results[-1]) == without_remaining_time(expected.results[-1])


@pytest.mark.usefixtures("proxy")
async def test_every_read_returns_values_types_and_expiries(client: AsyncClient) -> None:
    keys = [*VALUES, "f/typed"]
    batch: Any = await client.batch(map(Get, keys))
    for items in (
        [await client.get(key) for key in keys],
        [item async for item in client.scan()],
        list((await client.get_many(keys)).values()),
        batch.results,
    ):
        by_key: dict[str, Item] = {item.key: item for item in items if item}
        typed = by_key.pop("f/typed")
        assert (typed.json(), typed.content_type, typed.ttl_s) == ({"a": 1}, "application/json", 60)
        assert typed.remaining_s == pytest.approx(60, abs=2)
        assert {key: item.value for key, item in by_key.items()} == VALUES
        assert {(item.content_type, item.lease, item.remaining_s) for item in by_key.values()} == {
            (None, None, None)
        }


@pytest.mark.parametrize(
    "duplicate", [copy.copy, dataclasses.replace, lambda r: pickle.loads(pickle.dumps(r))]
)
async def test_copy_of_result_has_json_document(client: AsyncClient, duplicate: Callable[[Any], Any]) -> None:
    await client.batch([Put("a", b"\xff")])
    assert duplicate(await client.read("a")).document["value_base64"] == "/w=="
    assert duplicate(await client.batch([Get("a")])).document["results"][0]["get"]["item"]["key"] == "a"
    assert dataclasses.asdict(await client.page())["document"]["items"][0]["key"] == "a"


async def test_saved_item_is_not_mistaken_for_its_key_without_accept(
    client: AsyncClient, proxy: Proxy
) -> None:
    revision = (await client.put("a", "old")).revision
    saved = msgpack.packb({"key": b"a", "value": b"old", "mod_revision": revision, "version": 1})
    await client.put("a", saved, content_type=MSGPACK)
    for proxy.removes_accept in (False, True):
        item = await client.get("a")
        assert item is not None
        assert (item.value, item.content_type, item.version) == (saved, MSGPACK, 2)


@pytest.mark.parametrize("value", ["small", "large" * 10_000], ids=["small", "large"])
def test_document_has_fields_of_later_releases(value: str) -> None:
    fields = {"groups": ["g1", None], "spans": [[1, 2]], "owner": {"roles": ["a"]}}
    page = {"items": [{"key": b"a", "value": value.encode(), **fields}], "revision": 1, **fields}
    response = BufferedResponse(
        status=200, headers={"content-type": MSGPACK}, body=msgpack.packb(page), endpoint="a node"
    )
    expected = page | {"items": [{"key": "a", "value": value, **fields}]}
    assert parse_page_response(response).document == expected


async def test_invalid_msgpack_raises() -> None:
    async with StubNode([StubResponse({}, content_type=MSGPACK)]) as node, AsyncClient(node.url) as client:
        with pytest.raises(InvalidResponse):
            await client.page()


async def test_large_value_is_read_again_without_trying_websocket(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_use_websocket: list[bool] = []
    call = RequestExecutor.call

    async def record(executor: RequestExecutor, request: Request, *more: Any) -> BufferedResponse:
        if not request.is_write:
            may_use_websocket.append(request.allows_websocket)
        return await call(executor, request, *more)

    monkeypatch.setattr(RequestExecutor, "call", record)
    for size in (200_000, 200_000, 1, 1):
        await client.put("a", bytes(size))
        item = await client.get("a")
        assert item is not None
        assert item.value == bytes(size)
    assert may_use_websocket == [True, False, False, True]


async def test_parsed_item_is_ordinary_frozen_dataclass(client: AsyncClient) -> None:
    await client.put("a", "b")
    item: Any = await client.get("a")
    assert type(item) is Item
    assert {item} == {Item("a", b"b", 1, 1, 1)}
    assert pickle.loads(pickle.dumps(item)) == dataclasses.replace(item) == item
    with pytest.raises(dataclasses.FrozenInstanceError):
        item.value = b""
