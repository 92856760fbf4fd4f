"""Messages as the JSON gateway of etcd 3.5 reads and writes them: bytes in base64, numbers of 64 bits as
strings, zeros left out, and the error texts of Go.

It also reads the spellings that etcd 3.6 has added: whole numbers such as ``1.0`` and ``1e2``, and base64
that is URL-safe or has no padding.
"""

from __future__ import annotations

import binascii
import json
import re
import string
from collections.abc import Callable, Iterator
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from functools import cache, partial
from typing import Any

import msgspec
from google.protobuf.descriptor import FieldDescriptor as Field

from raftkv.etcd.formats.messages import (
    Chunk,
    ChunkFactory,
    Descriptor,
    Fields,
    LazyRepeatedField,
    Message,
    get_message_class,
    is_nested_response,
)

Converter = Callable[[Any], Any]

# A request may have at most this many values: reading more would delay other clients.
_MAX_VALUES = 50_000
_GO_INT_RANGES = {
    "int64": range(-(1 << 63), 1 << 63),
    "uint64": range(1 << 64),
    "protoreflect.EnumNumber": range(-(1 << 31), 1 << 31),
    "uint32": range(1 << 32),
    "uint8": range(256),
}
_GO_INT_TYPES = {Field.TYPE_INT64: "int64", Field.TYPE_UINT64: "uint64", Field.TYPE_UINT32: "uint32"}
_JSON_TYPE_NAMES = {str: "string", bool: "bool", list: "array", dict: "object"}
_BASE64_ALPHABET = string.ascii_letters + string.digits + "+/"

# These are Go's error texts, keyed by the beginning of Python's message.
_GO_SYNTAX_ERRORS = {
    "Expecting value": "looking for beginning of value",
    "Expecting property": "looking for beginning of object key string",
    "Expecting ':'": "after object key",
    "Expecting ','": "after object key:value pair",
}


class _FloatLiteral(str):
    """A number with a point or an exponent, as it was written."""


_raw_decode = json.JSONDecoder(parse_float=_FloatLiteral).raw_decode


class JsonCodec:
    """The ``messages.MessageCodec`` of the gateway."""

    separator = b","

    def decode(self, kind: Descriptor, data: bytes) -> Message:
        """Decodes a message. Text after the first value is ignored, and empty text is an empty message."""
        if len(data) > _MAX_VALUES and len(data) - len(data.translate(None, b",[{")) > _MAX_VALUES:
            raise ValueError("etcdserver: request is too large")
        try:
            try:
                return self.from_document(kind, msgspec.json.decode(data))
            except ValueError:
                # The slower reader knows where a value ends, and how a number was written.
                return self.from_document(
                    kind, _parse_first_value(data.decode("utf-8", "replace").strip() or "{}")
                )
        except RecursionError:
            raise ValueError("exceeded max depth") from None

    def from_document(self, kind: Descriptor, document: Any) -> Message:
        """Converts JSON that is already parsed to a message."""
        return get_message_class(kind)(**_read_message(kind, document))

    def encode(self, kind: Descriptor, fields: Fields) -> bytes:
        return msgspec.json.encode(_write_message(kind, fields))

    def encode_chunks(self, kind: Descriptor, fields: Fields, make: ChunkFactory) -> Iterator[Chunk]:
        yield b"{"
        present: list[Any] = [(name, value) for name, value in fields.items() if value or type(value) is dict]
        for at, (name, value) in enumerate(present):
            field = kind.fields_by_name[name]
            write = _get_field_writers(kind)[name]
            yield b'%b"%b":%b' % (b"," * bool(at), name.encode(), b"[" * field.is_repeated)
            if is_nested_response(field, value):
                for index, each in enumerate(value if field.is_repeated else [value]):
                    yield b"," * bool(index)
                    yield from self.encode_chunks(field.message_type, each, make)
            elif field.is_repeated:
                repeated = LazyRepeatedField.from_values(value)
                for index, part in enumerate(repeated.parts):
                    yield b"," * bool(index)
                    yield make(partial(_encode_repeated_part, write, repeated, part))
            else:
                yield msgspec.json.encode(write(value))
            yield b"]" * field.is_repeated
        yield b"}"

    def encode_element(self, kind: Descriptor, name: str, fields: Fields) -> bytes:
        return self.encode(kind.fields_by_name[name].message_type, fields)

    def encode_with_elements(
        self, kind: Descriptor, fields: Fields, name: str, elements: list[Chunk]
    ) -> list[Chunk]:
        head = b'%b,"%b":[' % (self.encode(kind, fields)[:-1], name.encode())
        return [head, *[piece for each in elements for piece in (self.separator, each)][1:], b"]}"]


