"""Help texts are wrapped without breaking URLs and option names, so that these can be copied."""

from __future__ import annotations

import re
from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner

from raftkv.cli import main

WHOLE = re.compile(r"https?://[^\s\],)]+|(?<![\w-])--[a-z][a-z-]+")


def commands(command: click.Command, context: click.Context) -> Iterator[click.Context]:
    yield context
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            assert child is not None
            yield from commands(child, click.Context(child, info_name=name, parent=context))


ALL = list(commands(main, click.Context(main, info_name="raftkv")))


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


def test_the_commands_of_other_stores_lead_to_ours() -> None:
    result = CliRunner().invoke(main, ["del", "key"])
    assert (result.exit_code, "Did you mean 'delete'?" in result.output) == (2, True)
