"""Decoding of responses with many items: pages, and batches of gets.

msgspec decodes these into structs several times as fast as into dicts. Any response that doesn't fit the
structs, such as JSON, goes to the general parsers in ``results``.
"""

from typing import Any, cast

import msgspec

from raftkv.client.documents import MSGPACK
from raftkv.client.encoding import decode_key
from raftkv.client.requests import BufferedResponse
from raftkv.client.results import (
    BatchResult,
    Document,
    Item,
    Page,
    UnfrozenItem,
    parse_batch_result,
    parse_page,
)


class _ItemFields(msgspec.Struct, gc=False):
    key: bytes
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: int | None = None
    content_type: str | None = None
    remaining_ms: int | None = None
    ttl_ms: int | None = None


class _PageFields(msgspec.Struct):
    items: list[_ItemFields]
    revision: int
    cursor: str | None = None
    prefixes: tuple[bytes, ...] = ()
    count: int | None = None


class _GetFields(msgspec.Struct, gc=False):
    item: _ItemFields | None


class _GetResultFields(msgspec.Struct, gc=False):
    get: _GetFields


class _BatchOfGetsFields(msgspec.Struct):
    results: list[_GetResultFields]
    revision: int


def decode_page(response: BufferedResponse) -> Page:
    if (page := _try_decode(response, _PageFields)) is None:
        return parse_page(response.decode())
    items = tuple(map(_build_item, page.items))
    prefixes = tuple(map(decode_key, page.prefixes))
    document = cast(Document, response.body)
    return Page(items, page.revision, page.cursor, prefixes, page.count, document=document)


def decode_batch_result(response: BufferedResponse) -> BatchResult:
    if (batch := _try_decode(response, _BatchOfGetsFields)) is None:
        return parse_batch_result(response.decode())
    items = [None if (item := result.get.item) is None else _build_item(item) for result in batch.results]
    return BatchResult(tuple(items), batch.revision, document=cast(Document, response.body))


def _try_decode[T](response: BufferedResponse, struct_type: type[T]) -> T | None:
    if not response.headers.get("content-type", "").startswith(MSGPACK):
        return None
    try:
        return msgspec.msgpack.decode(response.body, type=struct_type)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None


def _build_item(fields: _ItemFields) -> Item:
    item: Any = UnfrozenItem()
    item.key = fields.key.decode("utf-8", "surrogateescape")
    item.value = fields.value
    item.create_revision = fields.create_revision
    item.mod_revision = fields.mod_revision
    item.version = fields.version
    item.lease = fields.lease
    item.content_type = fields.content_type
    item.remaining_s = None if fields.remaining_ms is None else fields.remaining_ms / 1000
    item.ttl_s = None if fields.ttl_ms is None else fields.ttl_ms / 1000
    item.__class__ = Item
    return item  # type: ignore[no-any-return]
