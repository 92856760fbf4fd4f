"""JSON encoding of etcd's messages, compatible with the JSON gateway of etcd 3.5.

Bytes are base64, 64-bit integers are strings, zero values are omitted, and error messages imitate Go's.

The decoder also accepts the notations that etcd 3.6 added: integers written as ``1.0`` or ``1e2``, and
URL-safe or unpadded base64.
"""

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
# Maximum length of the client's input that an error message repeats.
_MAX_QUOTED_CHARS = 100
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

# Go's wording of each syntax error, keyed by the prefix of Python's message.
_GO_SYNTAX_ERRORS = {
    "Expecting value": "looking for beginning of value",
    "Expecting property": "looking for beginning of object key string",
    "Expecting ':'": "after object key",
    "Expecting ','": "after object key:value pair",
}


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
                return self.decode_parsed_json(descriptor, document)
            except ValueError:
                # Fall back to the slower parser, which allows trailing text and preserves float literals.
                text = data.decode("utf-8", "replace").strip() or "{}"
                return self.decode_parsed_json(descriptor, _parse_first_json_value(text))
        except RecursionError:
            raise ValueError("exceeded max depth") from None

    def decode_parsed_json(self, descriptor: Descriptor, document: Any) -> Message:
        """Convert already parsed JSON to a message."""
        return get_message_class(descriptor)(**_json_to_fields(descriptor, document))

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
    return lambda values: [convert(value) for value in _expect_type(list, "[]json.RawMessage", values)]


# -- decoding ----------------------------------------------------------------------------------------------


def _estimate_value_count(data: bytes) -> int:
    """Estimate the number of JSON values by counting commas and opening brackets."""
    return len(data) - len(data.translate(None, b",[{"))


def _parse_first_json_value(text: str) -> Any:
    """Parse the first JSON value in ``text``. A syntax error raises ValueError with Go's message."""
    try:
        return _raw_decode(text)[0]
    except json.JSONDecodeError as error:
        raise ValueError(_translate_syntax_error(text, error)) from None


def _translate_syntax_error(text: str, error: json.JSONDecodeError) -> str:
    """Return Go's message for the same syntax error. It is exact only for common errors."""
    position, explanation = _locate_syntax_error(text, error)
    if position >= len(text) or error.msg.startswith("Unterminated"):
        return "unexpected EOF"
    return f"invalid character {text[position]!r} {explanation}"


def _locate_syntax_error(text: str, error: json.JSONDecodeError) -> tuple[int, str]:
    """Return the position of the character that Go rejects, and Go's description of its context."""
    if error.msg == "Expecting value":
        # For a misspelled literal such as "trux", Python points at the "t", but Go at the "x".
        for word in ("null", "true", "false"):
            matched_length = max(size for size in range(len(word)) if text.startswith(word[:size], error.pos))
            if matched_length:
                return error.pos + matched_length, f"in literal {word} (expecting {word[matched_length]!r})"
    for python_prefix, go_wording in _GO_SYNTAX_ERRORS.items():
        if error.msg.startswith(python_prefix):
            return error.pos, go_wording
    return error.pos, "in string literal"


def _json_to_fields(descriptor: Descriptor, document: Any) -> Fields:
    if document is None:
        return {}
    decoders = _get_field_decoders(descriptor)
    fields = {}
    for name, value in _expect_type(dict, "map[string]json.RawMessage", document).items():
        if value is not None and (decoder := decoders.get(name)):
            field_name, convert = decoder
            fields[field_name] = convert(value)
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
            return partial(_expect_type, bool, "bool")
        case Field.TYPE_STRING:
            return partial(_expect_type, str, "string")
        case _:
            return partial(_decode_integer, _GO_INT_TYPES[field.type])


def _expect_type(expected_type: type, go_type: str, value: Any) -> Any:
    """Return ``value`` if it has ``expected_type``. ``go_type`` names that type in the error message."""
    if type(value) is not expected_type:
        raise _type_mismatch_error(_JSON_TYPE_NAMES.get(type(value), "number"), go_type)
    return value


