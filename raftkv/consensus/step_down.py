"""How a leader that isn't fit to lead (``health.py``) gives up leadership.

It transfers leadership to the fittest member. If its disk hangs and the transfer fails, it steps down, and
the others elect a new leader. It does neither if that wouldn't help:

- Without a fit member it continues to lead: if all disks are full, one of the nodes must still lead.
- If its own disk is slow, the others must form a majority without it. Its vote would wait for its disk, so
  otherwise no leader could be elected, and reads, which need no disk, would stop, too.
- It waits for an election timeout first. If all disks hang at once, the others report it within that time.
"""

from __future__ import annotations

from raftkv.consensus.core import RaftState
from raftkv.consensus.progress import Progress
from raftkv.consensus.replication import LogReplicator
from raftkv.consensus.roles import Leader
from raftkv.consensus.transfer import LeaderTransferHandler

# This many maximum election timeouts pass between attempts, because writes wait during each attempt.
_RETRY_BACKOFF_TIMEOUTS = 10


class StepDownPolicy:
    """Decides when an unfit leader transfers leadership or steps down."""

    def __init__(self, core: RaftState, replication: LogReplicator, transfers: LeaderTransferHandler) -> None:
        self._core = core
        self._replication = replication
        self._transfers = transfers

    def tick(self, leader: Leader) -> bool:
        """Begin a transfer if it is due. Returns whether the leader must step down instead."""
        core = self._core
        now_ms = core.now_ms
        timing = core.timing
        if core.health.is_healthy(now_ms):
            leader.unhealthy_since_ms = float("inf")
            leader.has_tried_transfer = False
            return False
        leader.unhealthy_since_ms = min(leader.unhealthy_since_ms, now_ms)
        is_due = now_ms >= max(
            leader.unhealthy_since_ms + timing.election_timeout_min_ms, leader.transfer_retry_due_ms
        )
        if leader.transfer is not None or not is_due or not self._has_healthy_quorum(leader):
            return False
        is_stalled = core.health.is_disk_stalled(now_ms)

        # A transfer was tried before, and has failed.
        if is_stalled and leader.has_tried_transfer:
            return True
        leader.has_tried_transfer = True
        if not is_stalled:
            leader.transfer_retry_due_ms = now_ms + _RETRY_BACKOFF_TIMEOUTS * timing.election_timeout_max_ms
        return not self._transfers.transfer_to_healthier(leader) and is_stalled

    def _has_healthy_quorum(self, leader: Leader) -> bool:
        """Whether the members with working disks form a majority of the voters.

        During a joint consensus, that must hold for both the old and the new voters.
        """
        core = self._core

        def works(progress: Progress) -> int:
            return int(progress.is_reachable(core.now_ms, core.timing) and not progress.is_slow)

        own = int(not core.health.is_disk_slow(core.now_ms))
        return self._replication.quorum_value(leader, own, works) == 1
