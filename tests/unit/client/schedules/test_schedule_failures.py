"""Tests for retrying, reporting and repeating a failed run. Times are in seconds since the test began."""

import asyncio
import json
import random
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from raftkv import AsyncClient, BadRequest, LockHeld, NotFound, RaftkvError, check_schedule
from raftkv.client.requests import Request
from raftkv.client.schedules.backoff import compute_excused_delay_s, compute_retry_wait_s
from raftkv.client.schedules.cron import parse_expression
from tests.support.api.node import RestNode
from tests.support.client.schedule_clock import EPOCH_S, mark_restored
from tests.support.client.scheduled_report import NAME, PREFIX, Report, listed, sleep_until


@pytest.fixture
def report() -> Report:
    return Report()


@pytest.fixture
def no_jitter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(random, "uniform", lambda _, high: high)


@pytest.fixture
async def failed(client: AsyncClient, report: Report) -> None:
    """Let the runs at 10 and 20 fail, and leave the schedule without a scheduler."""
    report.fails = True
    async with report.scheduler(client):
        await sleep_until(21)
    report.fails = False


def at(time_s: float) -> datetime:
    return datetime.fromtimestamp(EPOCH_S + time_s, UTC)


async def post_trigger(client: AsyncClient, due: str, idempotency_key: str | None = None) -> dict[str, Any]:
    request = Request("POST", f"/v1/schedules/{NAME}/trigger", (("due", due),), accepts_idempotency_key=True)
    return await client._executor.call_json(request._replace(idempotency_key=idempotency_key), None)


# -- backoff -------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("no_jitter")
@pytest.mark.parametrize(
    ("cron", "backoff_s", "status", "delays_s"),
    [
        ("@daily", None, "failed", [60, 120, 240, 480]),
        ("@hourly", None, "failed", [60, 120, 240, 480]),
        ("@every 10m", None, "failed", [10, 20, 40, 80]),
        ("* * * * *", None, "failed", [1, 2, 4, 8]),
        ("@every 1s", None, "failed", [1, 2, 4, 8]),
        ("@daily", 1000, "failed", [1000, 2000, 3600, 3600]),
        ("@hourly", 1000, "failed", [1000, 2000, 600, 8]),
        ("@every 1s", 0, "failed", [0, 0, 0, 0]),
        ("@daily", 1000, "interrupted", [1, 2, 4, 8]),
    ],
)
def test_retry_delays_suit_interval_and_next_due_time(
    cron: str, backoff_s: float | None, status: str, delays_s: list[float]
) -> None:
    expression = parse_expression(cron, "UTC")
    now = 0.0
    record: Any = {"due": expression.to_local_time(0).isoformat(), "status": status}
    for used, delay_s in enumerate(delays_s, 1):
        record |= {"used": used, "ended": expression.to_local_time(now).isoformat()}
        wait_s = compute_retry_wait_s(
            record, expression, backoff_s=backoff_s, next_due_at_s=expression.next_due_after(0), now=now
        )
        assert wait_s == pytest.approx(delay_s)
        now += delay_s


@pytest.mark.usefixtures("no_jitter")
async def test_takeover_does_not_restart_backoff(client: AsyncClient, report: Report) -> None:
    report.fails = True
    async with report.scheduler(client, retry=True, backoff=6):
        await sleep_until(14)
    async with report.scheduler(client, retry=True, backoff=6):
        await sleep_until(17)
        report.fails = False
        await sleep_until(21)
    assert report.log == [(10, 10), (16, 10), (20, 10), (20, 20)]


@pytest.mark.mostly_slow
@pytest.mark.usefixtures("no_jitter")
@pytest.mark.parametrize(("outage_s", "is_skipped"), [(None, False), (0, False), (3, True)])
async def test_retries_skip_no_run_but_outage_does(
    client: AsyncClient,
    report: Report,
    monkeypatch: pytest.MonkeyPatch,
    outage_s: int | None,
    is_skipped: bool,
) -> None:
    monkeypatch.setattr("raftkv.client.schedules.schedule._MAX_LATENESS_S", 1.5)
    options = {"missed": "skip", "retry": True, "backoff": 100}
    report.fails = True
    async with report.scheduler(client, max_attempts=3, **options):
        await sleep_until(11)
        report.run_s = 3
        # The retries run from 20 to 23, and from 25 to 28.
        await sleep_until(29 if outage_s is None else 23.5)
    if outage_s is not None:
        await asyncio.sleep(outage_s)
        async with report.scheduler(client, max_attempts=2, **options):
            pass
    assert report.log[:2] == [(10, 10), (20, 10)]
    assert report.runs[-1].due == at(10 if is_skipped else 20)


