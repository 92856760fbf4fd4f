"""When a schedule runs: across changes of the clocks, after outages, and after a crash."""

from __future__ import annotations

import asyncio
import json
import time
from datetime import datetime

import pytest

from raftkv import LockHeld, Run
from raftkv.client.recipes.cron import CronExpression
from raftkv.client.recipes.schedule import MissedRunPolicy
from raftkv.testing import Sim, simulate

without_faults = simulate(replay="0:none")


def instants(expression: str, after: str, count: int) -> list[str]:
    cron = CronExpression(expression, "Europe/Berlin")
    instant = datetime.fromisoformat(after).timestamp()
    found = []
    for _ in range(count):
        instant = cron.next_due_after(instant)
        found.append(f"{cron.to_local_time(instant):%d %H:%M%z}")
    return found


def test_a_time_that_is_skipped_runs_right_after_the_change() -> None:
    assert instants("30 2 * * *", "2027-03-27T12:00+01:00", 2) == ["28 03:00+0200", "29 02:30+0200"]


def test_a_time_that_is_repeated_runs_once() -> None:
    """croniter 8.0.1 and APScheduler 3.11.4 run it twice."""
    assert instants("30 2 * * *", "2026-10-24T12:00+02:00", 2) == ["25 02:30+0200", "26 02:30+0100"]


def test_no_instant_is_in_the_past() -> None:
    """From within the repeated hour, cronsim 2.9 returns one that was 40 minutes ago."""
    assert instants("30 2 * * *", "2026-10-25T02:10+01:00", 1) == ["26 02:30+0100"]


def test_an_interval_continues_in_the_repeated_hour() -> None:
    """Celery 5.7.0 skips that hour."""
    assert instants("*/30 * * * *", "2026-10-25T02:00+02:00", 3) == [
        "25 02:30+0200",
        "25 02:00+0100",
        "25 02:30+0100",
    ]


@pytest.mark.parametrize(("expression", "step_s"), [("* * * * *", 60), ("0 0 * * *", 86_400)])
def test_the_last_instant_of_ten_years(expression: str, step_s: int) -> None:
    cron = CronExpression(expression, "UTC")
    now = 3650 * 86_400 + 7_000
    assert cron.find_last_due(0, now) == now // step_s * step_s
    assert cron.find_last_due(step_s, step_s + 1) == step_s


async def run_for(sim: Sim, duration_s: float, *, run_s: float = 0, **options: object) -> list[float]:
    """The instants that a process has run, of a schedule for every other minute."""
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
    """Sleep until ``offset_s`` from an instant, and return that."""
    due = CronExpression("*/2 * * * *", "Asia/Kathmandu").next_due_after(time.time() + 10)
    await asyncio.sleep(due + offset_s - time.time())
    return due


@pytest.mark.parametrize(("missed", "offsets_s"), [("once", [120]), ("all", [0, 120]), ("skip", [])])
@without_faults
async def test_missed_instants(
    sim: Sim, missed: MissedRunPolicy, offsets_s: list[int], caplog: pytest.LogCaptureFixture
) -> None:
    """A restart keeps the due time. APScheduler's ``replace_existing`` loses the missed run."""
    due = await until_due(-5)
    assert await run_for(sim, 2) == []
    await asyncio.sleep(200)
    caplog.clear()
    with caplog.at_level("INFO", "raftkv.client"):
        assert await run_for(sim, 5, missed=missed) == [due + each for each in offsets_s]
    assert ("was due at" if missed == "skip" else "is catching up from") in caplog.text


@pytest.mark.parametrize("retry", [False, True])
@without_faults
async def test_a_run_that_was_interrupted(sim: Sim, retry: bool) -> None:
    due = await until_due(-5)
    assert await run_for(sim, 10, run_s=60) == [due]
    assert await run_for(sim, 5, retry=retry) == [due] * retry
    runs = await sim.client().schedule_runs("report")
    assert [run.status for run in runs] == ["succeeded"] * retry + ["interrupted"]


