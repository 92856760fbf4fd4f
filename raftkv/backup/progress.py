"""Progress reporting for long-running backup operations."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

Progress = Callable[[str, int, int | None], None]
"""A callback ``progress(unit, done, total)``, such as ``progress("keys", 500, 3000)``.

An operation has one or more steps. The callback runs frequently during each step, in the caller's thread.
``total`` is None while it is unknown. When a step is complete, ``done`` equals ``total``.
"""

CHUNKS_UNIT = "chunks downloaded"
"""The unit for a continuous backup's snapshot chunks. Even a few take long enough to need a progress bar."""


@contextmanager
def track_progress(
    progress: Progress | None, unit: str, total: int | None
) -> Iterator[Callable[[int], None]]:
    """Report one step to ``progress``. Yields ``advance(amount)``, which adds to the completed work."""
    if progress is None:
        yield lambda amount: None
        return
    done = 0

    def advance(amount: int) -> None:
        nonlocal done
        done += amount
        progress(unit, done, total)

    advance(0)
    yield advance
    progress(unit, done, done)
