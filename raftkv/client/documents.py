"""Decoding of response bodies, and the ``document`` of a result.

Keys and values are fetched as msgpack, which both sides process several times as fast as JSON. The decoded
object has the same fields, but its keys and values are bytes. A result's ``document`` always has the JSON
form, so it is converted when the program first reads it.

A raw value would be as fast, but its headers lack the key's TTL, and can't say that it has no content type.
"""

from collections.abc import Callable
from typing import Any

import msgpack

from raftkv.protocol.json_bytes import ALWAYS_TEXT_BYTES, encode_prefix, encode_text_or_base64

MSGPACK = "application/msgpack"


class MsgpackDocument(dict[str, Any]):
    """A decoded msgpack response, which may contain bytes at any depth."""

    __slots__ = ()


def parse_msgpack_object(data: bytes) -> MsgpackDocument | None:
    """Parse a msgpack object, or return None if the data is anything else."""
    try:
        document = msgpack.unpackb(data)
    except ValueError:
        return None
    return MsgpackDocument(document) if isinstance(document, dict) else None


def convert_on_first_read(slot: Any) -> property:
    """Return a property that wraps a slot's descriptor, and converts msgpack in that slot.

    That is a ``MsgpackDocument``, or the bytes of an object that was decoded into a struct.
    """

    def get_document(result: object) -> Any:
        """The raw JSON response."""
        document = slot.__get__(result)
        if type(document) is bytes:
            document = parse_msgpack_object(document)
        if type(document) is MsgpackDocument:
            document = _to_json_form(document)
            slot.__set__(result, document)
        return document

    return property(get_document, slot.__set__)


def _to_json_form(document: Any) -> Any:
    """Return what a node would have sent as JSON. Lists that later releases add may have any elements."""
    if not isinstance(document, dict):
        return list(map(_to_json_form, document)) if isinstance(document, list) else document
    converted: dict[str, Any] = {}
    for name, value in document.items():
        kind = type(value)
        if kind is bytes:
            converted |= encode_text_or_base64(name, value)
        elif kind is dict:
            converted[name] = _to_json_form(value)
        elif kind is list:
            converted[name] = list(map(_ELEMENT_CONVERTERS.get(name, _to_json_form), value))
        else:
            converted[name] = value
    return converted


def _item_to_json_form(item: dict[str, Any]) -> Any:
    """Like ``_to_json_form``, but several times as fast for an item with short text."""
    key, value = item.get("key"), item.get("value")
    try:
        if type(key) is bytes and type(value) is bytes and len(key) + len(value) <= ALWAYS_TEXT_BYTES:
            return {**item, "key": key.decode(), "value": value.decode()}
    except UnicodeDecodeError:
        pass
    return _to_json_form(item)


_ELEMENT_CONVERTERS: dict[str, Callable[[Any], Any]] = {
    "items": _item_to_json_form,
    "prefixes": encode_prefix,
}