class JsonStreamSplitter:
    """Divides a stream of bytes into JSON objects, without checking them."""

    _DELIMITER_RE = re.compile(rb'\\.?|["{}]', re.DOTALL)

    def __init__(self) -> None:
        # This is the beginning of the next object.
        self.buffer = bytearray()
        self._scan_offset = self._depth = 0
        self._is_in_string = False

    def feed(self, data: bytes) -> Iterator[bytes]:
        self.buffer += data
        while match := self._DELIMITER_RE.search(self.buffer, self._scan_offset):
            sign = match[0]
            # The character that the backslash escapes hasn't arrived yet.
            if sign == b"\\":
                return
            self._scan_offset = match.end()
            if sign == b'"':
                self._is_in_string = not self._is_in_string
            elif not self._is_in_string:
                self._depth += 1 if sign == b"{" else -1
                if self._depth <= 0:
                    yield bytes(self.buffer[: self._scan_offset])
                    del self.buffer[: self._scan_offset]
                    self._scan_offset = self._depth = 0
        self._scan_offset = len(self.buffer)


# -- writing -----------------------------------------------------------------------------------------------


def _encode_repeated_part(write: Converter, repeated: LazyRepeatedField, part: Any) -> bytes:
    return msgspec.json.encode(write(repeated.convert(part)))[1:-1]


def _write_message(kind: Descriptor, fields: Fields) -> dict[str, Any]:
    writers = _get_field_writers(kind)
    return {name: writers[name](value) for name, value in fields.items() if value or type(value) is dict}


@cache
def _get_field_writers(kind: Descriptor) -> dict[str, Converter]:
    return {field.name: _wrap_if_repeated(field, _make_field_writer(field)) for field in kind.fields}


def _make_field_writer(field: Descriptor) -> Converter:
    match field.type:
        case Field.TYPE_MESSAGE:
            return partial(_write_message, field.message_type)
        case Field.TYPE_BYTES:
            # msgspec writes bytes in base64.
            return bytes
        case Field.TYPE_ENUM:
            names = {each.number: each.name for each in field.enum_type.values}
            return lambda number: names.get(number, number)
        case Field.TYPE_BOOL:
            return bool
        case _:
            return int if field.type == Field.TYPE_UINT32 else str


def _wrap_if_repeated(field: Descriptor, convert: Converter) -> Converter:
    if not field.is_repeated:
        return convert
    return lambda values: [convert(each) for each in _expect_type(list, "[]json.RawMessage", values)]


# -- reading -----------------------------------------------------------------------------------------------


def _parse_first_value(text: str) -> Any:
    try:
        return _raw_decode(text)[0]
    except json.JSONDecodeError as error:
        if error.pos >= len(text) or error.msg.startswith("Unterminated"):
            raise ValueError("unexpected EOF") from None
        at = error.pos
        where = next(
            (go for python, go in _GO_SYNTAX_ERRORS.items() if error.msg.startswith(python)),
            "in string literal",
        )
        for word in ("null", "true", "false") if error.msg == "Expecting value" else ():
            if same := max(size for size in range(len(word)) if text.startswith(word[:size], error.pos)):
                at, where = at + same, f"in literal {word} (expecting {word[same]!r})"
        raise ValueError(
            f"invalid character {text[at]!r} {where}" if at < len(text) else "unexpected EOF"
        ) from None


