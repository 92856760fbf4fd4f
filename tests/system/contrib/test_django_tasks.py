"""Tests for the ``django.tasks`` backend."""

import asyncio
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import connection, connections, transaction
from django.tasks import task_backends
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.test import RequestFactory, TestCase, override_settings

import raftkv
from raftkv.client.queues.worker_lease import get_worker_name
from raftkv.contrib.django import client, rate_limit, records
from raftkv.contrib.django.conf import current_client
from raftkv.contrib.django.schedules import load_schedules
from raftkv.contrib.django.tasks import GivenUp, TaskBackend
from raftkv.launcher import reserve_ports
from raftkv.testing import LocalCluster
from tests.support.cli.local import running_local_cluster
from tests.support.client.recording import record_calls
from tests.support.django_site import LONG_TIMEOUTS, make_tasks_setting, run_management_commands, set_up
from tools.harness.waiting import DEADLINE_S, block_until

set_up()

from tests.support.django_site import tasks  # noqa: E402 - a task needs the settings

QUEUE = "django.default"
COUNT = tasks.count.module_path
EVERY_SECOND = {"tick": {"CALL": COUNT, "CRON": "* * * * * *", "MISSED": "all", "TTL": "1h"}}


@pytest.fixture(scope="module")
def raftkv_cluster() -> Iterator[LocalCluster]:
    with LocalCluster(1) as cluster:
        yield cluster


@contextmanager
def use_cluster(endpoints: str, **options: object) -> Iterator[dict[str, Any]]:
    options = LONG_TIMEOUTS | {"ENDPOINTS": endpoints} | options
    with override_settings(RAFTKV=options), current_client():
        yield options


@pytest.fixture(autouse=True)
def store(raftkv_endpoints: str) -> Iterator[None]:
    with use_cluster(raftkv_endpoints):
        yield


def run_worker(*arguments: str) -> None:
    call_command("raftkv_worker", "--until-empty", *arguments)


def refreshed(result: Any) -> Any:
    result.refresh()
    return result


def run(task: Any, *args: object, **kwargs: object) -> Any:
    result = task.enqueue(*args, **kwargs)
    run_worker()
    return refreshed(result)


def scan_values(prefix: str) -> list[str]:
    return [item.text for item in client.scan(prefix)]


def expire_claim(result: Any) -> None:
    """Simulate TTL expiry by revoking the lease of the task's worker."""
    job_id = result.id.rpartition(".")[2]
    (lease,) = {item.lease for item in client.scan("queues/") if job_id in item.key and item.lease}
    client.revoke(lease)


def test_task_stays_ready_until_worker_for_its_queue_stores_result() -> None:
    result = tasks.echo.using(queue_name="{mail} ü", priority=7).enqueue((1, 2), names={3: "c"})
    assert (result.args, result.kwargs) == ([[1, 2]], {"names": {"3": "c"}})
    assert tasks.echo.get_result(result.id) == result
    assert (result.status, result.attempts, result.task.priority) == ("READY", 0, 7)
    run_worker("default")
    assert refreshed(result).status == "READY"
    run_worker()
    assert refreshed(result).return_value == [result.args, result.kwargs]
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
    assert run(tasks.look_at_itself).return_value == [1, "RUNNING"]


def test_async_task_returns_result_through_async_api() -> None:
    result = asyncio.run(tasks.double.aenqueue(21))
    run_worker()
    assert asyncio.run(tasks.double.aget_result(result.id)).return_value == 42


def test_due_tasks_run_in_priority_order_and_deferred_task_waits() -> None:
    now = datetime.now(UTC)
    later = tasks.count.using(priority=100, run_after=now + timedelta(hours=1)).enqueue()
    due = [tasks.count.using(priority=priority).enqueue() for priority in (-100, 0, 5.0)]
    due.append(tasks.count.using(priority=9, run_after=now - timedelta(hours=1)).enqueue())
    run_worker()
    assert [refreshed(result).return_value for result in due] == [4, 3, 2, 1]
    assert refreshed(later).status == "READY"
    assert later.task.run_after == now + timedelta(hours=1)


def test_task_times_are_naive_local_datetimes_without_use_tz() -> None:
    with override_settings(USE_TZ=False, TIME_ZONE="Asia/Tokyo"):
        due = datetime.now() + timedelta(hours=1)
        result = run(tasks.echo.using(run_after=due))
        assert (result.status, result.task.run_after, result.enqueued_at.tzinfo) == ("READY", due, None)


