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
    Descriptor,
    Fields,
    MakePiece,
    Message,
    Piece,
    Repeated,
    class_of,
    is_nested,
)

Convert = Callable[[Any], Any]

# A request may have at most this many values: reading more would delay other clients.
_MAX_VALUES = 50_000
_BOUNDS = {
    "int64": range(-(1 << 63), 1 << 63),
    "uint64": range(1 << 64),
    "protoreflect.EnumNumber": range(-(1 << 31), 1 << 31),
    "uint32": range(1 << 32),
    "uint8": range(256),
}
_NUMBERS = {Field.TYPE_INT64: "int64", Field.TYPE_UINT64: "uint64", Field.TYPE_UINT32: "uint32"}
_KINDS = {str: "string", bool: "bool", list: "array", dict: "object"}
_BASE64 = string.ascii_letters + string.digits + "+/"

# These are Go's error texts, keyed by the beginning of Python's message.
_EXPECTED = {
    "Expecting value": "looking for beginning of value",
    "Expecting property": "looking for beginning of object key string",
    "Expecting ':'": "after object key",
    "Expecting ','": "after object key:value pair",
}


class _Fraction(str):
    """A number with a point or an exponent, as it was written."""


_read = json.JSONDecoder(parse_float=_Fraction).raw_decode


class Json:
    """The ``messages.Format`` of the gateway."""

    separator = b","

    def decode(self, kind: Descriptor, data: bytes) -> Message:
        """Decodes a message. Text after the first value is ignored, and empty text is an empty message."""
        if len(data) > _MAX_VALUES and len(data) - len(data.translate(None, b",[{")) > _MAX_VALUES:
            raise ValueError("etcdserver: request is too large")
        try:
            try:
                return self.read(kind, msgspec.json.decode(data))
            except ValueError:
                # The slower reader knows where a value ends, and how a number was written.
                return self.read(kind, _first_value(data.decode("utf-8", "replace").strip() or "{}"))
        except RecursionError:
            raise ValueError("exceeded max depth") from None

    def read(self, kind: Descriptor, document: Any) -> Message:
        """Converts JSON that is already parsed to a message."""
        return class_of(kind)(**_read_message(kind, document))

    def encode(self, kind: Descriptor, fields: Fields) -> bytes:
        return msgspec.json.encode(_write_message(kind, fields))

    def pieces(self, kind: Descriptor, fields: Fields, make: MakePiece) -> Iterator[Piece]:
        yield b"{"
        present: list[Any] = [(name, value) for name, value in fields.items() if value or type(value) is dict]
        for at, (name, value) in enumerate(present):
            field = kind.fields_by_name[name]
            write = _writers(kind)[name]
            yield b'%b"%b":%b' % (b"," * bool(at), name.encode(), b"[" * field.is_repeated)
            if is_nested(field, value):
                for index, each in enumerate(value if field.is_repeated else [value]):
                    yield b"," * bool(index)
                    yield from self.pieces(field.message_type, each, make)
            elif field.is_repeated:
                repeated = Repeated.of(value)
                for index, part in enumerate(repeated.parts):
                    yield b"," * bool(index)
                    yield make(partial(_encode_part, write, repeated, part))
            else:
                yield msgspec.json.encode(write(value))
            yield b"]" * field.is_repeated
        yield b"}"

    def element(self, kind: Descriptor, name: str, fields: Fields) -> bytes:
        return self.encode(kind.fields_by_name[name].message_type, fields)

    def with_elements(
        self, kind: Descriptor, fields: Fields, name: str, elements: list[Piece]
    ) -> list[Piece]:
        head = b'%b,"%b":[' % (self.encode(kind, fields)[:-1], name.encode())
        return [head, *[piece for each in elements for piece in (self.separator, each)][1:], b"]}"]


class Splitter:
    """Divides a stream of bytes into JSON objects, without checking them."""

    _SIGNS = re.compile(rb'\\.?|["{}]', re.DOTALL)

    def __init__(self) -> None:
        # This is the beginning of the next object.
        self.rest = bytearray()
        self._at = self._depth = 0
        self._is_in_string = False

    def feed(self, data: bytes) -> Iterator[bytes]:
        self.rest += data
        while match := self._SIGNS.search(self.rest, self._at):
            sign = match[0]
            # The character that the backslash escapes hasn't arrived yet.
            if sign == b"\\":
                return
            self._at = match.end()
            if sign == b'"':
                self._is_in_string = not self._is_in_string
            elif not self._is_in_string:
                self._depth += 1 if sign == b"{" else -1
                if self._depth <= 0:
                    yield bytes(self.rest[: self._at])
                    del self.rest[: self._at]
                    self._at = self._depth = 0
        self._at = len(self.rest)