def _type_mismatch_error(json_type: str, go_type: str) -> ValueError:
    return ValueError(
        f"json: cannot unmarshal {json_type[:_MAX_QUOTED_CHARS]} into Go value of type {go_type}"
    )


def _decode_integer(go_type: str, value: Any) -> int:
    """Decode an integer, given as a JSON number or as a string. It must be in the range of ``go_type``."""
    if type(value) is str:
        if not (text := value.strip()):
            raise ValueError("unexpected end of JSON input")
        value = _parse_first_json_value(text)
        # Reject any text after the number.
        if type(value) is int and text != str(value) and text != "-0":
            raise ValueError(f"invalid character {text[len(str(value))]!r} after top-level value")
        if type(value) is _FloatLiteralText and text != value:
            raise ValueError(f"invalid character {text[len(value)]!r} after top-level value")
    if type(value) is _FloatLiteralText:
        value = _to_int_if_exact(value)
    if type(value) is not int or value not in _GO_INT_RANGES[go_type]:
        raise _type_mismatch_error(_JSON_TYPE_NAMES.get(type(value), f"number {value}"), go_type)
    return value


def _to_int_if_exact(literal: _FloatLiteralText) -> int | _FloatLiteralText:
    """Return ``literal`` as an int if it is a whole number of at most 20 digits, otherwise unchanged."""
    with suppress(InvalidOperation):
        number = Decimal(literal)
        if number.is_zero():
            return 0
        # ``adjusted`` is the exponent of the leading digit. No 64-bit integer has more than 20 digits.
        if 0 <= number.adjusted() < 20 and number == int(number):
            return int(number)
    return literal


def _decode_enum(descriptor: Descriptor, value: Any) -> int:
    if type(value) is not str:
        return _decode_integer("protoreflect.EnumNumber", value)
    # Search a list of the names, because protobuf's own lookup ignores anything after a NUL.
    if not value.isascii() or value not in list(descriptor.values_by_name):
        # Quoted twice, because Go quotes the raw JSON text, which has its own quotes.
        quoted = json.dumps(json.dumps(value[:_MAX_QUOTED_CHARS]))
        raise ValueError(f"unknown value {quoted} for enum {descriptor.full_name}")
    return int(descriptor.values_by_name[value].number)


def _decode_bytes(value: Any) -> bytes:
    """Decode a bytes field, given as base64 or as a list of byte values."""
    if type(value) is list:
        return bytes(_decode_integer("uint8", byte) for byte in value)
    try:
        return binascii.a2b_base64(_expect_type(str, "[]uint8", value), strict_mode=True)
    except ValueError:
        if type(value) is not str:
            raise
    # The string isn't strict base64. Like Go, ignore line breaks.
    if "\n" in value or "\r" in value:
        return _decode_bytes(value.replace("\n", "").replace("\r", ""))
    with suppress(ValueError):
        return binascii.a2b_base64(_to_standard_base64(value), strict_mode=True)
    position = _find_base64_error_position(value)
    raise ValueError(f"illegal base64 data at input byte {position}")


def _to_standard_base64(text: str) -> str:
    """Translate the URL-safe alphabet, and add missing padding: ``-_8`` becomes ``+/8=``."""
    if "+" not in text and "/" not in text:
        text = text.replace("-", "+").replace("_", "/")
    if "=" not in text:
        text += "=" * (-len(text) % 4)
    return text


def _find_base64_error_position(text: str) -> int:
    """Return the position that Go reports: normally, that of the first character outside the alphabet."""
    position = len(text) - len(text.lstrip(_BASE64_ALPHABET))
    # Base64 consists of groups of four characters.
    index_in_group = position % 4
    group_start = position - index_in_group
    if position == len(text):
        # The last group is incomplete.
        return group_start
    if text[position] == "=" and index_in_group >= 2:
        # Padding is allowed at this position, so report the end of its group.
        return min(len(text), group_start + 4)
    return position
