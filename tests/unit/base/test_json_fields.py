"""Tests for the detection of repeated fields in JSON."""

import pytest

from raftkv.base.json_fields import RepeatedFieldError, reject_repeated_fields

SIZES = pytest.mark.parametrize(
    "wrapper",
    ["{}", "{}" + " " * 100_000, "[" + '{{"k": 1}}, ' * 20_000 + "{}]"],
    ids=["small", "long", "many objects"],
)


@pytest.mark.mostly_slow
@SIZES
@pytest.mark.parametrize(
    "text",
    [
        '{"a": 1, "a": 1}',
        '{"b": [{"c": {"a" : 1, "d": 2, "a"\n: 3}}]}',
        r'{"a": 1, "\u0061": 2}',
        r'{"a": 1, "a": "\u003a"}',
        r'{"a": 1, "a": "\u003A"}',
        r'{"a": 1, "a": "\\u003a"}',
        '{"a": 1e999, "a": 2}',
    ],
)
def test_repeated_field_is_rejected(text: str, wrapper: str) -> None:
    with pytest.raises(RepeatedFieldError, match="the field 'a' occurs twice"):
        reject_repeated_fields(wrapper.format(text).encode())


@pytest.mark.mostly_slow
@SIZES
@pytest.mark.parametrize(
    "text",
    [
        '[{"a": 1}, {"a": {"a": 2, "A": 3}}]',
        r'{"a": "{\"b\": 1, \"b\": 2}", "c": "\u003a"}',
        '{"a": 1, "b": ',
        '{"a":' * 5_000,
    ],
    ids=range(4),
)
def test_look_alikes_and_other_faults_pass(text: str, wrapper: str) -> None:
    reject_repeated_fields(wrapper.format(text).encode())
