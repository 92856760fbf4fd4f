"""Signal handling for the graceful shutdown of management commands."""

import os
import signal
from collections.abc import Callable
from functools import partial

_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def stop_on_signals(stop: Callable[[], object]) -> None:
    """Install SIGINT and SIGTERM handlers that call ``stop``. Forked children get the previous handlers."""

    def handle_signal(*_: object) -> None:
        stop()

    previous_handlers = {signum: signal.signal(signum, handle_signal) for signum in _SIGNALS}

    # Windows doesn't support ``fork``.
    if not hasattr(os, "register_at_fork"):
        return

    # Block the signals during a fork. Otherwise a signal that reaches the child before it has restored the
    # previous handlers would be lost.
    block = partial(signal.pthread_sigmask, signal.SIG_BLOCK, _SIGNALS)
    unblock = partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, _SIGNALS)

    def restore_handlers() -> None:
        for signum, handler in previous_handlers.items():
            if signal.getsignal(signum) is handle_signal:
                signal.signal(signum, handler or signal.SIG_DFL)
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore_handlers)
