"""Help texts are wrapped without breaking URLs and option names, so that these can be copied."""

from __future__ import annotations

import re

import click
from click.testing import CliRunner

from raftkv.cli import main
from tests.support.cli.contexts import ALL

WHOLE = re.compile(r"https?://[^\s\],)]+|(?<![\w-])--[a-z][a-z-]+")


def test_no_url_and_no_option_is_broken_across_lines() -> None:
    for context in ALL:
        unbroken = _urls_and_options(context, 10_000)

        # By default, click uses 78 columns.
        for width in (78, 80):
            assert _urls_and_options(context, width) == unbroken, f"{context.command_path}, {width} columns"


def _urls_and_options(context: click.Context, width: int) -> list[str]:
    """Find them in the help, but not in its list of subcommands, which shortens their descriptions."""
    context.terminal_width = context.max_content_width = width
    shown = re.split("\n(?:Commands|Common commands):\n", context.get_help())[0]
    return sorted(WHOLE.findall(shown))


def test_the_commands_are_listed_under_headings_with_the_common_ones_first() -> None:
    listed = CliRunner().invoke(main, ["--help"]).output.partition("\nCommon commands:\n")[2]
    sections = [re.findall(r"^  (\w+)  ", each, re.MULTILINE) for each in listed.split("\n\n")]
    assert {"local", "put", "get", "status"} <= set(sections[0])
    assert max(map(len, sections)) < 10
    assert [name for each in sections for name in each] == main.list_commands(ALL[0])


def test_a_number_with_limits_is_not_called_a_range() -> None:
    assert "'abc' is not a valid integer.\n" in CliRunner().invoke(main, ["lease", "get", "abc"]).output
