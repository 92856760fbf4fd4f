"""Tests for the snapshot stream's encoding and corruption detection."""

import random
from collections.abc import Iterator

import pytest

from raftkv.consensus.types import Index, NodeId, SnapshotMeta, Term
from raftkv.transport.wire import snapshot_stream
from raftkv.transport.wire.control_frames import Hello
from raftkv.transport.wire.frames import WireError
from raftkv.transport.wire.snapshot_stream import SnapshotOffer, SnapshotStreamDecoder, SnapshotStreamEncoder

HELLO = Hello(1, "c1", NodeId("n2"), NodeId("n1"), 4, "http://n2")
OFFER = SnapshotOffer(Term(7), SnapshotMeta(Index(4711), Term(6), 90_000), b"members")
CHUNKS = [b"first", b"", b"x" * 300, b"last"]


def stream(chunks: list[bytes] = CHUNKS) -> list[bytes]:
    """Return the encoded records of a snapshot stream."""
    encoder = SnapshotStreamEncoder()
    return [
        encoder.encode_preamble(HELLO, OFFER),
        *(encoder.encode_chunks([chunk]) for chunk in chunks),
        encoder.encode_end(),
    ]


def decode_stream(data: bytes, size: int = 1 << 30) -> list[object]:
    """Decode a complete stream, ``size`` bytes at a time."""
    decoder = SnapshotStreamDecoder()
    items = [item for at in range(0, len(data), size) for item in decoder.feed(data[at : at + size])]
    if not decoder.is_done:
        raise WireError("not whole")
    return list(items)


@pytest.mark.parametrize("size", [1, 7, 100, 1 << 30])
def test_stream_decodes_to_original_records_regardless_of_fragmentation(size: int) -> None:
    assert decode_stream(b"".join(stream()), size) == [HELLO, OFFER, *CHUNKS]


def test_stream_records_encode_to_golden_bytes() -> None:
    """Changing these bytes requires a new protocol version.

    The running checksum includes the hello, so it changes when the hello gains or loses a field.
    """
    encoder = SnapshotStreamEncoder()
    offer = encoder.encode_preamble(HELLO, OFFER)[-52:]
    assert offer[:12].hex() == "28000000020000000e63c67a"
    assert (
        offer[12:].hex() == "930783a5696e646578cd1267a47465726d06a774696d655f6d73ce00015f90c4076d656d62657273"
    )
    assert encoder.encode_chunks([b"chunk"]).hex() == "050000000300000068fdc4ef6368756e6b"
    assert encoder.encode_end().hex() == "0800000004000000c60892e50100000000000000"


def test_chunks_encode_identically_in_batch_and_individually() -> None:
    encoder = SnapshotStreamEncoder()
    together = encoder.encode_preamble(HELLO, OFFER) + encoder.encode_chunks(CHUNKS) + encoder.encode_end()
    assert together == b"".join(stream())


def test_stream_truncated_at_any_offset_never_decodes_as_complete() -> None:
    data = b"".join(stream())
    for cut in range(len(data)):
        with pytest.raises(WireError):
            decode_stream(data[:cut])


def test_bit_flip_in_any_byte_is_detected() -> None:
    data = b"".join(stream())
    for at in range(len(data)):
        corrupt = bytearray(data)
        corrupt[at] ^= 1 << random.Random(at).randrange(8)
        with pytest.raises(WireError):
            decode_stream(bytes(corrupt))


def misordered_streams() -> Iterator[list[bytes]]:
    """Yield streams with missing, extra or reordered records."""
    records = stream()
    yield records[1:]
    yield [records[0], *records[2:]]
    yield [*records[:2], records[1], *records[2:]]
    yield [records[0], records[2], records[1], *records[3:]]
    yield [*records, records[-1]]
    yield [*records, b"\0"]
    yield [records[0], *records]
    yield [*stream([b"of", b"another"])[:2], *records[2:]]


@pytest.mark.parametrize("records", list(misordered_streams()))
def test_missing_repeated_or_reordered_records_are_rejected(records: list[bytes]) -> None:
    with pytest.raises(WireError):
        decode_stream(b"".join(records))


@pytest.mark.parametrize(
    "offer",
    [
        SnapshotOffer(Term(7), SnapshotMeta(Index(0), Term(6), 0), b""),
        SnapshotOffer(Term(7), SnapshotMeta(Index(1), Term(0), 0), b""),
        SnapshotOffer(Term(7), SnapshotMeta(Index(1), Term(8), 0), b""),
        SnapshotOffer(Term(7), SnapshotMeta(Index(1), Term(1), 0), "text"),  # type: ignore[arg-type]
    ],
)
def test_offer_with_invalid_index_term_or_payload_is_rejected(offer: SnapshotOffer) -> None:
    with pytest.raises(WireError):
        SnapshotStreamDecoder().feed(SnapshotStreamEncoder().encode_preamble(HELLO, offer))


def test_oversized_hello_record_is_rejected_from_its_header() -> None:
    """An unidentified sender must not be able to make the node buffer much data."""
    with pytest.raises(WireError, match="65537 bytes"):
        SnapshotStreamDecoder().feed(((64 << 10) + 1).to_bytes(4, "little") + b"\1" + bytes(7))


def test_end_record_with_wrong_chunk_count_is_rejected() -> None:
    encoder = SnapshotStreamEncoder()
    data = encoder.encode_preamble(HELLO, OFFER) + encoder.encode_chunks(CHUNKS)
    encoder._chunk_count -= 1
    with pytest.raises(WireError, match="4 chunks arrived"):
        SnapshotStreamDecoder().feed(data + encoder.encode_end())


def test_encoding_oversized_chunk_raises_wire_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(snapshot_stream._MAX_PAYLOAD_BYTES, snapshot_stream._RecordType.CHUNK, 10)
    with pytest.raises(WireError, match="11 bytes"):
        SnapshotStreamEncoder().encode_chunks([bytes(11)])
