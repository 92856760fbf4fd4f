"""Tests for the APScheduler job store, driven by APScheduler's loop in a secured, sharded store."""

import pickle
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from apscheduler.executors.debug import DebugExecutor
from apscheduler.jobstores.base import ConflictingIdError, JobLookupError
from apscheduler.jobstores.memory import MemoryJobStore
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.schedulers.base import BaseScheduler

import raftkv.contrib.apscheduler
from raftkv import Client, Permission, TooLarge, Unreachable
from raftkv.contrib.apscheduler import RaftkvJobStore
from tests.support.contrib.restores import fake_restore
from tests.support.contrib.secured import ROOT_TOKEN, restricted_client
from tools.harness.waiting import DEADLINE_S, block_until, until

START = datetime(2030, 1, 1, tzinfo=UTC)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
TAKEOVER = timedelta(seconds=30)

runs: list[str] = []
# Callbacks that the next run invokes while its job is claimed.
during_next_run: list[Callable[[], object]] = []


def work(name: str = "run") -> None:
    runs.append(name)
    while during_next_run:
        during_next_run.pop()()


def new_work() -> None:
    runs.append("new")


class FakeDatetime(datetime):
    time = START

    @classmethod
    def now(cls, tz: Any = None) -> Any:
        return cls.time.astimezone(tz)


class SteppedScheduler(BaseScheduler):
    """A scheduler whose loop the test steps manually."""

    def wakeup(self) -> None:
        pass

    def shutdown(self, wait: bool = True) -> None:
        super().shutdown(wait)

    def step(self, at: datetime) -> float | None:
        FakeDatetime.time = at
        return self._process_jobs()


@pytest.fixture(scope="module")
def shared_client() -> Iterator[Client]:
    with restricted_client(Permission(("read", "write", "watch"), prefix="apscheduler/{default}/")) as client:
        yield client


@pytest.fixture
def client(shared_client: Client) -> Client:
    runs.clear()
    during_next_run.clear()
    RaftkvJobStore(client=shared_client).remove_all_jobs()
    return shared_client


def options(client: Client) -> dict[str, Any]:
    return {
        "jobstores": {"default": {"type": "raftkv", "client": client}},
        "executors": {"default": DebugExecutor()},
        "timezone": UTC,
    }


@pytest.fixture
def pair(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[SteppedScheduler, SteppedScheduler]]:
    FakeDatetime.time = START - HOUR
    monkeypatch.setattr("apscheduler.schedulers.base.datetime", FakeDatetime)
    monkeypatch.setattr(raftkv.contrib.apscheduler, "datetime", FakeDatetime)
    with ExitStack() as stack:
        schedulers = SteppedScheduler(**options(client)), SteppedScheduler(**options(client))
        for scheduler in schedulers:
            scheduler.start()
            stack.callback(scheduler.shutdown)
        yield schedulers


def add_daily(scheduler: BaseScheduler, function: Any = work, **more: Any) -> None:
    scheduler.add_job(function, "interval", days=1, start_date=START, id="daily", **more)


def fail(*_: object, **__: object) -> None:
    raise Unreachable("no node responds")