@pytest.mark.parametrize(
    ("how", "error"),
    [("raise", KeyError), ("exit", SystemExit), ("no JSON", TypeError)],
)
def test_failing_task_is_logged_and_dead_lettered_without_retry(
    how: str, error: type[BaseException], caplog: pytest.LogCaptureFixture
) -> None:
    result = run(tasks.misbehave, how)
    assert (result.status, [entry.exception_class for entry in result.errors]) == ("FAILED", [error])
    assert error.__name__ in result.errors[0].traceback
    assert client.queue(QUEUE).stats().dead == 1
    assert scan_values("runs") == ["1"]
    assert [record.exc_info[0] for record in caplog.records if record.name == "django.tasks"] == [error]


def test_retried_task_is_marked_failed_only_after_last_attempt(caplog: pytest.LogCaptureFixture) -> None:
    with override_settings(TASKS=make_tasks_setting(RETRY=True, MAX_ATTEMPTS=2)):
        result = tasks.misbehave.enqueue("raise")
        for status in ("READY", "FAILED"):
            run_worker("--max-tasks", "1")
            assert (refreshed(result).status, result.errors[0].exception_class) == (status, KeyError)
            assert "in misbehave" in result.errors[0].traceback
    assert result.worker_ids == ["", get_worker_name()]
    assert [record.name for record in caplog.records if record.exc_info] == [
        "raftkv.contrib.django",
        "django.tasks",
    ]


def test_task_with_non_json_result_fails_without_retry() -> None:
    with override_settings(TASKS=make_tasks_setting(RETRY=True)):
        assert (run(tasks.misbehave, "no JSON").status, scan_values("runs")) == ("FAILED", ["1"])


@pytest.mark.parametrize("how", ["large", "huge"])
def test_oversized_result_is_reported_without_rerunning_task(
    how: str, caplog: pytest.LogCaptureFixture
) -> None:
    signalled_statuses = []

    def receiver(task_result: Any, **_: object) -> None:
        signalled_statuses.append(task_result.status)

    task_finished.connect(receiver)
    with override_settings(TASKS=make_tasks_setting(RETRY=True)):
        result = run(tasks.misbehave, how)
    task_finished.disconnect(receiver)
    assert signalled_statuses == ["FAILED"]
    assert (scan_values("runs"), scan_values("queues/")) == (["1"], [])
    (error,) = result.errors
    assert (result.status, error.exception_class) == ("FAILED", raftkv.TooLarge)
    assert "The task has run" in error.traceback
    assert "The status SUCCESSFUL of <job" in caplog.text


def test_time_limit_cancels_and_requeues_async_task() -> None:
    with override_settings(TASKS=make_tasks_setting(RETRY=True, TIME_LIMIT=1)):
        result = tasks.sleep_at_first.enqueue()
        run_worker("--max-tasks", "1")
    assert refreshed(result).status == "READY"
    assert issubclass(result.errors[0].exception_class, TimeoutError)
    assert "in sleep_at_first" in result.errors[0].traceback


def test_async_task_is_cancelled_and_rerun_when_lease_is_lost() -> None:
    with override_settings(TASKS=make_tasks_setting(TTL=3)), ThreadPoolExecutor(1) as threads:
        result = tasks.sleep_at_first.enqueue()
        worker = threads.submit(run_worker)
        block_until(lambda: client.get("hanging"))
        expire_claim(result)
        worker.result(DEADLINE_S)
    assert refreshed(result).return_value == 2


def test_cancelled_async_task_is_interrupted_and_not_rerun(caplog: pytest.LogCaptureFixture) -> None:
    with ThreadPoolExecutor(1) as threads:
        tasks.sleep_at_first.enqueue()
        worker = threads.submit(run_worker)
        block_until(lambda: client.get("hanging"))
        queue = client.queue(QUEUE)
        (job,) = queue.jobs()
        assert queue.cancel(job.id)
        worker.result(DEADLINE_S)
    assert "attempt 1> was cancelled" in caplog.text
    assert (list(queue.jobs()), list(queue.dead_letters())) == ([], [])


