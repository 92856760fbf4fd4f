"""Tests for reading and writing histories as JSON Lines."""

import json
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.verify.history import (
    Cas,
    Condition,
    ConditionKind,
    Get,
    Item,
    Operation,
    Put,
    ReadResult,
    RecordedOutcome,
    WriteResult,
)
from raftkv.verify.jsonl import BadHistory, read_history, write_history
from tests.support.verify.histories import generate_history

VALID_LINE = {
    "client": "c1",
    "op": "put",
    "key": "a",
    "value": "1",
    "call": 0.5,
    "return": 1,
    "outcome": "ok",
    "result": {"revision": 1, "version": 1},
}


@given(st.integers(0, 2**32), st.integers(0, 30))
def test_history_is_unchanged_by_writing_and_reading(seed: int, size: int) -> None:
    operations = generate_history(Random(seed), size, keys=3, lost=0.2, overlap=3)
    assert read_history(write_history(operations)) == operations


def test_binary_data_conditions_cas_and_stale_reads_survive_round_trip() -> None:
    condition = Condition(ConditionKind.REVISION_NOT_IN, (3,))
    operations = [
        Operation("c", Put(b"\xff", b"\x00\xfe", condition), 0, 1, RecordedOutcome.FAIL),
        Operation("c", Cas("ü\n".encode(), b"", b"2"), 0, 1, RecordedOutcome.OK, WriteResult()),
        Operation("c", Get(b"a", stale=True), 0, 1, RecordedOutcome.OK, ReadResult(Item(), 0)),
    ]
    lines = list(write_history(operations))
    assert all(line.count("\n") == 1 for line in lines)
    assert read_history(lines) == operations


def test_handwritten_line_is_parsed_and_blank_lines_are_skipped() -> None:
    (operation,) = read_history(["\n", json.dumps(VALID_LINE), ""])
    assert operation == Operation("c1", Put(b"a", b"1"), 0.5, 1.0, RecordedOutcome.OK, WriteResult(1, 1))


INVALID_FIELDS: list[tuple[dict[str, object], str]] = [
    ({"client": None}, "has no 'client'"),
    ({"op": "append"}, "'op' can't be 'append'"),
    ({"key": 3}, "'key' can't be 3"),
    ({"key": None, "key_base64": "&"}, "base64"),
    ({"call": True}, "'call' can't be true"),
    ({"call": float("nan")}, "before its call"),
    ({"return": 0.4}, "before its call"),
    ({"return": None}, "has no 'return'"),
    ({"outcome": "maybe"}, "'outcome' can't be 'maybe'; it is one of ok, fail, unknown"),
    ({"outcome": "unknown"}, "can't have a result"),
    ({"result": None}, "needs a result"),
    ({"revison": 1}, "unknown field 'revison'"),
    ({"result": {"revision": 1, "versoin": 1}}, "unknown field 'versoin'"),
    ({"result": {"revision": -1}}, "'revision' can't be -1"),
    ({"result": {"revision": "1"}}, "'revision' can't be \"1\""),
    ({"revisions": [1]}, "need a 'condition'"),
    ({"condition": "sometimes"}, "not a valid ConditionKind"),
    ({"condition": "revision_in", "revisions": ["1"]}, "must be integers"),
    ({"op": "get", "value": None, "result": {"revision": 1}}, "has no 'found'"),
    ({"op": "get", "value": None, "result": {"refused": True}}, "'result' is not valid for a get"),
    ({"op": "delete", "value": None, "result": {"deleted": 2}}, "'deleted' can't be 2"),
]


@pytest.mark.parametrize(("change", "words"), INVALID_FIELDS)
def test_invalid_field_error_includes_line_number_and_reason(change: dict[str, object], words: str) -> None:
    lines = [json.dumps(VALID_LINE), json.dumps(VALID_LINE | change)]
    with pytest.raises(BadHistory) as error:
        read_history(lines)
    assert str(error.value).startswith("line 2: ")
    assert words in str(error.value)


@pytest.mark.parametrize("line", ["{", "[]", "3", '"a"', "[" * 100_000])
def test_line_that_is_not_json_object_is_rejected(line: str) -> None:
    with pytest.raises(BadHistory, match=r"^line 1: "):
        read_history([line])
