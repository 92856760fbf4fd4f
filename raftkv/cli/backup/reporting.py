"""CLI output for the errors, progress and messages of ``raftkv.backup``."""

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from raftkv.backup.errors import BackupError, BadArgument
from raftkv.backup.progress import CHUNKS_UNIT, Progress
from raftkv.base.journal import add_journal_priority
from raftkv.base.text import format_count
from raftkv.cli.output import CliError, print_message
from raftkv.cli.progress import PROGRESS_THRESHOLD, AdvanceCallback, show_progress_bar


@contextmanager
def translate_backup_errors() -> Iterator[None]:
    """Turn a ``BackupError`` into a ``CliError``. Works as a context manager and as a decorator."""
    try:
        yield
    except BadArgument as error:
        raise CliError(error.cli_message) from error
    except BackupError as error:
        raise CliError(str(error)) from error


@contextmanager
def show_progress_bars(output: str | None = None, *, hidden: bool = False) -> Iterator[Progress]:
    """Yield a progress callback that draws a separate bar for each step of an operation.

    A step is identified by its unit and total. ``output`` and ``hidden`` are as in ``show_progress_bar``.
    """
    # Holds the current step's bar, if there is one. Closing the stack removes the bar.
    bar_stack = ExitStack()
    advance: AdvanceCallback | None = None
    current_step: tuple[str, int | None] | None = None
    previous_done = 0

    def report_progress(unit: str, done: int, total: int | None) -> None:
        nonlocal advance, current_step, previous_done
        if done == total or (unit, total) != current_step:
            bar_stack.close()
            advance = None
        if hidden or done == total:
            return
        if advance is None:
            # Small totals normally get no bar, but even a few chunks take long to download.
            threshold = 1 if unit == CHUNKS_UNIT else PROGRESS_THRESHOLD
            advance = bar_stack.enter_context(show_progress_bar(unit, total, output, threshold=threshold))
            current_step = (unit, total)
            previous_done = 0
        advance(done - previous_done)
        previous_done = done

    with bar_stack:
        yield report_progress


def print_info(text: str) -> None:
    print_message(text, err=True)


def print_warning(text: str) -> None:
    print_message(add_journal_priority(f"Warning: {text}", logging.WARNING), fg="yellow", err=True)


def format_per_group_summary(summary: dict[str, Any]) -> str:
    """Format one line for each Raft group in the summary of a sharded store's backup."""
    return "\n".join(
        f"  {group['group']}: {format_count(group['shards'], 'shard')} at revision {group['revision']}, "
        f"from node {group['node']} of cluster {group['cluster_id']}"
        for group in summary["groups"]
    )