def test_worker_exits_with_error_when_all_threads_hang(tmp_path: Path, raftkv_endpoints: str) -> None:
    overrides = {
        "RAFTKV": LONG_TIMEOUTS | {"ENDPOINTS": raftkv_endpoints},
        "TASKS": make_tasks_setting(TIME_LIMIT=1, RETRY=True),
    }

    # Import the tasks' package at startup, because the import may exceed the time limit.
    apps = ["raftkv.contrib.django", "tests.support.django_site"]
    with run_management_commands(
        tmp_path, "raftkv_worker --concurrency 2", INSTALLED_APPS=apps, **overrides
    ) as (worker,):
        result = tasks.hang_at_first.enqueue()
        block_until(lambda: refreshed(result).status == "FAILED")
        assert re.search(r"(?s)in hang_at_first.*may still run", result.errors[0].traceback)
        tasks.hang_at_first.enqueue()
        assert worker.process.wait(DEADLINE_S) == 1
        assert "supervisor" in worker.log
    assert [letter.attempts for letter in client.queue(QUEUE).dead_letters()] == [1, 1]


@pytest.mark.parametrize("task", [tasks.hang_at_first, tasks.sleep_at_first])
def test_terminated_worker_requeues_running_task_after_grace_period(
    task: Any, tmp_path: Path, raftkv_endpoints: str
) -> None:
    result = task.enqueue()
    options = LONG_TIMEOUTS | {"ENDPOINTS": raftkv_endpoints}
    with run_management_commands(tmp_path, "raftkv_worker --concurrency 2 --grace 100ms", RAFTKV=options) as (
        worker,
    ):
        block_until(lambda: client.get("hanging"))
        worker.process.terminate()
        assert worker.process.wait(DEADLINE_S) == 0
    assert (refreshed(result).status, result.attempts) == ("READY", 0)


def logging_with(logger: str, *classes: str) -> dict[str, object]:
    """Return settings that give ``logger`` a level, and handlers of these classes."""
    handlers = {cls: {"class": cls} for cls in classes}
    loggers = {logger: {"level": "INFO", "handlers": classes}}
    return {"LOGGING": {"version": 1, "handlers": handlers, "loggers": loggers}}


@pytest.mark.parametrize(
    ("more", "times"),
    [
        ({}, 1),
        ({"DEBUG": True}, 1),
        (logging_with("django.tasks"), 1),
        (logging_with("django", "django.utils.log.AdminEmailHandler"), 1),
        (logging_with("", "logging.StreamHandler"), 1),
        (logging_with("django", "logging.NullHandler"), 0),
    ],
)
def test_task_traceback_is_printed_once_unless_null_handler_is_configured(
    more: dict[str, object], times: int, tmp_path: Path, raftkv_endpoints: str
) -> None:
    tasks.misbehave.enqueue("raise")
    common = {
        "RAFTKV": LONG_TIMEOUTS | {"ENDPOINTS": raftkv_endpoints},
        "LOGGING_CONFIG": "logging.config.dictConfig",
    }
    with run_management_commands(
        tmp_path, "raftkv_worker --until-empty", SECRET_KEY="test", **common, **more
    ) as (worker,):
        assert worker.process.wait(DEADLINE_S) == 0
        assert worker.log.count("in misbehave") == times


def logging_to_console_at(level: str) -> dict[str, object]:
    handlers = {"console": {"class": "logging.StreamHandler"}}
    root = {"handlers": ["console"], "level": level}
    return {"LOGGING": {"version": 1, "disable_existing_loggers": False, "handlers": handlers, "root": root}}


@pytest.mark.parametrize(
    ("option", "more", "times"),
    [
        ("", {}, 1),
        (" --verbosity 0", {}, 0),
        ("", logging_to_console_at("INFO"), 1),
        ("", logging_to_console_at("WARNING"), 0),
    ],
)
def test_done_task_is_printed_once_unless_project_or_verbosity_disables_it(
    option: str, more: dict[str, object], times: int, tmp_path: Path, raftkv_endpoints: str
) -> None:
    job_id = tasks.double.enqueue(1).id.rpartition(".")[2]
    common = {
        "RAFTKV": LONG_TIMEOUTS | {"ENDPOINTS": raftkv_endpoints},
        "LOGGING_CONFIG": "logging.config.dictConfig",
    }
    with run_management_commands(
        tmp_path, f"raftkv_worker --until-empty{option}", SECRET_KEY="test", **common, **more
    ) as (worker,):
        assert worker.process.wait(DEADLINE_S) == 0
        assert worker.log.count(f"<job {job_id} of the queue {QUEUE!r}, attempt 1> is done after") == times


