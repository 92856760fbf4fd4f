"""Confirmation prompts of commands that have ``--yes``."""

import sys

import click


def require_confirmation(question: str, output: str) -> None:
    """Prompt for confirmation on stderr.

    Raises ``click.Abort`` if the user declines, and ``click.UsageError`` if stdin isn't a terminal or the
    output is JSON.
    """
    if output == "json" or not _is_stdin_terminal():
        raise click.UsageError("Nothing was changed. Without a terminal, or with --output json, add --yes.")
    click.confirm(question, abort=True, err=True)


def _is_stdin_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()
