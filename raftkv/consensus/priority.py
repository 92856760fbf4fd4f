"""Which voters should lead. This only orders campaigns and handovers, and changes no voting rule.

Two things lower a node's priority. Neither makes it unhealthy (``health.py``):

- It *avoids leadership*, because its operator wants the leader elsewhere, such as near the clients.
- It has recently *resigned*: it stepped down because its commits were overdue (``step_down.py``). Its links
  may still be too slow, so it ranks even lower.

Such a node *yields*: it lets the others campaign first. It does campaign eventually, because it may be the
only one that can win, and then hands over (``step_down.py``). Nodes learn each other's priorities from status
reports, which the caller passes on.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import NamedTuple

from raftkv.consensus.types import NodeId, RaftTiming, Term

# How long a resignation lowers the priority, and rules out another resignation.
RESIGNATION_BACKOFF_MS = 300_000

# How long a node delays its campaign, in maximum election timeouts. A lower priority means a longer delay.
_AVOIDING_YIELD_TIMEOUTS = 1
_RESIGNED_YIELD_TIMEOUTS = 3
# In the election that replaces a leader that has resigned, that node has the best log, and the others may
# need seconds to learn of the resignation over its slow links.
_SUCCESSION_YIELD_TIMEOUTS = 10


class Priority(NamedTuple):
    """What lowers a node's priority. Of two such tuples, the lesser is the better leader."""

    has_resigned: bool = False
    avoids_leadership: bool = False


NORMAL_PRIORITY = Priority()


class PriorityReport(NamedTuple):
    """A peer's priority, its term when it reported that, and whether it was shutting down."""

    priority: Priority = NORMAL_PRIORITY
    term: Term = Term(0)
    is_stopping: bool = False


class PriorityTracker:
    """Tracks this node's priority and its peers', and how long this node yields."""

    def __init__(self, timing: RaftTiming) -> None:
        self._timing = timing
        self.avoids_leadership = False
        self.peer_reports: Mapping[NodeId, PriorityReport] = {}
        self._resigned_until_ms = -inf

        # When this node stops yielding in the current election. None until it begins to yield.
        self._yield_until_ms: float | None = None

    def get_local_priority(self, now_ms: float) -> Priority:
        return Priority(now_ms < self._resigned_until_ms, self.avoids_leadership)

    def get_report(self, peer: NodeId) -> PriorityReport:
        return self.peer_reports.get(peer, PriorityReport())

    def record_resignation(self, now_ms: float) -> None:
        self._resigned_until_ms = now_ms + RESIGNATION_BACKOFF_MS
        self._yield_until_ms = now_ms + _SUCCESSION_YIELD_TIMEOUTS * self._timing.election_timeout_max_ms

    def yield_until_ms(self, now_ms: float) -> float:
        """Return when this node may campaign. The first call in an election starts the wait."""
        priority = self.get_local_priority(now_ms)
        if priority == NORMAL_PRIORITY:
            return -inf
        if self._yield_until_ms is None:
            timeouts = _RESIGNED_YIELD_TIMEOUTS if priority.has_resigned else _AVOIDING_YIELD_TIMEOUTS
            self._yield_until_ms = now_ms + timeouts * self._timing.election_timeout_max_ms
        return self._yield_until_ms

    def on_leader_known(self) -> None:
        """Record that the election is over, so that this node yields again in the next."""
        self._yield_until_ms = None
