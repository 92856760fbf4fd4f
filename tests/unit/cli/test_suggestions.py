"""Tests for hints about mistyped commands, and for the documented equivalents of other tools' commands."""

import re
import shlex
from contextlib import suppress
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from raftkv.cli import main
from tests.support.api.node import RestNode
from tests.support.cli.run_commands import run

REFERENCE = Path(__file__).parents[3] / "docs/reference/cli.md"


def get_usage_error(line: str) -> str:
    result = CliRunner().invoke(main, shlex.split(line))
    assert result.exit_code == 2
    return result.stderr


def check_usage(line: str) -> None:
    """Parse ``line`` without running the command; raise ``click.UsageError`` if it is invalid."""
    command: click.Command | None = main
    words = shlex.split(line)
    while isinstance(command, click.Group) and not words[0].startswith("-"):
        command = command.get_command(click.Context(command), words.pop(0))
    assert command is not None
    with suppress(click.exceptions.Exit):
        command.make_context("raftkv", words).close()


def test_documented_equivalents_of_other_tools_commands_are_valid() -> None:
    table = REFERENCE.read_text().partition("## Commands of other tools")[2].partition("---|\n")[2]
    lines = re.findall(r"`([^`]+)` \|$", table, re.MULTILINE)
    assert lines
    with CliRunner().isolation():
        for line in lines:
            check_usage(line)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("typed", "hint"),
    [
        ("stauts", "Did you mean 'status'?"),
        ("GET k", "Did you mean 'get'?"),
        ("set k v", "Did you mean 'put'?"),
        ("SET k v", "Did you mean 'put'?"),
        ("ls", "Did you mean 'list'?"),
        ("del k", "Did you mean 'delete'?"),
        ("leader", "Did you mean 'status'?"),
        ("cluster", "Did you mean 'status'?"),
        ("help", "Did you mean '--help'?"),
        ("cron list", "use raftkv cron --list."),
        ("cron pause nightly", "use raftkv cron nightly --pause."),
        ("cron nightly resume", "use raftkv cron nightly --resume."),
        ("cron run nightly", "use raftkv cron nightly --trigger."),
        ("cron pause", "use raftkv cron NAME --pause."),
        ("cron nightly --run", "use raftkv cron NAME --trigger."),
        ("get --prefix h", "use raftkv list --prefix PREFIX."),
        ("lease get --prefix h", "This command takes no prefix."),
        ("--endpoints=h:1 get k", "raftkv COMMAND --endpoints ..."),
        ("get k -w yaml", "use --output json or --output table."),
        ("lock l ls -w json", "use --output json or --output table."),
        ("status now --timeout=1", "(now)"),
    ],
)
def test_usage_error_ends_with_hint(typed: str, hint: str) -> None:
    main.commands.clear()  # as in a new process
    assert get_usage_error(typed).endswith(f"{hint}\n")


@pytest.mark.mostly_slow
@pytest.mark.parametrize("line", ["list", "du", "delete", "delete --prefix", "export --prefix"])
def test_trailing_asterisk_is_not_expanded_and_suggests_prefix_option(node: RestNode, line: str) -> None:
    run(node, "put", "config/a", "1")
    assert "use --prefix config/\n" in run(node, *line.split(), "config/*").stderr
    assert run(node, "get", "config/a").stdout == "1"
    assert "wildcard" not in run(node, *line.split(), "config/").stderr


@pytest.mark.parametrize("key", ["config/", "config/*"])
def test_get_of_directory_like_key_suggests_list_command(node: RestNode, key: str) -> None:
    assert run(node, "get", key).stderr.endswith("run raftkv list config/\n")
