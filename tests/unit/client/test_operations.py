"""Tests for transaction operations and conditions, and for key and value encoding."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv import (
    AsyncClient,
    Client,
    CreateRevision,
    Delete,
    DeleteRange,
    Get,
    GetRange,
    Increment,
    Item,
    LeaseOf,
    ModRevision,
    Put,
    Txn,
    Value,
    Version,
    absent,
    exists,
)
from raftkv.base.durations import to_milliseconds
from raftkv.client import requests
from raftkv.client.encoding import (
    build_key_path,
    decode_bytes_field,
    decode_key,
    encode_bytes_field,
    encode_duration,
    encode_key,
    encode_value,
)
from raftkv.client.operations import Compare, Operation
from raftkv.state_machine.store.lease import MAX_TTL_MS

KEY_FIELD = {"key": "k"}


@given(st.binary())
def test_any_binary_key_survives_encoding_round_trip(key: bytes) -> None:
    assert encode_key(decode_key(key)) == key
    assert decode_bytes_field(encode_bytes_field("key", key), "key") == key


@pytest.mark.parametrize("key", [{"a": 1}, [1, 2]])
def test_dict_or_list_is_rejected_as_key(key: Any) -> None:
    with pytest.raises(TypeError, match="text or bytes"):
        encode_key(key)


def test_json_value_containing_nan_is_rejected() -> None:
    with pytest.raises(ValueError, match="not JSON compliant"):
        encode_value([float("nan")])


def test_key_path_percent_encodes_unsafe_bytes_but_not_slashes() -> None:
    assert build_key_path("a/b c?#%ä".encode()) == "/v1/kv/a/b%20c%3F%23%25%C3%A4"
    assert build_key_path(b"\xff.") == "/v1/kv/%FF."


@pytest.mark.parametrize("value", [5, True, 1.5, None, {1, 2}, (1, 2)])
def test_unsupported_types_are_rejected_as_keys_and_values(value: Any) -> None:
    """``bytes(5)`` is five NUL bytes."""
    with pytest.raises(TypeError, match="text or bytes"):
        encode_value(value)
    with pytest.raises(TypeError, match="text or bytes"):
        encode_key(value)


def test_text_and_bytes_like_values_are_encoded_as_bytes() -> None:
    assert [encode_value(value) for value in ("ä", b"\xff", bytearray(b"a"), memoryview(b"b"))] == [
        "ä".encode(), b"\xff", b"a", b"b"
    ]  # fmt: skip


def test_duration_is_encoded_in_ms_and_rejected_below_1_ms() -> None:
    assert encode_duration(1.5) == "1500ms"
    with pytest.raises(ValueError, match="at least 1 ms"):
        encode_duration(0.0001)


@pytest.mark.parametrize("duration_ms", [10**9 - 1, 10**9, 10**12 - 1, 10**12, 10**12 + 1, MAX_TTL_MS])
def test_long_duration_is_encoded_so_that_node_can_parse_it(duration_ms: int) -> None:
    assert to_milliseconds(encode_duration(duration_ms / 1000)) == duration_ms


@pytest.mark.parametrize(
    ("operation", "document"),
    [
        (Put("k", b"\xff"), {"put": {**KEY_FIELD, "value_base64": "/w=="}}),
        (
            Put(b"\xff", "v", content_type="text/plain", lease=7),
            {"put": {"key_base64": "/w==", "value": "v", "content_type": "text/plain", "lease": 7}},
        ),
        (Put("k", "v", ttl=1.5), {"put": {**KEY_FIELD, "value": "v", "ttl": "1500ms"}}),
        (Get("k"), {"get": KEY_FIELD}),
        (
            GetRange(prefix="k", limit=3, reverse=True, keys_only=True),
            {"get": {"prefix": "k", "limit": 3, "reverse": True, "keys_only": True}},
        ),
        (GetRange(start="a", end=b"\xff"), {"get": {"start": "a", "end_base64": "/w=="}}),
        (Delete("k"), {"delete": KEY_FIELD}),
        (DeleteRange(prefix="k"), {"delete": {"prefix": "k"}}),
        (Increment("k", -2), {"increment": {**KEY_FIELD, "by": -2}}),
    ],
)
def test_operations_serialize_to_rest_api_json(operation: Operation, document: Any) -> None:
    assert operation.document() == document


@pytest.mark.parametrize(
    ("compare", "document"),
    [
        (Value("k") == "v", {**KEY_FIELD, "target": "value", "op": "==", "value": "v"}),
        (Value("k") != b"\xff", {**KEY_FIELD, "target": "value", "op": "!=", "value_base64": "/w=="}),
        (Version("k") < 3, {**KEY_FIELD, "target": "version", "op": "<", "value": 3}),
        (ModRevision("k") > 3, {**KEY_FIELD, "target": "mod_revision", "op": ">", "value": 3}),
        (
            CreateRevision("k", end="l") == 0,
            {**KEY_FIELD, "end": "l", "target": "create_revision", "op": "==", "value": 0},
        ),
        (LeaseOf("k") == 7, {**KEY_FIELD, "target": "lease", "op": "==", "value": 7}),
        (exists("k"), {**KEY_FIELD, "target": "exists", "op": "==", "value": True}),
        (absent("k"), {**KEY_FIELD, "target": "exists", "op": "==", "value": False}),
    ],
)
def test_comparisons_serialize_to_rest_api_json(compare: Compare, document: Any) -> None:
    assert compare.document() == document


def test_invalid_comparisons_and_ranges_raise_on_client_side() -> None:
    with pytest.raises(TypeError, match="can't be used with 'and'"):
        bool(Value("k") == "v")
    with pytest.raises(TypeError, match="compared with a number"):
        assert Version("k") == "3"
    with pytest.raises(TypeError, match="compared with bytes, text or an integer"):
        assert Value("k") == 3.0
    with pytest.raises(TypeError, match="compared with bytes, text or an integer"):
        assert Value("k") >= True
    with pytest.raises(ValueError, match="either prefix, or start and end"):
        GetRange(prefix="a", start="b").document()
    with pytest.raises(ValueError, match="either prefix, or start and end"):
        DeleteRange(prefix="a", start="b").document()
    with pytest.raises(TypeError, match="when\\(\\) takes comparisons"):
        AsyncClient("http://127.0.0.1:1").txn().when(True)  # type: ignore[arg-type]


def test_transaction_builder_accumulates_conditions_and_can_be_nested() -> None:
    client = AsyncClient("http://127.0.0.1:1")
    inner = client.txn().when(exists("a")).when(absent("b")).then(Get("a")).otherwise(Get("b"))
    outer = client.txn().then(inner.txn).txn.fields()
    assert outer["then"] == [
        {
            "txn": {
                "if": [exists("a").document(), absent("b").document()],
                "then": [{"get": {"key": "a"}}],
                "else": [{"get": {"key": "b"}}],
            }
        }
    ]


def test_invalid_operation_raises_type_error_showing_given_value() -> None:
    with Client("http://127.0.0.1:1") as client:
        for use in (
            lambda wrong: client.txn().then(wrong),
            lambda wrong: client.txn().otherwise(wrong),
            lambda wrong: client.batch([wrong]),
            lambda wrong: client.commit(Txn(then=(wrong,))),
        ):
            with pytest.raises(TypeError, match=r"operation such as Put.*, got \('put', 'k', 'v'\)"):
                use(("put", "k", "v"))  # type: ignore[no-untyped-call]


def test_if_revision_false_is_sent_instead_of_dropped() -> None:
    """``if_revision=exists and revision`` must not make a write unconditional. The node rejects False."""
    for request in (
        requests.build_put_request("k", b"", if_revision=False),
        requests.build_delete_request("k", if_revision=False),
    ):
        assert request.query == (("if_revision", "False"),)


def test_non_json_item_and_missing_async_with_raise_descriptive_errors() -> None:
    with pytest.raises(ValueError, match="'config' is not JSON"):
        Item("config", b"", 1, 1, 1).json()
    with pytest.raises(TypeError, match="async with"), AsyncClient():  # type: ignore[attr-defined]
        pass
