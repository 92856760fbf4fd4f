"""The policy by which an unhealthy leader hands over leadership.

A node is *unhealthy* if, for example, its disk is nearly full or slow. A disk is *slow* if a write is or
recently was overdue, and also *stalled* if one is overdue right now (``health.py``).

The leader transfers leadership to the healthiest member. If its disk is stalled and the transfer fails, it
steps down so that the others elect a new leader. It does neither unless that would help:

- There must be a healthier member. If all disks are full, some node still has to lead.
- If the leader's own disk is slow, the others must form a quorum without it, because its vote would wait for
  that disk. Otherwise no leader could be elected, and even reads, which need no disk, would stop.
- The leader first waits for an election timeout. If all disks stall simultaneously, the other members report
  their stalls within that time.
"""

from __future__ import annotations

from raftkv.consensus.core import RaftState
from raftkv.consensus.progress import Progress
from raftkv.consensus.replication import LogReplicator
from raftkv.consensus.roles import Leader
from raftkv.consensus.transfer import LeaderTransferHandler

# The backoff between transfer attempts, as a multiple of the maximum election timeout. Attempts are spaced
# out because each one blocks writes.
_RETRY_BACKOFF_TIMEOUTS = 10


class StepDownPolicy:
    """Decides when an unhealthy leader transfers leadership or steps down."""

    def __init__(
        self, state: RaftState, replication: LogReplicator, transfers: LeaderTransferHandler
    ) -> None:
        self._state = state
        self._replication = replication
        self._transfers = transfers

    def tick(self, leader: Leader) -> bool:
        """Start a leadership transfer if one is due. Return whether the leader must step down instead."""
        state = self._state
        now_ms = state.now_ms
        timing = state.timing
        if state.health.is_healthy(now_ms):
            leader.unhealthy_since_ms = float("inf")
            leader.has_tried_transfer = False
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
        state = self._state

        def is_working(progress: Progress) -> bool:
            return (
                progress.health.is_reachable(state.now_ms, state.timing) and not progress.health.is_disk_slow
            )

        is_leader_working = not state.health.is_disk_slow(state.now_ms)
        # With booleans, ``highest_reached_by_quorum`` returns whether a quorum has the value True.
        return self._replication.highest_reached_by_quorum(leader, is_leader_working, is_working)
