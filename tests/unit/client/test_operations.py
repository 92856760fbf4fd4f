"""Operations and conditions of transactions, and the encoding of keys."""

from __future__ import annotations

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

ONE = {"key": "k"}


@given(st.binary())
def test_keys_come_back_as_they_went(key: bytes) -> None:
    assert encode_key(decode_key(key)) == key
    assert decode_bytes_field(encode_bytes_field("key", key), "key") == key


@pytest.mark.parametrize("key", [{"a": 1}, [1, 2]])
def test_a_key_is_never_json(key: Any) -> None:
    with pytest.raises(TypeError, match="text or bytes"):
        encode_key(key)


def test_a_value_is_never_invalid_json() -> None:
    with pytest.raises(ValueError, match="not JSON compliant"):
        encode_value([float("nan")])


def test_only_what_a_path_may_hold_stays_as_it_is() -> None:
    assert build_key_path("a/b c?#%ä".encode()) == "/v1/kv/a/b%20c%3F%23%25%C3%A4"
    assert build_key_path(b"\xff.") == "/v1/kv/%FF."


@pytest.mark.parametrize("value", [5, True, 1.5, None, {1, 2}, (1, 2)])
def test_a_value_is_not_made_of_what_is_neither_text_nor_bytes(value: Any) -> None:
    """``bytes(5)`` is five NUL bytes."""
    with pytest.raises(TypeError, match="text or bytes"):
        encode_value(value)
    with pytest.raises(TypeError, match="text or bytes"):
        encode_key(value)


def test_what_holds_bytes_is_a_value() -> None:
    assert [encode_value(each) for each in ("ä", b"\xff", bytearray(b"a"), memoryview(b"b"))] == [
        "ä".encode(), b"\xff", b"a", b"b"
    ]  # fmt: skip


def test_a_duration_is_at_least_a_millisecond() -> None:
    assert encode_duration(1.5) == "1500ms"
    with pytest.raises(ValueError, match="at least 1 ms"):
        encode_duration(0.0001)


@pytest.mark.parametrize(
    ("operation", "document"),
    [
        (Put("k", b"\xff"), {"put": {**ONE, "value_base64": "/w=="}}),
        (
            Put(b"\xff", "v", content_type="text/plain", lease=7),
            {"put": {"key_base64": "/w==", "value": "v", "content_type": "text/plain", "lease": 7}},
        ),
        (Put("k", "v", ttl=1.5), {"put": {**ONE, "value": "v", "ttl": "1500ms"}}),
        (Get("k"), {"get": ONE}),
        (
            GetRange(prefix="k", limit=3, reverse=True, keys_only=True),
            {"get": {"prefix": "k", "limit": 3, "reverse": True, "keys_only": True}},
        ),
        (GetRange(start="a", end=b"\xff"), {"get": {"start": "a", "end_base64": "/w=="}}),
        (Delete("k"), {"delete": ONE}),
        (DeleteRange(prefix="k"), {"delete": {"prefix": "k"}}),
        (Increment("k", -2), {"increment": {**ONE, "by": -2}}),
    ],
)
def test_operations_are_written_as_the_api_takes_them(operation: Operation, document: Any) -> None:
    assert operation.document() == document


@pytest.mark.parametrize(
    ("compare", "document"),
    [
        (Value("k") == "v", {**ONE, "target": "value", "op": "==", "value": "v"}),
        (Value("k") != b"\xff", {**ONE, "target": "value", "op": "!=", "value_base64": "/w=="}),
        (Version("k") < 3, {**ONE, "target": "version", "op": "<", "value": 3}),
        (ModRevision("k") > 3, {**ONE, "target": "mod_revision", "op": ">", "value": 3}),
        (
            CreateRevision("k", end="l") == 0,
            {**ONE, "end": "l", "target": "create_revision", "op": "==", "value": 0},
        ),
        (LeaseOf("k") == 7, {**ONE, "target": "lease", "op": "==", "value": 7}),
        (exists("k"), {**ONE, "target": "exists", "op": "==", "value": True}),
        (absent("k"), {**ONE, "target": "exists", "op": "==", "value": False}),
    ],
)
def test_compares_are_written_as_the_api_takes_them(compare: Compare, document: Any) -> None:
    assert compare.document() == document


def test_mistakes_are_noticed_where_they_are_made() -> None:
    with pytest.raises(TypeError, match="can't be used with 'and'"):
        bool(Value("k") == "v")
    with pytest.raises(TypeError, match="compared with a number"):
        assert Version("k") == "3"
    with pytest.raises(TypeError, match="compared with bytes or text"):
        assert Value("k") == 3
    with pytest.raises(ValueError, match="either prefix, or start and end"):
        GetRange(prefix="a", start="b").document()
    with pytest.raises(ValueError, match="either prefix, or start and end"):
        DeleteRange(prefix="a", start="b").document()
    with pytest.raises(TypeError, match="when\\(\\) takes comparisons"):
        AsyncClient("http://127.0.0.1:1").txn().when(True)  # type: ignore[arg-type]


def test_a_transaction_is_gathered_bit_by_bit_and_may_be_part_of_another() -> None:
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


def test_what_is_no_operation_is_named() -> None:
    with Client("http://127.0.0.1:1") as client:
        for use in (
            lambda wrong: client.txn().then(wrong),
            lambda wrong: client.txn().otherwise(wrong),
            lambda wrong: client.batch([wrong]),
            lambda wrong: client.commit(Txn(then=(wrong,))),
        ):
            with pytest.raises(TypeError, match=r"operation such as Put.*, got \('put', 'k', 'v'\)"):
                use(("put", "k", "v"))  # type: ignore[no-untyped-call]


def test_a_mistaken_condition_does_not_make_a_write_unconditional() -> None:
    """As in ``if_revision=exists and revision``. The node rejects it."""
    for request in (
        requests.build_put_request("k", b"", if_revision=False),
        requests.build_delete_request("k", if_revision=False),
    ):
        assert request.query == (("if_revision", "False"),)


def test_common_mistakes_are_explained() -> None:
    with pytest.raises(ValueError, match="'config' is not JSON"):
        Item("config", b"", 1, 1, 1).json()
    with pytest.raises(TypeError, match="async with"), AsyncClient():  # type: ignore[attr-defined]
        pass
