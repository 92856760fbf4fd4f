"""A progress bar on standard error, if that is a terminal. rich is imported only then."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

# For up to this many keys or bytes, a bar would only flash.
PROGRESS_THRESHOLD = 2_000

AdvanceCallback = Callable[[int], None]
"""A function that takes the amount of work since its last call."""


@contextmanager
def show_progress_bar(
    unit: str, total: int | None, output: str, *, threshold: int = PROGRESS_THRESHOLD
) -> Iterator[AdvanceCallback]:
    """Show a progress bar, and yield the function that advances it.

    The bar is shown only if standard error is a terminal, and not if ``output`` is "json" or ``total`` is at
    most ``threshold``. ``total`` is None if it is unknown.
    """
    is_short = total is not None and total <= threshold
    if output == "json" or is_short or not sys.stderr.isatty():
        yield lambda _: None
        return
    from rich.console import Console  # noqa: PLC0415 - heavy
    from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn  # noqa: PLC0415

    scale, digits = (1 << 20, 1) if unit.startswith("bytes") else (1, 0)
    count = f"{{task.completed:,.{digits}f}}" + ("" if total is None else f" of {total / scale:,.{digits}f}")
    columns = (BarColumn(), TextColumn(f"{count} {unit.replace('bytes', 'MiB')}"), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("", total=total and total / scale)
        yield lambda more: progress.advance(task, more / scale)