def test_signals_are_sent_by_backend_class_and_receiver_error_does_not_fail_task() -> None:
    seen = []

    def receiver(sender: type, task_result: Any, **_: object) -> None:
        seen.append((sender, task_result.status))
        raise RuntimeError("a broken receiver")

    signals = task_enqueued, task_started, task_finished
    for signal in signals:
        signal.connect(receiver)
    try:
        assert run(tasks.double, 1).return_value == 2
    finally:
        for signal in signals:
            signal.disconnect(receiver)
    assert seen == [(TaskBackend, status) for status in ("READY", "RUNNING", "SUCCESSFUL")]


def test_dead_lettered_task_has_failed_status_until_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    def die(*_: object) -> None:
        expire_claim(result)

    result = tasks.count.enqueue()
    with override_settings(TASKS=make_tasks_setting(MAX_ATTEMPTS=2)), monkeypatch.context() as patch:
        patch.setattr("raftkv.contrib.django.tasks._call_task", die)
        for _ in range(3):
            run_worker()
    assert (refreshed(result).status, result.attempts) == ("FAILED", 3)
    assert result.errors[0].exception_class is GivenUp
    assert result.last_attempted_at == result.finished_at
    (letter,) = client.queue(QUEUE).dead_letters()
    client.queue(QUEUE).retry_dead_letter(letter.id)
    assert (refreshed(result).status, result.errors) == ("READY", [])
    run_worker()
    assert (refreshed(result).status, result.attempts) == ("SUCCESSFUL", 1)


def test_keyboard_interrupt_requeues_running_task(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    result = tasks.count.enqueue()
    monkeypatch.setattr("raftkv.contrib.django.tasks._call_task", interrupt)
    with pytest.raises(CommandError, match="Interrupted"):
        run_worker()
    assert refreshed(result).status == "READY"


def test_task_unknown_to_worker_is_redelivered(monkeypatch: pytest.MonkeyPatch) -> None:
    result = tasks.double.enqueue(2)
    with monkeypatch.context() as old_release:
        old_release.delattr(tasks, "double")
        run_worker("--max-tasks", "1")
    assert refreshed(result).status == "READY"
    run_worker()
    assert refreshed(result).return_value == 4


def test_worker_dead_letters_non_task_function_without_calling_it() -> None:
    tasks.count.enqueue()
    queue = client.queue(QUEUE)
    (job,) = queue.jobs()
    queue.clear()
    queue.put(job.json() | {"task": "tests.support.django_site.functions.count"})
    run_worker()
    assert "is not a task" in queue.dead_letters()[0].error
    assert scan_values("calls") == []


def test_get_result_raises_for_unknown_and_cancelled_tasks() -> None:
    cleared = tasks.echo.enqueue()
    client.queue(QUEUE).clear()
    cancelled = tasks.cancel_itself.enqueue()
    run_worker()
    for result_id in (cleared.id, cancelled.id, "", "default.{", f"other.{'0' * 24}"):
        with pytest.raises(TaskResultDoesNotExist):
            task_backends["default"].get_result(result_id)
    assert all(item.lease for item in client.scan("django-tasks/"))


def test_results_stored_within_same_hour_share_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    def lifetimes_s() -> list[float]:
        return [client.lease(lease).ttl_s for lease in {item.lease for item in client.scan("django-tasks/")}]

    for _ in range(5):
        tasks.echo.enqueue()
    run_worker()
    assert lifetimes_s() == [25 * 3600]

    # Now the tasks finish an hour apart.
    client.delete_prefix("", all_keys=True)
    for _ in range(3):
        tasks.count.enqueue()
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + 3600 * len(scan_values("ticks/")))
    monkeypatch.setattr(records, "time", clock)
    run_worker()
    assert lifetimes_s() == [25 * 3600] * 3


def test_result_is_deleted_after_result_ttl() -> None:
    with override_settings(TASKS=make_tasks_setting(RESULT_TTL=timedelta(seconds=1))):
        result = tasks.count.enqueue()
        run_worker()
    block_until(lambda: not scan_values("django-tasks/"), "the result expires")
    assert scan_values("ticks/")
    with pytest.raises(TaskResultDoesNotExist):
        result.refresh()


