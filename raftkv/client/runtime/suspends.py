"""Clocks and timeouts that count system suspends, because leases keep expiring while a laptop sleeps.

On Linux and macOS, ``time.monotonic`` and all timers stop during a suspend. Code that decides whether
something is still held or fresh therefore measures from a ``SuspendAwareTimestamp``. The wall clock isn't
used, because it can be adjusted.
"""

import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from raftkv.client.runtime.interface import Runtime, Timer

# A wait detects a suspend at most this long after the machine resumes.
SUSPEND_CHECK_INTERVAL_S = 1.0

# A smaller difference between the two clocks comes from rounding.
_MIN_SUSPEND_S = 0.001


def time_since_boot_s() -> float:
    """Return the time of a monotonic clock that keeps running during a suspend."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    elif sys.platform == "darwin":  # noqa: RET505 - mypy only understands this form
        return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)
    else:
        # On Windows, this clock includes suspends.
        return time.monotonic()


class SuspendAwareTimestamp:
    """A suspend-aware timestamp of this object's creation."""

    __slots__ = ("_monotonic_s", "_since_boot_s")

    def __init__(self) -> None:
        # NB: ``suspended_s`` reads the clocks in the opposite order, so that a delay between the two readings
        # is never mistaken for a suspend.
        self._monotonic_s = time.monotonic()
        self._since_boot_s = time_since_boot_s()

    @property
    def suspended_s(self) -> float:
        """How long the machine has been suspended since this instant."""
        elapsed_s = time_since_boot_s() - self._since_boot_s
        awake_s = time.monotonic() - self._monotonic_s
        return elapsed_s - awake_s if elapsed_s - awake_s >= _MIN_SUSPEND_S else 0.0

    @property
    def adjusted_monotonic_s(self) -> float:
        """This instant as a ``time.monotonic()`` value, moved back by the duration of later suspends."""
        return self._monotonic_s - self.suspended_s

    @property
    def age_s(self) -> float:
        """The time elapsed since this instant, including suspends."""
        return time.monotonic() - self.adjusted_monotonic_s


@asynccontextmanager
async def suspend_aware_timeout(runtime: Runtime, delay_s: float) -> AsyncIterator[None]:
    """Like ``runtime.timeout``, but suspends count toward ``delay_s``."""
    started_at = SuspendAwareTimestamp()
    deadline = runtime.time() + delay_s
    timer: Timer

    def adjust_for_suspend() -> None:
        """Shorten the ``timeout`` below by the time suspended, and schedule the next check."""
        nonlocal timer
        if (suspended_s := started_at.suspended_s) and not timeout.expired():
            timeout.reschedule(deadline - suspended_s)
        timer = runtime.call_at(runtime.time() + SUSPEND_CHECK_INTERVAL_S, adjust_for_suspend)

    async with runtime.timeout(delay_s) as timeout:
        timer = runtime.call_at(runtime.time() + SUSPEND_CHECK_INTERVAL_S, adjust_for_suspend)
        try:
            yield
        finally:
            timer.cancel()


async def suspend_aware_sleep(runtime: Runtime, delay_s: float) -> None:
    """Like ``runtime.sleep``, but suspends count toward ``delay_s``."""
    with suppress(TimeoutError):
        async with suspend_aware_timeout(runtime, delay_s):
            # Nothing sets this event, so only the timeout ends the wait.
            await runtime.create_event().wait()