def _read_message(kind: Descriptor, given: Any) -> Fields:
    if given is None:
        return {}
    readers = _get_field_readers(kind)
    fields = {}
    for name, value in _expect_type(dict, "map[string]json.RawMessage", given).items():
        if value is not None and (reader := readers.get(name)):
            fields[reader[0]] = reader[1](value)
    return fields


@cache
def _get_field_readers(kind: Descriptor) -> dict[str, tuple[str, Converter]]:
    """Returns the readers of a message's fields, by both spellings: ``range_end`` and ``rangeEnd``."""
    return {
        name: (field.name, _wrap_if_repeated(field, _make_field_reader(field)))
        for field in kind.fields
        for name in (field.name, field.json_name)
    }


def _make_field_reader(field: Descriptor) -> Converter:
    match field.type:
        case Field.TYPE_MESSAGE:
            return partial(_read_message, field.message_type)
        case Field.TYPE_BYTES:
            return _read_bytes
        case Field.TYPE_ENUM:
            return partial(_read_enum, field.enum_type)
        case Field.TYPE_BOOL:
            return partial(_expect_type, bool, "bool")
        case Field.TYPE_STRING:
            return partial(_expect_type, str, "string")
        case _:
            return partial(_read_number, _GO_INT_TYPES[field.type])


def _expect_type(kind: type, go_type: str, value: Any) -> Any:
    if type(value) is not kind:
        raise _type_mismatch_error(_JSON_TYPE_NAMES.get(type(value), "number"), go_type)
    return value


def _type_mismatch_error(found: str, go_type: str) -> ValueError:
    return ValueError(f"json: cannot unmarshal {found[:100]} into Go value of type {go_type}")


def _read_number(go_type: str, value: Any) -> int:
    if type(value) is str:
        if not (text := value.strip()):
            raise ValueError("unexpected end of JSON input")
        value = _parse_first_value(text)
        if type(value) is int and text != str(value) and text != "-0":
            raise ValueError(f"invalid character {text[len(str(value))]!r} after top-level value")
        if type(value) is _FloatLiteral and text != value:
            raise ValueError(f"invalid character {text[len(value)]!r} after top-level value")
    if type(value) is _FloatLiteral:
        value = _to_int_if_exact(value)
    if type(value) is not int or value not in _GO_INT_RANGES[go_type]:
        raise _type_mismatch_error(_JSON_TYPE_NAMES.get(type(value), f"number {value}"), go_type)
    return value


def _to_int_if_exact(written: _FloatLiteral) -> int | _FloatLiteral:
    """Returns the exact integer if the number is whole and has at most 20 digits, or else ``written``."""
    with suppress(InvalidOperation):
        number = Decimal(written)
        if not number or (0 <= number.adjusted() < 20 and number == int(number)):
            return int(number) if number else 0
    return written


def _read_enum(kind: Descriptor, value: Any) -> int:
    if type(value) is not str:
        return _read_number("protoreflect.EnumNumber", value)
    if not value.isascii() or value not in list(kind.values_by_name):
        raise ValueError(f"unknown value {json.dumps(json.dumps(value[:100]))} for enum {kind.full_name}")
    return int(kind.values_by_name[value].number)


def _read_bytes(value: Any) -> bytes:
    if type(value) is list:
        return bytes(_read_number("uint8", each) for each in value)
    try:
        return binascii.a2b_base64(_expect_type(str, "[]uint8", value), strict_mode=True)
    except ValueError:
        if type(value) is not str:
            raise
    if "\n" in value or "\r" in value:
        return _read_bytes(value.replace("\n", "").replace("\r", ""))
    usual = value if "+" in value or "/" in value else value.replace("-", "+").replace("_", "/")
    with suppress(ValueError):
        return binascii.a2b_base64(
            usual if "=" in usual else usual + "=" * (-len(usual) % 4), strict_mode=True
        )
    at = len(value) - len(value.lstrip(_BASE64_ALPHABET))
    if at == len(value):
        at -= at % 4
    elif value[at] == "=" and at % 4 >= 2:
        at = min(len(value), at + 4 - at % 4)
    raise ValueError(f"illegal base64 data at input byte {at}")
