"""Tests that listings have whole values in a pipe, and mark truncated ones on a terminal."""

import json
import sys
from datetime import UTC, datetime

import pytest

from raftkv import DeadLetter
from raftkv.cli.coordination.job_formatting import format_dead_letter_row
from raftkv.cli.output import format_columns

TASK = json.dumps({"task": "send", "args": ["x" * 100, "ada"], "kwargs": {}, "priority": 0})
OWN_TASK = json.dumps({"task": "send", "args": [], "kwargs": {}, "to": "ada"})


@pytest.mark.parametrize(
    ("value", "is_terminal", "expected"),
    [
        ("x" * 61, True, "x" * 59 + "…"),
        ("😀" * 60, True, "😀" * 60),
        ("😀" * 61, True, "😀" * 59 + "…"),
        (TASK, True, f"send('{'x' * 59}...)"),
        (TASK, False, f"send('{'x' * 100}', 'ada')"),
        (OWN_TASK, False, OWN_TASK),
    ],
    ids=["long", "multibyte", "long multibyte", "task", "piped task", "piped task with other fields"],
)
def test_value_is_truncated_only_on_terminal(
    monkeypatch: pytest.MonkeyPatch, value: str, is_terminal: bool, expected: str
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    letter = DeadLetter("id", value.encode(), "", datetime.now(UTC), 1, "")
    assert format_dead_letter_row(letter)[-1] == expected


def test_huge_cell_does_not_pad_other_rows() -> None:
    assert format_columns([["a", "b"], ["x" * 10_000, "c"]]).splitlines()[0] == "a  b"
