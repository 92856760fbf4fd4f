"""The policy by which a leader gives up leadership: it is unhealthy, can't commit, or isn't preferred.

An unhealthy leader
-------------------
A node is *unhealthy* if, for example, its disk is nearly full or slow. A disk is *slow* if a write is or
recently was overdue, and also *stalled* if one is overdue right now (``health.py``).

The leader transfers leadership to the healthiest member. If its disk is stalled and the transfer fails, it
steps down so that the others elect a new leader. It does neither unless that would help:

- There must be a healthier member. If all disks are full, some node still has to lead.
- If the leader's own disk is slow, the others must form a quorum without it, because its vote would wait for
  that disk. Otherwise no leader could be elected, and even reads, which need no disk, would stop.
- The leader first waits for an election timeout. If all disks stall simultaneously, the other members report
  their stalls within that time.

A leader that can't commit
--------------------------
If the leader's uplink carries heartbeats but too few entries, no follower starts an election. So the leader
*resigns* when an entry has waited some seconds for its commit, while the other voters could have formed a
quorum without it. A transfer wouldn't work, because its target needs the whole log. All links may be equally
slow, so a node resigns at most once per ``RESIGNATION_BACKOFF_MS`` (``priority.py``).

A leader with a lowered priority
--------------------------------
A node that avoids leadership, or has resigned, may have had to win. It transfers leadership as soon as a
healthy voter with a better priority is up to date.
"""

from __future__ import annotations

from math import inf

from raftkv.consensus.catch_up import needs_snapshot
from raftkv.consensus.core import RaftState
from raftkv.consensus.priority import NORMAL_PRIORITY
from raftkv.consensus.progress import Progress
from raftkv.consensus.replication import LogReplicator
from raftkv.consensus.roles import Leader
from raftkv.consensus.transfer import LeaderTransferHandler
from raftkv.consensus.types import RaftTiming

# The backoff between transfer attempts, as a multiple of the maximum election timeout. Attempts are spaced
# out because each one blocks writes.
_RETRY_BACKOFF_TIMEOUTS = 10

# For a leader with a lowered priority that keeps being elected again, that backoff doubles up to this.
_MAX_HANDOVER_BACKOFF_MS = 300_000

# A commit is overdue after this long, which is far more than lossy links between sites need.
_MIN_COMMIT_TIMEOUT_MS = 4_000


def compute_commit_timeout_ms(timing: RaftTiming) -> float:
    """Return how long an entry may wait for its commit before the leader resigns."""
    # With long timeouts, followers need longer to report a slow disk, or to count as unreachable.
    return max(_MIN_COMMIT_TIMEOUT_MS, 2 * timing.disk_timeout_ms, 2 * timing.election_timeout_max_ms)


class StepDownPolicy:
    """Decides when a leader transfers leadership, steps down or resigns."""

    def __init__(
        self, state: RaftState, replication: LogReplicator, transfers: LeaderTransferHandler
    ) -> None:
        self._state = state
        self._replication = replication
        self._transfers = transfers

        # The latest handover to a better priority. These outlast the term, which even a failure may end.
        self._handed_over_at_ms = -inf
        self._handover_backoff_ms = 0.0

    def tick(self, leader: Leader) -> bool:
        """Start a leadership transfer if one is due. Return whether the leader must step down instead."""
        state = self._state
        now_ms = state.now_ms
        timing = state.timing
        if state.health.is_healthy(now_ms):
            leader.unhealthy_since_ms = inf
            leader.has_tried_transfer = False
            self._maybe_hand_over(leader)
            return False
        leader.unhealthy_since_ms = min(leader.unhealthy_since_ms, now_ms)
        grace_ends_at_ms = leader.unhealthy_since_ms + timing.election_timeout_min_ms
        is_due = now_ms >= max(grace_ends_at_ms, leader.transfer_retry_due_at_ms)
        if leader.transfer is not None or not is_due or not self._has_healthy_quorum(leader):
            return False
        is_stalled = state.health.is_disk_stalled(now_ms)

        # No transfer is in progress, so any earlier attempt has failed.
        if is_stalled and leader.has_tried_transfer:
            return True
        leader.has_tried_transfer = True
        # With a stalled disk there is no backoff, so the leader steps down as soon as this attempt fails.
        if not is_stalled:
            leader.transfer_retry_due_at_ms = (
                now_ms + _RETRY_BACKOFF_TIMEOUTS * timing.election_timeout_max_ms
            )
        has_started_transfer = self._transfers.try_transfer_to_healthier_voter(leader)
        return is_stalled and not has_started_transfer

    def _has_healthy_quorum(self, leader: Leader) -> bool:
        """Return whether the reachable members with working disks form a majority of the voters.

        During joint consensus, this must hold for both the old and the new voters.
        """
        is_leader_working = not self._state.health.is_disk_slow(self._state.now_ms)
        # With booleans, ``highest_reached_by_quorum`` returns whether a quorum has the value True.
        return self._replication.highest_reached_by_quorum(leader, is_leader_working, self._is_working)

    def _is_working(self, progress: Progress) -> bool:
        state = self._state
        return progress.health.is_reachable(state.now_ms, state.timing) and not progress.health.is_disk_slow

    def should_resign(self, leader: Leader) -> bool:
        """Advance the commit timer, and return whether the leader must resign. Call this on every tick."""
        state = self._state
        timing = state.timing
        timer = leader.commit_timer
        # A longer gap between ticks is a pause of this process, which says nothing about its links.
        elapsed_ms = min(state.now_ms - timer.updated_at_ms, 2 * timing.heartbeat_ms)
        timer.updated_at_ms = state.now_ms
        if state.commit_index >= timer.index:
            timer.index = state.log.last_index
            timer.waited_ms = 0.0
            return False
        if not self._have_others_quorum(leader):
            return False
        timer.waited_ms += elapsed_ms
        is_overdue = timer.waited_ms >= compute_commit_timeout_ms(timing)
        return is_overdue and not state.priorities.get_local_priority(state.now_ms).has_resigned

    def _have_others_quorum(self, leader: Leader) -> bool:
        """Return whether the other voters could elect a leader and commit entries without this node."""

        def can_commit(progress: Progress) -> bool:
            return self._is_working(progress) and not needs_snapshot(progress, self._state.log)

        return self._replication.highest_reached_by_quorum(leader, False, can_commit)

    def _maybe_hand_over(self, leader: Leader) -> None:
        """Start a transfer to a voter with a better priority, with exponential backoff if this recurs.

        The target may be unable to win or to stay the leader, and each attempt interrupts the writes.
        """
        state = self._state
        priority = state.priorities.get_local_priority(state.now_ms)
        if leader.was_transfer_target:
            # An operator may have named this node, after repairing its uplink.
            priority = priority._replace(has_resigned=False)
        elapsed_ms = state.now_ms - self._handed_over_at_ms
        if (
            priority == NORMAL_PRIORITY
            or leader.transfer is not None
            or elapsed_ms < self._handover_backoff_ms
        ):
            return
        if self._transfers.try_transfer_to_better_priority(leader, priority):
            self._handed_over_at_ms = state.now_ms
            if elapsed_ms < 2 * self._handover_backoff_ms:
                self._handover_backoff_ms = min(2 * self._handover_backoff_ms, _MAX_HANDOVER_BACKOFF_MS)
            else:
                self._handover_backoff_ms = _RETRY_BACKOFF_TIMEOUTS * state.timing.election_timeout_max_ms