# -- writing -----------------------------------------------------------------------------------------------


def _encode_part(write: Convert, repeated: Repeated, part: Any) -> bytes:
    return msgspec.json.encode(write(repeated.convert(part)))[1:-1]


def _write_message(kind: Descriptor, fields: Fields) -> dict[str, Any]:
    writers = _writers(kind)
    return {name: writers[name](value) for name, value in fields.items() if value or type(value) is dict}


@cache
def _writers(kind: Descriptor) -> dict[str, Convert]:
    return {field.name: _for_all(field, _writer(field)) for field in kind.fields}


def _writer(field: Descriptor) -> Convert:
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


def _for_all(field: Descriptor, convert: Convert) -> Convert:
    if not field.is_repeated:
        return convert
    return lambda values: [convert(each) for each in _expect(list, "[]json.RawMessage", values)]


# -- reading -----------------------------------------------------------------------------------------------


def _first_value(text: str) -> Any:
    try:
        return _read(text)[0]
    except json.JSONDecodeError as error:
        if error.pos >= len(text) or error.msg.startswith("Unterminated"):
            raise ValueError("unexpected EOF") from None
        at = error.pos
        where = next(
            (go for python, go in _EXPECTED.items() if error.msg.startswith(python)), "in string literal"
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
    readers = _readers(kind)
    fields = {}
    for name, value in _expect(dict, "map[string]json.RawMessage", given).items():
        if value is not None and (reader := readers.get(name)):
            fields[reader[0]] = reader[1](value)
    return fields


@cache
def _readers(kind: Descriptor) -> dict[str, tuple[str, Convert]]:
    """Returns the readers of a message's fields, by both spellings: ``range_end`` and ``rangeEnd``."""
    return {
        name: (field.name, _for_all(field, _reader(field)))
        for field in kind.fields
        for name in (field.name, field.json_name)
    }


def _reader(field: Descriptor) -> Convert:
    match field.type:
        case Field.TYPE_MESSAGE:
            return partial(_read_message, field.message_type)
        case Field.TYPE_BYTES:
            return _read_bytes
        case Field.TYPE_ENUM:
            return partial(_read_enum, field.enum_type)
        case Field.TYPE_BOOL:
            return partial(_expect, bool, "bool")
        case Field.TYPE_STRING:
            return partial(_expect, str, "string")
        case _:
            return partial(_read_number, _NUMBERS[field.type])


def _expect(kind: type, go_type: str, value: Any) -> Any:
    if type(value) is not kind:
        raise _mismatch(_KINDS.get(type(value), "number"), go_type)
    return value


def _mismatch(found: str, go_type: str) -> ValueError:
    return ValueError(f"json: cannot unmarshal {found[:100]} into Go value of type {go_type}")


def _read_number(go_type: str, value: Any) -> int:
    if type(value) is str:
        if not (text := value.strip()):
            raise ValueError("unexpected end of JSON input")
        value = _first_value(text)
        if type(value) is int and text != str(value) and text != "-0":
            raise ValueError(f"invalid character {text[len(str(value))]!r} after top-level value")
        if type(value) is _Fraction and text != value:
            raise ValueError(f"invalid character {text[len(value)]!r} after top-level value")
    if type(value) is _Fraction:
        value = _whole(value)
    if type(value) is not int or value not in _BOUNDS[go_type]:
        raise _mismatch(_KINDS.get(type(value), f"number {value}"), go_type)
    return value


def _whole(written: _Fraction) -> int | _Fraction:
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
        return binascii.a2b_base64(_expect(str, "[]uint8", value), strict_mode=True)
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
    at = len(value) - len(value.lstrip(_BASE64))
    if at == len(value):
        at -= at % 4
    elif value[at] == "=" and at % 4 >= 2:
        at = min(len(value), at + 4 - at % 4)
    raise ValueError(f"illegal base64 data at input byte {at}")
