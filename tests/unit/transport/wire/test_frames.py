"""Tests for frame validation, size limits, and memory use with malicious frames."""

import contextlib
import tracemalloc
from typing import Any

import msgpack
import pytest

from raftkv.consensus.messages import MAX_ARRAY_ITEMS, Propose
from raftkv.transport.wire import codec
from raftkv.transport.wire.codec import decode_frame, encode_envelopes, join_envelopes
from raftkv.transport.wire.control_frames import decode_hello, encode_status
from raftkv.transport.wire.frames import WireError
from tests.support.transport.nodes import make_envelope

ENVELOPE = b"\x94\xa2n1\xa2n2\x07"  # up to its message
MAX_ARRAY_HEADER = b"\xdd\x00\x01\x00\x00"  # begins an array of MAX_ARRAY_ITEMS
HUGE_ARRAY_HEADER = b"\xdd\xff\xff\xff\xff"


def peak_bytes(frame: bytes) -> int:
    tracemalloc.start()
    try:
        for decode in (decode_frame, decode_hello):
            with contextlib.suppress(WireError):
                decode(frame)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("value", [[], {}, 1, [1], [9, []], [True, []], [None, []], [[], []], [1.0, []]])
def test_value_with_wrong_shape_or_type_tag_is_rejected_as_invalid_frame(value: Any) -> None:
    with pytest.raises(WireError, match="invalid frame"):
        decode_frame(msgpack.packb(value))


@pytest.mark.parametrize(
    "value",
    [
        [1, [["n1", "n2", 7, [13]]] * (MAX_ARRAY_ITEMS + 1)],
        [1, [["n1", "n2", 7, [11, [b""] * (MAX_ARRAY_ITEMS + 1)]]]],
        [1, [["n1", "n2", 7, [4, 0, 0, [[1, 1, 0, 0, b""]] * (MAX_ARRAY_ITEMS + 1), 0]]]],
    ],
    ids=["envelopes", "batches", "entries"],
)
def test_frame_with_array_over_item_limit_is_rejected(value: Any) -> None:
    with pytest.raises(WireError, match="length <= 65536"):
        decode_frame(msgpack.packb(value))


@pytest.mark.parametrize("value", [msgpack.ExtType(5, b"x"), msgpack.Timestamp(0), {1: 2}])
def test_status_with_non_json_msgpack_value_is_rejected(value: Any) -> None:
    with pytest.raises(WireError, match="a status has a"):
        decode_frame(msgpack.packb([2, {"key": value}]))


def test_oversized_frame_fails_to_encode_and_decode(monkeypatch: pytest.MonkeyPatch) -> None:
    frame = encode_envelopes([make_envelope("n1", "n2", message=Propose((b"x" * 100,)))])
    monkeypatch.setattr(codec, "MAX_FRAME_BYTES", 100)
    with pytest.raises(WireError, match="exceeds the limit of 100"):
        decode_frame(frame)
    with pytest.raises(WireError, match="exceeds the limit of 100"):
        encode_envelopes([make_envelope("n1", "n2")] * 10)


def test_joining_too_many_envelopes_raises_wire_error() -> None:
    with pytest.raises(WireError, match="65537 envelopes"):
        join_envelopes([ENVELOPE + b"\x91\x0d"] * (MAX_ARRAY_ITEMS + 1))


def test_frame_with_trailing_bytes_is_rejected() -> None:
    with pytest.raises(WireError, match="trailing"):
        decode_frame(encode_status({}) + b"\x00")


def test_deeply_nested_status_or_hello_is_rejected() -> None:
    with pytest.raises(WireError):
        decode_frame(b"\x92\x02\x81\xa1a" + b"\x91" * 1_000_000)
    with pytest.raises(WireError):
        decode_hello(b"\x92\x00\x81\xa1a" + b"\x91" * 60_000)


FORGED_LENGTH_FRAMES = {
    "envelopes": b"\x92\x01" + HUGE_ARRAY_HEADER,
    "batches": b"\x92\x01" + MAX_ARRAY_HEADER + ENVELOPE + b"\x92\x0b" + HUGE_ARRAY_HEADER,
    "a batch": b"\x92\x01"
    + MAX_ARRAY_HEADER
    + ENVELOPE
    + b"\x92\x0b"
    + MAX_ARRAY_HEADER
    + b"\xc6\x7f\xff\xff\xff",
    "arrays in a status": b"\x92\x02\x81\xa1a" + HUGE_ARRAY_HEADER * 500,
    "maps in a status": b"\x92\x02" + b"\xdf\xff\xff\xff\xff\xa1a" * 500,
    "runs of a hello": b"\x92\x00\x81\xa4runs" + HUGE_ARRAY_HEADER,
    "an unknown key": b"\x92\x00\x81\xa1a" + HUGE_ARRAY_HEADER * 500,
}


@pytest.mark.parametrize("name", FORGED_LENGTH_FRAMES)
def test_forged_length_headers_do_not_cause_large_allocations(name: str) -> None:
    assert peak_bytes(FORGED_LENGTH_FRAMES[name]) < 2 << 20


# Values that are small on the wire but large in memory: (frame prefix, repeated part).
AMPLIFYING_FRAMES = {
    "short batches": (
        b"\x92\x01\x94",
        ENVELOPE + b"\x92\x0b" + MAX_ARRAY_HEADER + b"\xc4\x02ab" * MAX_ARRAY_ITEMS,
    ),
    "empty entries": (
        b"\x92\x01\x94",
        ENVELOPE
        + b"\x95\x04\x00\x00"
        + MAX_ARRAY_HEADER
        + b"\x95\x01\x01\x00\x00\xc4\x00" * MAX_ARRAY_ITEMS
        + b"\x00",
    ),
    "empty arrays": (b"\x92\x02\x81\xa1a\x94", MAX_ARRAY_HEADER + b"\x90" * MAX_ARRAY_ITEMS),
    "empty maps": (b"\x92\x02\x81\xa1a\x94", MAX_ARRAY_HEADER + b"\x80" * MAX_ARRAY_ITEMS),
}


@pytest.mark.deep
@pytest.mark.parametrize("name", AMPLIFYING_FRAMES)
def test_decoding_memory_stays_below_24_times_frame_size(name: str) -> None:
    """Decoded without a type, empty arrays would take 64 times the frame."""
    start, part = AMPLIFYING_FRAMES[name]
    frame = start + part * 4
    assert peak_bytes(frame) < 24 * len(frame)
