"""Limits the share of the event loop, and of the network, that long jobs use."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import perf_counter

# After a pause, this many seconds' worth of bytes may be sent at once.
_BURST_S = 0.05


class EventLoopThrottle:
    """Lets a job use at most ``share`` (0 < share <= 1) of the event loop's time. ``clock``
    returns seconds.
    """

    def __init__(self, share: float, clock: Callable[[], float] = perf_counter) -> None:
        self._clock = clock
        self._pause_ratio = 1 / share - 1
        self._worked_s = 0.0

        # The duration of the longest piece of work.
        self.longest_s = 0.0

    @contextmanager
    def measure_work(self) -> Iterator[None]:
        start_s = self._clock()
        try:
            yield
        finally:
            seconds = self._clock() - start_s
            self._worked_s += seconds
            self.longest_s = max(self.longest_s, seconds)

    async def pause(self, *, is_urgent: bool = False) -> None:
        """Pause in proportion to the work since the last pause. With ``is_urgent``, only let
        other tasks run.
        """
        rest_s = self._worked_s * self._pause_ratio
        self._worked_s = 0.0
        await asyncio.sleep(0 if is_urgent else rest_s)


class TokenBucket:
    """Limits a bandwidth, in bytes per second, that several senders share."""

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._loop = asyncio.get_running_loop()

        # When everything so far would have been sent at the limited rate.
        self._free_at_s = 0.0

    async def acquire(self, size_bytes: int) -> None:
        """Wait until ``size_bytes`` may be sent. First come, first served."""
        now_s = self._loop.time()
        self._free_at_s = max(self._free_at_s, now_s - _BURST_S) + size_bytes / self._bytes_per_s
        if self._free_at_s > now_s:
            await asyncio.sleep(self._free_at_s - now_s)
