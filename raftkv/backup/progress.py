"""Reports the progress of a long step to the caller."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

Progress = Callable[[str, int, int | None], None]
"""A callback ``progress(unit, done, total)``, such as ``progress("keys", 500, 3000)``.

A call of the library has one or more steps. The callback runs often during each step, in the caller's thread.
``total`` is None while it is unknown. When a step is complete, ``done`` equals ``total``.
"""

CHUNKS_UNIT = "pieces downloaded"
"""The unit of a download from a continuous backup. Unlike other units, even a few pieces take long."""


@contextmanager
def track_progress(
    progress: Progress | None, unit: str, total: int | None
) -> Iterator[Callable[[int], None]]:
    """Report a step to ``progress``. Yields a function that takes the amount of work since its last call."""
    if progress is None:
        yield lambda more: None
        return
    done = 0

    def advance(more: int) -> None:
        nonlocal done
        done += more
        progress(unit, done, total)

    advance(0)
    yield advance
    progress(unit, done, done)
