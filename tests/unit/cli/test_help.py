"""Tests for the CLI's help output and usage errors."""

import re

import click
import pytest
from click.testing import CliRunner

from raftkv.cli import main
from tests.support.cli.contexts import ALL_CONTEXTS

URL_OR_OPTION = re.compile(r"https?://[^\s\],)]+|(?<![\w-])--[a-z][a-z-]+")


@pytest.mark.slow
def test_help_wrapping_never_splits_urls_or_option_names() -> None:
    for context in ALL_CONTEXTS:
        unbroken = _urls_and_options(context, 10_000)

        # By default, click uses 78 columns.
        for width in (78, 80):
            assert _urls_and_options(context, width) == unbroken, f"{context.command_path}, {width} columns"


def _urls_and_options(context: click.Context, width: int) -> list[str]:
    """Find the URLs and option names in the help. Skip the subcommand list, which is truncated."""
    context.terminal_width = context.max_content_width = width
    shown = re.split("\n(?:Commands|Common commands):\n", context.get_help())[0]
    return sorted(URL_OR_OPTION.findall(shown))


def test_help_groups_commands_into_sections_with_common_commands_first() -> None:
    listed = CliRunner().invoke(main, ["--help"]).output.partition("\nCommon commands:\n")[2]
    sections = [re.findall(r"^  (\w+)  ", section, re.MULTILINE) for section in listed.split("\n\n")]
    assert {"local", "put", "get", "status"} <= set(sections[0])
    assert max(map(len, sections)) < 10
    assert [name for section in sections for name in section] == main.list_commands(ALL_CONTEXTS[0])


def test_error_for_bounded_integer_says_integer_not_integer_range() -> None:
    assert "'abc' is not a valid integer.\n" in CliRunner().invoke(main, ["lease", "get", "abc"]).output
