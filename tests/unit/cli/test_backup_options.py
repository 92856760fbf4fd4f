"""The options and places that ``raftkv backup`` rejects."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.backup.commands import run


@pytest.mark.parametrize(
    "arguments",
    [("--keep", 2, "b"), ("--every", "6h", "-"), ("--every", "6 days", "b"), ("--every", 0, "b")],
)
def test_options_that_make_no_sense(arguments: tuple[object, ...]) -> None:
    assert run("backup", *arguments).exit_code == 2


def test_a_directory_needs_an_interval(tmp_path: Path) -> None:
    result = run("backup", tmp_path)
    assert (result.exit_code, "use --every for repeated backups" in result.output) == (1, True)


def test_a_directory_that_cannot_be_created(tmp_path: Path) -> None:
    result = run("backup", tmp_path / "missing" / "backups", "--every", "6h")
    assert (result.exit_code, "No such file or directory" in result.output) == (1, True)


@pytest.mark.parametrize(
    "options",
    ["x --metrics-listen a:1", "x --retain 1h", "x --follow --keep 2", "- --follow", "x --follow --force"],
)
def test_options_that_dont_fit(options: str) -> None:
    assert run("backup", *options.split()).exit_code == 2


@pytest.mark.parametrize(
    ("command", "option"),
    [("backup x", "retain"), ("serve", "history-retention"), ("serve", "archive-retention")],
)
def test_retention_requires_unit(command: str, option: str) -> None:
    result = run(*command.split(), f"--{option}", 7)
    assert result.exit_code == 2
    assert "7 needs a unit" in result.output


def test_invalid_retention_does_not_suggest_plain_seconds() -> None:
    result = run("backup", "x", "--retain", "2w")
    assert result.exit_code == 2
    assert "use a number with one unit" in result.output
