"""``/v1/kv`` without a key: list or delete a range of keys."""

from __future__ import annotations

import base64
import binascii
from typing import Any, NamedTuple

from aiohttp.web import Response, StreamResponse

from raftkv.api.http.formats import Fields, envelope, item_in
from raftkv.api.http.limits import ApiLimits
from raftkv.api.http.parameters import (
    PREFIX,
    RANGE,
    READ,
    REVISION,
    WRITE,
    Parameter,
    flag,
    integer,
    raw,
)
from raftkv.api.http.request import Request
from raftkv.api.http.routes import Routes, structured
from raftkv.api.http.schema import (
    ENVELOPE,
    FLAG,
    KEY_ONLY,
    array,
    component,
    number,
    or_null,
    record,
    ref,
    text,
)
from raftkv.api.rest.operations import key_range
from raftkv.api.rest.parts import read_parts
from raftkv.database.listing import Listing, merged
from raftkv.errors import BadRequest, TooLarge
from raftkv.kv.commands.cost import MAX_DELETED

routes = Routes("keys", are_large=True)

_MAX_PAGE_ITEMS = 1_000
_MAX_PAGE_BYTES = 4 << 20  # of keys and values; a page ends early there, with a cursor for the rest


class Cursor(NamedTuple):
    """Where a listing continues. All its pages are of one revision."""

    bound: bytes  # the next page's start, or its end in reverse order
    reverse: bool
    revision: int  # 0: the current one, if no history is kept yet

    def encode(self) -> str:
        kind = b"R" if self.reverse else b"F"
        data = kind + self.revision.to_bytes(8, "big") + self.bound
        return base64.urlsafe_b64encode(data).decode().rstrip("=")

    @staticmethod
    def parse(encoded: bytes, _: ApiLimits) -> Cursor:
        try:
            data = base64.b64decode(encoded + b"=" * (-len(encoded) % 4), altchars=b"-_", validate=True)
        except (binascii.Error, ValueError):
            data = b""
        if data[:1] not in (b"F", b"R") or len(data) < 9:
            raise BadRequest("the cursor is invalid; start again without it")
        return Cursor(data[9:], data[:1] == b"R", int.from_bytes(data[1:9], "big"))


class _Part(NamedTuple):
    """A page, or one group's part of it."""

    found: Listing
    keys: int  # in the whole range, if they are counted
    revision: int
    is_kept: bool  # whether the next page can be of the same revision


_LIMIT = integer(
    "limit",
    0,
    _MAX_PAGE_ITEMS,
    100,
    "The maximum number of items. 0 is allowed with `count=true`",
    component="PageLimit",
)
_CURSOR: Parameter[Cursor | None] = Parameter(
    "cursor", "The `cursor` of the previous page", text(), Cursor.parse, None
)
_KEYS_ONLY = flag("keys_only", "Leave out the values")
_REVERSE = flag("reverse", "Start at the last key")
_DELIMITER = raw("delimiter", "Group keys that contain this text after the prefix into `prefixes`")
_COUNT = flag("count", "Return the number of keys in the whole range")
_DELETED_LIMIT = integer(
    "limit",
    1,
    MAX_DELETED,
    None,
    "The maximum number of keys to delete. Repeat the request while `more` is true",
    component="DeletedLimit",
)
_PAGE = component(
    "Page",
    record(
        {"items": array({"anyOf": [ENVELOPE, KEY_ONLY]}), "cursor": or_null(text()), "revision": number()},
        {"count": number(), "prefixes": array({"anyOf": [text(), record({"prefix_base64": ref("Base64")})]})},
    ),
)


