"""Tests for RecentEventLog, the events that a node reports to the dashboard."""

import asyncio
from unittest.mock import patch

from raftkv.base.recent_events import RecentEventLog


def test_event_is_reported_with_wall_time_of_occurrence() -> None:
    async def check() -> None:
        events = RecentEventLog()
        with patch("time.time", return_value=100.0):
            events.add("candidate", 2)
        with patch("time.time", return_value=200.0):
            report = events.build_report(float("inf"))
        assert report["events"][0]["wall_ms"] == 100_000
        assert report["wall_ms"] == 200_000

    asyncio.run(check())
