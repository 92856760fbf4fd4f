"""Waits that let signal handlers run while the main thread is blocked in them.

Python runs handlers only in the main thread, but the kernel may deliver a signal to any thread, and often
picks one that is starting another. Nothing then wakes the main thread. On Windows, not even Ctrl-C interrupts
the wait for a lock. So a long wait of the main thread must be split into short ones.
"""

import threading
import time
from math import inf

# The longest that the main thread may block at a time.
SIGNAL_CHECK_INTERVAL_S = 1.0


class InterruptibleEvent(threading.Event):
    """An event whose ``wait`` lets signal handlers run."""

    def wait(self, timeout: float | None = None) -> bool:
        deadline = inf if timeout is None else time.monotonic() + timeout
        while (remaining_s := deadline - time.monotonic()) > SIGNAL_CHECK_INTERVAL_S:
            if super().wait(SIGNAL_CHECK_INTERVAL_S):
                return True
        return super().wait(max(0.0, remaining_s))


def sleep_interruptibly(duration_s: float) -> None:
    """Like ``time.sleep``, but let signal handlers run."""
    InterruptibleEvent().wait(duration_s)
