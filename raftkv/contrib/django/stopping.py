"""The signals that stop a management command, but keep their usual effect in the processes that it forks."""

import os
import signal
from collections.abc import Callable
from functools import partial

_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def stop_on_signals(stop: Callable[[], object]) -> None:
    """Makes SIGINT and SIGTERM call ``stop`` from now on, in this process only."""

    def handle(*_: object) -> None:
        stop()

    former = {number: signal.signal(number, handle) for number in _SIGNALS}

    # Windows has no forks.
    if not hasattr(os, "register_at_fork"):
        return

    # A signal for a new child must wait until the child has the former handlers, or it would be lost.
    block = partial(signal.pthread_sigmask, signal.SIG_BLOCK, _SIGNALS)
    unblock = partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, _SIGNALS)

    def restore() -> None:
        for number, handler in former.items():
            if signal.getsignal(number) is handle:
                signal.signal(number, handler or signal.SIG_DFL)
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore)
