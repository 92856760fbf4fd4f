"""A large document is encoded in pieces, which together are the same as all at once."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.api.http.formats import IN_JSON, IN_MSGPACK, Fields, Form, bytes_of

_NAMES = st.sampled_from(["key", "value", 'a"b'])
_LEAVES = st.none() | st.integers(0, 9) | st.text(max_size=5)
_DOCUMENTS = st.recursive(
    _LEAVES, lambda inner: st.lists(inner) | st.dictionaries(_NAMES, inner | st.binary(max_size=3))
)


def _with(fields: Fields, value: Any) -> Any:
    if type(value) is list:
        return [_with(fields, each) for each in value]
    if type(value) is not dict:
        return value
    converted: dict[str, Any] = {}
    for name, each in value.items():
        converted |= fields(name, each) if type(each) is bytes else {name: _with(fields, each)}
    return converted


@pytest.mark.deep
@pytest.mark.parametrize("form", [IN_JSON, IN_MSGPACK], ids=["json", "msgpack"])
@given(_DOCUMENTS)
def test_pieces(form: Form, document: Any) -> None:
    with mock.patch("raftkv.api.http.formats._PIECE_BYTES", 2):
        assert b"".join(form.pieces(document)) == form.dump(_with(form.fields, document))


@pytest.mark.parametrize(
    ("data", "name"),
    [
        (bytes(64 << 10), "value"),
        (b"abc\0" * 20_000, "value_base64"),
        (b"abcd\0" * 20_000, "value"),
        (b"\t\r\n" * 30_000, "value"),
    ],
    ids=["short zeros", "a quarter", "a fifth", "white space"],
)
def test_what_is_text(data: bytes, name: str) -> None:
    fields = IN_JSON.fields("value", data)
    assert (list(fields), bytes_of(fields, "value")) == ([name], data)
