"""Help texts are wrapped without breaking URLs and option names, so that these can be copied."""

from __future__ import annotations

import re

import click
import pytest
from click.testing import CliRunner

from raftkv.cli import main
from tests.support.cli.contexts import ALL

WHOLE = re.compile(r"https?://[^\s\],)]+|(?<![\w-])--[a-z][a-z-]+")


@pytest.mark.parametrize("width", [78, 80])  # click uses 78 by default
@pytest.mark.parametrize("context", ALL, ids=lambda context: context.command_path)
def test_no_url_and_no_option_is_broken_across_lines(context: click.Context, width: int) -> None:
    context.terminal_width = width
    shown = _help(context)
    context.terminal_width = context.max_content_width = 10_000
    assert sorted(WHOLE.findall(shown)) == sorted(WHOLE.findall(_help(context)))


def _help(context: click.Context) -> str:
    """Without the list of subcommands, which shortens their descriptions."""
    return context.get_help().partition("\nCommands:\n")[0]


@pytest.mark.parametrize(("typed", "meant"), [("rm", "delete"), ("set", "put"), ("stauts", "status")])
def test_typos_and_the_commands_of_other_stores_lead_to_ours(typed: str, meant: str) -> None:
    main.commands.clear()  # as in a new process
    result = CliRunner().invoke(main, [typed, "key"])
    assert (result.exit_code, f"Did you mean '{meant}'?" in result.output) == (2, True)


def test_a_number_with_limits_is_not_called_a_range() -> None:
    assert "'abc' is not a valid integer.\n" in CliRunner().invoke(main, ["lease", "get", "abc"]).output
