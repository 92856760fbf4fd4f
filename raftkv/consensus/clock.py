"""Cluster time: the milliseconds during which a leader could commit writes. Leases, idempotency keys and
history expire by it.

The leader stamps each entry with it, so every state machine gets it through the log. Rules:

1. *Only time in which writes could be committed counts*, because only then could the owner of a lease renew
   it. While entries wait and nothing is committed, or while no majority confirms an idle leader, at most one
   election timeout counts. The rest, until the next commit or confirmed heartbeat, doesn't. So a slow disk
   extends leases, but not for ever. Likewise, time stops while the leader is far behind in applying
   entries, as during a large deletion, because no renewal is answered then.
2. *A new leader continues from the time of the previous leader*, even if that leader had appended nothing for
   long: heartbeats carry the time, and each vote brings the latest time that the voter has heard.
3. *Cluster time never runs faster than a real clock*, so that no lease ends before its TTL. Therefore times
   are compared with the term in which they were heard, like the last entries of two logs (section 5.4.1). A
   deposed leader may have counted an election timeout without a majority; its time loses to that of its
   successor.

Heard times are kept in memory only. The next leader needs a majority of votes, and one of those voters has
heard the time of the last leader, unless they have all restarted since. Then time continues from the last
entry, which makes leases live longer, never shorter. ``server/monitors/housekeeping.py`` limits by how much.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from raftkv.consensus.types import Term


class ClusterTimestamp(NamedTuple):
    """A cluster time, with the term in which it was reached. The larger tuple is the later time."""

    term: Term
    time_ms: int


ZERO_TIMESTAMP = ClusterTimestamp(Term(0), 0)


@dataclass(slots=True)
class LeaderClock:
    """The cluster time of one leader in one term. ``now_ms`` is the node's monotonic clock."""

    # The cluster time at ``last_progress_ms``. It doesn't advance before the first call of ``record_progress``.
    time_ms: float

    # At most this much of the time between two calls of ``record_progress`` counts.
    max_gap_ms: float

    # The last time at which this leader could commit.
    last_progress_ms: float = float("inf")

    # Cluster time stops when it reaches this value.
    limit_ms: int | None = None

    # The total time for which earlier limits have stopped the clock.
    stopped_ms: int = 0

    def time_at(self, now_ms: float) -> int:
        """Return the cluster time at ``now_ms``. It never decreases, and never runs faster than the node's
        clock.
        """
        running_ms = (
            int(self.time_ms + min(max(0.0, now_ms - self.last_progress_ms), self.max_gap_ms))
            - self.stopped_ms
        )
        return running_ms if self.limit_ms is None else min(running_ms, self.limit_ms)

    def set_limit(self, now_ms: float, limit_ms: int | None) -> None:
        """Make the clock stop at the cluster time ``limit_ms``, or at once if that time has passed. None lets
        the clock run again.
        """
        reached_ms = self.time_at(now_ms)
        self.limit_ms = None
        self.stopped_ms += self.time_at(now_ms) - reached_ms
        self.limit_ms = None if limit_ms is None else max(limit_ms, reached_ms)

    def record_progress(self, now_ms: float) -> None:
        """Record that the leader committed a write at ``now_ms``, or could have committed a write."""
        self.time_ms += min(max(0.0, now_ms - self.last_progress_ms), self.max_gap_ms)
        self.last_progress_ms = now_ms
