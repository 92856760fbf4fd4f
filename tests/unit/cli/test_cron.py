"""Tests for listing, showing and deleting schedules with ``raftkv cron``."""

from __future__ import annotations

import json
from datetime import datetime

import pytest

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
