"""Shows the errors, the progress and the messages of ``raftkv.backup``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import click

from raftkv.backup.errors import BackupError, BadArgument
from raftkv.backup.progress import CHUNKS_UNIT, Progress
from raftkv.base.text import format_count
from raftkv.cli.output import CliError
from raftkv.cli.progress import PROGRESS_THRESHOLD, AdvanceCallback, show_progress_bar


@contextmanager
def translate_backup_errors() -> Iterator[None]:
    """End the command with the message of a ``BackupError``. This is also a decorator."""
    try:
        yield
    except BadArgument as error:
        raise CliError(error.cli_message) from error
    except BackupError as error:
        raise CliError(str(error)) from error


@contextmanager
def show_progress_bars(output: str) -> Iterator[Progress]:
    """Yield a callback that draws a progress bar for each step. ``show_progress_bar`` decides whether it is visible."""
    advance: AdvanceCallback | None = None
    shown_step: tuple[str, int | None] | None = None
    shown_done = 0

    def progress(unit: str, done: int, total: int | None) -> None:
        nonlocal advance, shown_step, shown_done
        if done == total or (unit, total) != shown_step:
            shown.close()
            advance = None
        if done == total:
            return
        if advance is None:
            advance = shown.enter_context(
                show_progress_bar(
                    unit, total, output, threshold=1 if unit == CHUNKS_UNIT else PROGRESS_THRESHOLD
                )
            )
            shown_step, shown_done = (unit, total), 0
        advance(done - shown_done)
        shown_done = done

    with ExitStack() as shown:
        yield progress


def print_info(text: str) -> None:
    click.echo(text, err=True)


def print_warning(text: str) -> None:
    click.secho(f"Warning: {text}", fg="yellow", err=True)


def format_group_lines(store: dict[str, Any]) -> str:
    """Return a line for each group in the description of a sharded store's backup."""
    return "\n".join(
        f"  {group['group']}: {format_count(group['shards'], 'shard')} at revision {group['revision']}, "
        f"from node {group['node']} of cluster {group['cluster_id']}"
        for group in store["groups"]
    )
