"""Sizes and durations in messages."""

from __future__ import annotations

import pytest

from raftkv.base.durations import to_milliseconds
from raftkv.base.text import format_duration, format_size_over_limit


@pytest.mark.parametrize("text", ["0s", "1ms", "999ms", "1s", "1.5s", "1m", "90s", "2.5m", "1h", "36h", "7d"])
def test_a_duration_is_shown_as_commands_accept_it(text: str) -> None:
    assert format_duration(to_milliseconds(text)) == text


def test_a_size_just_over_a_limit_differs_from_the_limit() -> None:
    assert format_size_over_limit((1 << 20) + 1, 1 << 20) == "1 byte over the limit of 1.0 MiB"
