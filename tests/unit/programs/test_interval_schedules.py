"""Tests for schedules with an interval, such as ``@every 90s``."""

import asyncio
import time
from datetime import datetime, timedelta

import pytest

from raftkv import Run, check_schedule
from raftkv.client.schedules.cron import parse_expression
from raftkv.client.schedules.schedule import MissedRunPolicy
from raftkv.testing import Sim, simulate

without_faults = simulate(replay="0:none")


@pytest.mark.parametrize(
    ("interval", "expression"),
    [
        ("@every 90s", "@every 90s"),
        ("@every 1.5m", "@every 90s"),
        (" @every  90 ", "@every 90s"),
        (timedelta(seconds=90), "@every 90s"),
        ("@every 1000ms", "@every 1s"),
        ("@every 1.1h", "@every 66m"),
        (timedelta(days=1.5), "@every 36h"),
        (timedelta(days=3650), "@every 3650d"),
    ],
)
def test_equal_intervals_have_one_expression(interval: str | timedelta, expression: str) -> None:
    assert parse_expression(interval, "UTC").expression == expression


@pytest.mark.parametrize(
    ("interval", "message"),
    [
        ("@every", "one unit"),
        ("@every 1h30m", "one unit"),
        ("@every 2 weeks", "one unit"),
        ("@every -5s", "one unit"),
        ("@every 0s", "from 1 second"),
        ("@every 1500ms", "whole number of seconds"),
        ("@every 3651d", "to 3650 days"),
        (timedelta(0), "from 1 second"),
        (timedelta(seconds=-90), "from 1 second"),
        (timedelta(seconds=90, microseconds=1), "whole number of seconds"),
        (timedelta.max, "to 3650 days"),
        ("90s", "like '@every 90s'"),
    ],
)
def test_invalid_interval_is_rejected_with_advice(interval: str | timedelta, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        check_schedule(interval)


@pytest.mark.parametrize(
    ("instant", "last_due", "next_due"), [(97, 97, 194), (193.999, 97, 194), (97e7 + 0.5, 97e7, 97e7 + 97)]
)
def test_interval_is_due_at_its_multiples_since_epoch(instant: float, last_due: int, next_due: int) -> None:
    interval = parse_expression("@every 97s", "Asia/Kathmandu")
    assert (interval.find_last_due(97, instant), interval.next_due_after(instant)) == (last_due, next_due)


def test_last_due_time_does_not_precede_first_if_clocks_go_back() -> None:
    assert parse_expression("@every 90s", "UTC").find_last_due(180, 179) == 180


def test_daylight_saving_does_not_move_interval() -> None:
    interval = parse_expression("@every 1d", "Europe/Berlin")
    before = interval.next_due_after(datetime.fromisoformat("2027-03-27T12:00+01:00").timestamp())
    assert [interval.to_local_time(due).isoformat() for due in (before, interval.next_due_after(before))] == [
        "2027-03-28T01:00:00+01:00",
        "2027-03-29T02:00:00+02:00",
    ]


async def run_for(
    sim: Sim, interval: str | timedelta, duration_s: float, missed: MissedRunPolicy = "once"
) -> list[float]:
    """Run a schedule for ``duration_s``, and return the due times that ran."""
    ran: list[float] = []

    async def report(run: Run) -> None:
        ran.append(run.due.timestamp())

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(
            sim.client().schedule("report", interval, report, missed=missed, ttl=300), duration_s
        )
    return ran


async def until_shortly_before_due() -> float:
    """Sleep until five seconds before a multiple of 90 seconds, and return that multiple."""
    due = (time.time() + 10) // 90 * 90 + 90
    await asyncio.sleep(due - 5 - time.time())
    return due


@pytest.mark.slow
@pytest.mark.parametrize(("missed", "offsets_s"), [("once", [90]), ("all", [0, 90]), ("skip", [])])
@without_faults
async def test_overdue_interval_is_late_until_scheduler_with_equal_interval_catches_up(
    sim: Sim, missed: MissedRunPolicy, offsets_s: list[int]
) -> None:
    async def listed() -> tuple[str, float, bool]:
        schedule = (await sim.client().schedules())["report"]
        return schedule.cron, schedule.next_run.timestamp(), schedule.late

    due = await until_shortly_before_due()
    assert await run_for(sim, "@every 1.5m", 2) == []
    assert await listed() == ("@every 90s", due, False)
    await asyncio.sleep(160)
    assert await listed() == ("@every 90s", due, True)
    ran = await run_for(sim, timedelta(seconds=90), 5, missed)
    assert ran == [due + offset_s for offset_s in offsets_s]
    assert await listed() == ("@every 90s", due + 180, False)


@pytest.mark.slow
@without_faults
async def test_standby_with_equal_interval_takes_over_same_due_times_without_warning(
    sim: Sim, caplog: pytest.LogCaptureFixture
) -> None:
    due = await until_shortly_before_due()
    leader = asyncio.create_task(run_for(sim, "@every 90s", 30))
    await asyncio.sleep(2)
    assert await run_for(sim, timedelta(minutes=1.5), 100) == [due + 90]
    assert await leader == [due]
    assert "standby" not in caplog.text
