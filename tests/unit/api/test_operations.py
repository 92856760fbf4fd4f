"""Tests for parsing and validating the operations of a batch."""

import json
from dataclasses import replace
from typing import Any

import pytest
from multidict import CIMultiDict

from raftkv.api.http.formats import parse_document
from raftkv.api.http.limits import ApiLimits
from raftkv.api.rest.operations import OperationParser
from raftkv.api.rest.txn import BatchRequest
from raftkv.database.batches import BatchPart
from raftkv.errors import BadRequest, TooLarge
from tools.harness.api_limits import LIMITS

SMALL = replace(LIMITS, max_key_bytes=4, max_value_bytes=6)


def put(key: Any, value: Any, **more: Any) -> dict[str, Any]:
    return {"put": {"key": key, "value": value} | more}


def parse(*documents: dict[str, Any], limits: ApiLimits = SMALL) -> list[BatchPart]:
    body = parse_document(CIMultiDict(), json.dumps({"ops": documents}).encode(), BatchRequest)
    return list(OperationParser(limits).parse_batch(body.ops))


def test_keys_and_values_at_size_limit_are_accepted() -> None:
    assert len(parse(put("1234", "123456"), put("кл", "зна"), put("a", ""))) == 1


@pytest.mark.parametrize(
    "document",
    [
        put("", "1"),
        put("12345", "1"),
        put("a", "1234567"),
        put("\ud800", "1"),
        put("a", "\ud800"),
        put(1, "1"),
        put("a", None),
        put("a", "1", more="1"),
        {"put": {"key": "a", "values": "1"}},
        {"put": {"key": "a", "value": "1"}, "get": {"key": "a"}},
        {"put": ["key", "value"]},
    ],
)
def test_batch_with_malformed_or_oversized_operation_is_rejected(document: dict[str, Any]) -> None:
    with pytest.raises((BadRequest, TooLarge)):
        parse(put("a", "1"), document)


def test_batch_with_too_many_operations_is_rejected() -> None:
    with pytest.raises(TooLarge, match="can have 2 operations"):
        parse(*[put("a", "1")] * 3, limits=replace(SMALL, max_batch_operations=2))