def test_revoking_result_lease_does_not_rerun_task() -> None:
    tasks.echo.enqueue()
    result = run(tasks.revoke_leases)
    assert (result.status, result.attempts) == ("SUCCESSFUL", 1)


@pytest.mark.parametrize("has_results", [True, False])
def test_enqueue_once_runs_task_once_per_due_time(has_results: bool) -> None:
    with override_settings(TASKS=make_tasks_setting(RESULTS=has_results)):
        for day in (1, 1, 2, 2):
            task_backends["default"].enqueue_once(tasks.count, "daily", datetime(2030, 1, day, tzinfo=UTC))
            run_worker()
    assert scan_values("ticks/") == ["1", "1"]


def test_enqueue_once_rejects_earlier_due_time_until_key_named_in_error_is_deleted() -> None:
    def enqueue(day: int) -> None:
        task_backends["default"].enqueue_once(tasks.count, "daily", datetime(2030, 1, day, tzinfo=UTC))

    enqueue(2)
    with pytest.raises(RuntimeError, match="for a later time") as raised:
        enqueue(1)
    run_worker()
    assert scan_values("ticks/") == ["1"]
    client.delete(str(raised.value).split()[-1])
    enqueue(1)
    run_worker()
    assert scan_values("ticks/") == ["1", "1"]


def test_racing_enqueue_once_calls_run_task_once(monkeypatch: pytest.MonkeyPatch) -> None:
    def enqueue() -> None:
        task_backends["default"].enqueue_once(tasks.count, "daily", datetime(2030, 1, 1, tzinfo=UTC))

    def overtake(_: object) -> None:
        patch.undo()
        enqueue()
        run_worker()

    with monkeypatch.context() as patch:
        patch.setattr(task_backends["default"], "validate_task", overtake)
        enqueue()
    run_worker()
    assert scan_values("ticks/") == ["1"]


def test_worker_drains_backlog_with_single_ack_request_per_task(monkeypatch: pytest.MonkeyPatch) -> None:
    results = [tasks.echo.enqueue() for _ in range(10)]
    calls = record_calls(monkeypatch, current_client()._inner)
    run_worker("default", "--max-tasks", "10")
    assert [calls.count(name) for name in ("txn", "take", "ack")] == [1, 1, 10]
    assert not any(result.id.rpartition(".")[2] in call for result in results for call in calls)
    assert {refreshed(result).status for result in results} == {"SUCCESSFUL"}


def test_slow_receiver_of_task_finished_signal_sees_result_and_prefetched_task_is_requeued() -> None:
    seen = []

    def receiver(task_result: Any, **_: object) -> None:
        block_until(lambda: not client.queue(QUEUE).stats().running, "the next task is given back")
        seen.append((refreshed(task_result).status, task_result.attempts))

    for _ in range(2):
        tasks.echo.enqueue()
    task_finished.connect(receiver)
    try:
        with override_settings(TASKS=make_tasks_setting(TIME_LIMIT=2)):
            run_worker("default")
    finally:
        task_finished.disconnect(receiver)
    assert seen == [("SUCCESSFUL", 1)] * 2


def test_running_task_reports_attempt_count_and_last_attempt_time() -> None:
    result = tasks.echo.enqueue()
    queue = client.queue(QUEUE, ttl="1h")
    queue.get().retry(0)
    with queue.get() as job:
        assert (refreshed(result).status, result.attempts, len(result.errors)) == ("RUNNING", 2, 1)
        assert result.worker_ids == ["", get_worker_name()]
        assert result.last_attempted_at == max(result.enqueued_at, queue.job(job.id).started)


def test_task_stores_no_result_when_results_are_disabled() -> None:
    with override_settings(TASKS=make_tasks_setting(RESULTS=False)):
        result = tasks.count.enqueue()
        run_worker()
        assert (scan_values("ticks/"), scan_values("django-tasks/"), scan_values("queues/")) == (
            ["1"],
            [],
            [],
        )
        with pytest.raises(NotImplementedError, match="RESULTS"):
            result.refresh()


def test_result_over_quota_is_reported_without_rerunning_task(caplog: pytest.LogCaptureFixture) -> None:
    with LocalCluster(1, options=["--quota-bytes", "50000"]) as cluster, use_cluster(cluster.endpoints):
        result = run(tasks.misbehave, "bulky")
        assert (scan_values("runs"), scan_values("queues/")) == (["1"], [])
        assert (result.status, result.errors[0].exception_class) == ("FAILED", raftkv.QuotaExceeded)
        assert "The status SUCCESSFUL of <job" in caplog.text


