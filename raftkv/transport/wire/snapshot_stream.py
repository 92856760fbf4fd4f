"""The wire format of a snapshot transfer: a stream of checksummed records in one HTTP request body.

A record consists of these little-endian fields:

- An 8-byte header: the payload length (u32), the record type (u8), and three zero bytes.
- A CRC-32C (u32) of the header and the payload. It continues from the previous record's CRC, or from 0 for
  the first record.
- The payload.

A stream has one HELLO, one OFFER, any number of CHUNKs, and one END with the number of chunks (u64). Because
the checksums are chained, they also detect records that are missing, duplicated or from another stream.
"""

import struct
from collections.abc import Iterable
from enum import IntEnum

from msgspec import Struct
from msgspec.msgpack import Decoder

from raftkv.base.checksums import crc32c
from raftkv.consensus.types import NonNegativeInt, SnapshotMeta, Term, WireStruct
from raftkv.transport.wire.control_frames import MAX_HELLO_BYTES, Hello, decode_hello, encode_hello
from raftkv.transport.wire.frames import WireError, decode, encode

MAX_OFFER_BYTES = 1 << 20
MAX_CHUNK_BYTES = 64 << 20

_HEADER = struct.Struct("<IB3x")
_HEADER_WITH_CRC = struct.Struct("<IB3sI")
_U32 = struct.Struct("<I")
_END_PAYLOAD = struct.Struct("<Q")


class _RecordType(IntEnum):
    """The type of a record. The values are sent to peers: never renumber them."""

    HELLO = 1
    OFFER = 2
    CHUNK = 3
    END = 4


_MAX_PAYLOAD_BYTES = {
    _RecordType.HELLO: MAX_HELLO_BYTES,
    _RecordType.OFFER: MAX_OFFER_BYTES,
    _RecordType.CHUNK: MAX_CHUNK_BYTES,
    _RecordType.END: _END_PAYLOAD.size,
}


class SnapshotOffer(WireStruct, frozen=True):
    """A description of the snapshot that follows, sent by the leader of ``term``."""

    term: Term
    # Identifies the last log entry that the snapshot includes.
    meta: SnapshotMeta
    encoded_membership: bytes


class TransferPosition(Struct, frozen=True):
    """Where the chunks of a stream belong, like the offset of InstallSnapshot (Raft paper, figure 13)."""

    # Identifies the file that is being sent. Two snapshots of the same log position may differ in their
    # chunks, so the offer doesn't suffice.
    transfer_id: str
    # The number of chunks that precede the stream.
    offset: NonNegativeInt


class TransferStatus(Struct, frozen=True):
    """The receiver's view of a transfer. Readers ignore unknown keys."""

    # Where the next stream must start. The offset is 0 if the receiver has nothing of this transfer.
    position: TransferPosition
    # The bytes that have arrived in the current request, or None if there is no request.
    request_bytes: int | None = None
    accepts_zstd: bool = False


_OFFER_DECODER = Decoder(SnapshotOffer)


class SnapshotStreamEncoder:
    """Encodes the records of one stream. They must be sent in the order in which they were encoded."""

    def __init__(self) -> None:
        self._crc = 0
        self._chunk_count = 0

    def encode_preamble(self, hello: Hello, offer: SnapshotOffer) -> bytes:
        """Encode the HELLO and OFFER records. Raises ``WireError`` if a limit is exceeded."""
        offer_payload = encode(offer, "offer", MAX_OFFER_BYTES)
        hello_record = self._encode_record(_RecordType.HELLO, encode_hello(hello))
        offer_record = self._encode_record(_RecordType.OFFER, offer_payload)
        return hello_record + offer_record

    def encode_chunks(self, chunks: Iterable[bytes]) -> bytes:
        records = [self._encode_record(_RecordType.CHUNK, chunk) for chunk in chunks]
        self._chunk_count += len(records)
        return b"".join(records)

    def encode_end(self) -> bytes:
        return self._encode_record(_RecordType.END, _END_PAYLOAD.pack(self._chunk_count))

    def _encode_record(self, record_type: _RecordType, payload: bytes) -> bytes:
        if len(payload) > _MAX_PAYLOAD_BYTES[record_type]:
            raise WireError(
                f"a record of {len(payload)} bytes exceeds the limit of {_MAX_PAYLOAD_BYTES[record_type]}"
            )
        header = _HEADER.pack(len(payload), record_type)
        self._crc = crc32c(payload, crc32c(header, self._crc))
        return b"".join((header, _U32.pack(self._crc), payload))


