"""Delivery of a signal to a thread other than the main one, which the kernel otherwise chooses only rarely.

Python runs handlers in the main thread. If another thread receives the signal, nothing wakes the main
thread, so a program that waits there without a time limit never stops.
"""

import os
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tools.harness.waiting import block_until

# A main thread that is asleep at so many polls is taken to be in its long wait.
_IDLE_POLLS = 10


def signal_background_thread(pid: int) -> None:
    """Send SIGTERM to a background thread of the process, at a moment when its main thread is idle.

    Only Linux allows that choice: its ``kill`` prefers the thread whose id it was given.
    """
    if sys.platform != "linux":
        os.kill(pid, signal.SIGTERM)
        return

    def try_to_signal() -> bool:
        _wait_until_main_thread_is_idle(pid)
        thread_ids = {int(thread.name) for thread in Path(f"/proc/{pid}/task").iterdir()}
        for thread_id in sorted(thread_ids - {pid}):
            with suppress(ProcessLookupError):  # the thread has ended
                os.kill(thread_id, signal.SIGTERM)
                return True
        return False

    block_until(try_to_signal, "a background thread")


@contextmanager
def require_signal_handling_before(function: Callable[..., object]) -> Iterator[Callable[..., object]]:
    """Yield a wrapper for a background thread, which first gets a signal and waits for its handler."""
    handled = []

    def call(*arguments: object, **options: object) -> object:
        _wait_until_main_thread_is_idle(os.getpid())
        signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)
        block_until(lambda: handled, "the signal handler")
        return function(*arguments, **options)

    previous_handler = signal.signal(signal.SIGUSR1, lambda signum, _: handled.append(signum))
    try:
        yield call
    finally:
        signal.signal(signal.SIGUSR1, previous_handler)
    assert handled, "the function wasn't called"


def _wait_until_main_thread_is_idle(pid: int) -> None:
    """Wait until the process's main thread is found asleep several times in a row. This needs Linux."""
    states = deque(maxlen=_IDLE_POLLS)

    def is_idle() -> bool:
        stat = Path(f"/proc/{pid}/task/{pid}/stat").read_text(encoding="utf-8")
        states.append(stat.rpartition(")")[2].split()[0])
        return states.count("S") == _IDLE_POLLS

    if sys.platform == "linux":
        block_until(is_idle, "an idle main thread")