def test_repeated_schedule_run_enqueues_no_duplicate_task(monkeypatch: pytest.MonkeyPatch) -> None:
    reported = []

    def enqueued(task: str, task_id: str) -> None:
        reported.append((task, tasks.count.get_result(task_id).status))

    def schedule(name: str, function: Any, *, retry: bool, **_: object) -> None:
        assert retry
        for day in (1, 1, 2):
            function(SimpleNamespace(due=datetime(2030, 1, day, tzinfo=UTC), manual=False, enqueued=enqueued))
            run_worker()

    monkeypatch.setattr(current_client(), "schedule", schedule)
    with override_settings(RAFTKV_SCHEDULES={"daily": {"CALL": COUNT, "CRON": "0 0 * * *"}}):
        load_schedules()["daily"]()
    assert reported == [(COUNT, "READY"), (COUNT, "SUCCESSFUL"), (COUNT, "READY")]
    assert scan_values("ticks/") == ["1", "1"]


def test_manual_run_neither_suppresses_nor_fails_scheduled_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    def schedule(name: str, function: Any, **_: object) -> None:
        # A trigger may be later than the next run's due time, or earlier than the last one's. It may also
        # repeat a due time.
        for day, manual in ((3, True), (2, False), (1, True), (2, True)):
            due = datetime(2030, 1, day, tzinfo=UTC)
            function(SimpleNamespace(due=due, manual=manual, enqueued=lambda *_: None))

    monkeypatch.setattr(current_client(), "schedule", schedule)
    with override_settings(RAFTKV_SCHEDULES={"daily": {"CALL": COUNT, "CRON": "0 0 * * *"}}):
        load_schedules()["daily"]()
    run_worker()
    assert scan_values("ticks/") == ["1"] * 4


@pytest.mark.parametrize("concurrency", [1, 2])
@pytest.mark.parametrize("task", [tasks.switch_context, tasks.switch_context_async], ids=["sync", "async"])
def test_task_does_not_inherit_language_time_zone_or_context_of_previous_task(
    task: Any, concurrency: int
) -> None:
    results = [task.enqueue() for _ in range(3)]
    run_worker(f"--concurrency={concurrency}")
    for result in results:
        assert refreshed(result).return_value == ["en-us", "America/Chicago", "nobody"]


@pytest.mark.parametrize("concurrency", [1, 2])
def test_tasks_reuse_database_and_cache_connections(concurrency: int) -> None:
    tasks.used_connections.clear()
    caches = {
        "unused": {"BACKEND": "not_installed.Cache"},
        "default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
    }
    with override_settings(CACHES=caches):
        for _ in range(5):
            tasks.record_connections.enqueue()
        run_worker(f"--concurrency={concurrency}")
    assert len(tasks.used_connections) == 5
    assert len(set(tasks.used_connections)) <= concurrency


def test_db_connection_is_closed_before_and_after_task_except_inside_transaction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    closed_at = []
    connection.ensure_connection()
    monkeypatch.setattr(connection, "close", lambda: closed_at.append(scan_values("runs")))
    run(tasks.query)
    assert closed_at == [[], ["1"]]
    with transaction.atomic():
        with TestCase.captureOnCommitCallbacks(execute=True):
            tasks.query.enqueue()
        run_worker()
    assert scan_values("runs") == ["2"]
    assert len(closed_at) == 2


