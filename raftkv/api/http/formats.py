"""The formats of documents: JSON, and msgpack, which needs no base64 for bytes."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import msgpack
import orjson
from multidict import MultiMapping

from raftkv.api.http.accept import accept_of, best_of
from raftkv.api.http.origin_check import is_of_page
from raftkv.database.large_requests import LARGE_BYTES
from raftkv.database.rejections import text_or_base64
from raftkv.errors import BadRequest, UnsupportedMediaType
from raftkv.kv.store.row import Item

JSON = "application/json"
MSGPACK = "application/msgpack"
_PIECE_BYTES, _PIECE_PARTS = 32 << 10, 500  # about a millisecond of either

Fields = Callable[[str, bytes], dict[str, Any]]
"""Returns the fields that represent the bytes ``name`` in a document."""


@dataclass(frozen=True, slots=True)
class Form:
    """The format of a response."""

    content_type: str
    fields: Fields
    dump: Callable[[Any], bytes]
    # ``dump`` in small pieces, for a large document. Fields may be bytes, also for JSON.
    pieces: Callable[[Any], Iterable[bytes]]
    variant: str  # in an entity tag, after the revision

    def fields_for(self, size_bytes: int) -> Fields:
        """For a document with keys and values of this size. If it is large, ``pieces`` converts them."""
        return self.fields if size_bytes <= LARGE_BYTES else IN_MSGPACK.fields


def _dump_json(document: Any) -> bytes:
    return orjson.dumps(document, option=orjson.OPT_APPEND_NEWLINE)


def _json_pieces(document: Any) -> Iterator[bytes]:
    """NB: a MiB of characters that must be escaped takes 10 to 20 ms (orjson 3.13)."""
    piece = bytearray()
    for count, part in enumerate(_json_parts(document), 1):
        piece += part
        if len(piece) >= _PIECE_BYTES or not count % _PIECE_PARTS:
            yield bytes(piece)
            piece.clear()
    yield bytes(piece) + b"\n"


def _json_parts(value: Any) -> Iterator[bytes]:
    if type(value) is dict and bytes in map(type, value.values()):
        fields, value = value, {}
        for name, each in fields.items():
            value |= text_or_base64(name, each) if type(each) is bytes else {name: each}
    if type(value) is list and value:
        for at, each in enumerate(value):
            yield b"," if at else b"["
            yield from _json_parts(each)
        yield b"]"
    elif type(value) is dict and any(map(_has_parts, value.values())):
        for at, (name, each) in enumerate(value.items()):
            yield b"%b%b:" % (b"," if at else b"{", orjson.dumps(name))
            yield from _json_parts(each)
        yield b"}"
    elif type(value) is str and _has_parts(value):
        yield b'"'
        for start in range(0, len(value), _PIECE_BYTES):
            yield orjson.dumps(value[start : start + _PIECE_BYTES])[1:-1]
        yield b'"'
    else:
        yield orjson.dumps(value)


def _has_parts(value: Any) -> bool:
    return len(value) > _PIECE_BYTES if type(value) is str else type(value) in (list, dict)


def _dump_msgpack(document: Any) -> bytes:
    return bytes(msgpack.packb(document))


def _msgpack_pieces(document: Any) -> list[bytes]:
    return [_dump_msgpack(document)]  # it only copies


IN_JSON = Form(JSON, text_or_base64, _dump_json, _json_pieces, "-json")
IN_MSGPACK = Form(MSGPACK, lambda name, data: {name: data}, _dump_msgpack, _msgpack_pieces, "-msgpack")


def envelope(key: bytes, item: Item, fields: Fields = text_or_base64) -> dict[str, Any]:
    """A key with its value and revisions, as a document."""
    return {
        **fields("key", key),
        **fields("value", item.value),
        "create_revision": item.create_revision,
        "mod_revision": item.mod_revision,
        "version": item.version,
        "lease": item.lease or None,
        "content_type": item.content_type,
    }


def item_in(document: Mapping[str, Any]) -> Item:
    """The item in an ``envelope`` of msgpack. Of a key without its value, an empty one."""
    get = document.get
    revisions = get("create_revision", 0), get("mod_revision", 0), get("version", 0)
    return Item(get("value", b""), *revisions, get("content_type"), get("lease") or 0)


def form_of(headers: MultiMapping[str]) -> Form:
    """The format that a client accepts for the response; by default, that of its own body."""
    offers = (MSGPACK, JSON) if media_type(headers) == MSGPACK else (JSON, MSGPACK)
    return IN_MSGPACK if best_of(offers, accept_of(headers)) == MSGPACK else IN_JSON


def media_type(headers: MultiMapping[str]) -> str:
    """The media type of a request's body, without parameters; "" if there is none."""
    return headers.get("Content-Type", "").partition(";")[0].strip().lower()


def check_document_type(headers: MultiMapping[str]) -> None:
    """Raises ``UnsupportedMediaType`` if a web page sends a document with another type. Before browsers send
    JSON or msgpack for a foreign page, they ask the node for permission; with forms and plain text, they
    don't.
    """
    sent = media_type(headers)
    if sent not in (JSON, MSGPACK) and is_of_page(headers):
        raise UnsupportedMediaType(
            f"Content-Type must be {JSON} or {MSGPACK} in a request with a browser's headers (Origin, "
            f"Sec-Fetch-*); it is {sent[:100] or 'missing'}"
        )


def parse_document(headers: MultiMapping[str], body: bytes) -> dict[str, Any]:
    """A body that is an object. Raises ``BadRequest``."""
    kind = "msgpack" if media_type(headers) == MSGPACK else "JSON"
    try:
        document = msgpack.unpackb(body) if kind == "msgpack" else orjson.loads(body)
    except (ValueError, msgpack.UnpackException, RecursionError) as error:
        reason = " ".join(str(error).split())[:200]
        raise BadRequest(f"the body isn't {kind}: {reason}") from None
    if not isinstance(document, dict) or not all(isinstance(name, str) for name in document):
        raise BadRequest("the body must be an object")
    return document


def bytes_of(document: Mapping[str, Any], name: str) -> bytes | None:
    """A field of bytes: ``name`` (text, or bytes in msgpack) or ``name_base64``; None: it has neither."""
    encoded = document.get(f"{name}_base64")
    if encoded is None:
        value = document.get(name)
        if isinstance(value, str):
            try:
                return value.encode()
            except UnicodeEncodeError:
                raise BadRequest(f"{name} isn't valid text; give {name}_base64") from None
        if value is None or isinstance(value, bytes):
            return value
        raise BadRequest(f"{name} must be text; send bytes that aren't UTF-8 as {name}_base64")
    if name in document:
        raise BadRequest(f"give {name} or {name}_base64, not both")
    try:
        return base64.b64decode(encoded, validate=True)
    except (binascii.Error, ValueError, TypeError):
        raise BadRequest(f"{name}_base64 isn't base64") from None
