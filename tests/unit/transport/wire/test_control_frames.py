"""Tests for encoding and validating hello and status frames."""

import contextlib
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftkv.consensus.types import NodeId
from raftkv.transport.wire.codec import decode_frame
from raftkv.transport.wire.control_frames import Hello, decode_hello, encode_hello, encode_status
from raftkv.transport.wire.frames import WireError
from tests.support.transport.wire.strategies import json_values, msgpack_values, names, numbers

HELLO = Hello(1, "c1", NodeId("n1"), NodeId("n2"), 77, "http://a:8001")
FIELDS: dict[str, Any] = {
    "version": 1,
    "cluster": "c1",
    "node": "n1",
    "receiver": "n2",
    "incarnation": 77,
    "client_url": "http://a:8001",
}


_GOLDEN = (
    b"\xa7version\x01\xa7cluster\xa2c1\xa4node\xa2n1\xa8receiver\xa2n2"
    b"\xabincarnation\x4d\xaaclient_url\xadhttp://a:8001"
)


def test_hello_encodes_to_and_decodes_from_golden_bytes() -> None:
    hello = replace(
        HELLO,
        max_version=2,
        peer_address="a:9001",
        directory_id="d1",
        recent_incarnations=((7, "x"),),
        last_index=9,
    )
    golden = (
        b"\x92\x00\x8b" + _GOLDEN + b"\xabmax_version\x02\xacpeer_address\xa6a:9001"
        b"\xa9directory\xa2d1"
        b"\xa4runs\x91\x92\x07\xa1x\xaalast_index\x09"
    )
    assert encode_hello(hello) == golden
    assert decode_hello(golden) == hello
    # Unknown keys are ignored.
    assert decode_hello(b"\x92\x00\x8c" + golden[3:] + b"\xa5moved\xc3") == hello


def test_version_1_hello_decodes_without_optional_fields() -> None:
    assert decode_hello(b"\x92\x00\x86" + _GOLDEN) == HELLO
    assert HELLO.version_range == (1, 1)


def test_status_encodes_to_golden_bytes() -> None:
    assert encode_status({"role": "leader", "term": 7}) == b"\x92\x02\x82\xa4role\xa6leader\xa4term\x07"


@given(
    st.builds(
        Hello,
        numbers,
        names,
        names,
        names,
        numbers,
        st.text(st.characters(min_codepoint=33, max_codepoint=126), max_size=40),
        numbers,
        st.sampled_from(["", "a:1", "[::1]:9001", "h" * 253 + ":65535"]),
        st.just("") | names,
    )
)
def test_hello_is_unchanged_by_encoding_and_decoding(hello: Hello) -> None:
    assert decode_hello(encode_hello(hello)) == hello


def test_unknown_hello_keys_are_ignored() -> None:
    """This lets later versions add fields."""
    assert decode_hello(msgpack.packb([0, {**FIELDS, "new": [1]}])) == HELLO


@pytest.mark.parametrize("key", FIELDS)
def test_hello_missing_required_key_is_rejected(key: str) -> None:
    fields = {name: value for name, value in FIELDS.items() if name != key}
    with pytest.raises(WireError, match=key):
        decode_hello(msgpack.packb([0, fields]))


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("version", True),
        ("version", "1"),
        ("cluster", "a b"),
        ("cluster", 5),
        ("node", ""),
        ("receiver", None),
        ("incarnation", -1),
        ("client_url", b"x"),
        ("client_url", "x" * 2049),
        ("client_url", "http://a\n"),
        ("max_version", True),
        ("max_version", -1),
        ("peer_address", 5),
        ("peer_address", "here"),
        ("peer_address", "a:1/path"),
        ("peer_address", "h" * 300 + ":1"),
        ("directory", "a b"),
        ("directory", None),
        ("runs", [[1, ""]]),
        ("runs", [[1, "a"]] * 1025),
    ],
)
def test_hello_with_invalid_field_value_is_rejected(key: str, value: Any) -> None:
    with pytest.raises(WireError):
        decode_hello(msgpack.packb([0, {**FIELDS, key: value}]))


@given(msgpack_values)
def test_decoding_random_hello_or_status_succeeds_or_raises_wire_error(value: Any) -> None:
    for kind, decode in ((0, decode_hello), (2, decode_frame)):
        for items in ([value], [value, value], [{"version": value}], [{**FIELDS, "runs": value}]):
            with contextlib.suppress(WireError):
                decode(msgpack.packb([kind, *items]))


@pytest.mark.slow
@given(st.dictionaries(st.text(max_size=10), json_values, max_size=5))
def test_status_is_unchanged_by_encoding_and_decoding(status: dict[str, Any]) -> None:
    assert decode_frame(encode_status(status)) == status


@pytest.mark.parametrize(
    "value", [b"bytes", object(), {1: 2}, {1}, 2**64], ids=lambda value: type(value).__name__
)
def test_encoding_status_with_unsupported_value_raises_wire_error(value: Any) -> None:
    with pytest.raises(WireError):
        encode_status({"key": value})


def test_decoding_status_with_non_json_value_raises_wire_error() -> None:
    with pytest.raises(WireError, match="not a JSON value"):
        decode_frame(msgpack.packb([2, {"key": [b"bytes"]}]))


def test_oversized_or_deeply_nested_status_is_rejected() -> None:
    with pytest.raises(WireError, match="exceeds the limit"):
        encode_status({"key": ["x" * 1000] * 100})
    with pytest.raises(WireError, match="exceeds the limit"):
        decode_frame(msgpack.packb([2, {"key": ["x" * 1000] * 100}]))
    deep: Any = 1
    for _ in range(9):
        deep = [deep]
    with pytest.raises(WireError, match="nested"):
        encode_status({"key": deep})


def test_oversized_hello_is_rejected_before_parsing() -> None:
    """Anyone who can reach the port can send a hello."""
    fields = FIELDS | {f"key{n}": "x" * 4000 for n in range(17)}
    with pytest.raises(WireError, match="exceeds the limit of 65536"):
        decode_hello(msgpack.packb([0, fields]))
    with pytest.raises(WireError, match="exceeds the limit of 65536"):
        decode_hello(bytes(100_000))


def test_hello_and_frame_decoders_reject_wrong_frame_type() -> None:
    with pytest.raises(WireError, match="invalid hello: Invalid value 2"):
        decode_hello(encode_status({}))
    with pytest.raises(WireError, match="invalid frame: Invalid value 0"):
        decode_frame(encode_hello(HELLO))
