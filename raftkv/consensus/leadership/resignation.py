"""When a leader that can't commit steps down, although its heartbeats arrive.

If the leader's uplink carries heartbeats but too few entries, no follower starts an election. A handover
couldn't finish either, because its target needs the whole log. So the leader *resigns* when an entry's commit
is overdue, while the other voters could have formed a quorum without it.

All links may be equally slow, so a node resigns at most once per ``RESIGNATION_BACKOFF_MS``.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.consensus.catch_up import needs_snapshot
from raftkv.consensus.core import RaftState
from raftkv.consensus.leadership.priority import PriorityTracker
from raftkv.consensus.progress import Progress
from raftkv.consensus.replication import LogReplicator
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Index, RaftTiming

# A commit is overdue after this long, which is far more than lossy links between sites need.
_MIN_COMMIT_TIMEOUT_MS = 4_000


def compute_commit_timeout_ms(timing: RaftTiming) -> float:
    """Return how long an entry may wait for its commit before the leader resigns."""
    # With long timeouts, followers need longer to report a slow disk, or to count as unreachable.
    return max(_MIN_COMMIT_TIMEOUT_MS, 2 * timing.disk_timeout_ms, 2 * timing.election_timeout_max_ms)


@dataclass(slots=True)
class _CommitTimer:
    """How long the entry at ``index`` has waited for its commit while another leader was possible."""

    index: Index = Index(0)
    waited_ms: float = 0.0
    updated_at_ms: float = 0.0


class ResignationPolicy:
    """Times the leader's commits."""

    def __init__(self, state: RaftState, priorities: PriorityTracker, replication: LogReplicator) -> None:
        self._state = state
        self._priorities = priorities
        self._replication = replication
        self._commit_timer = _CommitTimer()

    def on_term_started(self) -> None:
        self._commit_timer = _CommitTimer()

    def should_resign(self, leader: Leader) -> bool:
        """Advance the commit timer, and return whether the leader must resign. Call this on every tick."""
        state = self._state
        timer = self._commit_timer
        # A longer gap between ticks is a pause of this process, which says nothing about its links.
        elapsed_ms = min(state.now_ms - timer.updated_at_ms, 2 * state.timing.heartbeat_ms)
        timer.updated_at_ms = state.now_ms
        if state.commit_index >= timer.index:
            timer.index = state.log.last_index
            timer.waited_ms = 0.0
            return False
        if not self._have_others_quorum(leader):
            return False
        timer.waited_ms += elapsed_ms
        is_overdue = timer.waited_ms >= compute_commit_timeout_ms(state.timing)
        return is_overdue and not self._priorities.has_resigned

    def _have_others_quorum(self, leader: Leader) -> bool:
        """Return whether the other voters could elect a leader and commit entries without this node."""
        state = self._state

        def can_commit(progress: Progress) -> bool:
            is_working = progress.health.is_working(state.now_ms, state.timing)
            return is_working and not needs_snapshot(progress, state.log)

        # With booleans, ``highest_reached_by_quorum`` returns whether a quorum has the value True.
        return self._replication.highest_reached_by_quorum(leader, False, can_commit)
