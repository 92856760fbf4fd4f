"""Bounds how much real time the key TTLs have missed, by one node's monotonic clock (``counter.py``).

All real time counts as missed, until one of two things accounts for it:

- *Cluster time has advanced*, which it does only for as long as a majority keeps confirming a leader.
- *A majority has confirmed a leader that serves requests.* That leader has counted all earlier outages. The
  evidence dates from when this node asked for it, so a late reply accounts for nothing that happened since.

A heartbeat alone accounts for nothing. It may be outdated, or come from a leader without a majority.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from math import inf

from raftkv.errors import RaftkvError
from raftkv.server.environment import NodeContext
from raftkv.state_machine.engine.outages import OUTAGE_MARGIN_MS

_CHECK_INTERVAL_S = 0.25
# Failovers and clock drift add up. A follower asks for evidence long before they could pass for an outage.
_ASK_AFTER_MS = 500
_BARRIER_TIMEOUT_S = 1.0


class MissedTime:
    """All queries are as of the last ``update``."""

    def __init__(self, context: NodeContext, get_suspended_s: Callable[[], float]) -> None:
        self._context = context
        self._node = context.replica.node
        self._get_suspended_s = get_suspended_s
        self._min_outage_ms = OUTAGE_MARGIN_MS + self._node.timing.heartbeat_ms
        self.real_time_ms = 0.0
        self._cluster_time_ms = 0
        # A node that has just started knows no bound.
        self.missed_ms = inf
        self._evidence_at_ms = -inf

    @property
    def is_in_touch(self) -> bool:
        """Whether the keys are too little late for an outage."""
        if self.real_time_ms - self._evidence_at_ms <= self._min_outage_ms:
            return True
        # Cluster time runs on for an election timeout without a majority, but a key ends only with an entry.
        state = self._context.machine
        overdue_ms = self._cluster_time_ms - max(state.time_ms, state.leases.next_key_ttl_expiry_at_ms)
        return self.missed_ms + max(0.0, overdue_ms) <= self._min_outage_ms

    def to_real_time_ms(self, loop_time_ms: float) -> float:
        """Add the time for which the host was suspended to the event loop's current time."""
        return loop_time_ms + self._get_suspended_s() * 1000

    def update(self, loop_time_ms: float) -> None:
        """Add the real time since the last call, and subtract the cluster time."""
        real_time_ms = self.to_real_time_ms(loop_time_ms)
        cluster_time_ms = self._node.cluster_time_ms or self._node.latest_cluster_time_ms
        change_ms = (real_time_ms - self.real_time_ms) - (cluster_time_ms - self._cluster_time_ms)
        self.missed_ms = max(0.0, self.missed_ms + change_ms)
        self.real_time_ms = real_time_ms
        self._cluster_time_ms = cluster_time_ms

    def record_evidence(self, at_ms: float) -> None:
        """Record that at the real time ``at_ms``, a majority worked, and all outages were counted."""
        self._evidence_at_ms = max(self._evidence_at_ms, at_ms)
        self.missed_ms = min(self.missed_ms, self.real_time_ms - at_ms)

    def retract_evidence(self, missed_ms: float) -> None:
        """Lose touch, because an outage of ``missed_ms`` may not have been counted after all."""
        self._evidence_at_ms = -inf
        self.missed_ms += missed_ms

    async def run(self) -> None:
        """Keep a follower or learner in touch, with read barriers. Runs until cancelled.

        A leader grants a barrier only if a majority confirms it, and only once its hold is over. That writes
        nothing, and a follower that misses no time needs no barrier.
        """
        context = self._context
        ask_after_ms = _ASK_AFTER_MS + self._node.timing.heartbeat_ms
        while True:
            await asyncio.sleep(_CHECK_INTERVAL_S)
            self.update(context.clock() * 1000)
            if self.missed_ms > ask_after_ms and self._is_following():
                asked_at_ms = self.real_time_ms
                with suppress(RaftkvError):
                    await context.driver.read_barrier(context.clock() + _BARRIER_TIMEOUT_S)
                    self.update(context.clock() * 1000)
                    self.record_evidence(asked_at_ms)

    def _is_following(self) -> bool:
        """Return whether this node keeps up with another one that leads, so that a barrier may succeed."""
        staleness_ms = self._context.driver.staleness_ms()
        has_other_leader = self._node.leader not in (None, self._node.node_id)
        return has_other_leader and staleness_ms is not None and staleness_ms <= self._min_outage_ms
