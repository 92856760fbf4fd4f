"""The formats of documents: JSON, and msgpack, which needs no base64 for bytes."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from typing import Any, TypeVar, get_args, get_type_hints

import msgspec
from msgspec import UNSET, Struct
from multidict import MultiMapping

from raftkv.api.http.accept import get_accept_header, negotiate_media_type
from raftkv.api.http.origin_check import is_browser_request
from raftkv.base.text import format_count
from raftkv.database.rejections import ALWAYS_TEXT_BYTES, encode_text_or_base64
from raftkv.errors import BadRequest, UnsupportedMediaType

JSON = "application/json"
MSGPACK = "application/msgpack"

# A piece ends at this size or this number of parts. Either takes about a millisecond to encode.
_CHUNK_BYTES = 32 << 10
_CHUNK_FRAGMENTS = 500
_MAX_REASON_CHARS = 300
_SCALAR_TYPES = frozenset({int, str, bool, type(None)})

D = TypeVar("D", bound=Struct)


@dataclass(frozen=True, slots=True)
class ResponseFormat:
    """The format of a response."""

    content_type: str
    dump: Callable[[Struct | list[Any]], bytes]

    # This encodes like ``dump``, but in small pieces, for a large document.
    dump_chunks: Callable[[Struct | list[Any]], Iterable[bytes]]

    # This suffix follows the revision in an entity tag.
    etag_suffix: str


def to_jsonable(value: Any) -> Any:
    """Prepare a document for JSON: each field of bytes becomes text, or ``name_base64``. Dicts are
    skipped.
    """
    if type(value) is list:
        return _decode_bytes_in_bulk(value) or [to_jsonable(each) for each in value]
    if not (names := _find_fields_to_convert(value.__class__)):
        return value
    fields = msgspec.structs.asdict(value)
    for name in names:
        each = fields[name]
        if type(each) is bytes:
            if name in (found := encode_text_or_base64(name, each)):
                fields[name] = found[name]
            else:
                fields = _replace_field(fields, name, found)
        elif each is UNSET:
            del fields[name]
        elif type(each) not in _SCALAR_TYPES:
            fields[name] = to_jsonable(each)
    return fields


def _replace_field(fields: dict[str, Any], name: str, others: dict[str, Any]) -> dict[str, Any]:
    """Return ``fields`` with ``others`` in the place of the field ``name``."""
    pairs = list(fields.items())
    at = list(fields).index(name)
    return dict([*pairs[:at], *others.items(), *pairs[at + 1 :]])


def _decode_bytes_in_bulk(documents: list[Any]) -> list[Any] | None:
    """Return copies of ``documents`` with text instead of bytes.

    The copies are made column by column, so that no Python code runs for each key of a page. Returns None
    unless the documents are of one class, and all fields to convert are surely text.
    """
    kinds: set[Any] = set(map(type, documents))
    if len(kinds) != 1 or not (names := _find_fields_to_convert(kind := kinds.pop())):
        return None
    values = zip(*map(msgspec.structs.astuple, documents), strict=True)
    columns = dict(zip(kind.__struct_fields__, values, strict=True))
    for name in names:
        if set(map(type, columns[name])) != {bytes} or max(map(len, columns[name])) > ALWAYS_TEXT_BYTES:
            return None
        try:
            columns[name] = tuple(map(bytes.decode, columns[name]))
        except UnicodeDecodeError:
            return None
    return list(map(kind, *columns.values()))


@cache
def _find_fields_to_convert(kind: Any) -> tuple[str, ...]:
    """Return the fields that aren't always scalars, if ``kind`` is a document that may have bytes."""
    if not (issubclass(kind, Struct) and _may_have_bytes(kind)):
        return ()
    hints = get_type_hints(kind)
    names = [each.name for each in msgspec.structs.fields(kind)]
    return tuple(
        name for name in names if not _SCALAR_TYPES.issuperset(get_args(hints[name]) or [hints[name]])
    )


@cache
def _may_have_bytes(kind: Any) -> bool:
    if isinstance(kind, type) and issubclass(kind, Struct):
        return any(map(_may_have_bytes, get_type_hints(kind).values()))
    return kind in (bytes, list, Any) or any(map(_may_have_bytes, get_args(kind)))


def _dump_json(document: Struct | list[Any]) -> bytes:
    return msgspec.json.encode(to_jsonable(document)) + b"\n"


def _dump_json_chunks(document: Struct | list[Any]) -> Iterator[bytes]:
    """Encode a document in small pieces, because escaping a MiB of characters takes several milliseconds."""
    piece = bytearray()
    for count, part in enumerate(_iter_json_fragments(document), 1):
        piece += part
        if len(piece) >= _CHUNK_BYTES or not count % _CHUNK_FRAGMENTS:
            yield bytes(piece)
            piece.clear()
    yield bytes(piece) + b"\n"


