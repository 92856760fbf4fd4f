"""``ClusterWallClock`` provides a wall-clock time on which all client processes agree.

This time is the median of the voters' clocks, which also timestamps the history (``archive/clock.py``).
Recipes such as schedules store and compare it instead of their host's time, because one host with a wrong
clock would mislead all others.
"""

import time
from collections.abc import Awaitable, Callable
from math import inf

from raftkv.base.durations import Duration
from raftkv.client.calls.cluster import NodeStatus
from raftkv.client.recipes.base import logger
from raftkv.client.retry_state import is_transient
from raftkv.client.runtime.interface import Runtime
from raftkv.client.runtime.suspends import SuspendAwareTimestamp
from raftkv.errors import NoQuorum, RaftkvError

# The time is refreshed periodically, because the members' clocks may be adjusted.
REFRESH_INTERVAL_S = 10.0
_SKEW_WARNING_S = 60.0


class ClusterWallClock:
    """The cluster's wall-clock time, as Unix time in seconds.

    The estimate lags by the latency of one response, so nothing becomes due too early.
    """

    def __init__(self, runtime: Runtime, fetch_status: Callable[..., Awaitable[NodeStatus]]) -> None:
        self._runtime = runtime
        self._fetch_status = fetch_status
        # The cluster's wall-clock time minus ``_monotonic_time_s``; None until the first response.
        self._offset_s: float | None = None
        self._created_at = SuspendAwareTimestamp()
        self._refreshed_at_s = -inf
        self._has_warned_of_skew = False

    async def fetch_time(self, timeout: Duration | None = None) -> float:
        """Return the current time, querying a node if ``REFRESH_INTERVAL_S`` has passed.

        During an outage, the time is extrapolated from the last response. If there has been no response yet,
        this raises ``RaftkvError``.
        """
        if self._monotonic_time_s() >= self._refreshed_at_s + REFRESH_INTERVAL_S:
            try:
                await self._refresh_offset(timeout)
            except RaftkvError as error:
                if self._offset_s is None or not is_transient(error):
                    raise
            self._refreshed_at_s = self._monotonic_time_s()
        return self.now()

    def now(self) -> float:
        """Return the current time without a request. Requires an earlier successful ``fetch_time``."""
        assert self._offset_s is not None
        return self._offset_s + self._monotonic_time_s()

    def _monotonic_time_s(self) -> float:
        """Return the monotonic time, including the time for which the host was suspended."""
        return self._runtime.time() + self._created_at.suspended_s

    async def _refresh_offset(self, timeout: Duration | None) -> None:
        wall_ms = (await self._fetch_status(timeout=timeout)).get("wall_ms")
        if wall_ms is None:
            raise NoQuorum("the node doesn't know the time yet: it hasn't heard from a majority. Try again")
        self._offset_s = wall_ms / 1000 - self._monotonic_time_s()
        host_ahead_s = time.time() - wall_ms / 1000
        if abs(host_ahead_s) > _SKEW_WARNING_S and not self._has_warned_of_skew:
            self._has_warned_of_skew = True
            logger.warning(
                "This host's clock is %.0f s %s the cluster's, whose time is used instead",
                abs(host_ahead_s),
                "ahead of" if host_ahead_s > 0 else "behind",
            )
