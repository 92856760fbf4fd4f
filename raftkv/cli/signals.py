"""How commands that run for long end on a signal."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any


def end_on_sigterm() -> None:
    """Let SIGTERM act like Ctrl-C, so that everything that is held is released."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))


@contextmanager
def signals_end_it() -> Iterator[Callable[[], None]]:
    """Within the block, SIGTERM and SIGINT exit with 0.

    NB: Python ignores exceptions in finalizers, SystemExit included, and every import runs some. So call the
    function that this yields before anything that lasts: it exits if a signal has come.
    """
    is_told = False

    def end(number: int, frame: Any) -> None:
        nonlocal is_told
        is_told = True
        sys.exit(0)

    def end_if_told() -> None:
        if is_told:
            sys.exit(0)

    kept = {number: signal.signal(number, end) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield end_if_told
    finally:
        for number, handler in kept.items():
            signal.signal(number, handler)
