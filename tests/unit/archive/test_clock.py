"""The wall-clock times of changes: the median of the voters' clocks."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from raftkv.archive.clock import CLOCK_STATUS_KEY, MedianWallClock
from raftkv.base.timestamps import format_rfc3339, parse_time_or_age
from raftkv.consensus.types import NodeId
from raftkv.replica.interfaces import PeerView

NOW = 1_800_000_000_000
FUTURE = 1_900_000_000_000
PAST = 1_000


def stamp(own_ms: int, *others_ms: int | None, last_ms: int = NOW - 500) -> int:
    """None: that voter has never reported."""
    peers = [
        PeerView(
            NodeId(f"n{at}"), "", True, None, None if each is None else {CLOCK_STATUS_KEY: each - 100}, 100.0
        )
        for at, each in enumerate(others_ms)
    ]
    return MedianWallClock(
        NodeId("me"),
        local_clock=lambda: own_ms / 1000,
        monotonic=lambda: 5.0,
        get_voters=lambda: [NodeId("me"), *(each.node for each in peers)],
        get_peers=lambda: peers,
        get_log_time_ms=lambda: last_ms,
    ).now_ms()


@pytest.mark.parametrize("wrong", [FUTURE, PAST])
def test_one_wrong_clock_changes_no_stamp(wrong: int) -> None:
    assert stamp(wrong, NOW, NOW) == stamp(NOW, wrong, NOW) == NOW
    for clocks in ((wrong, NOW, None), (NOW, wrong, None)):
        assert abs(stamp(*clocks) - NOW) <= 500


def test_a_clock_that_agrees_is_used_as_it_is() -> None:
    assert stamp(NOW, NOW - 300, NOW - 400) == stamp(NOW) == NOW


def test_moments_are_times_or_ages() -> None:
    nine = datetime(2026, 12, 27, 9, tzinfo=UTC)
    assert parse_time_or_age("2026-12-27 10:00", ZoneInfo("Europe/Berlin")) == nine
    assert parse_time_or_age(format_rfc3339(int(nine.timestamp() * 1000)), ZoneInfo("Asia/Tokyo")) == nine
    assert parse_time_or_age("2d") <= datetime.now(UTC) - timedelta(days=2) <= parse_time_or_age("48h")


@pytest.mark.parametrize("text", ["", "17", "20261227", "yesterday", "2026-13-01", "999999999d", "-5m"])
def test_anything_else_is_no_moment(text: str) -> None:
    with pytest.raises(ValueError, match="not a point in time"):
        parse_time_or_age(text)
