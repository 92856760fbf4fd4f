"""Signal handling for commands that run for a long time."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from raftkv.base.gc_threshold import restore_gc_threshold


@dataclass(slots=True)
class SigtermHandler:
    """A signal handler that calls ``callback``, and remembers the signal for work that starts afterwards."""

    callback: Callable[[], object]
    has_run: bool = False

    def __call__(self, number: int, frame: object) -> None:
        self.has_run = True
        self.callback()


def has_seen_sigterm(handler: object) -> bool:
    """Whether a result of ``signal.getsignal`` is a ``SigtermHandler`` that has run."""
    return isinstance(handler, SigtermHandler) and handler.has_run


def exit_on_sigterm() -> None:
    """Let SIGTERM act like Ctrl-C, so that everything that is held is released."""
    restore_gc_threshold()
    signal.signal(signal.SIGTERM, SigtermHandler(lambda: sys.exit(128 + signal.SIGTERM)))


def ignore_sighup() -> None:
    """From now on, SIGHUP does nothing. Tools that rotate logs send it to services, and systemd doesn't
    restart a service that it has killed.
    """
    # Windows has no such signal.
    if hasattr(signal, "SIGHUP"):
        signal.signal(signal.SIGHUP, lambda number, frame: None)


@contextmanager
def run_until_interrupted(limit: int | None = None) -> Iterator[None]:
    """Let Ctrl-C and SIGTERM end the block without an error, in a command that follows changes.

    With a ``limit``, SIGTERM kills the process instead, or a script would conclude that the limit was
    reached.
    """
    restore_gc_threshold()
    former = signal.getsignal(signal.SIGTERM)
    is_handled = threading.current_thread() is threading.main_thread()
    with suppress(KeyboardInterrupt):
        try:
            if is_handled:
                signal.signal(signal.SIGTERM, signal.default_int_handler if limit is None else signal.SIG_DFL)
            yield
        finally:
            if is_handled:
                signal.signal(signal.SIGTERM, former)


@contextmanager
def count_stop_signals() -> Iterator[Callable[[], int]]:
    """Within the block, SIGTERM and SIGINT are only counted. Yields a function that returns the count."""
    seen: list[int] = []
    numbers = (signal.SIGTERM, signal.SIGINT)
    kept = {number: signal.signal(number, lambda got, _: seen.append(got)) for number in numbers}
    try:
        yield lambda: len(seen)
    finally:
        for number, handler in kept.items():
            signal.signal(number, handler)


@contextmanager
def exit_on_stop_signals() -> Iterator[Callable[[], None]]:
    """Within the block, SIGTERM and SIGINT exit with 0.

    NB: Python ignores exceptions in finalizers, SystemExit included, and every import runs some. So call the
    yielded function before anything that takes long: it exits if a signal has arrived.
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
