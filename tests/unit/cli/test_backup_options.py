"""Tests for the options and destinations that ``raftkv backup`` rejects."""

from pathlib import Path

import pytest

from tests.support.backup.commands import run_cli


@pytest.mark.parametrize(
    "arguments",
    [("--keep", 2, "b"), ("--every", "6h", "-"), ("--every", "6 days", "b"), ("--every", 0, "b")],
)
def test_invalid_use_of_every_or_keep_is_usage_error(arguments: tuple[object, ...]) -> None:
    assert run_cli("backup", *arguments).exit_code == 2


def test_backup_to_directory_fails_without_every_option(tmp_path: Path) -> None:
    result = run_cli("backup", tmp_path)
    assert (result.exit_code, "use --every for repeated backups" in result.output) == (1, True)


def test_scheduled_backup_fails_if_parent_directory_is_missing(tmp_path: Path) -> None:
    result = run_cli("backup", tmp_path / "missing" / "backups", "--every", "6h")
    assert (result.exit_code, "No such file or directory" in result.output) == (1, True)


@pytest.mark.parametrize(
    "options",
    ["x --metrics-listen a:1", "x --retain 1h", "x --follow --keep 2", "- --follow", "x --follow --force"],
)
def test_options_that_require_or_conflict_with_follow_are_usage_errors(options: str) -> None:
    assert run_cli("backup", *options.split()).exit_code == 2


@pytest.mark.parametrize(
    ("command", "option"),
    [("backup x", "retain"), ("serve", "history-retention"), ("serve", "archive-retention")],
)
def test_retention_without_unit_is_usage_error(command: str, option: str) -> None:
    result = run_cli(*command.split(), f"--{option}", 7)
    assert result.exit_code == 2
    assert "7 needs a unit" in result.output


def test_invalid_retention_error_asks_for_number_with_unit() -> None:
    result = run_cli("backup", "x", "--retain", "2w")
    assert result.exit_code == 2
    assert "use a number with one unit" in result.output