class SnapshotStreamDecoder:
    """Validates and decodes a stream incrementally, buffering at most one incomplete record."""

    def __init__(self) -> None:
        # Whether the END record has arrived.
        self.is_done = False
        self._buffer = bytearray()
        self._crc = 0
        self._chunk_count = 0
        self._record_count = 0

    def feed(self, data: bytes) -> list[Hello | SnapshotOffer | bytes]:
        """Consume ``data``, and return the newly completed items: the hello, the offer, and then chunks.

        Raises ``WireError``, after which the decoder can't be used.
        """
        self._buffer += data
        items: list[Hello | SnapshotOffer | bytes] = []
        while (record := self._read_record()) is not None:
            record_type, payload = record
            if record_type is _RecordType.HELLO:
                items.append(decode_hello(payload))
            elif record_type is _RecordType.OFFER:
                items.append(_decode_offer(payload))
            elif record_type is _RecordType.CHUNK:
                self._chunk_count += 1
                items.append(payload)
            else:  # the END record
                if payload != _END_PAYLOAD.pack(self._chunk_count):
                    raise WireError(f"{self._chunk_count} chunks arrived, which contradicts the end record")
                self.is_done = True
        if self.is_done and self._buffer:
            raise WireError("the stream continues after its end")
        return items

    def _read_record(self) -> tuple[_RecordType, bytes] | None:
        """Consume the next record, and return its type and payload.

        Returns None if the record is incomplete, or the stream has ended. Raises ``WireError`` if the record
        is invalid or out of order.
        """
        buffer = self._buffer
        if len(buffer) < _HEADER_WITH_CRC.size or self.is_done:
            return None
        length, type_code, reserved, checksum = _HEADER_WITH_CRC.unpack_from(buffer)
        record_type = self._parse_record_type(type_code)
        if any(reserved) or length > _MAX_PAYLOAD_BYTES[record_type]:
            raise WireError(f"a record of {length} bytes is too large, or has a nonzero reserved byte")
        end = _HEADER_WITH_CRC.size + length
        if len(buffer) < end:
            return None
        payload = bytes(buffer[_HEADER_WITH_CRC.size : end])
        self._crc = crc32c(payload, crc32c(buffer[: _HEADER.size], self._crc))
        if self._crc != checksum:
            raise WireError("a record doesn't match its checksum")
        del buffer[:end]
        self._record_count += 1
        return record_type, payload

    def _parse_record_type(self, type_code: int) -> _RecordType:
        """Return the record type, or raise ``WireError`` if it isn't allowed at this point in the stream."""
        allowed: tuple[_RecordType, ...]
        if self._record_count == 0:
            allowed = (_RecordType.HELLO,)
        elif self._record_count == 1:
            allowed = (_RecordType.OFFER,)
        else:
            allowed = (_RecordType.CHUNK, _RecordType.END)
        for record_type in allowed:
            if type_code == record_type:
                return record_type
        raise WireError(f"unexpected record of type {type_code} instead of {int(allowed[0])}")


def _decode_offer(payload: bytes) -> SnapshotOffer:
    offer = decode(_OFFER_DECODER, payload, "offer", MAX_OFFER_BYTES)
    meta = offer.meta
    if meta.index <= 0 or not 0 < meta.term <= offer.term:
        raise WireError(
            f"invalid offer in term {offer.term}: a snapshot that ends at {meta.index}@{meta.term}"
        )
    return offer
