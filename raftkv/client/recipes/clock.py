"""The date and time on which all processes agree: the median of the members' clocks, which also stamps the
history (``archive/clock.py``). A recipe never stores or compares the time of its own host, because one host
with a wrong clock would then mislead all others.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from math import inf

from raftkv.base.durations import Duration
from raftkv.client.calls.cluster import NodeStatus
from raftkv.client.recipes.base import logger
from raftkv.client.retry_state import is_transient
from raftkv.client.runtime.interface import Runtime
from raftkv.client.runtime.suspends import Instant
from raftkv.errors import NoQuorum, RaftkvError

# The members' clocks may be set.
REFRESH_INTERVAL_S = 10.0
_SKEW_WARNING_S = 60.0


class ClusterClock:
    """The cluster's time, in seconds since 1970.

    It lags by the travel time of one response, so nothing becomes due too early.
    """

    def __init__(self, runtime: Runtime, status: Callable[..., Awaitable[NodeStatus]]) -> None:
        self._runtime = runtime
        self._fetch_status = status
        # This is the cluster's time minus the monotonic clock, with suspends.
        self._offset_s: float | None = None
        self._created_at = Instant()
        self._refreshed_at_s = -inf
        self._has_warned = False

    async def read(self, timeout: Duration | None = None) -> float:
        """Returns the current time. It asks a node if the last answer is older than ``REFRESH_INTERVAL_S``.

        During an outage, it counts on from the last answer. Without one, it raises ``RaftkvError``.
        """
        if self._local_time_s() >= self._refreshed_at_s + REFRESH_INTERVAL_S:
            try:
                await self._refresh_offset(timeout)
            except RaftkvError as error:
                if self._offset_s is None or not is_transient(error):
                    raise
            self._refreshed_at_s = self._local_time_s()
        return self.now()

    def now(self) -> float:
        """Returns the current time without a request. ``read`` must have returned before."""
        assert self._offset_s is not None
        return self._offset_s + self._local_time_s()

    def _local_time_s(self) -> float:
        return self._runtime.time() + self._created_at.suspended_s

    async def _refresh_offset(self, timeout: Duration | None) -> None:
        # Simulated nodes have no clocks of their own: all hosts of a simulation share one.
        wall_ms = (await self._fetch_status(timeout=timeout)).get("wall_ms", time.time() * 1000)
        if wall_ms is None:
            raise NoQuorum("the node doesn't know the time yet: it hasn't heard from a majority. Try again")
        self._offset_s = wall_ms / 1000 - self._local_time_s()
        ahead_s = time.time() - wall_ms / 1000
        if abs(ahead_s) > _SKEW_WARNING_S and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "This host's clock is %.0f s %s the cluster's, whose time is used instead",
                abs(ahead_s),
                "ahead of" if ahead_s > 0 else "behind",
            )
