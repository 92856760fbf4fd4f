"""Idle follower detection, which lets the leader send entries less often to unused nodes.

If the quorum doesn't need a follower, the leader defers its entries, and sends them together once per pacing
interval (``RaftTiming.pace_ms``). An idle follower gets them even less often. An interval of 0 disables
pacing and idle detection.

- A node is *idle* if, for ``RaftTiming.idle_after_ms``, it has served no watch, no stale read, and no request
  that waits for a lock or a revision. The node announces this in its periodic status report.
- When an idle follower gets a watch or a stale read, it immediately notifies the leader by requesting a read
  barrier (ReadIndex). The barrier completes when the node has caught up.
- Writes and linearizable reads need no tracking here, because they reach the leader anyway.
- A node that sends no report is never considered idle.

See docs/internals/design.md#heartbeats-and-leadership.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import inf

from raftkv.errors import RaftkvError
from raftkv.server.environment import NodeContext

_IDLE_FIELD = "idle"

# A barrier that times out needs no retry: by then, a status report has told the leader that the node is
# active.
_BARRIER_TIMEOUT_S = 1.0

# How long a stale read may wait for entries that the leader has deferred, in units of ``RaftTiming.pace_ms``.
_CATCH_UP_WAIT_FACTOR = 2


class IdleMonitor:
    """Reports whether this node is idle, and tells the consensus node which peers are idle."""

    def __init__(self, context: NodeContext, has_waiters: Callable[[], bool]) -> None:
        """``has_waiters`` returns whether any client is currently waiting for changes on this node."""
        self._context = context
        self._node = context.replica.node
        self._has_waiters = has_waiters
        self._loop = asyncio.get_running_loop()

        # Whether this node last reported itself as idle, and has had no client activity since.
        self._is_idle = False

        self._had_activity_since_report = False
        # The event loop time at which this node becomes idle, unless there is further activity.
        self._busy_until_s = -inf

        # The last log index at each of the two most recent reports.
        self._last_index_samples = deque([self._node.log.last_index], maxlen=2)

        # Stale reads wait for this barrier, until the deadline. None if they needn't wait.
        self._catch_up_barrier: asyncio.Future[None] | None = None
        self._catch_up_deadline_s = -inf

    def refresh_idle_status(self) -> dict[str, bool]:
        """Update the idle state, and return its status report fields. Call this once per report."""
        timing = self._node.timing
        now_s = self._loop.time()
        if self._had_activity_since_report or self._has_waiters():
            self._had_activity_since_report = False
            self._busy_until_s = now_s + timing.idle_after_ms / 1000
        self._is_idle = timing.pace_ms > 0 and now_s > self._busy_until_s
        self._last_index_samples.append(self._node.log.last_index)
        return {_IDLE_FIELD: True} if self._is_idle else {}

    def update_idle_peers(self) -> None:
        """Tell the consensus node which peers report being idle, and when those reports arrived."""
        now_ms = self._context.clock() * 1000
        reported_idle_at_ms = {
            peer.node: now_ms - (peer.status_age_ms or 0.0)
            for peer in self._context.network.get_peer_views()
            if (peer.status or {}).get(_IDLE_FIELD) is True
        }
        self._node.set_idle_followers(reported_idle_at_ms)

    def on_client_activity(self) -> None:
        """Record that a client needs up-to-date data. If this node was idle, notify the leader."""
        self._had_activity_since_report = True
        if not self._is_idle:
            return
        self._is_idle = False
        if self._node.leader != self._node.node_id:
            self._request_deferred_entries()

    def _request_deferred_entries(self) -> None:
        """Request a read barrier, so that the leader treats this node as active and brings it up to date."""
        now_s = self._loop.time()
        with suppress(RaftkvError):
            barrier = self._context.driver.read_barrier(now_s + _BARRIER_TIMEOUT_S)
            barrier.add_done_callback(self._on_barrier_done)

            # The leader defers entries only for a short time after sending some. If none have arrived
            # recently, then none are being deferred, and stale reads needn't wait.
            last_index_two_reports_ago = self._last_index_samples[0]
            has_recent_entries = self._node.log.last_index != last_index_two_reports_ago
            if has_recent_entries:
                self._catch_up_barrier = barrier
                self._catch_up_deadline_s = now_s + _CATCH_UP_WAIT_FACTOR * self._node.timing.pace_ms / 1000

    async def catch_up_for_stale_read(self, deadline: float) -> None:
        """Record client activity, and wait briefly for any entries that the leader has deferred."""
        self.on_client_activity()
        if self._catch_up_barrier is None:
            return
        wait_s = min(deadline, self._catch_up_deadline_s) - self._loop.time()
        if wait_s > 0:
            await asyncio.wait([self._catch_up_barrier], timeout=wait_s)

    def _on_barrier_done(self, barrier: asyncio.Future[None]) -> None:
        self._catch_up_barrier = None

        # No client depends on the result. Retrieve any exception so that asyncio doesn't log it.
        barrier.exception()
