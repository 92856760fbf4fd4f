"""etcd's protobuf messages, the ``MessageCodec`` interface, and its protobuf implementation.

The message types are loaded from the compiled descriptors in ``proto/``. Decoded messages are protobuf
objects (``Message``). Messages to be encoded are plain dicts (``Fields``), which is faster.

A large message is encoded in chunks. For example, a response with 1,000 small keys is split into five batches
of 200 keys, and each batch is encoded as one chunk of bytes.

The descriptors are committed, so that a build needs no protobuf compiler. After you change a definition, run
``pytest tests/system/etcd/test_descriptors.py --rewrite``.
"""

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
    value_offset_from_length_and_flags,
)

# The protobuf classes are created at runtime, so they have no static types.
Message = Any
Descriptor = Any
Fields = dict[str, Any]
"""The fields of a message, ordered by field number. Fields that are None are omitted."""

# A batch of a repeated field ends at either of these limits.
_MAX_BATCH_ELEMENTS = 200
_MAX_BATCH_BYTES = 256 << 10

# Protobuf's wire type for nested messages. It occupies the low 3 bits of a field's tag.
_WIRE_TYPE_LENGTH_DELIMITED = 2

# NB: not the default pool, because a program that embeds a node may also use an etcd client library, which
# registers the same message names.
DESCRIPTOR_POOL = descriptor_pool.DescriptorPool()
DESCRIPTORS_PATH = Path(__file__).with_name("proto") / "descriptors.binpb"
for _file in descriptor_pb2.FileDescriptorSet.FromString(DESCRIPTORS_PATH.read_bytes()).file:
    DESCRIPTOR_POOL.Add(_file)

get_message_class = cache(message_factory.GetMessageClass)


def get_message_class_by_name(name: str) -> Any:
    """Return the class for a full message name, such as ``mvccpb.KeyValue``."""
    return get_message_class(DESCRIPTOR_POOL.FindMessageTypeByName(name))


def make_key_value(key: bytes, item: Item) -> Fields:
    """Return the fields of a ``KeyValue``, given a key in its stored form."""
    value, create_revision, mod_revision, version, _content_type, lease_id = item
    return {
        # A stored key is escaped only if its first byte is 0. Skipping the call otherwise is faster.
        "key": key if key[0] else to_client_key(key),
        "create_revision": create_revision,
        "mod_revision": mod_revision,
        "version": version,
        "value": value,
        "lease": lease_id,
    }


def rows_to_key_values(keys: Sequence[bytes], rows: Sequence[bytes], *, keys_only: bool) -> list[Fields]:
    """Like ``make_key_value``, but for many keys, whose values and metadata are still packed in rows.

    Rows are unpacked directly, because creating an ``Item`` takes as long as encoding it.
    """
    headers = map(unpack_header, rows)
    return [
        {
            "key": key if key[0] else to_client_key(key),
            "create_revision": created,
            "mod_revision": modified,
            "version": version,
            # The value follows the optional metadata, whose size is encoded in the header's last field.
            "value": None if keys_only else row[value_offset_from_length_and_flags(length_and_flags) :],
            "lease": unpack_lease_id(row) or None,
        }
        for key, row, (created, modified, version, length_and_flags) in zip(keys, rows, headers, strict=True)
    ]


@dataclass(frozen=True, slots=True)
class DeferredChunk:
    """A chunk of a large message whose bytes were discarded to save memory. It is re-encoded when sent."""

    size_bytes: int
    encode: Callable[[], bytes]

    def __len__(self) -> int:
        return self.size_bytes

    def __bytes__(self) -> bytes:
        return self.encode()


Chunk = bytes | DeferredChunk
_ChunkEncoder = Callable[[], bytes]
ChunkFactory = Callable[[_ChunkEncoder], Chunk]
"""Calls a chunk's encoding function, and returns either the bytes or a ``DeferredChunk``."""


@dataclass(frozen=True, slots=True)
class LazyRepeatedField:
    """A large repeated field that is converted and encoded in batches.

    ``to_elements`` turns the raw data of one batch into a non-empty list of elements.
    """

    batches: Iterable[Any]
    to_elements: Callable[[Any], list[Any]] = list

    @staticmethod
    def from_values(value: LazyRepeatedField | Iterable[Any] | None) -> LazyRepeatedField:
        """Split plain values into batches. None means no values, and a lazy field is returned unchanged."""
        if isinstance(value, LazyRepeatedField):
            return value
        return LazyRepeatedField(split_into_batches(value or (), _element_size_bytes))


class MessageCodec(Protocol):
    """A wire encoding for etcd's messages: protobuf or JSON."""

    # The delimiter between the elements of a repeated field.
    separator: bytes

    def decode(self, descriptor: Descriptor, data: bytes) -> Message:
        """Decode a message. Raises ValueError if ``data`` is invalid."""
        ...

    def encode(self, descriptor: Descriptor, fields: Fields) -> bytes: ...

    def encode_chunks(
        self, descriptor: Descriptor, fields: Fields, make_chunk: ChunkFactory
    ) -> Iterator[Chunk]:
        """Encode a large message in chunks, so that the caller can yield to the event loop between them.

        Each chunk takes about a millisecond, and may be empty. Repeated fields may be given as
        ``LazyRepeatedField``.
        """
        ...

    def encode_element(self, descriptor: Descriptor, field_name: str, fields: Fields) -> bytes:
        """Encode one element of the repeated field ``field_name``.

        The result can be reused in many messages through ``encode_with_elements``.
        """
        ...

    def encode_with_elements(
        self, descriptor: Descriptor, fields: Fields, field_name: str, elements: list[Chunk]
    ) -> list[Chunk]:
        """Encode ``fields``, followed by the pre-encoded ``elements`` of a repeated field.

        Neither ``fields`` nor ``elements`` may be empty.
        """
        ...


