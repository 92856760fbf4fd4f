"""Tests for encoding response documents as JSON and MessagePack, whole or in chunks."""

from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import UNSET

from raftkv.api.http.documents import ApiDocument, parse_bytes_field
from raftkv.api.http.formats import JSON_FORMAT, MSGPACK_FORMAT, ResponseFormat, to_jsonable


class Tree(ApiDocument):
    key: Any = UNSET
    value: Any = UNSET


_LEAVES = st.none() | st.integers(0, 9) | st.text(max_size=5)


def _trees(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Tree]:
    fields = inner | st.binary(max_size=3) | st.just(UNSET)
    return st.builds(Tree, fields, fields)


_DOCUMENTS = _trees(st.recursive(_LEAVES, lambda inner: st.lists(inner) | _trees(inner)))


@pytest.mark.deep
@pytest.mark.parametrize("form", [JSON_FORMAT, MSGPACK_FORMAT], ids=["json", "msgpack"])
@given(_DOCUMENTS, st.integers(2, 60))
def test_serializing_in_chunks_gives_same_bytes_as_serializing_whole_document(
    form: ResponseFormat, document: Any, chunk_bytes: int
) -> None:
    with mock.patch("raftkv.api.http.formats._CHUNK_BYTES", chunk_bytes):
        assert b"".join(form.dump_chunks(document)) == form.dump(document)


@pytest.mark.parametrize("sizes", [[10], [900], [40_000], [10] * 99 + [500_000]], ids=len)
def test_json_chunks_of_a_long_list_stay_small(sizes: list[int]) -> None:
    values = [b"v" * size for size in sizes] * (200 // len(sizes))
    document = Tree([Tree(b"k", value) for value in (*values, b"\xff")])
    chunks = list(JSON_FORMAT.dump_chunks(document))
    assert b"".join(chunks) == JSON_FORMAT.dump(document)
    assert max(map(len, chunks)) < 70_000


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
def test_utf8_value_is_base64_encoded_only_if_large_with_many_null_bytes(data: bytes, name: str) -> None:
    fields = to_jsonable(Tree(value=data))
    assert (
        list(fields),
        parse_bytes_field("value", fields.get("value", UNSET), fields.get("value_base64", UNSET)),
    ) == ([name], data)


def test_json_encoding_preserves_field_order() -> None:
    tree = Tree([Tree(b"\xff", "é".encode()), Tree(value=b"a")], 1)
    expected = '{"key":[{"key_base64":"/w==","value":"é"},{"value":"a"}],"value":1}\n'
    assert JSON_FORMAT.dump(tree).decode() == expected


@pytest.mark.parametrize("value", [b"", "é".encode(), b"\xff", bytes(65 << 10), UNSET, None], ids=range(6))
def test_document_encodes_identically_alone_and_in_list(value: Any) -> None:
    trees = [Tree(b"a", b"1"), Tree(b"b", value)]
    alone = b",".join(JSON_FORMAT.dump(tree).strip() for tree in trees)
    assert JSON_FORMAT.dump(Tree(trees)) == b'{"key":[%b]}\n' % alone