@pytest.mark.usefixtures("no_jitter")
async def test_new_leader_excuses_all_earlier_retries(
    client: AsyncClient, report: Report, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.client.schedules.schedule._MAX_LATENESS_S", 1.5)
    options = {"missed": "skip", "retry": True, "backoff": 100}
    report.fails = True
    async with report.scheduler(client, max_attempts=4, **options):
        await sleep_until(11)
        report.run_s = 3
        await sleep_until(28.5)
    async with report.scheduler(client, max_attempts=3, **options):
        pass
    assert report.runs[-1].due == at(20)


def test_first_attempt_and_outage_before_retry_are_not_excused() -> None:
    records: Any = [
        {"attempt": attempt, "started": at(start_s).isoformat(), "ended": at(start_s + 100).isoformat()}
        for attempt, start_s in ((1, 0), (2, 5000))
    ]
    assert compute_excused_delay_s(records, EPOCH_S + 10) == 60 + 100


@pytest.mark.parametrize("backoff", [-1, "soon", timedelta(hours=2)])
def test_invalid_backoff_is_rejected(backoff: Any) -> None:
    with pytest.raises(ValueError, match=r"duration|at most an hour"):
        check_schedule("@daily", backoff=backoff)


# -- repeating a due time ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.usefixtures("failed")
async def test_failure_is_listed_until_its_due_time_is_repeated_with_success(
    client: AsyncClient, report: Report
) -> None:
    await client.pause_schedule(NAME)
    async with report.scheduler(client):
        for due, fails, expected in (
            (None, False, (True, at(20))),
            (at(10), False, (True, at(20))),
            (at(20), True, (True, at(20))),
            (at(20), False, (False, None)),
            (None, True, (True, None)),
            (None, False, (False, None)),
        ):
            report.fails = fails
            failed_due = (await listed(client)).failed_due
            assert (await client.trigger_schedule(NAME, due=due)).failed_due == failed_due
            await asyncio.sleep(1)
            schedule = await listed(client)
            assert (schedule.failed, schedule.failed_due) == expected
    assert [(run.due, run.manual) for run in report.runs[3:6]] == [(at(due), True) for due in (10, 20, 20)]


@pytest.mark.mostly_slow
@pytest.mark.usefixtures("failed")
@pytest.mark.parametrize("is_paused", [False, True])
async def test_success_for_later_due_time_clears_failure(
    client: AsyncClient, report: Report, is_paused: bool
) -> None:
    if is_paused:
        await client.pause_schedule(NAME)
    async with report.scheduler(client):
        await sleep_until(31)
        if is_paused:
            await client.trigger_schedule(NAME, due=at(30))
        await sleep_until(32)
        assert not (await listed(client)).failed


@pytest.mark.usefixtures("failed")
@pytest.mark.parametrize("waiting_s", [None, 10])
async def test_trigger_joins_only_one_with_same_due_time(client: AsyncClient, waiting_s: int | None) -> None:
    waiting = None if waiting_s is None else at(waiting_s)
    results = await asyncio.gather(*(client.trigger_schedule(NAME, due=waiting) for _ in range(2)))
    assert sorted(result.joined for result in results) == [False, True]
    for due in {None, at(10), at(20)} - {waiting}:
        with pytest.raises(LockHeld, match=r"wasn't triggered, because .* is waiting"):
            await client.trigger_schedule(NAME, due=due)
    assert (await listed(client)).triggered_at >= at(21)


@pytest.mark.usefixtures("failed")
async def test_retried_request_adds_one_run_although_another_trigger_waits(
    client: AsyncClient, report: Report
) -> None:
    async with report.scheduler(client):
        await post_trigger(client, at(20).isoformat(), "once")
        await sleep_until(23)
    await client.trigger_schedule(NAME)
    assert not (await post_trigger(client, at(20).isoformat(), "once"))["joined"]
    with pytest.raises(RaftkvError, match=r"another request|different request"):
        await post_trigger(client, at(10).isoformat(), "once")
    assert len(report.runs) == 3


@pytest.mark.usefixtures("failed")
async def test_repeated_run_waits_for_scheduled_run_that_was_due_before_its_trigger(
    client: AsyncClient, report: Report
) -> None:
    await sleep_until(31)
    await client.trigger_schedule(NAME, due=at(20))
    async with report.scheduler(client):
        assert report.log[2:] == [(31, 30), (31, "manual")]


@pytest.mark.usefixtures("failed")
async def test_invalid_due_time_triggers_nothing(client: AsyncClient) -> None:
    with pytest.raises(ValueError, match=r"isn't due at .* next due time after that is"):
        await client.trigger_schedule(NAME, due=at(15))
    with pytest.raises(NotFound):
        await client.trigger_schedule("other", due=at(10))
    # No scheduler has claimed this time, so it would run twice.
    await sleep_until(35)
    with pytest.raises(BadRequest, match="hasn't reached"):
        await client.trigger_schedule(NAME, due=at(30))
    for text in (at(10.5).isoformat(), "0001-01-01T00:00:00+01:00", "2001-01-01T00:00:00", "", "10m"):
        with pytest.raises(BadRequest, match=r"whole second|UTC offset"):
            await post_trigger(client, text)
    assert (await listed(client)).triggered_at is None


@pytest.mark.usefixtures("failed")
async def test_run_of_former_expression_can_be_repeated_by_its_local_time(
    client: AsyncClient, report: Report
) -> None:
    async with report.scheduler(client, "0 0 1 1 *", timezone="Asia/Tokyo"):
        await client.trigger_schedule(NAME, due=at(20).replace(tzinfo=None) + timedelta(hours=9))
        await sleep_until(23)
        assert not (await listed(client)).failed
    assert report.runs[-1].due == at(20)


@pytest.mark.usefixtures("failed")
async def test_repeat_stores_due_time_where_schedulers_read_it(client: AsyncClient) -> None:
    await client.trigger_schedule(NAME, due=at(10))
    control = json.loads((await client.get(f"{PREFIX}controls/triggered")).value)
    assert datetime.fromisoformat(control["time"]) == at(10)


async def test_run_that_restore_skipped_can_be_repeated(
    node: RestNode, client: AsyncClient, report: Report
) -> None:
    async with report.scheduler(client):
        pass
    await sleep_until(25)
    mark_restored(node, at_s=25)
    async with report.scheduler(client):
        await client.trigger_schedule(NAME, due=(await listed(client)).failed_due)
        await sleep_until(27)
        assert not (await listed(client)).failed
    assert [run.due for run in report.runs] == [at(20)]
