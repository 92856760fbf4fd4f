"""Tests for when schedules run: across daylight saving time (DST) changes, outages and crashes."""

import asyncio
import json
import time
from datetime import datetime

import pytest

from raftkv import LockHeld, Run
from raftkv.client.schedules.cron import CronExpression
from raftkv.client.schedules.schedule import MissedRunPolicy
from raftkv.testing import Sim, simulate

without_faults = simulate(replay="0:none")


def next_due_times(expression: str, after: str, count: int) -> list[str]:
    cron = CronExpression(expression, "Europe/Berlin")
    instant = datetime.fromisoformat(after).timestamp()
    due_times = []
    for _ in range(count):
        instant = cron.next_due_after(instant)
        due_times.append(f"{cron.to_local_time(instant):%d %H:%M%z}")
    return due_times


def test_time_skipped_by_dst_is_due_right_after_clock_change() -> None:
    assert next_due_times("30 2 * * *", "2027-03-27T12:00+01:00", 2) == ["28 03:00+0200", "29 02:30+0200"]


def test_time_repeated_by_dst_is_due_only_once() -> None:
    """croniter 8.0.1 and APScheduler 3.11.4 run it twice."""
    assert next_due_times("30 2 * * *", "2026-10-24T12:00+02:00", 2) == ["25 02:30+0200", "26 02:30+0100"]


def test_next_due_time_from_repeated_dst_hour_is_not_in_past() -> None:
    """From within the repeated hour, cronsim 2.9 returns a time 40 minutes in the past."""
    assert next_due_times("30 2 * * *", "2026-10-25T02:10+01:00", 1) == ["26 02:30+0100"]


def test_half_hourly_schedule_continues_during_repeated_dst_hour() -> None:
    """Celery 5.7.0 skips that hour."""
    assert next_due_times("*/30 * * * *", "2026-10-25T02:00+02:00", 3) == [
        "25 02:30+0200",
        "25 02:00+0100",
        "25 02:30+0100",
    ]


@pytest.mark.parametrize(("expression", "step_s"), [("* * * * *", 60), ("0 0 * * *", 86_400)])
def test_find_last_due_returns_latest_due_time_after_ten_year_gap(expression: str, step_s: int) -> None:
    cron = CronExpression(expression, "UTC")
    now = 3650 * 86_400 + 7_000
    assert cron.find_last_due(0, now) == now // step_s * step_s
    assert cron.find_last_due(step_s, step_s + 1) == step_s


async def run_for(sim: Sim, duration_s: float, *, run_s: float = 0, **options: object) -> list[float]:
    """Run an every-other-minute schedule for ``duration_s``, and return the due times that ran."""
    ran: list[float] = []

    async def report(run: Run) -> None:
        ran.append(run.due.timestamp())
        await asyncio.sleep(run_s)

    work = sim.client().schedule(
        "report", "*/2 * * * *", report, timezone="Asia/Kathmandu", ttl=300, **options
    )
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(work, duration_s)
    return ran


async def until_due(offset_s: float) -> float:
    """Sleep until ``offset_s`` from an upcoming due time, and return the due time."""
    due = CronExpression("*/2 * * * *", "Asia/Kathmandu").next_due_after(time.time() + 10)
    await asyncio.sleep(due + offset_s - time.time())
    return due


@pytest.mark.slow
@pytest.mark.parametrize(("missed", "offsets_s"), [("once", [120]), ("all", [0, 120]), ("skip", [])])
@without_faults
async def test_restarted_scheduler_runs_latest_all_or_no_missed_runs_per_policy(
    sim: Sim, missed: MissedRunPolicy, offsets_s: list[int], caplog: pytest.LogCaptureFixture
) -> None:
    """A restart keeps the due time. APScheduler's ``replace_existing`` loses the missed run."""
    due = await until_due(-5)
    assert await run_for(sim, 2) == []
    await asyncio.sleep(200)
    caplog.clear()
    with caplog.at_level("INFO", "raftkv.client"):
        assert await run_for(sim, 5, missed=missed) == [due + offset_s for offset_s in offsets_s]
    assert ("was due at" if missed == "skip" else "is catching up from") in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("retry", [False, True])
@without_faults
async def test_interrupted_run_is_recorded_and_repeated_only_with_retry(sim: Sim, retry: bool) -> None:
    due = await until_due(-5)
    assert await run_for(sim, 10, run_s=60) == [due]
    assert await run_for(sim, 5, retry=retry) == [due] * retry
    runs = await sim.client().schedule_runs("report")
    assert [run.status for run in runs] == ["succeeded"] * retry + ["interrupted"]


