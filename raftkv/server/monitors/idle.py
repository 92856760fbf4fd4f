"""Tells the leader whether clients wait for this node's entries (decision 129).

- A node is *idle* if it has had no watch, no request that waits for a lock or a revision, and no stale read
  for ``RaftTiming.idle_after_ms``. Its status report says so, and the leader then sends it entries less often.
- The first such client ends the idleness at once, with a barrier. Any release understands that.
- The leader knows of writes and linearizable reads anyway, because they reach it.
- A node that reports nothing is never idle.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import inf

from raftkv.errors import RaftkvError
from raftkv.server.environment import NodeContext

_IDLE_FIELD = "idle"

# By this time, a status report has told the leader, too.
_BARRIER_TIMEOUT_S = 1.0

# A stale read waits at most this many times ``RaftTiming.pace_ms`` for entries that the leader has held back.
_CATCH_UP_PACES = 2


class IdleMonitor:
    """Reports whether this node is idle, and passes the reports of the others to the consensus node."""

    def __init__(self, core: NodeContext, has_waiters: Callable[[], bool]) -> None:
        """``has_waiters`` returns whether any client waits for changes on this node now."""
        self._core = core
        self._node = core.replica.node
        self._has_waiters = has_waiters
        self._loop = asyncio.get_running_loop()

        # Whether the last report said that this node is idle, and no client has come since.
        self._is_idle = False

        self._had_client = False
        self._busy_until_s = -inf

        # These are the ends of the log at the last two reports.
        self._last_indexes = deque([self._node.log.last_index], maxlen=2)

        # Stale reads wait for this barrier, until ``_catch_up_until_s``.
        self._catch_up_barrier: asyncio.Future[None] | None = None
        self._catch_up_until_s = -inf

    def update_and_report(self) -> dict[str, bool]:
        """Return this node's part of the status report. Call this for each report."""
        timing = self._node.timing
        now_s = self._loop.time()
        if self._had_client or self._has_waiters():
            self._had_client = False
            self._busy_until_s = now_s + timing.idle_after_ms / 1000
        self._is_idle = timing.pace_ms > 0 and now_s > self._busy_until_s
        self._last_indexes.append(self._node.log.last_index)
        return {_IDLE_FIELD: True} if self._is_idle else {}

    def update_idle_peers(self) -> None:
        """Pass on what the peers have reported."""
        now_ms = self._core.clock() * 1000
        self._node.set_idle_followers(
            {
                view.node: now_ms - (view.status_age_ms or 0.0)
                for view in self._core.network.get_peer_views()
                if (view.status or {}).get(_IDLE_FIELD) is True
            }
        )

    def on_client_activity(self) -> None:
        """Note that a client needs this node's entries promptly, and tell the leader if that is news."""
        self._had_client = True
        if not self._is_idle:
            return
        self._is_idle = False
        if self._node.leader == self._node.node_id:
            return
        now_s = self._loop.time()
        with suppress(RaftkvError):
            barrier = self._core.driver.barrier(now_s + _BARRIER_TIMEOUT_S)
            barrier.add_done_callback(self._on_caught_up)

            # The leader only holds entries back while it sends some.
            if self._node.log.last_index != self._last_indexes[0]:
                self._catch_up_barrier = barrier
                self._catch_up_until_s = now_s + _CATCH_UP_PACES * self._node.timing.pace_ms / 1000

    async def before_stale_read(self, deadline: float) -> None:
        """See ``UnprivilegedNode.prepare_stale_read``."""
        self.on_client_activity()
        if self._catch_up_barrier is None:
            return
        wait_s = min(deadline, self._catch_up_until_s) - self._loop.time()
        if wait_s > 0:
            await asyncio.wait([self._catch_up_barrier], timeout=wait_s)

    def _on_caught_up(self, barrier: asyncio.Future[None]) -> None:
        self._catch_up_barrier = None

        # No client depends on the result. Reading an error keeps asyncio from logging it.
        barrier.exception()
