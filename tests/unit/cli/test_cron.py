"""Tests for listing, showing and deleting schedules with ``raftkv cron``."""

import json
from dataclasses import fields
from datetime import datetime

import pytest

from raftkv import RunRecord
from tests.support.api.node import RestNode
from tests.support.api.schedules import LONG_AGO, schedule_keys
from tests.support.cli.run_commands import run


def test_cron_lists_and_shows_schedules_until_deleted(node: RestNode) -> None:
    for key, value in (schedule_keys("new") | schedule_keys("nightly", "succeeded")).items():
        run(node, "put", key, json.dumps(json.loads(value) | {"task": "shop.report", "task_id": "default.1"}))
    *_, new, nightly = run(node, "cron", "--list").stdout.splitlines()
    assert "never" in new
    assert "enqueued shop.report" in nightly
    assert f"{LONG_AGO}, late, no scheduler" in nightly
    assert {"enqueued", "shop.report", "default.1"} <= {
        *run(node, "cron", "nightly", "--show").stdout.split()
    }
    for option in ("--show", "--delete"):
        assert run(node, "cron", "new", option).exit_code == 0
    for option in ("--show", "--delete"):
        result = run(node, "cron", "new", option)
        assert result.exit_code != 0
        assert "no schedule 'new'" in result.stderr
    (left,) = json.loads(run(node, "cron", "--list", "--output", "json").stdout)["schedules"]
    assert (left["name"], left["last_run"]["task_id"]) == ("nightly", "default.1")


@pytest.mark.parametrize("status", ["succeeded", "failed"])
def test_schedule_list_reports_failure_and_lateness(node: RestNode, status: str) -> None:
    for key, value in schedule_keys("nightly", status).items():
        run(node, "put", key, value.decode())
    (schedule,) = json.loads(run(node, "cron", "--list", "--output", "json").stdout)["schedules"]
    assert schedule["failed"] == (status == "failed")
    now_s = node.loop.call(node.service.wall_ms) / 1000
    assert schedule["late_s"] == pytest.approx(now_s - datetime.fromisoformat(LONG_AGO).timestamp(), abs=1)


@pytest.mark.parametrize("line", ["", "--delete", "a --list", "a --show --delete", "a @daily --delete"])
def test_missing_or_conflicting_cron_arguments_are_usage_errors(node: RestNode, line: str) -> None:
    assert run(node, "cron", *line.split()).exit_code == 2


def test_invalid_interval_is_usage_error(node: RestNode) -> None:
    result = run(node, "cron", "poll", "@every 1h30m", "--", "work")
    assert result.exit_code == 2
    assert "like '@every 90s'" in result.stderr


def test_unfinished_run_without_scheduler_is_shown_as_interrupted(node: RestNode) -> None:
    for key, value in schedule_keys("nightly", "running").items():
        run(node, "put", key, value.decode())
    assert "interrupted" in run(node, "cron", "--list").stdout
    assert "interrupted" in run(node, "cron", "nightly", "--show").stdout


def store_schedule(node: RestNode, name: str) -> None:
    for key, value in schedule_keys(name, "succeeded").items():
        run(node, "put", key, value.decode())


def test_paused_schedule_is_listed_as_paused_instead_of_late(node: RestNode) -> None:
    store_schedule(node, "nightly")
    assert run(node, "cron", "nightly", "--pause").stdout == "paused the schedule 'nightly'\n"
    listing = run(node, "cron", "--list").stdout
    assert "paused since 20" in listing
    assert "late" not in listing
    assert json.loads(run(node, "cron", "nightly", "--resume", "--output", "json").stdout) == {
        "paused": False
    }
    assert "paused" not in run(node, "cron", "--list").stdout


def test_trigger_says_that_run_waits_for_scheduler(node: RestNode) -> None:
    store_schedule(node, "nightly")
    first = run(node, "cron", "nightly", "--trigger")
    assert first.stdout.startswith("triggered the schedule 'nightly'")
    assert "waits until one starts" in first.stderr
    assert "already waiting" in run(node, "cron", "nightly", "--trigger").stdout
    assert "manual run waiting" in run(node, "cron", "--list").stdout


