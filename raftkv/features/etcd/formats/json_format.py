"""JSON encoding of etcd's messages, compatible with the JSON gateway of etcd 3.5.

Bytes are base64, 64-bit integers are strings, and zero values are omitted.

The decoder also accepts the notations that etcd 3.6 added: integers written as ``1.0`` or ``1e2``, and
URL-safe or unpadded base64.
"""

import binascii
import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from functools import cache, partial
from typing import Any

import msgspec
from google.protobuf.descriptor import FieldDescriptor as Field

from raftkv.base.json_fields import reject_repeated_fields, to_unique_fields
from raftkv.features.etcd.formats.messages import (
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

# Parsing more JSON values than this would delay other clients.
_MAX_VALUES_PER_REQUEST = 50_000
_INTEGER_RANGES = {
    Field.TYPE_INT64: range(-(1 << 63), 1 << 63),
    Field.TYPE_UINT64: range(1 << 64),
    Field.TYPE_UINT32: range(1 << 32),
    Field.TYPE_ENUM: range(-(1 << 31), 1 << 31),
}
_JSON_TYPE_NAMES = {str: "a string", bool: "true or false", list: "an array", dict: "an object"}
_JSON_NUMBER_RE = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")


class _FloatLiteralText(str):
    """The source text of a JSON number with a decimal point or an exponent."""


_raw_decode = json.JSONDecoder(parse_float=_FloatLiteralText, object_pairs_hook=to_unique_fields).raw_decode


class JsonCodec:
    """The ``MessageCodec`` for the JSON gateway. ``messages.py`` documents the interface."""

    separator = b","

    def decode(self, descriptor: Descriptor, data: bytes) -> Message:
        """Decode the first JSON value in ``data``, ignoring the rest. Empty input is an empty message."""
        # Each value takes at least a byte, so short requests needn't be counted.
        if len(data) > _MAX_VALUES_PER_REQUEST and _estimate_value_count(data) > _MAX_VALUES_PER_REQUEST:
            raise ValueError("etcdserver: request is too large")
        try:
            try:
                document = msgspec.json.decode(data)
                reject_repeated_fields(data)
                return _json_to_message(descriptor, document)
            except ValueError:
                # Fall back to the slower parser, which allows trailing text and preserves float literals.
                text = data.decode("utf-8", "replace").strip() or "{}"
                return _json_to_message(descriptor, _raw_decode(text)[0])
        except json.JSONDecodeError as error:
            raise ValueError(f"the request isn't valid JSON: {error}") from None
        except RecursionError:
            raise ValueError("the request is nested too deeply") from None

    def encode(self, descriptor: Descriptor, fields: Fields) -> bytes:
        return msgspec.json.encode(_fields_to_json(descriptor, fields))

    def encode_chunks(
        self, descriptor: Descriptor, fields: Fields, make_chunk: ChunkFactory
    ) -> Iterator[Chunk]:
        """Encode a large message in chunks, so that the caller can yield to the event loop between them."""
        yield b"{"
        # Zero values are omitted, but an empty nested message (a dict) is not.
        present_fields: list[Any] = [
            (name, value) for name, value in fields.items() if value or type(value) is dict
        ]
        for field_index, (name, value) in enumerate(present_fields):
            field = descriptor.fields_by_name[name]
            to_json = _get_field_encoders(descriptor)[name]
            comma = b"," if field_index else b""
            opening_bracket = b"[" if field.is_repeated else b""
            yield b'%b"%b":%b' % (comma, name.encode(), opening_bracket)
            if is_nested_response(field, value):
                # The responses within a transaction may each be large, so they are chunked too.
                for index, response in enumerate(value if field.is_repeated else [value]):
                    yield b"," if index else b""
                    yield from self.encode_chunks(field.message_type, response, make_chunk)
            elif field.is_repeated:
                repeated = LazyRepeatedField.from_values(value)
                for index, batch in enumerate(repeated.batches):
                    yield b"," if index else b""
                    yield make_chunk(partial(_encode_element_batch, to_json, repeated, batch))
            else:
                yield msgspec.json.encode(to_json(value))
            yield b"]" if field.is_repeated else b""
        yield b"}"

    def encode_element(self, descriptor: Descriptor, field_name: str, fields: Fields) -> bytes:
        return self.encode(descriptor.fields_by_name[field_name].message_type, fields)

    def encode_with_elements(
        self, descriptor: Descriptor, fields: Fields, field_name: str, elements: list[Chunk]
    ) -> list[Chunk]:
        """Encode ``fields``, followed by the pre-encoded ``elements`` of a repeated field."""
        # Replace the object's closing brace with the start of the list.
        head = b'%b,"%b":[' % (self.encode(descriptor, fields)[:-1], field_name.encode())
        separated = [chunk for element in elements for chunk in (self.separator, element)]
        return [head, *separated[1:], b"]}"]


class JsonStreamSplitter:
    """Splits a byte stream into top-level JSON objects, without validating them."""

    # Matches a backslash escape, a quote or a brace.
    _DELIMITER_RE = re.compile(rb'\\.?|["{}]', re.DOTALL)

    def __init__(self) -> None:
        # The bytes received so far of the next object.
        self.buffer = bytearray()
        self._scan_offset = self._depth = 0
        self._is_in_string = False

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Add ``data`` to the buffer, and yield each object that it completes."""
        self.buffer += data
        while match := self._DELIMITER_RE.search(self.buffer, self._scan_offset):
            delimiter = match[0]
            # The character that the backslash escapes hasn't arrived yet.
            if delimiter == b"\\":
                return
            self._scan_offset = match.end()
            if delimiter == b'"':
                self._is_in_string = not self._is_in_string
            elif not self._is_in_string:
                self._depth += 1 if delimiter == b"{" else -1
                if self._depth <= 0:
                    yield bytes(self.buffer[: self._scan_offset])
                    del self.buffer[: self._scan_offset]
                    self._scan_offset = self._depth = 0
        self._scan_offset = len(self.buffer)


# -- encoding ----------------------------------------------------------------------------------------------


def _encode_element_batch(to_json: Converter, repeated: LazyRepeatedField, batch: Any) -> bytes:
    """Encode one batch of a repeated field's elements, without the enclosing brackets."""
    return msgspec.json.encode(to_json(repeated.to_elements(batch)))[1:-1]


def _fields_to_json(descriptor: Descriptor, fields: Fields) -> dict[str, Any]:
    """Convert a message to JSON-ready values. Zero values are omitted, except for empty nested messages."""
    encoders = _get_field_encoders(descriptor)
    return {name: encoders[name](value) for name, value in fields.items() if value or type(value) is dict}


@cache
def _get_field_encoders(descriptor: Descriptor) -> dict[str, Converter]:
    return {
        field.name: _wrap_converter_if_repeated(field, _make_field_encoder(field))
        for field in descriptor.fields
    }


def _make_field_encoder(field: Descriptor) -> Converter:
    match field.type:
        case Field.TYPE_MESSAGE:
            return partial(_fields_to_json, field.message_type)
        case Field.TYPE_BYTES:
            # msgspec writes bytes in base64.
            return bytes
        case Field.TYPE_ENUM:
            names = {value.number: value.name for value in field.enum_type.values}
            return lambda number: names.get(number, number)
        case Field.TYPE_BOOL:
            return bool
        case _:
            # Apart from strings, this leaves integers. Those with 64 bits are written as strings.
            return int if field.type == Field.TYPE_UINT32 else str


def _wrap_converter_if_repeated(field: Descriptor, convert: Converter) -> Converter:
    if not field.is_repeated:
        return convert
    return lambda values: [convert(value) for value in _expect_type(list, values)]


# -- decoding ----------------------------------------------------------------------------------------------


def _estimate_value_count(data: bytes) -> int:
    """Estimate the number of JSON values by counting commas and opening brackets."""
    return len(data) - len(data.translate(None, b",[{"))


def _json_to_message(descriptor: Descriptor, document: Any) -> Message:
    return get_message_class(descriptor)(**_json_to_fields(descriptor, document))


def _json_to_fields(descriptor: Descriptor, document: Any) -> Fields:
    if document is None:
        return {}
    decoders = _get_field_decoders(descriptor)
    fields = {}
    for name, value in _expect_type(dict, document).items():
        if value is not None and (decoder := decoders.get(name)):
            field_name, convert = decoder
            try:
                fields[field_name] = convert(value)
            except ValueError as error:
                raise ValueError(f"{name}: {error}") from None
    return fields


@cache
def _get_field_decoders(descriptor: Descriptor) -> dict[str, tuple[str, Converter]]:
    """Map both spellings of each field (``range_end`` and ``rangeEnd``) to its name and its converter."""
    return {
        name: (field.name, _wrap_converter_if_repeated(field, _make_field_decoder(field)))
        for field in descriptor.fields
        for name in (field.name, field.json_name)
    }


def _make_field_decoder(field: Descriptor) -> Converter:
    match field.type:
        case Field.TYPE_MESSAGE:
            return partial(_json_to_fields, field.message_type)
        case Field.TYPE_BYTES:
            return _decode_bytes
        case Field.TYPE_ENUM:
            return partial(_decode_enum, field.enum_type)
        case Field.TYPE_BOOL:
            return partial(_expect_type, bool)
        case Field.TYPE_STRING:
            return partial(_expect_type, str)
        case _:
            return partial(_decode_integer, _INTEGER_RANGES[field.type])


def _expect_type(expected_type: type, value: Any) -> Any:
    if type(value) is not expected_type:
        raise ValueError(f"expected {_JSON_TYPE_NAMES[expected_type]}")
    return value


def _decode_integer(allowed: range, value: Any) -> int:
    """Decode an integer, given as a JSON number or as a string."""
    if isinstance(value, str) and _JSON_NUMBER_RE.fullmatch(literal := value.strip()):
        value = _to_int_if_exact(literal)
    if type(value) is not int or value not in allowed:
        raise ValueError(f"expected an integer from {allowed[0]} to {allowed[-1]}")
    return value


def _to_int_if_exact(literal: str) -> int | None:
    """Return ``literal`` as an int if it is a whole number of at most 20 digits, otherwise None."""
    with suppress(InvalidOperation):
        number = Decimal(literal)
        if number.is_zero():
            return 0
        # ``adjusted`` is the exponent of the leading digit. No 64-bit integer has more than 20 digits.
        if 0 <= number.adjusted() < 20 and number == int(number):
            return int(number)
    return None


def _decode_enum(descriptor: Descriptor, value: Any) -> int:
    if type(value) is not str:
        return _decode_integer(_INTEGER_RANGES[Field.TYPE_ENUM], value)
    # Search a list of the names, because protobuf's own lookup ignores anything after a NUL.
    if value not in (names := list(descriptor.values_by_name)):
        raise ValueError(f"expected one of {', '.join(names)}")
    return int(descriptor.values_by_name[value].number)


def _decode_bytes(value: Any) -> bytes:
    """Decode a bytes field, given as base64 or as a list of byte values."""
    if type(value) is list:
        return bytes(_decode_integer(range(256), byte) for byte in value)
    text = _expect_type(str, value)
    with suppress(ValueError):
        return binascii.a2b_base64(text, strict_mode=True)
    # The string isn't strict base64. Like Go, ignore line breaks.
    text = text.replace("\n", "").replace("\r", "")
    try:
        return binascii.a2b_base64(_to_standard_base64(text), strict_mode=True)
    except ValueError as error:
        raise ValueError(f"expected base64 ({error})") from None


def _to_standard_base64(text: str) -> str:
    """Translate the URL-safe alphabet, and add missing padding: ``-_8`` becomes ``+/8=``."""
    if "+" not in text and "/" not in text:
        text = text.replace("-", "+").replace("_", "/")
    if "=" not in text:
        text += "=" * (-len(text) % 4)
    return text