@pytest.mark.slow
@without_faults
async def test_long_run_delays_next_run_instead_of_overlapping(sim: Sim) -> None:
    due = await until_due(-5)
    assert await run_for(sim, 270, run_s=250) == [due, due + 240]


def test_daily_alias_is_due_at_next_midnight() -> None:
    assert CronExpression("@daily", "UTC").next_due_after(1) == 86_400


@pytest.mark.parametrize(
    ("expression", "days"),
    [
        ("0 0 13 * 5", ["08", "13", "15"]),
        ("0 0 */2 * 5", ["15", "29", "05"]),
        ("0-0 0 * * *", ["02", "03", "04"]),
    ],
)
def test_day_weekday_and_range_fields_follow_standard_cron_semantics(
    expression: str, days: list[str]
) -> None:
    """APScheduler 3.11.4 and Celery 5.7.0 require both the day and the weekday, and the former takes 5 for
    Saturday. croniter 8.0.1 reads a range of one minute as every minute.
    """
    assert next_due_times(expression, "2027-01-01T12:00+01:00", 3) == [f"{day} 00:00+0100" for day in days]


@pytest.mark.slow
@without_faults
async def test_two_schedulers_run_each_due_time_exactly_once(sim: Sim) -> None:
    """Two APScheduler 3.11.4 schedulers with a shared job store both run the job."""
    due = await until_due(-5)
    one, other = await asyncio.gather(run_for(sim, 130), run_for(sim, 130))
    assert sorted(one + other) == [due, due + 120]


@pytest.mark.slow
@pytest.mark.parametrize("missed", ["once", "all", "skip"])
@without_faults
async def test_overdue_schedule_is_listed_as_late_until_scheduler_restarts(
    sim: Sim, missed: MissedRunPolicy
) -> None:
    async def listed() -> tuple[float, bool]:
        schedule = (await sim.client().schedules())["report"]
        return schedule.next_run.timestamp(), schedule.late

    due = await until_due(-5)
    await run_for(sim, 2)
    assert await listed() == (due, False)
    await asyncio.sleep(200)
    assert await listed() == (due, True)
    await run_for(sim, 5, missed=missed)
    assert await listed() == (due + 240, False)


@pytest.mark.slow
@without_faults
async def test_schedule_advanced_by_scheduler_of_version_0_2_0_is_not_listed_as_late(sim: Sim) -> None:
    """A 0.2.0 scheduler advanced ``last``, and left unknown fields unchanged."""
    client = sim.client()
    key = "schedules/{report}/state"
    due = await until_due(-5)
    await run_for(sim, 2)
    await asyncio.sleep(90)
    await client.put(key, json.dumps((await client.get(key)).json() | {"last": due}))
    schedule = (await client.schedules())["report"]
    assert (schedule.next_run, schedule.late) == (None, False)
    assert await run_for(sim, 2) == []
    assert (await client.schedules())["report"].next_run.timestamp() == due + 120


@pytest.mark.slow
@without_faults
async def test_run_that_enqueues_task_is_listed_as_enqueued_but_stored_as_succeeded(sim: Sim) -> None:
    async def enqueue(run: Run) -> None:
        run.enqueued("shop.report", "7")
        scheduler.stop()

    scheduler = sim.client()
    client = sim.client()
    await scheduler.schedule("report", "* * * * * *", enqueue, retry=True)
    (run,) = await client.schedule_runs("report")
    assert (run.status, run.task, run.task_id) == ("enqueued", "shop.report", "7")
    assert (await client.schedules())["report"].last_run == run

    # A scheduler would repeat the run if any other status were stored.
    assert [item.json()["status"] async for item in client.scan("schedules/{report}/runs/")] == ["succeeded"]


@pytest.mark.slow
@without_faults
async def test_delete_schedule_is_rejected_until_scheduler_stops(sim: Sim) -> None:
    await until_due(-5)
    client = sim.client()
    scheduler = asyncio.create_task(run_for(sim, 10))
    await asyncio.sleep(7)
    with pytest.raises(LockHeld, match="Stop its schedulers"):
        await client.delete_schedule("report")
    await scheduler
    assert [await client.delete_schedule("report") for _ in range(2)] == [True, False]
    assert (await client.schedules(), await client.schedule_runs("report")) == ({}, ())