def _iter_json_fragments(value: Any) -> Iterator[bytes]:
    if type(value) is list and value:
        for at, each in enumerate(value):
            yield b"," if at else b"["
            yield from _iter_json_fragments(each)
        yield b"]"
    elif type(value) is str and len(value) > _CHUNK_BYTES:
        yield b'"'
        for start in range(0, len(value), _CHUNK_BYTES):
            yield msgspec.json.encode(value[start : start + _CHUNK_BYTES])[1:-1]
        yield b'"'
    elif isinstance(value, Struct) and any(map(_is_splittable, msgspec.structs.astuple(value))):
        for at, (name, each) in enumerate(_iter_json_fields(value)):
            yield b'%b"%b":' % (b"," if at else b"{", name.encode())
            yield from _iter_json_fragments(each)
        yield b"}"
    else:
        yield msgspec.json.encode(to_jsonable(value))


def _iter_json_fields(document: Struct) -> Iterator[tuple[str, Any]]:
    for name, each in msgspec.structs.asdict(document).items():
        if type(each) is bytes:
            yield from encode_text_or_base64(name, each).items()
        elif each is not UNSET:
            yield name, each


def _is_splittable(value: Any) -> bool:
    return len(value) > _CHUNK_BYTES if type(value) is bytes else isinstance(value, list | Struct)


def _dump_msgpack_chunks(document: Struct | list[Any]) -> list[bytes]:
    # One piece is enough, because encoding msgpack only copies bytes.
    return [msgspec.msgpack.encode(document)]


JSON_FORMAT = ResponseFormat(JSON, _dump_json, _dump_json_chunks, "-json")
MSGPACK_FORMAT = ResponseFormat(MSGPACK, msgspec.msgpack.encode, _dump_msgpack_chunks, "-msgpack")


def negotiate_format(headers: MultiMapping[str]) -> ResponseFormat:
    """Return the format that the client accepts. The default is the format of the request's body."""
    offers = (MSGPACK, JSON) if get_media_type(headers) == MSGPACK else (JSON, MSGPACK)
    return (
        MSGPACK_FORMAT if negotiate_media_type(offers, get_accept_header(headers)) == MSGPACK else JSON_FORMAT
    )


def get_media_type(headers: MultiMapping[str]) -> str:
    """The media type of a request's body, without parameters; "" if there is none."""
    return headers.get("Content-Type", "").partition(";")[0].strip().lower()


def check_body_media_type(headers: MultiMapping[str]) -> None:
    """Raise ``UnsupportedMediaType`` if a web page sends a document that is neither JSON nor msgpack.

    Browsers ask the node for permission before they send these types for a foreign page. They send forms and
    plain text without asking.
    """
    sent = get_media_type(headers)
    if sent not in (JSON, MSGPACK) and is_browser_request(headers):
        raise UnsupportedMediaType(
            f"Content-Type must be {JSON} or {MSGPACK} in a request with a browser's headers (Origin, "
            f"Sec-Fetch-*); it is {sent[:100] or 'missing'}"
        )


def parse_document(headers: MultiMapping[str], body: bytes, kind: type[D]) -> D:
    """Parse a request's body. Raises ``BadRequest``, which names the invalid field."""
    is_msgpack = get_media_type(headers) == MSGPACK
    try:
        return msgspec.msgpack.decode(body, type=kind) if is_msgpack else msgspec.json.decode(body, type=kind)
    except msgspec.ValidationError as error:
        reason = str(error)[:_MAX_REASON_CHARS]
        if length := re.fullmatch(r"Expected `array` of length (.)= (\d+) - at `\$\.(.+)`", reason):
            bound = "at least" if length[1] == ">" else "at most"
            raise BadRequest(
                f"{length[3]} must have {bound} {format_count(int(length[2]), 'item')}"
            ) from None

        # The reason ends with a path like `$.ops[3].put`. If it doesn't, the hint is for the whole body.
        for name in re.findall(r"\.(\w+)", reason.partition(" - at `$")[2]):
            kind = _find_nested_struct_type(kind, name) or kind
        raise BadRequest(f"the body is invalid: {reason}. {describe_fields(kind)}") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        reason = str(error)[:_MAX_REASON_CHARS]
    except RecursionError:
        reason = "it is nested too deeply"
    raise BadRequest(f"the body isn't {'msgpack' if is_msgpack else 'JSON'}: {reason}")


def _find_nested_struct_type(kind: type[Struct], name: str) -> Any:
    """The class of the documents in a field; None if it has none."""
    types = [each.type for each in msgspec.structs.fields(kind) if each.encode_name == name]
    while types and not (isinstance(types[0], type) and issubclass(types[0], Struct)):
        types[:1] = get_args(types[0])
    return types[0] if types else None


def describe_fields(kind: type[Struct]) -> str:
    """The fields of a document, for an error message."""
    fields = msgspec.structs.fields(kind)
    required = ", ".join(each.encode_name for each in fields if each.required)
    optional = ", ".join(each.encode_name for each in fields if not each.required)
    return f"Required fields: {required or 'none'}; optional: {optional or 'none'}"