class ProtobufCodec:
    """The ``MessageCodec`` for gRPC."""

    separator = b""

    def __init__(self) -> None:
        # The last response header, and its encoding as the first field of a message.
        self._header_cache: tuple[Fields | None, bytes] = None, b""

    def decode(self, descriptor: Descriptor, data: bytes) -> Message:
        try:
            return get_message_class(descriptor).FromString(data)
        except DecodeError as error:
            raise ValueError(f"grpc: error unmarshalling request: {error}") from None

    def encode(self, descriptor: Descriptor, fields: Fields) -> bytes:
        """Encode a message. The last header is cached, because responses at one revision share it."""
        message_class = get_message_class(descriptor)
        header = fields.get("header")
        if header is None:
            encoded: bytes = message_class(**fields).SerializeToString()
            return encoded
        cached_header, encoded_header = self._header_cache
        if header != cached_header:
            encoded_header = message_class(header=header).SerializeToString()
            self._header_cache = header.copy(), encoded_header
        other_fields = fields.copy()
        del other_fields["header"]
        encoded_fields: bytes = message_class(**other_fields).SerializeToString() if other_fields else b""
        return encoded_header + encoded_fields

    def encode_chunks(
        self, descriptor: Descriptor, fields: Fields, make_chunk: ChunkFactory
    ) -> Iterator[Chunk]:
        """Encode each field as a separate message. Protobuf merges concatenated messages into one."""
        for name, value in fields.items():
            field = descriptor.fields_by_name[name]
            if is_nested_response(field, value):
                responses = value if field.is_repeated else [value]
                for response in responses:
                    yield from self._encode_nested_response(field, response, make_chunk)
            elif field.is_repeated:
                repeated = LazyRepeatedField.from_values(value)
                for batch in repeated.batches:
                    yield make_chunk(partial(self._encode_element_batch, descriptor, name, repeated, batch))
            else:
                yield self.encode(descriptor, {name: value})

    def _encode_nested_response(
        self, field: Descriptor, response: Fields, make_chunk: ChunkFactory
    ) -> Iterator[Chunk]:
        # A nested message is prefixed with its length, so its chunks must be collected first. Meanwhile,
        # empty chunks let the caller yield to the event loop.
        nested_chunks = []
        for chunk in self.encode_chunks(field.message_type, response, make_chunk):
            # NB: drop empty chunks, or their number would double with each nesting level.
            if chunk:
                nested_chunks.append(chunk)
            yield b""
        tag = (field.number << 3) | _WIRE_TYPE_LENGTH_DELIMITED
        yield _encode_varint(tag) + _encode_varint(sum(map(len, nested_chunks)))
        yield from nested_chunks

    def _encode_element_batch(
        self, descriptor: Descriptor, field_name: str, repeated: LazyRepeatedField, batch: Any
    ) -> bytes:
        return self.encode(descriptor, {field_name: repeated.to_elements(batch)})

    def encode_element(self, descriptor: Descriptor, field_name: str, fields: Fields) -> bytes:
        return self.encode(descriptor, {field_name: [fields]})

    def encode_with_elements(
        self, descriptor: Descriptor, fields: Fields, field_name: str, elements: list[Chunk]
    ) -> list[Chunk]:
        return [self.encode(descriptor, fields), *elements]


def is_nested_response(field: Descriptor, value: Any) -> bool:
    """Return whether a field holds the responses within a transaction, each of which may be large."""
    # These are ``TxnResponse.responses``, and the fields of ``ResponseOp``, such as ``response_range``.
    return bool(value) and field.name.startswith("response")


def split_into_batches(values: Iterable[Any], size_of: Callable[[Any], int]) -> Iterator[list[Any]]:
    """Split a repeated field into batches that are small enough to encode quickly."""
    batch: list[Any] = []
    size_bytes = 0
    for value in values:
        batch.append(value)
        size_bytes += size_of(value)
        if len(batch) == _MAX_BATCH_ELEMENTS or size_bytes >= _MAX_BATCH_BYTES:
            yield batch
            batch = []
            size_bytes = 0
    if batch:
        yield batch


def _element_size_bytes(element: Any) -> int:
    """Return the size of a key, or the combined key and value size of a ``KeyValue``."""
    if type(element) is not dict:
        return len(element or b"")
    return len(element.get("key", b"")) + len(element.get("value", b""))


def _encode_varint(number: int) -> bytes:
    """Encode 7 bits per byte, lowest first. A byte's top bit means that more follow: 300 is ``AC 02``."""
    if number < 0x80:
        return bytes([number])
    return bytes([(number & 0x7F) | 0x80]) + _encode_varint(number >> 7)
