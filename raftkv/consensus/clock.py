"""Cluster time: a replicated clock that counts the milliseconds during which a leader could commit writes.

Client leases, idempotency keys and history expire by cluster time. The leader stamps each entry with it, so
every state machine receives it through the log.

Rules:

1. *The clock runs only while writes can be committed*, because only then can a client renew its lease.
2. *A new leader resumes from its predecessor's time*, even if the last entry is much older. To make this
   possible, heartbeats carry the time, and each vote reports the latest time that the voter has observed.
3. *Cluster time never runs faster than real time*, so that no lease expires before its TTL. A deposed leader
   may have kept counting for an election timeout without a majority, and its time must not override its
   successor's. Timestamps are therefore compared by term first, like the last entries of two logs (section
   5.4.1).

Observed times are held only in memory. A new leader needs the votes of a majority, and at least one of those
voters has observed the previous leader's time, unless they have all restarted since. In that case the clock
resumes from the last log entry, which can extend leases but never shortens them.
``server/housekeeping.py`` bounds the extension.
"""

from dataclasses import dataclass
from typing import NamedTuple

from raftkv.consensus.types import Term


class ClusterTimestamp(NamedTuple):
    """A cluster time and the term in which it was reached. Timestamps compare by term first (rule 3)."""

    term: Term
    time_ms: int


ZERO_TIMESTAMP = ClusterTimestamp(Term(0), 0)


@dataclass(slots=True)
class LeaderClusterClock:
    """A leader's source of cluster time for one term. ``now_ms`` is always the node's monotonic time.

    The clock stops one election timeout after the last commit or, on an idle leader, after the last confirmed
    heartbeat round (rule 1). A slow disk therefore extends leases, though not indefinitely.
    """

    # The cluster time at ``last_available_at_ms``, before subtracting ``stopped_duration_ms``.
    base_time_ms: float

    # The most that the clock advances between two calls to ``record_availability`` (rule 1).
    max_unconfirmed_advance_ms: float

    # Initially infinite, so that the clock doesn't advance until the first call to ``record_availability``.
    last_available_at_ms: float = float("inf")

    # A cluster time, not a monotonic time. It stops the clock when the leader falls far behind in applying
    # entries, such as during a large deletion, because lease renewals get no response then.
    stop_at_ms: int | None = None

    # The total time for which earlier values of ``stop_at_ms`` have held the clock back.
    stopped_duration_ms: int = 0

    def cluster_time_at(self, now_ms: float) -> int:
        """Return the cluster time at ``now_ms``. It never decreases or outpaces the node's clock."""
        elapsed_ms = min(max(0.0, now_ms - self.last_available_at_ms), self.max_unconfirmed_advance_ms)
        running_time_ms = int(self.base_time_ms + elapsed_ms) - self.stopped_duration_ms
        return running_time_ms if self.stop_at_ms is None else min(running_time_ms, self.stop_at_ms)

    def set_stop_time(self, now_ms: float, stop_at_ms: int | None) -> None:
        """Stop the clock at cluster time ``stop_at_ms``, or immediately if that time has passed.

        None lets the clock resume from where it stopped, without jumping ahead.
        """
        reached_ms = self.cluster_time_at(now_ms)
        # Clear the old stop time to measure how long it has held the clock back, and discount that time.
        self.stop_at_ms = None
        running_time_ms = self.cluster_time_at(now_ms)
        self.stopped_duration_ms += running_time_ms - reached_ms
        self.stop_at_ms = None if stop_at_ms is None else max(stop_at_ms, reached_ms)

    def record_availability(self, now_ms: float) -> None:
        """Record that the leader committed a write at ``now_ms``, or was idle and confirmed by a quorum."""
        elapsed_ms = max(0.0, now_ms - self.last_available_at_ms)
        self.base_time_ms += min(elapsed_ms, self.max_unconfirmed_advance_ms)
        self.last_available_at_ms = now_ms
