"""The format of a snapshot sent to a follower: the body of one HTTP request, as a stream of checked records.

A record (little-endian) has: length u32, type u8, three zero bytes, a CRC-32C u32 of these 8 bytes and the
payload, continued from the previous record (the first: from 0), and the payload. A stream has one HELLO, one
OFFER, any number of CHUNKs, and one END with the number of chunks (u64). Because the checksums are chained,
missing, repeated and foreign records are detected, too.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from enum import IntEnum

import google_crc32c
from msgspec.msgpack import Decoder

from raftkv.consensus.types import SnapshotMeta, Term, WireStruct
from raftkv.transport.wire.control_frames import MAX_HELLO_BYTES, Hello, decode_hello, encode_hello
from raftkv.transport.wire.frames import WireError, decode, encode

MAX_OFFER_BYTES = 1 << 20
MAX_CHUNK_BYTES = 64 << 20

_HEADER = struct.Struct("<IB3x")
_HEADER_WITH_CRC = struct.Struct("<IB3sI")
_U32 = struct.Struct("<I")
_END_PAYLOAD = struct.Struct("<Q")

_extend_crc = google_crc32c.extend


class _RecordType(IntEnum):
    """The type of a record. The values are sent to peers: never renumber them."""

    HELLO = 1
    OFFER = 2
    CHUNK = 3
    END = 4


_MAX_BYTES = {
    _RecordType.HELLO: MAX_HELLO_BYTES,
    _RecordType.OFFER: MAX_OFFER_BYTES,
    _RecordType.CHUNK: MAX_CHUNK_BYTES,
    _RecordType.END: _END_PAYLOAD.size,
}


class SnapshotOffer(WireStruct, frozen=True):
    """The snapshot that ends at ``meta``, offered by a leader of ``term``."""

    term: Term
    meta: SnapshotMeta
    extra: bytes


_OFFER_DECODER = Decoder(SnapshotOffer)


class SnapshotStreamEncoder:
    """Encodes the records, which must be sent in the same order."""

    def __init__(self) -> None:
        self._crc = 0
        self._chunk_count = 0

    def encode_preamble(self, hello: Hello, offer: SnapshotOffer) -> bytes:
        """Returns the records of the hello and the offer. Raises ``WireError`` if a limit is exceeded."""
        packed = encode(offer, "offer", MAX_OFFER_BYTES)
        return self._encode_record(_RecordType.HELLO, encode_hello(hello)) + self._encode_record(
            _RecordType.OFFER, packed
        )

    def encode_chunks(self, chunks: Iterable[bytes]) -> bytes:
        records = [self._encode_record(_RecordType.CHUNK, chunk) for chunk in chunks]
        self._chunk_count += len(records)
        return b"".join(records)

    def encode_end(self) -> bytes:
        return self._encode_record(_RecordType.END, _END_PAYLOAD.pack(self._chunk_count))

    def _encode_record(self, kind: _RecordType, payload: bytes) -> bytes:
        if len(payload) > _MAX_BYTES[kind]:
            raise WireError(f"a record of {len(payload)} bytes exceeds the limit of {_MAX_BYTES[kind]}")
        head = _HEADER.pack(len(payload), kind)
        self._crc = _extend_crc(_extend_crc(self._crc, head), payload)
        return b"".join((head, _U32.pack(self._crc), payload))


class SnapshotStreamDecoder:
    """Checks and decodes data as it arrives. Buffers at most one incomplete record."""

    def __init__(self) -> None:
        # The stream is done when its END record has arrived.
        self.is_done = False
        self._buffer = bytearray()
        self._crc = 0
        self._chunk_count = 0
        self._record_count = 0  # records

    def feed(self, data: bytes) -> list[Hello | SnapshotOffer | bytes]:
        """Returns the records that ``data`` completes: the hello, the offer, and chunks.

        Raises ``WireError``, after which the decoder can't be used.
        """
        self._buffer += data
        found: list[Hello | SnapshotOffer | bytes] = []
        while (record := self._read_record()) is not None:
            kind, payload = record
            if kind is _RecordType.HELLO:
                found.append(decode_hello(payload))
            elif kind is _RecordType.OFFER:
                found.append(_decode_offer(payload))
            elif kind is _RecordType.CHUNK:
                self._chunk_count += 1
                found.append(payload)
            elif payload != _END_PAYLOAD.pack(self._chunk_count):
                raise WireError(f"{self._chunk_count} chunks arrived, which contradicts the end record")
            else:
                self.is_done = True
        if self.is_done and self._buffer:
            raise WireError("the stream continues after its end")
        return found

    def _read_record(self) -> tuple[_RecordType, bytes] | None:
        """The next record if it is complete. Raises ``WireError`` if it isn't valid here."""
        buffer = self._buffer
        if len(buffer) < _HEADER_WITH_CRC.size or self.is_done:
            return None
        length, number, zeros, checksum = _HEADER_WITH_CRC.unpack_from(buffer)
        kind = self._parse_record_type(number)
        if any(zeros) or length > _MAX_BYTES[kind]:
            raise WireError(f"a record of {length} bytes, or with a reserved byte in use")
        end = _HEADER_WITH_CRC.size + length
        if len(buffer) < end:
            return None
        payload = bytes(buffer[_HEADER_WITH_CRC.size : end])
        self._crc = _extend_crc(_extend_crc(self._crc, bytes(buffer[: _HEADER.size])), payload)
        if self._crc != checksum:
            raise WireError("a record doesn't match its checksum")
        del buffer[:end]
        self._record_count += 1
        return kind, payload

    def _parse_record_type(self, number: int) -> _RecordType:
        allowed = ((_RecordType.HELLO,), (_RecordType.OFFER,), (_RecordType.CHUNK, _RecordType.END))[
            min(self._record_count, 2)
        ]
        for kind in allowed:
            if number == kind:
                return kind
        raise WireError(f"unexpected record of type {number} instead of {int(allowed[0])}")


def _decode_offer(payload: bytes) -> SnapshotOffer:
    offer = decode(_OFFER_DECODER, payload, "offer", MAX_OFFER_BYTES)
    meta = offer.meta
    if not meta.index > 0 or not 0 < meta.term <= offer.term:
        raise WireError(
            f"invalid offer in term {offer.term}: a snapshot that ends at {meta.index}@{meta.term}"
        )
    return offer
