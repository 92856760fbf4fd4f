"""``ForkGate`` delays a fork, for up to a second, until the clients' background threads are idle.

A forked child inherits the locks that other threads hold, and nothing ever releases them. For example, if a
callback is writing to a stream during the fork, the child hangs on its first output. A fork therefore waits
until the clients' threads are idle, and they stay idle until it completes.

The process-wide gate is in ``forks``.

Forbidding threads before a fork would need a post-fork hook in each web server, which is easy to forget, and
fails only rarely.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from raftkv.client.atomic import AtomicCounter
from raftkv.client.native import get_unpatched

# A fork is delayed for at most this long, because a callback may block, or wait for the forking thread.
_MAX_FORK_DELAY_S = 1.0
_POLL_INTERVAL_S = 0.001


class ForkGate:
    """Best-effort mutual exclusion between forks and busy background threads.

    Both sides poll instead of using a lock, because gevent may replace the lock classes at any time. Each
    side registers itself before checking for the other, so in a race at least one side sees the other and
    waits.
    """

    def __init__(self) -> None:
        self._busy_threads: set[int] = set()
        self._active_forks = AtomicCounter()

    @contextmanager
    def block_forks(self) -> Iterator[None]:
        """Mark this thread as busy during the ``with`` body, so that forks wait for it.

        The body should make its blocking waits through ``call_allowing_forks``.
        """
        thread_id = threading.get_native_id()
        self._wait_and_mark_busy(thread_id)
        try:
            yield
        finally:
            self._busy_threads.discard(thread_id)

    def call_allowing_forks(self, wait: Callable[..., object], *arguments: object) -> None:
        """Call ``wait`` with this thread marked as idle. The function must do nothing but wait."""
        thread_id = threading.get_native_id()
        was_busy = thread_id in self._busy_threads
        self._busy_threads.discard(thread_id)
        try:
            wait(*arguments)
        finally:
            if was_busy:
                self._wait_and_mark_busy(thread_id)

    def _wait_and_mark_busy(self, thread_id: int) -> None:
        """Mark the thread as busy, waiting until no fork is in progress."""
        self._busy_threads.add(thread_id)
        while self._active_forks.value:
            self._busy_threads.discard(thread_id)
            _sleep_briefly()
            self._busy_threads.add(thread_id)

    def begin_fork(self) -> None:
        """Wait a limited time for all other threads to become idle, and keep them idle until ``end_fork``."""
        self._active_forks.increment()
        deadline = time.monotonic() + _MAX_FORK_DELAY_S
        while self._busy_threads - {threading.get_native_id()} and time.monotonic() < deadline:
            _sleep_briefly()

    def end_fork(self) -> None:
        """Let the parent process's threads resume."""
        # The counter is already 0 if the fork hooks were installed during this fork, by another thread that
        # imported the client, because ``begin_fork`` then didn't run.
        self._active_forks.try_decrement()

    def reset_in_child(self) -> None:
        """Discard the state inherited from the parent. Called in the child process."""
        self._busy_threads.clear()
        self._active_forks.reset()


def _sleep_briefly() -> None:
    """Sleep for one poll interval, without switching to another greenlet."""
    get_unpatched("time", "sleep")(_POLL_INTERVAL_S)
