"""When a leader that can't commit steps down, although its heartbeats arrive.

If the leader's uplink carries heartbeats but too few entries, no follower starts an election. A handover
couldn't finish either, because its target needs the whole log. So the leader *resigns* when an entry's commit
is overdue, while the other voters could have formed a quorum without it.

The next leader would have to send everything again, and its links may be no faster. So a leader that moves
data to a quorum at ``RaftLimits.slowest_link_bytes_per_ms`` gets the time that this needs, up to a minute.
All links may be slower still, so a node resigns at most once per ``RESIGNATION_BACKOFF_MS``.

A leader that resigns moves to the next term, because its entries in transit would keep the followers from
campaigning.

If another voter fails right after a resignation, the node that resigned waits ten election timeouts before it
campaigns. If it then wins, and its commits fall behind again, the outage lasts for the rest of the backoff. A
restart forgets the resignation.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf

from raftkv.consensus.catch_up import needs_snapshot
from raftkv.consensus.core import RaftState
from raftkv.consensus.leadership.priority import PriorityTracker
from raftkv.consensus.progress import Progress, ReplicationMode
from raftkv.consensus.quorum import joint_majority_value
from raftkv.consensus.replication import LogReplicator
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Entry, Index, NodeId, RaftTiming

# A commit is overdue after this long, which is far more than lossy links between sites need.
_MIN_COMMIT_TIMEOUT_MS = 4_000

# Data that is still arriving extends the timeout to at most this.
MAX_COMMIT_WAIT_MS = 60_000


def compute_commit_timeout_ms(timing: RaftTiming) -> float:
    """Return how long an entry may wait for its commit, not counting the time to transmit data."""
    # With long timeouts, followers need longer to report a slow disk, or to count as unreachable.
    return max(_MIN_COMMIT_TIMEOUT_MS, 2 * timing.disk_timeout_ms, 2 * timing.election_timeout_max_ms)


@dataclass(slots=True)
class _Delivery:
    """How much entry data one follower has received since the commit timer started."""

    # The last entry that the follower has, as far as the leader knows.
    last_index: Index
    size_bytes: int = 0


@dataclass(slots=True)
class _CommitTimer:
    """How long the entry at ``index`` has waited for its commit while another leader was possible."""

    index: Index = Index(0)
    waited_ms: float = 0.0
    updated_at_ms: float = 0.0
    deliveries: dict[NodeId, _Delivery] = field(default_factory=dict)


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
            timer.deliveries.clear()
            return False
        self.count_delivered_bytes(leader)
        if not self._have_others_quorum(leader):
            return False
        timer.waited_ms += elapsed_ms
        return self._is_commit_overdue(leader) and not self._priorities.has_resigned

    def count_delivered_bytes(self, leader: Leader) -> None:
        """Add up what each follower has newly acknowledged. Also call this before compacting the log."""
        log = self._state.log
        for peer, progress in leader.progress.items():
            # Until a probe succeeds, ``match_index`` may be far too low.
            is_probing = progress.mode is ReplicationMode.PROBE
            last_index = Index(progress.next_index - 1) if is_probing else progress.match_index
            delivery = self._commit_timer.deliveries.setdefault(peer, _Delivery(last_index))
            if last_index > max(delivery.last_index, log.boundary.index):
                first_index = Index(max(delivery.last_index, log.boundary.index) + 1)
                delivery.size_bytes += _sum_bytes(log.slice(first_index, stop=last_index))
            delivery.last_index = last_index

    def _is_commit_overdue(self, leader: Leader) -> bool:
        state = self._state
        timer = self._commit_timer
        delay_ms = timer.waited_ms - compute_commit_timeout_ms(state.timing)
        if delay_ms < 0:
            return False
        # Each follower counts by itself, because one that is far behind moves much data before it helps.
        times_ms = {peer: self._compute_transmission_ms(peer) for peer in leader.progress}
        quorum_ms = joint_majority_value(state.membership.voter_sets, {**times_ms, state.node_id: inf})
        return delay_ms >= quorum_ms or timer.waited_ms >= MAX_COMMIT_WAIT_MS

    def _compute_transmission_ms(self, peer: NodeId) -> float:
        """Return the slowest link's time for what ``peer`` has received, and for the message on its way."""
        state = self._state
        timer = self._commit_timer
        delivery = timer.deliveries[peer]
        if delivery.last_index >= timer.index:
            # The commit doesn't wait for this follower.
            return inf
        next_index = Index(max(delivery.last_index, state.log.boundary.index) + 1)
        next_message = state.log.slice(next_index, state.limits.max_append_bytes, timer.index)
        return (delivery.size_bytes + _sum_bytes(next_message)) / state.limits.slowest_link_bytes_per_ms

    def _have_others_quorum(self, leader: Leader) -> bool:
        """Return whether the other voters could elect a leader and commit entries without this node."""
        state = self._state

        def can_commit(progress: Progress) -> bool:
            is_working = progress.health.is_working(state.now_ms, state.timing)
            return is_working and not needs_snapshot(progress, state.log)

        # With booleans, ``highest_reached_by_quorum`` returns whether a quorum has the value True.
        return self._replication.highest_reached_by_quorum(leader, False, can_commit)


def _sum_bytes(entries: Iterable[Entry]) -> int:
    return sum(len(entry.data) for entry in entries)
