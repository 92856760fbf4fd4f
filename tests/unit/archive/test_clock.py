"""Tests for MedianWallClock, which timestamps changes, and for parsing points in time."""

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
DAY_MS = 86_400_000


def median_now_ms(local_ms: int, *others_ms: int | None, last_ms: int = NOW - 500) -> int:
    """Return the timestamp for the given clocks. None stands for a voter that has never reported."""
    peers = [
        PeerView(
            NodeId(f"n{index}"),
            "",
            True,
            None,
            None if clock_ms is None else {CLOCK_STATUS_KEY: clock_ms - 100},
            100.0,
        )
        for index, clock_ms in enumerate(others_ms)
    ]
    return MedianWallClock(
        NodeId("me"),
        local_clock=lambda: local_ms / 1000,
        monotonic=lambda: 5.0,
        get_voters=lambda: [NodeId("me"), *(peer.node for peer in peers)],
        get_peers=lambda: peers,
        get_log_time_ms=lambda: last_ms,
    ).now_ms()


@pytest.mark.parametrize("wrong", [FUTURE, PAST])
def test_median_clock_tolerates_single_wrong_clock(wrong: int) -> None:
    assert median_now_ms(wrong, NOW, NOW) == median_now_ms(NOW, wrong, NOW) == NOW
    for clocks in ((wrong, NOW, None), (NOW, wrong, None)):
        assert abs(median_now_ms(*clocks) - NOW) <= 500


@pytest.mark.parametrize("log_ms", [NOW - 500, NOW - DAY_MS, 0], ids=["running", "after outage", "unknown"])
@pytest.mark.parametrize(
    "clocks",
    [
        (FUTURE, FUTURE, NOW, None, None),
        (NOW, FUTURE, FUTURE, None, None),
        (FUTURE, FUTURE, NOW, NOW, None),
        (FUTURE, FUTURE, FUTURE, NOW, None, None, None),
        (FUTURE, FUTURE, FUTURE, NOW, NOW, None, None),
    ],
)
def test_minority_of_all_voters_cannot_move_time_ahead(clocks: tuple[int, ...], log_ms: int) -> None:
    assert median_now_ms(*clocks, last_ms=log_ms) == NOW


@pytest.mark.parametrize("log_ms", [NOW - DAY_MS, FUTURE, 0])
def test_three_right_clocks_of_five_overrule_the_log(log_ms: int) -> None:
    assert median_now_ms(NOW, NOW, NOW, None, None, last_ms=log_ms) == NOW


def test_slow_clocks_hold_time_back_only_to_the_log_time_while_voters_are_missing() -> None:
    assert median_now_ms(PAST, PAST, NOW, None, None, last_ms=NOW - DAY_MS) == NOW - DAY_MS
    assert median_now_ms(PAST, PAST, NOW, NOW, NOW, last_ms=NOW - DAY_MS) == NOW


def test_local_clock_is_used_unchanged_when_close_to_median() -> None:
    assert median_now_ms(NOW, NOW - 300, NOW - 400) == median_now_ms(NOW) == NOW


def test_parse_time_or_age_accepts_local_time_rfc3339_and_duration() -> None:
    nine = datetime(2026, 12, 27, 9, tzinfo=UTC)
    assert parse_time_or_age("2026-12-27 10:00", ZoneInfo("Europe/Berlin")) == nine
    assert parse_time_or_age(format_rfc3339(int(nine.timestamp() * 1000)), ZoneInfo("Asia/Tokyo")) == nine
    assert parse_time_or_age("2d") <= datetime.now(UTC) - timedelta(days=2) <= parse_time_or_age("48h")


@pytest.mark.parametrize("text", ["", "17", "20261227", "yesterday", "2026-13-01", "999999999d", "-5m"])
def test_parse_time_or_age_rejects_invalid_text(text: str) -> None:
    with pytest.raises(ValueError, match="not a point in time"):
        parse_time_or_age(text)