def test_runs_due_before_restore_are_skipped_with_warning(
    pair: tuple[SteppedScheduler, SteppedScheduler],
    client: Client,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    one, other = pair
    add_daily(one)
    one.add_job(work, id="before", args=["before"], run_date=START)
    one.add_job(work, id="after", args=["after"], run_date=START + DAY + 2 * HOUR)
    fake_restore(monkeypatch, client, "apscheduler/{default}/", START + DAY + HOUR)
    FakeDatetime.time = START + DAY + 3 * HOUR
    add_daily(other, replace_existing=True)
    other.step(FakeDatetime.time)
    one.step(FakeDatetime.time)
    assert runs == ["after"]
    assert "by hand" in caplog.text
    assert one.get_job("before").next_run_time is None
    one.step(START + 2 * DAY)
    assert runs == ["after", "run"]


@pytest.mark.parametrize(
    ("coalesce", "restored_at"), [(False, START + HOUR), (True, None), (True, START - HOUR)]
)
def test_catch_up_run_after_restore_warns_of_possible_duplicate(
    *,
    pair: tuple[SteppedScheduler, SteppedScheduler],
    client: Client,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    coalesce: bool,
    restored_at: datetime | None,
) -> None:
    scheduler, _ = pair
    add_daily(scheduler, coalesce=coalesce)
    fake_restore(monkeypatch, client, "apscheduler/{default}/", restored_at)
    scheduler.step(START + 2 * HOUR)
    assert runs == ["run"]
    assert "may repeat" in caplog.text


@pytest.mark.parametrize("is_overdue", [False, True])
def test_first_run_due_after_restore_warns_of_duplicate_only_if_overdue(
    pair: tuple[SteppedScheduler, SteppedScheduler],
    client: Client,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    is_overdue: bool,
) -> None:
    scheduler, _ = pair
    add_daily(scheduler)
    fake_restore(monkeypatch, client, "apscheduler/{default}/", START + HOUR)
    for _ in range(2):
        scheduler.step(START + DAY + is_overdue * HOUR)
    assert runs == ["run"]
    assert ("may repeat" in caplog.text) == is_overdue


def test_added_modified_and_removed_jobs_are_visible_to_other_scheduler(
    pair: tuple[SteppedScheduler, SteppedScheduler], client: Client
) -> None:
    one, other = pair
    late = datetime(2999, 1, 1, 0, 0, 0, 999_999, UTC)
    one.add_job(work, id="paused", next_run_time=None)
    one.add_job(work, id="late/{one}", run_date=late)
    add_daily(one)
    assert [job.id for job in other.get_jobs()] == ["daily", "late/{one}", "paused"]
    with pytest.raises(ConflictingIdError):
        add_daily(other)
    other.get_job("daily").modify(name="renamed")
    assert (one.get_job("daily").name, one.get_job("daily").pending) == ("renamed", False)
    other.remove_job("daily")
    with pytest.raises(JobLookupError):
        one.remove_job("daily")
    assert RaftkvJobStore(client=client).get_next_run_time() == late
    other.remove_all_jobs()
    assert not list(client.scan("apscheduler/{default}/"))


def test_all_jobs_are_removed_in_one_revision(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.client.requests.DELETE_PAGE_SIZE", 1)
    monkeypatch.setattr("raftkv.client.requests.DELETE_PAGING_THRESHOLD", 1)
    client.put("apscheduler/{default}/jobs/a", "")
    revision = client.put("apscheduler/{default}/jobs/b", "").revision
    RaftkvJobStore(client=client).remove_all_jobs()
    assert client.page(prefix="apscheduler/{default}/").revision == revision + 1


def test_each_due_job_runs_once_across_two_schedulers(
    pair: tuple[SteppedScheduler, SteppedScheduler],
) -> None:
    one, other = pair
    names = [f"{number:02}" for number in range(45)]
    for name in names:
        one.add_job(work, args=[name], id=name, run_date=START)
    during_next_run.append(lambda: other.step(START))
    one.step(START)
    assert len(runs) == 40
    one.step(START)
    assert sorted(runs) == names
    assert not one.get_jobs()


def test_job_runs_once_when_two_schedulers_claim_concurrently(
    pair: tuple[SteppedScheduler, SteppedScheduler], client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = pair
    add_daily(one)

    def overtaken() -> Any:
        monkeypatch.delattr(client, "txn")
        other.step(START)
        return client.txn()

    monkeypatch.setitem(vars(client), "txn", overtaken)
    one.step(START)
    assert runs == ["run"]


def test_job_claimed_by_dead_scheduler_is_taken_over_after_30_seconds(
    pair: tuple[SteppedScheduler, SteppedScheduler], client: Client
) -> None:
    one, _ = pair
    add_daily(one)
    FakeDatetime.time = START
    assert len(RaftkvJobStore(client=client).get_due_jobs(START)) == 1
    one.step(START + TAKEOVER - timedelta(microseconds=1))
    assert not runs
    one.step(START + TAKEOVER)
    assert runs == ["run"]
    assert one.get_job("daily").next_run_time == START + DAY


def test_job_does_not_run_if_claiming_it_takes_most_of_claim_timeout(
    pair: tuple[SteppedScheduler, SteppedScheduler], client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, _ = pair
    add_daily(one)

    def slow() -> Any:
        FakeDatetime.time += TAKEOVER * 0.9
        return Client.txn(client)

    monkeypatch.setitem(vars(client), "txn", slow)
    one.step(START)
    assert not runs


@pytest.mark.parametrize("trigger", [{"run_date": START}, {"trigger": "cron", "hour": 0}])
def test_scheduler_survives_outage_and_reruns_job_whose_completion_was_not_stored(
    pair: tuple[SteppedScheduler, SteppedScheduler],
    client: Client,
    trigger: dict[str, Any],
    caplog: pytest.LogCaptureFixture,
) -> None:
    one, _ = pair
    one.add_job(work, id="job", **trigger)
    with pytest.MonkeyPatch.context() as patch:
        during_next_run.extend(
            lambda name=name: patch.setitem(vars(client), name, fail) for name in ("get", "page")
        )
        assert one.step(START) == 1
        assert one.step(START) == one.jobstore_retry_interval
        with pytest.raises(Unreachable):
            one.remove_job("job")
    assert "The run of the job 'job' may be repeated" in caplog.text
    one.step(START + TAKEOVER)
    assert runs == ["run", "run"]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda other: other.remove_job("daily"), []),
        (lambda other: other.pause_job("daily"), [("work", None)]),
        (lambda other: other.modify_job("daily", next_run_time=START + HOUR), [("work", START + HOUR)]),
        (lambda other: other.modify_job("daily", name="renamed"), [("renamed", START + DAY)]),
        (lambda other: add_daily(other, name="again", replace_existing=True), [("again", START + DAY)]),
    ],
)
def test_change_to_claimed_job_persists_without_duplicate_run(
    pair: tuple[SteppedScheduler, SteppedScheduler],
    change: Callable[[SteppedScheduler], object],
    expected: list[object],
) -> None:
    one, other = pair
    add_daily(one)
    during_next_run.append(lambda: (change(other), other.step(START)))
    one.step(START)
    assert [(job.name, job.next_run_time) for job in one.get_jobs()] == expected
    assert runs == ["run"]


def test_update_from_stale_job_does_not_rewind_next_run_time(
    pair: tuple[SteppedScheduler, SteppedScheduler], client: Client
) -> None:
    one, other = pair
    add_daily(one)
    job = other.get_job("daily")
    one.step(START)
    job.name = "renamed"
    RaftkvJobStore(client=client).update_job(job)
    assert [(job.name, job.next_run_time) for job in one.get_jobs()] == [("renamed", START + DAY)]


def test_re_adding_job_preserves_overdue_run(pair: tuple[SteppedScheduler, SteppedScheduler]) -> None:
    one, other = pair
    add_daily(one)
    FakeDatetime.time = START + HOUR
    add_daily(other, replace_existing=True)
    one.step(START + HOUR)
    assert runs == ["run"]
    add_daily(other, replace_existing=True, next_run_time=START + HOUR)
    one.step(START + HOUR)
    assert runs == ["run", "run"]


def run_by_hand(scheduler: SteppedScheduler, job_id: str, at: datetime) -> None:
    FakeDatetime.time = at
    scheduler.modify_job(job_id, next_run_time=at)
    scheduler.step(at)


@pytest.mark.parametrize("restart_after", [7 * HOUR, DAY + HOUR])
def test_re_adding_job_that_was_run_by_hand_restores_declared_times(
    pair: tuple[SteppedScheduler, SteppedScheduler], restart_after: timedelta
) -> None:
    one, other = pair
    add_daily(one)
    run_by_hand(one, "daily", START + 6 * HOUR)
    assert one.get_job("daily").next_run_time == START + DAY + 6 * HOUR
    FakeDatetime.time = START + restart_after
    add_daily(other, replace_existing=True)
    declared = START + (restart_after.days + 1) * DAY
    one.step(declared - timedelta(seconds=1))
    assert runs == ["run"]
    one.step(declared)
    assert runs == ["run", "run"]
    assert one.get_job("daily").next_run_time == declared + DAY


@pytest.mark.parametrize(
    "trigger",
    [
        {"trigger": "interval", "days": 7},
        {"trigger": "interval", "days": 7, "jitter": 60},
        {"trigger": "calendarinterval", "weeks": 1},
        {"trigger": "cron", "day": "1,8"},
    ],
)
@pytest.mark.parametrize("moved_to", [START + 2 * DAY, START + 9 * DAY + HOUR], ids=["run", "postponed"])
def test_re_adding_moved_job_restores_declared_time_for_each_trigger(
    pair: tuple[SteppedScheduler, SteppedScheduler], trigger: dict[str, Any], moved_to: datetime
) -> None:
    one, other = pair
    job = {"id": "job", "start_date": START, "replace_existing": True} | trigger
    one.add_job(work, **job)
    one.modify_job("job", next_run_time=moved_to)
    one.step(START + 2 * DAY)
    other.add_job(work, **job)
    delay = one.get_job("job").next_run_time - (START + 7 * DAY)
    assert 0 <= delay.total_seconds() <= trigger.get("jitter", 0)


@pytest.mark.parametrize("is_claimed", [False, True])
def test_due_run_of_moved_job_happens_once_before_declared_times_return(
    pair: tuple[SteppedScheduler, SteppedScheduler], is_claimed: bool
) -> None:
    one, other = pair
    add_daily(one)
    run_by_hand(one, "daily", START + 6 * HOUR)
    FakeDatetime.time = START + DAY + 7 * HOUR
    if is_claimed:
        during_next_run.append(lambda: add_daily(other, replace_existing=True))
    else:
        add_daily(other, replace_existing=True)
    for scheduler in pair:
        scheduler.step(FakeDatetime.time)
    assert runs == ["run", "run"]
    assert one.get_job("daily").next_run_time == START + 2 * DAY

    # Until the next restart, a manual run moves the job again, as with any job store.
    run_by_hand(one, "daily", START + DAY + 8 * HOUR)
    assert one.get_job("daily").next_run_time == START + 2 * DAY + 8 * HOUR


def test_moved_job_paused_during_its_due_run_stays_paused(
    pair: tuple[SteppedScheduler, SteppedScheduler],
) -> None:
    one, other = pair
    add_daily(one)
    one.modify_job("daily", next_run_time=FakeDatetime.time)
    add_daily(other, replace_existing=True)
    during_next_run.append(lambda: other.pause_job("daily"))
    one.step(FakeDatetime.time)
    assert (runs, one.get_job("daily").next_run_time) == (["run"], None)


def test_re_adding_interval_job_preserves_run_delayed_by_accumulated_jitter(
    pair: tuple[SteppedScheduler, SteppedScheduler], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("apscheduler.triggers.interval.random.uniform", lambda _, longest: longest)
    one, other = pair
    add_daily(one, jitter=3600)
    one.step(START + HOUR)
    FakeDatetime.time = START + DAY + HOUR
    add_daily(other, jitter=3600, replace_existing=True)
    assert one.get_job("daily").next_run_time == START + DAY + 2 * HOUR


@pytest.mark.parametrize("run_count", [2, 12, 23, 24, 30])
def test_re_adding_interval_job_after_drifted_run_does_not_run_it_early(
    pair: tuple[SteppedScheduler, SteppedScheduler], monkeypatch: pytest.MonkeyPatch, run_count: int
) -> None:
    monkeypatch.setattr("apscheduler.triggers.interval.random.uniform", lambda _, longest: longest - 60)
    one, other = pair
    add_daily(one, jitter=3600)
    for _ in range(run_count):
        one.step(one.get_job("daily").next_run_time)
    drifted_run_time = one.get_job("daily").next_run_time
    FakeDatetime.time += timedelta(minutes=1)
    add_daily(other, jitter=3600, replace_existing=True)
    assert one.get_job("daily").next_run_time == drifted_run_time


def test_re_adding_old_job_with_jitter_undoes_long_postponement(
    pair: tuple[SteppedScheduler, SteppedScheduler],
) -> None:
    one, other = pair
    FakeDatetime.time = START + 100 * DAY - HOUR
    add_daily(one, jitter=3600)
    one.modify_job("daily", next_run_time=START + 110 * DAY + 6 * HOUR)
    add_daily(other, jitter=3600, replace_existing=True)
    assert one.get_job("daily").next_run_time <= START + 100 * DAY + HOUR


def test_job_with_unknown_function_is_left_to_other_schedulers(
    pair: tuple[SteppedScheduler, SteppedScheduler],
) -> None:
    old, new = pair
    add_daily(new, new_work)
    new.add_job(work, id="once", run_date=START)
    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(sys.modules[__name__], "new_work")
        assert old.step(START) != 0
        assert (runs, old.get_jobs()) == (["run"], [])
    new.step(START)
    assert runs == ["run", "new"]


def test_hourly_job_runs_twice_in_repeated_dst_hour(pair: tuple[SteppedScheduler, SteppedScheduler]) -> None:
    one, _ = pair
    first = datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    one.add_job(work, "interval", id="hourly", hours=1, start_date=first, timezone=first.tzinfo)
    for minutes in (0, 1, 60, 61):
        one.step(first.astimezone(UTC) + timedelta(minutes=minutes))
    assert runs == ["run", "run"]


def test_job_added_by_other_scheduler_wakes_background_scheduler(client: Client) -> None:
    runner = BackgroundScheduler(**options(client))
    adder = BackgroundScheduler(**options(client))
    with ExitStack() as stack:
        adder.start(paused=True)
        stack.callback(adder.shutdown)
        runner.start()
        stack.callback(runner.shutdown)
        for count in (1, 2, 3):
            adder.add_job(work, id=str(count))
            block_until(lambda count=count: len(runs) == count and not adder.get_jobs(), "the job runs")


async def test_job_added_by_other_scheduler_wakes_asyncio_scheduler(client: Client) -> None:
    runner = AsyncIOScheduler(**options(client))
    adder = SteppedScheduler(**options(client))
    runner.start()
    adder.start()
    for count in (1, 2):
        adder.add_job(work, id=str(count))
        await until(lambda count=count: len(runs) == count, "the job runs")
    adder.shutdown()
    runner.shutdown()
    await until(lambda: not runner.running, "the scheduler ends")


@pytest.mark.parametrize(("grace_s", "expected"), [(1, []), (60, ["run"])])
def test_job_late_by_takeover_delay_runs_only_within_misfire_grace_time(
    pair: tuple[SteppedScheduler, SteppedScheduler],
    monkeypatch: pytest.MonkeyPatch,
    grace_s: int,
    expected: list[str],
) -> None:
    monkeypatch.setattr("apscheduler.executors.base.datetime", FakeDatetime)
    add_daily(pair[0], misfire_grace_time=grace_s)
    pair[0].step(START + TAKEOVER)
    assert runs == expected


@pytest.mark.parametrize(
    ("job_defaults", "job_options", "does_run"),
    [
        ({}, {}, True),
        ({}, {"misfire_grace_time": 1}, False),
        ({}, {"misfire_grace_time": 5}, False),
        ({}, {"misfire_grace_time": 3600}, True),
        ({"misfire_grace_time": 5}, {}, False),
    ],
)
@pytest.mark.parametrize("is_added_before_start", [False, True])
def test_late_one_off_job_is_skipped_only_after_chosen_grace_time(
    client: Client,
    job_defaults: dict[str, int],
    job_options: dict[str, int],
    does_run: bool,
    is_added_before_start: bool,
) -> None:
    scheduler = SteppedScheduler(**options(client), job_defaults=job_defaults)
    if not is_added_before_start:
        scheduler.start()
    job = scheduler.add_job(work, id="late", run_date=datetime.now(UTC) - TAKEOVER, **job_options)
    if is_added_before_start:
        scheduler.start()
    job.modify(name="renamed")
    scheduler._process_jobs()
    assert scheduler.get_jobs() == []
    scheduler.shutdown()
    assert runs == ["run"] * does_run


@pytest.mark.parametrize("chooses_grace_time", [False, True])
def test_late_job_that_was_stored_with_default_grace_time_runs(
    client: Client, chooses_grace_time: bool
) -> None:
    scheduler = SteppedScheduler(**options(client))
    scheduler.start()
    with pytest.MonkeyPatch.context() as patch:
        # Store the job as 0.9.0 does.
        patch.setattr(raftkv.contrib.apscheduler, "_get_job_state", lambda job: job.__getstate__())
        job = scheduler.add_job(work, id="late", run_date=datetime.now(UTC) - TAKEOVER, misfire_grace_time=1)
    job.modify(**({"misfire_grace_time": 1} if chooses_grace_time else {"name": "renamed"}))
    scheduler._process_jobs()
    scheduler.shutdown()
    assert runs == ([] if chooses_grace_time else ["run"])


@pytest.mark.parametrize(
    ("added", "modified", "run_count"),
    [
        ({}, {"name": "renamed"}, 1),
        ({}, {"misfire_grace_time": None}, 4),
        ({"misfire_grace_time": None}, {"name": "renamed"}, 4),
        ({"misfire_grace_time": 2 * 86400}, {}, 2),
    ],
)
def test_earlier_missed_runs_are_made_up_only_with_chosen_grace_time(
    *,
    pair: tuple[SteppedScheduler, SteppedScheduler],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    added: dict[str, Any],
    modified: dict[str, Any],
    run_count: int,
) -> None:
    monkeypatch.setattr("apscheduler.executors.base.datetime", FakeDatetime)
    one, other = pair
    add_daily(one, coalesce=False, **added)
    one.modify_job("daily", **modified)
    # The second outage shows that a run doesn't change what was chosen.
    for last_missed_day in (3, 7):
        runs.clear()
        other.step(START + last_missed_day * DAY + HOUR)
        job = one.get_job("daily")
        assert (len(runs), job.next_run_time) == (run_count, START + (last_missed_day + 1) * DAY)
    assert ("Skipping the missed runs" in caplog.text) is (run_count == 1)


def test_runs_of_frequent_job_within_default_grace_time_all_happen(
    pair: tuple[SteppedScheduler, SteppedScheduler],
) -> None:
    pair[0].add_job(work, "interval", seconds=0.25, start_date=START, id="often", coalesce=False)
    pair[0].step(START + timedelta(seconds=60.1))
    assert len(runs) == 4


@pytest.mark.parametrize(("flags", "run_count"), [({}, 4), ({"chose_default_grace": False}, 1)])
def test_grace_time_of_none_counts_as_chosen_in_jobs_of_0_9_but_not_of_0_10(
    pair: tuple[SteppedScheduler, SteppedScheduler], flags: dict[str, bool], run_count: int
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(raftkv.contrib.apscheduler, "_get_job_state", lambda job: job.__getstate__() | flags)
        add_daily(pair[0], coalesce=False, misfire_grace_time=None)
    pair[0].step(START + 3 * DAY + HOUR)
    assert len(runs) == run_count


def test_other_job_store_of_scheduler_keeps_default_grace_time(client: Client) -> None:
    scheduler = SteppedScheduler(**options(client))
    scheduler.add_jobstore(MemoryJobStore(), "other")
    scheduler.start()
    job = scheduler.add_job(work, id="late", run_date=datetime.now(UTC) - TAKEOVER, jobstore="other")
    scheduler._process_jobs()
    scheduler.shutdown()
    assert runs == []
    assert pickle.dumps(job.misfire_grace_time).count(b"raftkv") == 0


def add_interval_job(scheduler: BaseScheduler, **more: Any) -> None:
    scheduler.add_job(work, "interval", id="job", replace_existing=True, **{"days": 1} | more)


@pytest.mark.usefixtures("pair")
@pytest.mark.parametrize("adds_before_start", [True, False])
def test_interval_job_without_start_date_runs_although_processes_keep_starting(
    client: Client, monkeypatch: pytest.MonkeyPatch, adds_before_start: bool
) -> None:
    monkeypatch.setattr("apscheduler.triggers.interval.datetime", FakeDatetime)
    run_counts = []
    for hours in range(0, 60, 10):
        FakeDatetime.time = START + hours * HOUR
        scheduler = SteppedScheduler(**options(client))
        steps = [scheduler.start, partial(add_interval_job, scheduler)]
        for step in reversed(steps) if adds_before_start else steps:
            step()
            FakeDatetime.time += timedelta(seconds=2)
        scheduler.step(FakeDatetime.time)
        scheduler.shutdown()
        run_counts.append(len(runs))
    assert run_counts == [0, 0, 0, 1, 1, 2]


@pytest.mark.parametrize(
    ("index", "after", "change", "expected"),
    [
        pytest.param(0, TAKEOVER, {}, TAKEOVER + DAY, id="same process"),
        pytest.param(1, HOUR, {}, HOUR + DAY, id="running process"),
        pytest.param(1, TAKEOVER, {"days": 2}, TAKEOVER + 2 * DAY, id="other interval"),
        pytest.param(1, TAKEOVER, {"start_date": START + DAY}, HOUR + DAY, id="start date"),
        pytest.param(1, TAKEOVER, {"next_run_time": START + DAY}, HOUR + DAY, id="next run time"),
    ],
)
def test_interval_job_can_still_be_postponed_on_purpose(
    pair: tuple[SteppedScheduler, SteppedScheduler],
    monkeypatch: pytest.MonkeyPatch,
    *,
    index: int,
    after: timedelta,
    change: dict[str, Any],
    expected: timedelta,
) -> None:
    monkeypatch.setattr("apscheduler.triggers.interval.datetime", FakeDatetime)
    started_at = FakeDatetime.time
    add_interval_job(pair[0])
    FakeDatetime.time += after
    add_interval_job(pair[index], **change)
    assert pair[0].get_job("job").next_run_time == started_at + expected


def test_job_loaded_from_store_can_be_pickled(pair: tuple[SteppedScheduler, SteppedScheduler]) -> None:
    """A process pool executor pickles its jobs."""
    add_daily(pair[0])
    assert pickle.loads(pickle.dumps(pair[1].get_job("daily"))).func is work


@pytest.mark.parametrize("trigger", [{"trigger": "cron"}, {"trigger": "interval", "days": 1}])
@pytest.mark.parametrize("after", [timedelta(microseconds=1), HOUR])
def test_re_adding_job_with_jitter_preserves_pending_run(
    pair: tuple[SteppedScheduler, SteppedScheduler], trigger: dict[str, Any], after: timedelta
) -> None:
    one, other = pair
    job = {"id": "job", "start_date": START, "jitter": 60, "replace_existing": True} | trigger
    job |= {"hour": 0} if job["trigger"] == "cron" else {}
    one.add_job(work, **job)
    FakeDatetime.time = START + after
    other.add_job(work, **job)
    one.step(START + HOUR)
    assert runs == ["run"]


def test_re_adding_job_from_scheduler_with_lagging_clock_does_not_repeat_run(
    pair: tuple[SteppedScheduler, SteppedScheduler],
) -> None:
    one, other = pair
    add_daily(one)
    one.step(START)
    FakeDatetime.time = START - timedelta(seconds=2)
    add_daily(other, replace_existing=True)
    other.step(START)
    assert runs == ["run"]


def test_replacing_job_applies_explicit_later_next_run_time(
    pair: tuple[SteppedScheduler, SteppedScheduler],
) -> None:
    add_daily(pair[0])
    add_daily(pair[1], replace_existing=True, next_run_time=START + DAY)
    assert pair[0].get_job("daily").next_run_time == START + DAY


def test_replacement_of_claimed_job_also_runs(pair: tuple[SteppedScheduler, SteppedScheduler]) -> None:
    one, other = pair
    one.add_job(work, id="job", run_date=START)
    soon = START + timedelta(milliseconds=1)
    during_next_run.append(lambda: other.add_job(new_work, id="job", run_date=soon, replace_existing=True))
    one.step(START + HOUR)
    one.step(START + HOUR)
    assert runs == ["run", "new"]


def test_replacement_job_runs_when_original_finishes_concurrently(
    pair: tuple[SteppedScheduler, SteppedScheduler], client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = pair
    one.add_job(work, id="job", run_date=START)

    def overtaken(key: str) -> Any:
        monkeypatch.delattr(client, "get")
        one.step(START)
        return client.get(key)

    monkeypatch.setitem(vars(client), "get", overtaken)
    other.add_job(new_work, id="job", run_date=START + HOUR, replace_existing=True)
    one.step(START + HOUR)
    assert runs == ["run", "new"]


def test_claimed_job_paused_from_scheduler_thread_stays_stored_and_paused(
    pair: tuple[SteppedScheduler, SteppedScheduler],
) -> None:
    one, _ = pair
    add_daily(one)
    during_next_run.append(lambda: one.pause_job("daily"))
    one.step(START)
    assert [job.next_run_time for job in one.get_jobs()] == [None]


def test_late_notification_of_ignored_job_causes_no_wakeup(
    pair: tuple[SteppedScheduler, SteppedScheduler], client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = pair
    new.add_executor(DebugExecutor(), "new")
    add_daily(new, executor="new")
    store = old._lookup_jobstore("default")
    read_page = client.page

    def read_page_and_notify(**bounds: Any) -> raftkv.Page:
        page = read_page(**bounds)
        store._known_index_entries = set()
        store._on_index_change({item.key: item for item in page.items})
        return page

    monkeypatch.setattr(client, "page", read_page_and_notify)
    assert old.step(START) != 0


def test_job_with_unknown_executor_is_left_to_other_schedulers(
    pair: tuple[SteppedScheduler, SteppedScheduler],
) -> None:
    old, new = pair
    new.add_executor(DebugExecutor(), "new")
    add_daily(new, executor="new")
    assert old.step(START) != 0
    new.step(START)
    assert runs == ["run"]


def test_skipped_job_runs_once_its_unknown_executor_is_corrected(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    runner = BackgroundScheduler(**options(client))
    adder = SteppedScheduler(**options(client))
    with ExitStack() as stack:
        for scheduler in (adder, runner):
            scheduler.start()
            stack.callback(scheduler.shutdown)
        adder.add_job(work, id="job", executor="typo")
        block_until(lambda: "leaving it to other schedulers" in caplog.text, "the job is skipped")
        adder.modify_job("job", executor="default")
        block_until(lambda: runs == ["run"], "the job runs")


def test_scheduler_runs_jobs_after_shutdown_and_restart(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTKV_ENDPOINTS", client.endpoints[0])
    monkeypatch.setenv("RAFTKV_TOKEN", ROOT_TOKEN)
    scheduler = BackgroundScheduler(**options(client) | {"jobstores": {"default": {"type": "raftkv"}}})
    for count in (1, 2):
        scheduler.start()
        scheduler.add_job(work, id="job")
        block_until(lambda count=count: len(runs) == count and not scheduler.get_jobs(), "the job runs")
        scheduler.shutdown()


def test_job_store_returns_no_due_jobs_after_shutdown(
    pair: tuple[SteppedScheduler, SteppedScheduler], client: Client
) -> None:
    add_daily(pair[0])
    store = RaftkvJobStore(client=client)
    scheduler = SteppedScheduler(**options(client) | {"jobstores": {"default": store}})
    scheduler.start()
    scheduler.shutdown()
    assert store.get_due_jobs(START) == []


# Python waits for this job before exiting. The scheduler thread keeps running, but its pool rejects new jobs.
EXITING_SCRIPT = """
import logging, threading, time
from concurrent.futures import ThreadPoolExecutor
from apscheduler.schedulers.background import BackgroundScheduler

def job():
    began.set()
    try:
        while True:
            ThreadPoolExecutor().submit(time.sleep, 0.01).result()
    except RuntimeError:
        scheduler.add_job("time:time", id="late")
        logged.wait()
        scheduler.get_jobs()

began, logged = threading.Event(), threading.Event()
handler = logging.Handler()
handler.emit = lambda record: logged.set()
logging.root.addHandler(handler)
scheduler = BackgroundScheduler(jobstores={"default": {"type": "raftkv"}})
scheduler.start()
scheduler.add_job(job, id="long", misfire_grace_time=None)
began.wait()
"""


def test_job_due_during_interpreter_exit_stays_in_store(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTKV_ENDPOINTS", client.endpoints[0])
    monkeypatch.setenv("RAFTKV_TOKEN", ROOT_TOKEN)
    subprocess.run([sys.executable, "-c", EXITING_SCRIPT], check=True, timeout=DEADLINE_S)
    assert RaftkvJobStore(client=client).lookup_job("late") is not None


def test_recording_run_of_claimed_job_reduces_stored_size(
    pair: tuple[SteppedScheduler, SteppedScheduler], client: Client
) -> None:
    """A full store rejects only writes that increase its size."""
    sizes: list[int] = []

    def measure() -> None:
        sizes.append(sum(len(item.key) + len(item.value) for item in client.scan("apscheduler/{default}/")))

    add_daily(pair[0], next_run_time=START)
    during_next_run.append(measure)
    pair[0].step(START)
    measure()
    claimed, recorded = sizes
    assert recorded < claimed


def test_job_too_large_to_claim_does_not_block_other_jobs(
    pair: tuple[SteppedScheduler, SteppedScheduler],
) -> None:
    one, _ = pair
    size = 0
    for bit in reversed(range(21)):
        with suppress(TooLarge):
            one.add_job(work, args=["x" * (size + 2**bit)], id="a", run_date=START, replace_existing=True)
            size += 2**bit
    add_daily(one)
    one.step(START)
    assert runs == ["run"]


def test_stray_key_in_index_is_ignored(
    client: Client, pair: tuple[SteppedScheduler, SteppedScheduler]
) -> None:
    scheduler, _ = pair
    scheduler.remove_all_jobs()
    client.put("apscheduler/{default}/due/cursor", "page-7")
    scheduler.add_job(work, "date", run_date=START, id="job")
    assert scheduler.step(START) is None
    assert runs == ["run"]
