"""Keeps forks and the work of the clients' threads apart. ``forks`` has the gate of this process.

A fork copies the locks that other threads hold, and nothing ever releases those copies: if a callback is just
writing to a stream, the child hangs at its first output. So a fork waits until the clients' threads are idle,
and they stay idle until it is done.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from raftkv.client.atomic import AtomicCounter
from raftkv.client.native import get_unpatched

# A fork is delayed for at most this long, because a callback may block, or wait for the forking thread.
_MAX_FORK_DELAY_S = 1.0
_POLL_S = 0.001


class ForkGate:
    """Forks wait for busy threads, and idle threads wait for forks.

    Both sides poll instead of using a lock, because gevent may replace the lock classes at any time. Each
    announces itself before it looks for the other. So at least one of them sees the other.
    """

    def __init__(self) -> None:
        self._busy_threads: set[int] = set()
        self._active_forks = AtomicCounter()

    @contextmanager
    def block_forks(self) -> Iterator[None]:
        """Marks a background thread as busy. Forks wait for the block, except during ``call_allowing_forks``."""
        thread = threading.get_native_id()
        self._mark_busy(thread)
        try:
            yield
        finally:
            self._busy_threads.discard(thread)

    def call_allowing_forks(self, wait: Callable[..., object], *arguments: object) -> None:
        """Calls a function in which this thread only waits. Forks don't wait for it."""
        thread = threading.get_native_id()
        was_busy = thread in self._busy_threads
        self._busy_threads.discard(thread)
        try:
            wait(*arguments)
        finally:
            if was_busy:
                self._mark_busy(thread)

    def _mark_busy(self, thread: int) -> None:
        self._busy_threads.add(thread)
        while self._active_forks.value:
            self._busy_threads.discard(thread)
            _sleep_briefly()
            self._busy_threads.add(thread)

    def begin_fork(self) -> None:
        """Waits until all other threads are idle, and keeps them idle until ``end_fork``."""
        self._active_forks.increment()
        deadline = time.monotonic() + _MAX_FORK_DELAY_S
        while self._busy_threads - {threading.get_native_id()} and time.monotonic() < deadline:
            _sleep_briefly()

    def end_fork(self) -> None:
        """Lets the threads of the parent process go on."""
        # The counter is 0 if another thread has imported the client during the fork.
        self._active_forks.try_decrement()

    def reset(self) -> None:
        """Forgets the parent's threads and forks, in a child process."""
        self._busy_threads.clear()
        self._active_forks.reset()


def _sleep_briefly() -> None:
    """Sleeps briefly, without switching to another greenlet."""
    get_unpatched("time", "sleep")(_POLL_S)