def test_manual_run_is_marked_in_listings(node: RestNode) -> None:
    for key, value in schedule_keys("nightly", "succeeded").items():
        run(node, "put", key, json.dumps(json.loads(value) | {"manual": True}))
    assert f"{LONG_AGO} (manual)" in run(node, "cron", "--list").stdout
    assert f"{LONG_AGO} (manual)" in run(node, "cron", "nightly", "--show").stdout
    assert json.loads(run(node, "cron", "nightly", "--show", "--output", "json").stdout)["runs"][0]["manual"]


@pytest.mark.parametrize("action", ["pause", "resume"])
def test_queue_command_says_that_schedule_of_that_name_is_not_affected(node: RestNode, action: str) -> None:
    store_schedule(node, "nightly")
    warning = run(node, "queue", action, "nightly").stderr
    assert "the schedule nightly isn't affected" in warning
    assert f"raftkv cron nightly --{action}" in warning
    assert "schedule" not in run(node, "queue", action, "mail").stderr


def store_failure_and_manual_run(node: RestNode) -> None:
    state, failure, manual_run = schedule_keys("nightly", "failed", "succeeded").items()
    for (key, value), changes in (
        (state, {"last": datetime.fromisoformat(LONG_AGO).timestamp()}),
        (failure, {"error": "no paper", "attempt": 3, "ended": "2001-01-01T00:00:02.5+00:00"}),
        (manual_run, {"manual": True, "due": "2001-01-01T09:00:00.001+00:00"}),
    ):
        run(node, "put", key, json.dumps(json.loads(value) | changes))


def test_runs_are_shown_with_all_fields_but_without_empty_columns(node: RestNode) -> None:
    store_failure_and_manual_run(node)
    headings, _, failure = run(node, "cron", "nightly", "--show").stdout.splitlines()
    assert headings.split() == ["DUE", "STATUS", "ATTEMPT", "STARTED", "DURATION", "PROCESS", "ERROR"]
    assert failure.split() == [LONG_AGO, "failed", "3", LONG_AGO, "2.5s", "p", "no", "paper"]
    _, document = json.loads(run(node, "cron", "nightly", "--show", "--output", "json").stdout)["runs"]
    assert list(document) == [field.name for field in fields(RunRecord)]
    assert (document["due"], document["started"], document["attempt"]) == (LONG_AGO, LONG_AGO, 3)


def test_plain_trigger_leaves_failure_listed_and_suggests_command_that_repeats_it(node: RestNode) -> None:
    store_failure_and_manual_run(node)
    assert f"succeeded; the run due at {LONG_AGO} failed" in run(node, "cron", "--list").stdout
    note = run(node, "cron", "nightly", "--trigger").stderr
    assert "ends any retries" in note
    run(node, "delete", "schedules/{nightly}/controls/triggered")
    repeat = run(node, *note.partition("use: raftkv ")[2].split())
    assert repeat.stdout.startswith(f"triggered the schedule 'nightly' for {LONG_AGO}")
    assert "has failed" not in repeat.stderr
    assert "already waiting" in run(node, "cron", "nightly", "--trigger", "--due", "2001-01-01").stdout


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--due 2001-01-01", "needs --trigger"),
        ("--trigger --due yesterday", "not a date and time"),
        ("--trigger --due 2000-06-01", f"after that is {LONG_AGO}"),
        ("@daily --backoff 2h -- work", "at most an hour"),
    ],
)
def test_invalid_due_time_or_backoff_is_usage_error(node: RestNode, line: str, message: str) -> None:
    store_failure_and_manual_run(node)
    result = run(node, "cron", "nightly", *line.split())
    assert result.exit_code == 2
    assert message in result.stderr


def test_cron_rejects_step_that_exceeds_its_field(node: RestNode) -> None:
    result = run(node, "cron", "report", "*/90 * * * *", "--", "true")
    assert (result.exit_code, "@every 90m" in result.stderr) == (2, True)