@without_faults
async def test_runs_do_not_overlap(sim: Sim) -> None:
    due = await until_due(-5)
    assert await run_for(sim, 270, run_s=250) == [due, due + 240]


def test_an_expression_can_have_a_name() -> None:
    assert CronExpression("@daily", "UTC").next_due_after(1) == 86_400


@pytest.mark.parametrize(
    ("expression", "days"),
    [
        ("0 0 13 * 5", ["08", "13", "15"]),
        ("0 0 */2 * 5", ["15", "29", "05"]),
        ("0-0 0 * * *", ["02", "03", "04"]),
    ],
)
def test_an_expression_means_what_it_does_in_cron(expression: str, days: list[str]) -> None:
    """APScheduler 3.11.4 and Celery 5.7.0 require both the day and the weekday, and the former takes 5 for
    Saturday. croniter 8.0.1 reads a range of one minute as every minute.
    """
    assert instants(expression, "2027-01-01T12:00+01:00", 3) == [f"{day} 00:00+0100" for day in days]


@without_faults
async def test_one_of_two_replicas_runs_each_instant(sim: Sim) -> None:
    """Two schedulers of APScheduler 3.11.4 with a shared job store both run it."""
    due = await until_due(-5)
    one, other = await asyncio.gather(run_for(sim, 130), run_for(sim, 130))
    assert sorted(one + other) == [due, due + 120]


@pytest.mark.parametrize("missed", ["once", "all", "skip"])
@without_faults
async def test_a_schedule_is_late_until_a_scheduler_returns(sim: Sim, missed: MissedRunPolicy) -> None:
    async def listed() -> tuple[float, bool]:
        found = (await sim.client().schedules())["report"]
        return found.next_run.timestamp(), found.late

    due = await until_due(-5)
    await run_for(sim, 2)
    assert await listed() == (due, False)
    await asyncio.sleep(200)
    assert await listed() == (due, True)
    await run_for(sim, 5, missed=missed)
    assert await listed() == (due + 240, False)


@without_faults
async def test_a_scheduler_of_0_2_0_causes_no_false_alert(sim: Sim) -> None:
    """It advances ``last``, and keeps the fields that it doesn't know."""
    client = sim.client()
    key = "schedules/{report}/state"
    due = await until_due(-5)
    await run_for(sim, 2)
    await asyncio.sleep(90)
    await client.put(key, json.dumps((await client.get(key)).json() | {"last": due}))
    found = (await client.schedules())["report"]
    assert (found.next_run, found.late) == (None, False)
    assert await run_for(sim, 2) == []
    assert (await client.schedules())["report"].next_run.timestamp() == due + 120


@without_faults
async def test_a_run_names_the_task_that_it_has_enqueued(sim: Sim) -> None:
    async def enqueue(run: Run) -> None:
        run.enqueued("shop.report", "7")
        scheduler.stop()

    scheduler = sim.client()
    client = sim.client()
    await scheduler.schedule("report", "* * * * * *", enqueue, retry=True)
    (run,) = await client.schedule_runs("report")
    assert (run.status, run.task, run.task_id) == ("enqueued", "shop.report", "7")
    assert (await client.schedules())["report"].last_run == run

    # A scheduler of 0.2.0 would repeat the run if any other status were stored.
    assert [each.json()["status"] async for each in client.scan("schedules/{report}/runs/")] == ["succeeded"]


@without_faults
async def test_a_schedule_is_only_deleted_without_a_scheduler(sim: Sim) -> None:
    await until_due(-5)
    client = sim.client()
    scheduler = asyncio.create_task(run_for(sim, 10))
    await asyncio.sleep(7)
    with pytest.raises(LockHeld, match="Stop its schedulers"):
        await client.delete_schedule("report")
    await scheduler
    assert [await client.delete_schedule("report") for _ in range(2)] == [True, False]
    assert (await client.schedules(), await client.schedule_runs("report")) == ({}, ())