def test_task_is_serialized_immediately_and_enqueued_on_commit(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", "django.tasks")
    pages = [1]
    with transaction.atomic():
        with transaction.atomic():
            result = tasks.echo.enqueue(pages)
        pages.append(2)
        with pytest.raises(TypeError):
            tasks.echo.enqueue(object())
        with pytest.raises(TaskResultDoesNotExist):
            result.refresh()

        # Django logs the signal ``task_enqueued``.
        assert result.id not in caplog.text
    assert result.id in caplog.text
    run_worker()
    assert refreshed(result).return_value == [[[1]], {}]


def test_savepoint_rollback_drops_only_tasks_enqueued_in_inner_block() -> None:
    with transaction.atomic():
        kept = tasks.echo.enqueue()
        with transaction.atomic():
            dropped = tasks.echo.enqueue()
            transaction.set_rollback(True)
    assert refreshed(kept).status == "READY"
    with pytest.raises(TaskResultDoesNotExist):
        dropped.refresh()


def test_enqueue_failure_on_commit_is_logged_and_raised(caplog: pytest.LogCaptureFixture) -> None:
    dead_url = f"http://127.0.0.1:{reserve_ports(1)[0]}"
    with use_cluster(dead_url, TIMEOUT=0.1), pytest.raises(raftkv.Unreachable), transaction.atomic():
        result, later = tasks.count.enqueue(), tasks.count.enqueue()
    assert f"enqueuing {COUNT} ({result.id}) failed" in caplog.text
    assert f"{COUNT} ({later.id}) isn't enqueued" in caplog.text


@pytest.mark.parametrize("later_count", [0, 2])
def test_task_that_is_rejected_on_commit_costs_no_other_task(later_count: int) -> None:
    kept = []

    @transaction.atomic
    def enqueue_all() -> None:
        kept.append(tasks.echo.enqueue())
        tasks.echo.enqueue("x" * (2 << 20))
        kept.extend(tasks.echo.enqueue() for _ in range(later_count))
        with transaction.atomic():
            tasks.echo.enqueue("rolled back")
            transaction.set_rollback(True)

    with pytest.raises(raftkv.TooLarge):
        enqueue_all()

    # The rejection doesn't reach the next transaction.
    with transaction.atomic():
        kept.append(tasks.echo.enqueue())
    assert {refreshed(result).status for result in kept} == {"READY"}
    assert client.queue(QUEUE).stats().waiting == len(kept)


def test_enqueue_outside_transaction_opens_no_database_connection() -> None:
    with ThreadPoolExecutor(1) as thread:
        assert refreshed(thread.submit(tasks.echo.enqueue).result()).status == "READY"
        assert thread.submit(connections.all, initialized_only=True).result() == []


def test_task_is_enqueued_immediately_when_enqueue_on_commit_is_false() -> None:
    with override_settings(TASKS=make_tasks_setting(ENQUEUE_ON_COMMIT=False)), transaction.atomic():
        assert refreshed(tasks.echo.enqueue()).status == "READY"
    with pytest.raises(ImproperlyConfigured, match="True or False"):
        TaskBackend("default", make_tasks_setting(ENQUEUE_ON_COMMIT="no")["default"])


def test_backend_does_not_contact_cluster_before_first_enqueue() -> None:
    with (
        use_cluster(f"http://127.0.0.1:{reserve_ports(1)[0]}", TIMEOUT=0.1),
        ThreadPoolExecutor(1) as threads,
    ):
        threads.submit(tasks.echo.using, priority=1).result()
        assert client.state == "unknown"
        with pytest.raises(raftkv.Unreachable):
            tasks.echo.enqueue()


def test_unknown_queue_wrong_backend_or_invalid_option_raises_descriptive_error() -> None:
    with pytest.raises(CommandError, match="don't include male"):
        run_worker("male")
    with pytest.raises(CommandError, match="must have the BACKEND"):
        run_worker("--backend", "other")
    for options, text in (({"RESULT_TTL": "1d"}, "RESULT_TTL must"), ({"RETRIES": 1}, "unknown option")):
        with (
            override_settings(TASKS=make_tasks_setting(**options)),
            pytest.raises(ImproperlyConfigured, match=text),
        ):
            checks.run_checks()


def test_system_check_reports_invalid_backend_ttl() -> None:
    with override_settings(TASKS=make_tasks_setting(TTL="soon")):
        assert [problem.id for problem in checks.run_checks(tags=["raftkv"])] == ["raftkv.E005"]


def test_worker_drains_queue_when_store_quota_is_exhausted() -> None:
    with LocalCluster(1, options=["--quota-bytes", "50000"]) as cluster, use_cluster(cluster.endpoints):
        tasks.echo.enqueue("x" * 30_000)
        with pytest.raises(raftkv.QuotaExceeded):  # noqa: PT012 - it takes several
            for number in range(100):
                client.put(f"filler/{number}", "x" * 1000)
        run_worker()
        assert client.queue(QUEUE).dead_letters() == ()
        assert list(client.queue(QUEUE).jobs()) == []


def test_documented_permissions_allow_tasks_schedules_and_rate_limits_when_sharded(tmp_path: Path) -> None:
    with running_local_cluster(tmp_path, "--nodes", "1", "--groups", "2", "--secure") as local:
        exported = dict(re.findall(r"(RAFTKV_\w+)=(\S+)", local.read_banner()))
        endpoints = exported["RAFTKV_ENDPOINTS"]
        ca = str(tmp_path / exported["RAFTKV_CA"])
        with use_cluster(endpoints, CA=ca, TOKEN=tmp_path / exported["RAFTKV_TOKEN_FILE"]):
            for name, prefixes in (("app", ["django-tasks/"]), ("lacking", [])):
                permissions = [
                    raftkv.Permission(("read", "write"), prefix=f"{prefix}{{django.")
                    for prefix in ("queues/", "rate-limiters/", *prefixes)
                ]
                permissions.append(raftkv.Permission(("read", "write", "watch"), prefix="schedules/{django."))
                client.roles.set(name, permissions)
                client.users.set(name, roles=[name])
            app, lacking = (client.tokens.create(name).token for name in ("app", "lacking"))
        with (
            use_cluster(endpoints, CA=ca, TOKEN=lacking),
            pytest.raises(CommandError, match="read,write:django-"),
        ):
            run_worker()
        with use_cluster(endpoints, CA=ca, TOKEN=app) as options:
            with run_management_commands(
                tmp_path, "raftkv_scheduler", RAFTKV=options, RAFTKV_SCHEDULES=EVERY_SECOND
            ):
                block_until(lambda: client.queue(QUEUE).stats().waiting, "the schedule adds a task")
            client.queue(QUEUE).clear()
            for queue in task_backends["default"].queues:
                assert run(tasks.double.using(queue_name=queue), 2).return_value == 4
            view = rate_limit(1, "1h")(lambda _: "page")
            assert view(RequestFactory().get("/")) == "page"
            assert view(RequestFactory().get("/")).status_code == 429
            problems = checks.run_checks(tags=["raftkv"], include_deployment_checks=True)
            assert [problem.id for problem in problems] == ["raftkv.W001"]
        with use_cluster(endpoints, CA=ca, TOKEN=""):
            problems = checks.run_checks(tags=["raftkv"], include_deployment_checks=True)
            assert [problem.id for problem in problems] == ["raftkv.E004"]


def test_no_task_or_scheduled_run_is_lost_when_worker_scheduler_and_leader_are_killed(tmp_path: Path) -> None:
    results = []

    def enqueue_and_wait_for_ticks() -> None:
        ticks = len(scan_values("ticks/"))
        results.extend(tasks.count.enqueue("tasks") for _ in range(10))
        block_until(lambda: len(scan_values("ticks/")) >= ticks + 2, "the schedule goes on")

    commands = ["raftkv_worker"] * 3 + ["raftkv_scheduler"] * 3
    with (
        LocalCluster(3) as cluster,
        use_cluster(cluster.endpoints) as options,
        run_management_commands(
            tmp_path, *commands, RAFTKV=options, RAFTKV_SCHEDULES=EVERY_SECOND
        ) as programs,
    ):
        alive = {proc.process.pid: proc for proc in programs}
        block_until(
            lambda: all(proc.find_in_log("Working on|Running the") for proc in programs), "all have started"
        )
        block_until(lambda: not checks.run_checks(include_deployment_checks=True, tags=["raftkv"]), "health")
        enqueue_and_wait_for_ticks()

        hanging = tasks.hang_at_first.enqueue()
        alive.pop(int(block_until(lambda: client.get("hanging")).text)).kill()
        assert refreshed(hanging).status == "RUNNING"
        expire_claim(hanging)
        holder = client.leader("schedules/{django.tick}/leader")
        alive.pop(int(re.findall(rb"process (\d+)", holder.value)[0])).kill()
        client.revoke(holder.lease)
        enqueue_and_wait_for_ticks()

        results.extend(tasks.count.enqueue("tasks") for _ in range(30))
        cluster.leader().kill()
        enqueue_and_wait_for_ticks()

        for program in reversed(alive.values()):
            asyncio.run(program.stop())
        run_worker()
        assert refreshed(hanging).return_value == 2
        assert {refreshed(result).status for result in results} == {"SUCCESSFUL"}
        assert scan_values("tasks/") == ["1"] * len(results)
        due = {record.due for record in client.schedule_runs("django.tick")}
        assert (max(due) - min(due)).total_seconds() == len(due) - 1
        assert scan_values("ticks/") == ["1"] * len(due)