@routes.add(
    "GET /v1/kv",
    *RANGE,
    _LIMIT,
    _CURSOR,
    _KEYS_ONLY,
    _REVERSE,
    _DELIMITER,
    _COUNT,
    REVISION,
    *READ,
    returns=structured("A page", _PAGE),
)
async def list_keys(request: Request) -> StreamResponse:
    """List keys in order. All pages show the same revision.

    Select keys with `prefix`, or `start` and `end`. Default: all keys.
    """
    bounds = [request[each] for each in RANGE]
    start, end = (
        key_range(*bounds) if any(each is not None for each in bounds) else key_range(b"", None, None)
    )
    reverse, keys_only, limit = request[_REVERSE], request[_KEYS_ONLY], request[_LIMIT]
    if not limit and not request[_COUNT]:
        raise BadRequest(f"limit must be from 1 to {_MAX_PAGE_ITEMS}, or 0 with count=true")
    cursor = request[_CURSOR]
    revision = request[REVISION] or (cursor.revision if cursor else 0)
    if cursor is not None and revision != cursor.revision:
        raise BadRequest(f"the cursor belongs to a listing of revision {cursor.revision}")
    if cursor is not None and cursor.reverse != reverse:
        raise BadRequest("the cursor belongs to a listing in the other direction")
    max_bytes = None if keys_only else _MAX_PAGE_BYTES

    async def read() -> _Part:
        view = request.database.view(start, end, revision, partial=True)
        found = Listing([], [], None)
        if limit:
            found = await view.page(
                limit,
                bound=None if cursor is None else _within(cursor, start, end),
                reverse=reverse,
                delimiter=request[_DELIMITER] or b"",
                prefix=request[PREFIX] or b"",
                max_bytes=max_bytes,
                keys_only=keys_only,
            )
        return _Part(found, await view.count() if request[_COUNT] else 0, view.revision, is_kept=True)

    if request.database.sharding.spans_groups(start, end):
        parts = await read_parts(request, read, lambda page: _part_in(page, request.limits))
        found = merged([part.found for part in parts], limit, max_bytes, reverse=reverse)
        # Later pages are of later revisions.
        whole = _Part(found, sum(part.keys for part in parts), parts[0].revision, is_kept=False)
    else:
        await request.refresh()
        whole = await read()
    found = whole.found
    fields = request.form.fields_for(found.size_bytes)
    next_cursor: str | None = None
    if found.rest is not None:
        next_cursor = Cursor(found.rest, reverse, whole.revision if whole.is_kept else 0).encode()
    page: dict[str, Any] = {
        "items": [
            fields("key", key) if keys_only else envelope(key, item, fields) for key, item in found.items
        ],
        "cursor": next_cursor,
        "revision": whole.revision,
    }
    if request[_DELIMITER] is not None:
        page["prefixes"] = [_prefix(folder, request.form.fields) for folder in found.folders]
    if request[_COUNT]:
        page["count"] = whole.keys
    return await request.respond_large(page, request.database.revision, found.size_bytes)


@routes.add(
    "DELETE /v1/kv",
    *RANGE,
    _DELETED_LIMIT,
    *WRITE,
    returns=structured(
        "The number of deleted keys",
        component("DeletedPage", record({"deleted": number(), "revision": number()}, {"more": FLAG})),
    ),
    errors=(TooLarge,),
)
async def delete_keys(request: Request) -> Response:
    """Delete a range of keys.

    Requires `prefix`, `start` or `end`. To delete more than about 1,300 keys, or 550 with leases or TTLs,
    use `limit`.
    """
    start, end = key_range(*(request[each] for each in RANGE))
    await request.body(request.limits.max_request_bytes, "the body")
    result = await request.database.delete_range(
        start, end, limit=request[_DELETED_LIMIT] or 0, **request.write_options
    )
    deleted: dict[str, Any] = {"deleted": result.deleted, "revision": result.revision}
    if request[_DELETED_LIMIT]:
        deleted["more"] = result.more
    return request.respond(deleted, result.revision)


def _part_in(page: dict[str, Any], limits: ApiLimits) -> _Part:
    """Of another group's response."""
    items = [(each["key"], item_in(each)) for each in page["items"]]
    rest = None if page["cursor"] is None else Cursor.parse(page["cursor"].encode(), limits).bound
    found = Listing(items, page.get("prefixes", []), rest)
    return _Part(found, page.get("count", 0), page["revision"], is_kept=False)


def _within(cursor: Cursor, start: bytes, end: bytes | None) -> bytes:
    """Where the next page starts. NB: a client may have made up the cursor, or changed the range."""
    if cursor.reverse:
        return cursor.bound if end is None else min(end, cursor.bound)
    return max(start, cursor.bound)


def _prefix(folder: bytes, fields: Fields) -> Any:
    """Text or bytes; in JSON, what isn't UTF-8 is ``{"prefix_base64": ...}``."""
    document = fields("prefix", folder)
    return document.get("prefix", document)
