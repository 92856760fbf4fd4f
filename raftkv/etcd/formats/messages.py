"""The messages in ``proto/``, read from their compiled descriptors (decision 47).

A message that is read is a protobuf object. A message that is written is a dict of its fields, which is
faster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, Protocol

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

from raftkv.state_machine.store.row import (
    Item,
    to_client_key,
    unpack_header,
    unpack_lease_id,
    value_offset_from_header,
)

Message = Any
Descriptor = Any
Fields = dict[str, Any]
"""The fields of a message, in the order of their numbers. A field that is None is left out."""

_SLICE_ITEMS = 200
_SLICE_BYTES = 256 << 10

# NB: not the default pool. A program with an embedded node may use a client of etcd, with the same names.
POOL = descriptor_pool.DescriptorPool()
DESCRIPTORS_PATH = Path(__file__).with_name("proto") / "descriptors.binpb"
for _file in descriptor_pb2.FileDescriptorSet.FromString(DESCRIPTORS_PATH.read_bytes()).file:
    POOL.Add(_file)

get_message_class = cache(message_factory.GetMessageClass)


def find_message_class(name: str) -> Any:
    """The class of a message, such as ``mvccpb.KeyValue``."""
    return get_message_class(POOL.FindMessageTypeByName(name))


def make_key_value(key: bytes, item: Item) -> Fields:
    """Returns the fields of a ``KeyValue``. ``key`` is in its stored form."""
    value, created, modified, version, _, lease = item
    return {
        "key": key if key[0] else to_client_key(key),
        "create_revision": created,
        "mod_revision": modified,
        "version": version,
        "value": value,
        "lease": lease,
    }


def make_key_values(keys: Sequence[bytes], rows: Sequence[bytes], *, keys_only: bool) -> list[Fields]:
    """Returns ``make_key_value`` for many rows, without making an ``Item``, which takes as long as encoding."""
    return [
        {
            "key": key if key[0] else to_client_key(key),
            "create_revision": created,
            "mod_revision": modified,
            "version": version,
            "value": None if keys_only else row[value_offset_from_header(size) :],
            "lease": unpack_lease_id(row) or None,
        }
        for key, row, (created, modified, version, size) in zip(
            keys, rows, map(unpack_header, rows), strict=True
        )
    ]


@dataclass(frozen=True, slots=True)
class DeferredChunk:
    """A piece of a large message that was only measured. It is encoded again when it is sent."""

    size_bytes: int
    encode: Callable[[], bytes]

    def __len__(self) -> int:
        return self.size_bytes

    def __bytes__(self) -> bytes:
        return self.encode()


Chunk = bytes | DeferredChunk
ChunkFactory = Callable[[Callable[[], bytes]], Chunk]
"""Calls the function that encodes a piece, and decides whether to keep the bytes."""


@dataclass(frozen=True, slots=True)
class LazyRepeatedField:
    """A large repeated field. ``convert`` returns the elements of one of its ``parts``, at least one."""

    parts: Iterable[Any]
    convert: Callable[[Any], list[Any]] = list

    @staticmethod
    def from_values(value: LazyRepeatedField | Iterable[Any] | None) -> LazyRepeatedField:
        return (
            value
            if isinstance(value, LazyRepeatedField)
            else LazyRepeatedField(split_into_batches(value or (), _element_size_bytes))
        )


class MessageCodec(Protocol):
    """An encoding of messages."""

    # This goes between the elements of a repeated field.
    separator: bytes

    def decode(self, kind: Descriptor, data: bytes) -> Message:
        """Decodes a message. Raises ValueError."""
        ...

    def encode(self, kind: Descriptor, fields: Fields) -> bytes: ...

    def encode_chunks(self, kind: Descriptor, fields: Fields, make: ChunkFactory) -> Iterator[Chunk]:
        """Encodes a large message in pieces. Each takes about a millisecond, and may be empty.

        A repeated field may be ``LazyRepeatedField``.
        """
        ...

    def encode_element(self, kind: Descriptor, name: str, fields: Fields) -> bytes:
        """One element of the repeated field ``name``. Many messages can share it: see ``encode_with_elements``."""
        ...

    def encode_with_elements(
        self, kind: Descriptor, fields: Fields, name: str, elements: list[Chunk]
    ) -> list[Chunk]:
        """The pieces of a message with ``fields``, followed by the field ``name``. Neither may be empty."""
        ...


class ProtobufCodec:
    """The ``MessageCodec`` of gRPC."""

    separator = b""

    def __init__(self) -> None:
        # This is the header of the last response, and its encoding as the first field of a message.
        self._last_header: tuple[Fields | None, bytes] = None, b""

    def decode(self, kind: Descriptor, data: bytes) -> Message:
        try:
            return get_message_class(kind).FromString(data)
        except DecodeError as error:
            raise ValueError(f"grpc: error unmarshalling request: {error}") from None

    def encode(self, kind: Descriptor, fields: Fields) -> bytes:
        """Encodes a message. All responses at one revision have the same header, which is encoded once."""
        message_of = get_message_class(kind)
        header = fields.get("header")
        if header is None:
            encoded: bytes = message_of(**fields).SerializeToString()
            return encoded
        last, encoded = self._last_header
        if header != last:
            encoded = message_of(header=header).SerializeToString()
            self._last_header = header.copy(), encoded
        others = fields.copy()
        del others["header"]
        if others:
            encoded += message_of(**others).SerializeToString()
        return encoded

    def encode_chunks(self, kind: Descriptor, fields: Fields, make: ChunkFactory) -> Iterator[Chunk]:
        """Encodes each field as a message of its own: concatenated, they are one message with all fields."""
        for name, value in fields.items():
            field = kind.fields_by_name[name]
            if not is_nested_response(field, value):
                if field.is_repeated:
                    repeated = LazyRepeatedField.from_values(value)
                    for part in repeated.parts:
                        yield make(partial(self._encode_repeated_part, kind, name, repeated, part))
                else:
                    yield self.encode(kind, {name: value})
                continue
            for each in value if field.is_repeated else [value]:
                inner = []
                for piece in self.encode_chunks(field.message_type, each, make):
                    # NB: keep no empty pieces. Their number would double with each level.
                    if piece:
                        inner.append(piece)
                    yield b""
                yield _encode_varint(field.number << 3 | 2) + _encode_varint(sum(map(len, inner)))
                yield from inner

    def _encode_repeated_part(
        self, kind: Descriptor, name: str, repeated: LazyRepeatedField, part: Any
    ) -> bytes:
        return self.encode(kind, {name: repeated.convert(part)})

    def encode_element(self, kind: Descriptor, name: str, fields: Fields) -> bytes:
        return self.encode(kind, {name: [fields]})

    def encode_with_elements(
        self, kind: Descriptor, fields: Fields, name: str, elements: list[Chunk]
    ) -> list[Chunk]:
        return [self.encode(kind, fields), *elements]


def is_nested_response(field: Descriptor, value: Any) -> bool:
    """Whether a field has responses within a transaction, each of which may be large."""
    return bool(value) and field.name.startswith("response")


def split_into_batches(values: Iterable[Any], size_of: Callable[[Any], int]) -> Iterator[list[Any]]:
    """Divides a repeated field into parts that are quickly encoded."""
    part: list[Any] = []
    size_bytes = 0
    for value in values:
        part.append(value)
        size_bytes += size_of(value)
        if len(part) == _SLICE_ITEMS or size_bytes >= _SLICE_BYTES:
            yield part
            part = []
            size_bytes = 0
    if part:
        yield part


def _element_size_bytes(value: Any) -> int:
    """The bytes of a key, or of the key and value in a ``KeyValue``."""
    if type(value) is not dict:
        return len(value or b"")
    return len(value.get("key", b"")) + len(value.get("value", b""))


def _encode_varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + _encode_varint(number >> 7)
