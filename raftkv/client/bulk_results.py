"""Decoding of responses with many items: pages, batches of gets, and the reads of ``transact``.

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
    OpResult,
    Page,
    RangeResult,
    TxnResult,
    UnfrozenItem,
    parse_batch_result,
    parse_page,
)
from raftkv.errors import RaftkvError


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


class _KeyOrRangeFields(msgspec.Struct):
    item: _ItemFields | None = None
    items: list[_ItemFields] | None = None
    more: bool = False


class _ReadFields(msgspec.Struct):
    get: _KeyOrRangeFields


class _ReadTxnFields(msgspec.Struct):
    succeeded: bool
    results: list[_ReadFields]


class _ReadTxnResultFields(msgspec.Struct):
    txn: _ReadTxnFields


class _BatchOfReadTxnFields(msgspec.Struct):
    results: tuple[_ReadTxnResultFields]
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


def decode_read_txn(response: BufferedResponse) -> OpResult | RaftkvError:
    """Decode the result of a batch whose only operation is a transaction that reads."""
    if (batch := _try_decode(response, _BatchOfReadTxnFields)) is None:
        return parse_batch_result(response.decode()).results[0]
    txn = batch.results[0].txn
    results = tuple([_build_read_result(read.get) for read in txn.results])
    return TxnResult(succeeded=txn.succeeded, revision=batch.revision, results=results)


def _build_read_result(fields: _KeyOrRangeFields) -> OpResult:
    if fields.items is not None:
        return RangeResult(tuple(map(_build_item, fields.items)), fields.more)
    return None if fields.item is None else _build_item(fields.item)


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
