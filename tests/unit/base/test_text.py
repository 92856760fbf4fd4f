"""Tests for formatting sizes and durations in messages."""

import pytest

from raftkv.base.durations import to_milliseconds
from raftkv.base.text import format_duration, format_size_over_limit


@pytest.mark.parametrize("text", ["0s", "1ms", "999ms", "1s", "1.5s", "1m", "90s", "2.5m", "1h", "36h", "7d"])
def test_format_duration_reproduces_parsed_text(text: str) -> None:
    assert format_duration(to_milliseconds(text)) == text


def test_size_just_over_limit_is_formatted_as_excess_bytes() -> None:
    assert format_size_over_limit((1 << 20) + 1, 1 << 20) == "1 byte over the limit of 1.0 MiB"
