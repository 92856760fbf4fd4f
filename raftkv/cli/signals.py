"""Signal handling for long-running commands.

The CLI raises the garbage collection threshold to start faster. A long-running command would accumulate
garbage, so ``exit_on_sigterm`` and ``stop_quietly_on_interrupt`` also restore the threshold.
"""

import signal
import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from raftkv.base.gc_threshold import restore_gc_threshold


@dataclass(slots=True)
class RecordingSigtermHandler:
    """A signal handler that calls ``callback``, and records the signal so that later work can check it."""

    callback: Callable[[], object]
    has_run: bool = False

    def __call__(self, signum: int, frame: object) -> None:
        self.has_run = True
        self.callback()


def has_seen_sigterm(handler: object) -> bool:
    """Return whether ``handler`` (from ``getsignal``) is a ``RecordingSigtermHandler`` that has run."""
    return isinstance(handler, RecordingSigtermHandler) and handler.has_run


def _ignore_unstarted_coroutines() -> None:
    """Hide Python's warning about a client call that a signal handler interrupted before it started.

    The handler can raise right after the call's coroutine is created, where no code can close it.
    """
    warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)


def exit_on_sigterm() -> None:
    """Make SIGTERM unwind the stack like Ctrl-C, so that the command releases everything it holds."""
    restore_gc_threshold()
    _ignore_unstarted_coroutines()
    # By shell convention, the exit code after a signal is 128 plus its number.
    signal.signal(signal.SIGTERM, RecordingSigtermHandler(lambda: sys.exit(128 + signal.SIGTERM)))


def ignore_sighup() -> None:
    """Ignore SIGHUP from now on.

    Log rotation tools send it to services, and systemd doesn't restart a service that SIGHUP has killed.
    """
    # Windows has no such signal.
    if hasattr(signal, "SIGHUP"):
        signal.signal(signal.SIGHUP, lambda signum, frame: None)


@contextmanager
def stop_quietly_on_interrupt(limit: int | None = None) -> Iterator[None]:
    """Exit the block without an error on Ctrl-C or SIGTERM. Used by commands that stream changes.

    If the command has a ``limit`` (``--limit``), SIGTERM kills the process instead, because a script would
    mistake a successful exit for reaching the limit.
    """
    restore_gc_threshold()
    _ignore_unstarted_coroutines()
    previous_handler = signal.getsignal(signal.SIGTERM)
    is_main_thread = threading.current_thread() is threading.main_thread()
    with suppress(KeyboardInterrupt):
        try:
            if is_main_thread:
                signal.signal(signal.SIGTERM, signal.default_int_handler if limit is None else signal.SIG_DFL)
            yield
        finally:
            if is_main_thread:
                signal.signal(signal.SIGTERM, previous_handler)


@contextmanager
def count_stop_signals() -> Iterator[Callable[[], int]]:
    """Count SIGTERM and SIGINT in the block instead of exiting. Yield a function that returns the count."""
    received: list[int] = []
    signums = (signal.SIGTERM, signal.SIGINT)
    previous_handlers = {
        signum: signal.signal(signum, lambda caught, _: received.append(caught)) for signum in signums
    }
    try:
        yield lambda: len(received)
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)


@contextmanager
def exit_on_stop_signals() -> Iterator[Callable[[], None]]:
    """Exit with code 0 on SIGTERM or SIGINT within the block.

    The handler's ``SystemExit`` can be lost, because Python ignores exceptions in finalizers, and every
    import runs finalizers. Call the yielded function before any long operation: it exits if a signal has
    arrived.
    """
    is_signaled = False

    def handle_signal(signum: int, frame: Any) -> None:
        nonlocal is_signaled
        is_signaled = True
        sys.exit(0)

    def exit_if_signaled() -> None:
        if is_signaled:
            sys.exit(0)

    previous_handlers = {
        signum: signal.signal(signum, handle_signal) for signum in (signal.SIGTERM, signal.SIGINT)
    }
    try:
        yield exit_if_signaled
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)
