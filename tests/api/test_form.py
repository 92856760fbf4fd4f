"""A large document is encoded in pieces, which together are the same as all at once."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.api.form import IN_JSON, IN_MSGPACK, Fields, Form

_NAMES = st.sampled_from(["key", "value", 'a"b'])
_LEAVES = st.none() | st.integers(0, 9) | st.text(max_size=3)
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


@pytest.mark.parametrize("form", [IN_JSON, IN_MSGPACK], ids=["json", "msgpack"])
@given(_DOCUMENTS)
def test_pieces(form: Form, document: Any) -> None:
    assert b"".join(form.pieces(document)) == form.dump(_with(form.fields, document))
