"""Time that includes a suspend of the machine. The cluster's time goes on while a laptop sleeps.

On Linux and macOS, ``time.monotonic`` stands still during a suspend, and so do all timers. So whatever
decides that something is still held or fresh measures from an ``Instant``. The date isn't used, because it
can be set (decision 88).
"""

from __future__ import annotations

import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from raftkv.client.runtime.interface import Runtime, Timer

# A wait notices a suspend this long after the machine has woken, at the latest.
SUSPEND_CHECK_INTERVAL_S = 1.0

# A smaller difference between the two clocks comes from rounding.
_MIN_SUSPEND_S = 0.001


def time_since_boot_s() -> float:
    """Returns the time of a monotonic clock that goes on during a suspend."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    elif sys.platform == "darwin":  # noqa: RET505 - mypy only understands this form
        return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)
    else:
        # On Windows, this clock includes suspends.
        return time.monotonic()


class Instant:
    """The moment at which this object was created."""

    __slots__ = ("_monotonic_s", "_since_boot_s")

    def __init__(self) -> None:
        # NB: In this order, and the opposite one below, a delay between the readings is no suspend.
        self._monotonic_s = time.monotonic()
        self._since_boot_s = time_since_boot_s()

    @property
    def suspended_s(self) -> float:
        """How long the machine has been suspended since then."""
        passed_s = time_since_boot_s() - self._since_boot_s
        awake_s = time.monotonic() - self._monotonic_s
        return passed_s - awake_s if passed_s - awake_s >= _MIN_SUSPEND_S else 0.0

    @property
    def monotonic_s(self) -> float:
        """The moment as a ``time.monotonic()``. Each suspend moves it back by its length."""
        return self._monotonic_s - self.suspended_s

    @property
    def age_s(self) -> float:
        """The time that has passed since then, including suspends."""
        return time.monotonic() - self.monotonic_s


@asynccontextmanager
async def suspend_aware_timeout(runtime: Runtime, delay_s: float) -> AsyncIterator[None]:
    """Like ``runtime.timeout``, but suspends count toward ``delay_s``."""
    began = Instant()
    ends_at = runtime.time() + delay_s
    timer: Timer

    def check() -> None:
        nonlocal timer
        if (suspended_s := began.suspended_s) and not timeout.expired():
            timeout.reschedule(ends_at - suspended_s)
        timer = runtime.call_at(runtime.time() + SUSPEND_CHECK_INTERVAL_S, check)

    async with runtime.timeout(delay_s) as timeout:
        timer = runtime.call_at(runtime.time() + SUSPEND_CHECK_INTERVAL_S, check)
        try:
            yield
        finally:
            timer.cancel()


async def suspend_aware_sleep(runtime: Runtime, delay_s: float) -> None:
    """Like ``runtime.sleep``, but suspends count toward ``delay_s``."""
    with suppress(TimeoutError):
        async with suspend_aware_timeout(runtime, delay_s):
            await runtime.create_event().wait()
