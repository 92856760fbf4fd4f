"""Strategies for valid frames of the peer protocol."""

from hypothesis import strategies as st

from raftkv.transport.wire.codec import encode_envelopes
from raftkv.transport.wire.control_frames import Hello, encode_hello, encode_status
from raftkv.transport.wire.frames import PROTOCOL_VERSION
from tests.support.transport.wire.strategies import envelopes, json_values, names, numbers

hellos = st.builds(
    Hello,
    st.just(PROTOCOL_VERSION) | numbers,
    st.just("c1") | names,
    st.just("n2") | names,
    st.just("n1") | names,
    numbers,
    st.text(st.characters(min_codepoint=33, max_codepoint=126), max_size=40),
)


statuses = st.dictionaries(st.text(max_size=10), json_values, max_size=6)


frames = (
    st.lists(envelopes, min_size=1, max_size=4).map(encode_envelopes)
    | hellos.map(encode_hello)
    | statuses.map(encode_status)
)
