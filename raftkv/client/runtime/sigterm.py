"""Turns SIGTERM into a graceful shutdown, in programs that don't handle the signal themselves.

Loops other than a worker's continue. If a loop over a watch ended silently, a script that waits there for an
approval would proceed without it.
"""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from raftkv.client.runtime.interface import Runtime

# How long an event loop may keep running after SIGTERM has stopped the client's tasks, such as queue workers.
# SIGTERM is then raised again, and terminates the process.
LINGER_S = 5.0


class _SigtermHandler:
    """The signal handler shared by all active ``stop_on_sigterm`` blocks."""

    def __init__(self) -> None:
        self.stop_callbacks: list[Callable[[], None]] = []
        self.has_received_signal = False
        self._installer_pid = os.getpid()

    def __call__(self, *_: object) -> None:
        # A child forked by C code inherits the handler but not the tasks, so use the default action.
        if self.is_inherited:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            _raise_sigterm()
        self.has_received_signal = True
        for stop in self.stop_callbacks.copy():
            stop()

    @property
    def is_installed(self) -> bool:
        return signal.getsignal(signal.SIGTERM) is self

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child of the process that installed the handler."""
        return self._installer_pid != os.getpid()


@contextmanager
def stop_on_sigterm(runtime: Runtime, stop: Callable[[], None]) -> Iterator[None]:
    """Make SIGTERM call ``stop`` during the block.

    This has no effect outside the main thread, or if the program has its own handler.
    """
    handler = _get_or_install_handler() if runtime.can_handle_signals() else None
    if handler is None:
        yield
        return
    handler.stop_callbacks.append(stop)
    if handler.has_received_signal:
        stop()
    try:
        yield
    finally:
        handler.stop_callbacks.remove(stop)
        if not handler.stop_callbacks and handler.is_installed:
            # This block may be inside a generator that is finalized in another thread (``ValueError``), or
            # after its event loop has ended (``RuntimeError``).
            with suppress(ValueError, RuntimeError):
                signal.signal(signal.SIGTERM, signal.SIG_DFL)

                # Raise the signal again later, because the stopped tasks may have run in the background of a
                # program that relies on SIGTERM to terminate.
                uses_event_loop = not runtime.has_threads
                if handler.has_received_signal and uses_event_loop:
                    runtime.call_at(runtime.time() + LINGER_S, _raise_sigterm)


def _get_or_install_handler() -> _SigtermHandler | None:
    """Return this module's handler, installing it if necessary.

    Return None if the program has its own handler, or ignores the signal.
    """
    handler = signal.getsignal(signal.SIGTERM)
    if handler is signal.SIG_DFL or (isinstance(handler, _SigtermHandler) and handler.is_inherited):
        # With gevent, another thread may look like the main thread, and can't install a handler.
        with suppress(ValueError):
            signal.signal(signal.SIGTERM, _SigtermHandler())
        handler = signal.getsignal(signal.SIGTERM)
    return handler if isinstance(handler, _SigtermHandler) else None


def _raise_sigterm() -> None:
    signal.raise_signal(signal.SIGTERM)


def _remove_inherited_handler() -> None:
    """Let SIGTERM kill a forked child immediately. A Python handler would be delayed by long C calls."""
    if isinstance(signal.getsignal(signal.SIGTERM), _SigtermHandler):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


# Windows has no forks.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_remove_inherited_handler)
