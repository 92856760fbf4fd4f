"""Fuzz tests for peer frames, which must decode to valid messages or be rejected with a one-line error."""

import itertools
from collections.abc import Callable
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.consensus.messages import AppendEntries, Envelope
from raftkv.consensus.types import NodeId
from raftkv.transport.hello import find_hello_rejection
from raftkv.transport.wire.codec import decode_envelopes, decode_frame, encode_envelopes
from raftkv.transport.wire.control_frames import decode_hello, encode_hello, encode_status
from raftkv.transport.wire.frames import WireError
from tests.support.fuzz.frames import frames
from tests.support.fuzz.mutations import mutated_bytes
from tests.support.scale import examples
from tests.support.transport.nodes import make_identity


def try_decode(decode: Callable[[bytes], Any], data: bytes) -> Any:
    """Decode ``data``. If it is rejected, assert that the error is one short line, and return None."""
    try:
        return decode(data)
    except WireError as error:
        line = str(error)
    assert "\n" not in line
    assert len(line) < 300
    return None


def assert_valid_envelope(envelope: Envelope) -> None:
    """Assert the message invariants that the consensus core relies on the codec to check."""
    message = envelope.message
    if isinstance(message, AppendEntries) and message.entries:
        assert [entry.index - message.prev_log_index for entry in message.entries] == list(
            range(1, len(message.entries) + 1)
        )
        terms = [message.prev_log_term, *(entry.term for entry in message.entries), envelope.term]
        assert all(before <= after for before, after in itertools.pairwise(terms))


@pytest.mark.deep
@given(mutated_bytes(frames))
@examples(200)
def test_peer_frame_decoders_round_trip_mutated_frame_or_raise_one_line_wire_error(frame: bytes) -> None:
    received = try_decode(decode_envelopes, frame)
    if received is not None:
        assert decode_envelopes(encode_envelopes(received)) == received
        for envelope in received:
            assert_valid_envelope(envelope)
    hello = try_decode(decode_hello, frame)
    if hello is not None:
        assert decode_hello(encode_hello(hello)) == hello
        rejection = find_hello_rejection(hello, make_identity("n1"), (NodeId("n2"),))
        assert rejection is None or len(rejection.encoded_reason) <= 123
    status = try_decode(decode_frame, frame)
    if isinstance(status, dict):
        # NB: not the values: a NaN differs from itself.
        assert list(decode_frame(encode_status(status))) == list(status)


@given(
    st.tuples(
        st.integers(0, 9),
        st.integers(0, 9),
        st.lists(st.tuples(st.integers(0, 12), st.integers(0, 9)), max_size=5),
        st.integers(0, 9),
    )
)
@examples(200)
def test_decoded_append_entries_has_consecutive_indexes_and_ordered_terms(drawn: Any) -> None:
    prev, prev_term, entries, term = drawn
    items = [[index, entry_term, 1, 0, b""] for index, entry_term in entries]
    frame = msgpack.packb([1, [["n1", "n2", term, [4, prev, prev_term, items, 0]]]])
    for envelope in try_decode(decode_envelopes, frame) or ():
        assert_valid_envelope(envelope)
