"""Throttles for the event loop time and the network bandwidth that long-running jobs use."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import perf_counter

# The token bucket's burst size, in seconds' worth of bytes.
_BURST_S = 0.05


class EventLoopThrottle:
    """Limits a job to ``share`` of the event loop's time, where 0 < share <= 1.

    The job wraps each step in ``measure_work``, and awaits ``pause`` between steps. ``clock`` returns
    seconds.
    """

    def __init__(self, share: float, clock: Callable[[], float] = perf_counter) -> None:
        self._clock = clock
        self._pause_to_work_ratio = 1 / share - 1
        self._work_since_pause_s = 0.0

        self.longest_step_s = 0.0

    @contextmanager
    def measure_work(self) -> Iterator[None]:
        started_at_s = self._clock()
        try:
            yield
        finally:
            elapsed_s = self._clock() - started_at_s
            self._work_since_pause_s += elapsed_s
            self.longest_step_s = max(self.longest_step_s, elapsed_s)

    async def pause(self, *, is_urgent: bool = False) -> None:
        """Sleep in proportion to the work since the last pause, or just yield if ``is_urgent``."""
        pause_s = self._work_since_pause_s * self._pause_to_work_ratio
        self._work_since_pause_s = 0.0
        await asyncio.sleep(0 if is_urgent else pause_s)


class TokenBucket:
    """A bandwidth limit, in bytes per second, that is shared by several senders."""

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._loop = asyncio.get_running_loop()

        # The time at which all bytes acquired so far will have been sent at the limited rate.
        self._busy_until_s = 0.0

    async def acquire(self, size_bytes: int) -> None:
        """Wait until ``size_bytes`` may be sent. First come, first served."""
        now_s = self._loop.time()
        self._busy_until_s = max(self._busy_until_s, now_s - _BURST_S) + size_bytes / self._bytes_per_s
        if self._busy_until_s > now_s:
            await asyncio.sleep(self._busy_until_s - now_s)
