"""When a leader hands over, and to whom. A *handover* is a leadership transfer (``consensus/transfer.py``).

**A leader hands over to a voter with a higher priority** (``priority.py``) that is up to date.

- It first waits for an election timeout. If all disks stall at once, the others report that within this time.
- The voters with working disks must form a quorum. Otherwise nobody could win, and even reads would stop.
- Each handover interrupts the writes, and its target may be unable to win or to stay the leader. So repeated
  handovers have an exponential backoff.

A leader whose disk is stalled commits nothing. It ignores the backoff, and steps down if the handover fails.
Nor does the backoff apply to a transfer on request, such as an operator's or the one before a shutdown.

All targets share one backoff, because each fails in turn if the leader alone reaches all others. It starts
over once this node's priority exceeds that of its last target. Otherwise, a disk that is only slow while its
node leads would get the leadership back, and keep it.

Each node has its own backoff, and a restart forgets it. If every leader's disk stalls, the leadership keeps
moving.
"""

from math import inf

from raftkv.consensus.core import RaftState
from raftkv.consensus.leadership.priority import Priority, PriorityTracker
from raftkv.consensus.progress import ReplicationMode
from raftkv.consensus.replication import LogReplicator
from raftkv.consensus.roles import Leader
from raftkv.consensus.transfer import LeaderTransferHandler
from raftkv.consensus.types import NodeId

# The initial backoff, in maximum election timeouts, and the limit up to which it doubles.
_INITIAL_BACKOFF_TIMEOUTS = 10
_MAX_BACKOFF_MS = 300_000

# After this long without a handover, the backoff starts over.
_BACKOFF_RESET_MS = 600_000


class HandoverPolicy:
    """Starts leadership transfers, by itself and on request."""

    def __init__(
        self,
        state: RaftState,
        priorities: PriorityTracker,
        replication: LogReplicator,
        transfers: LeaderTransferHandler,
    ) -> None:
        self._state = state
        self._priorities = priorities
        self._replication = replication
        self._transfers = transfers

        # This node's priority when it last led, and when that changed.
        self._priority = Priority.NORMAL
        self._priority_changed_at_ms = -inf

        # The latest automatic handover. These outlast the term, which even a failed handover may end.
        self._handed_over_at_ms = -inf
        self._priority_at_handover = Priority.NORMAL
        self._target_priority = Priority.NORMAL
        self._backoff_ms = 0.0

    @property
    def backoff_until_ms(self) -> float:
        """The earliest time for the next automatic handover, unless this node has a new problem."""
        return self._handed_over_at_ms + self._backoff_ms

    # -- automatic handovers --------------------------------------------------------------------------------

    def tick(self, leader: Leader) -> bool:
        """Start a handover if one is due. Return whether the leader must step down instead."""
        state = self._state
        self._refresh_priority()
        since_ms = max(self._priority_changed_at_ms, leader.since_ms)
        if (
            self._priority is Priority.NORMAL
            or leader.transfer is not None
            or state.now_ms < since_ms + state.timing.election_timeout_min_ms
            or not self._has_working_quorum(leader)
        ):
            return False
        if state.health.is_disk_stalled(state.now_ms):
            has_failed = self._handed_over_at_ms >= since_ms
            return has_failed or not self._try_hand_over(leader)
        # A new problem, such as a full log that blocks all writes, doesn't wait for an old one's backoff.
        if self._priority < self._priority_at_handover or state.now_ms >= self.backoff_until_ms:
            self._try_hand_over(leader)
        return False

    def _refresh_priority(self) -> None:
        priority = self._priorities.local_priority
        if priority is not self._priority:
            self._priority = priority
            self._priority_changed_at_ms = self._state.now_ms
        if priority > self._target_priority:
            # This node has recovered, and outranks its last target. So that handover hasn't failed. If our
            # problem returns, we must leave at once, and the other node's backoff delays the next attempt.
            self._backoff_ms = 0.0

    def _has_working_quorum(self, leader: Leader) -> bool:
        """Return whether the reachable voters with working disks, perhaps with this node, form a quorum."""
        state = self._state
        is_leader_working = not state.health.is_disk_slow(state.now_ms)
        # With booleans, ``highest_reached_by_quorum`` returns whether a quorum has the value True.
        return self._replication.highest_reached_by_quorum(
            leader, is_leader_working, lambda progress: progress.health.is_working(state.now_ms, state.timing)
        )

    def _try_hand_over(self, leader: Leader) -> bool:
        """Start a transfer to the best voter with a higher priority. Return False if there is none."""
        for peer in self._rank_targets(leader):
            priority = self._priorities.get_follower_priority(leader, peer)
            if priority > self._priority and self._is_ready_to_lead(leader, peer):
                self._transfers.start(leader, peer)
                self._back_off(priority)
                return True
        return False

    def _is_ready_to_lead(self, leader: Leader, peer: NodeId) -> bool:
        state = self._state
        # A report from an earlier term may predate the peer's resignation or shutdown.
        is_report_current = self._priorities.get_report(peer).term == state.current_term
        if not is_report_current and state.health.is_healthy(state.now_ms):
            return False
        progress = leader.progress[peer]
        return progress.mode is ReplicationMode.REPLICATE and self._transfers.can_catch_up_quickly(progress)

    def _back_off(self, target_priority: Priority) -> None:
        state = self._state
        if state.now_ms - self._handed_over_at_ms >= _BACKOFF_RESET_MS:
            self._backoff_ms = 0.0
        initial_backoff_ms = _INITIAL_BACKOFF_TIMEOUTS * state.timing.election_timeout_max_ms
        self._backoff_ms = min(max(initial_backoff_ms, 2 * self._backoff_ms), _MAX_BACKOFF_MS)
        self._handed_over_at_ms = state.now_ms
        self._priority_at_handover = self._priority
        self._target_priority = target_priority

    def _rank_targets(self, leader: Leader) -> list[NodeId]:
        """Return the reachable voters that haven't just failed to take over, the best first."""
        state = self._state

        def preference(peer: NodeId) -> tuple[bool, Priority, bool, bool, int, float]:
            progress = leader.progress[peer]
            return (
                self._transfers.can_catch_up_quickly(progress),
                self._priorities.get_follower_priority(leader, peer),
                # A disk that is slow can still persist a vote, unlike one that is stalled.
                not progress.health.unhealthy_reason,
                progress.mode is ReplicationMode.REPLICATE,
                progress.match_index,
                -progress.round_trips.min_ms,
            )

        peers = [
            peer
            for peer, progress in leader.progress.items()
            if peer in state.membership.voters
            and progress.health.is_reachable(state.now_ms, state.timing)
            and state.now_ms >= progress.health.transfer_backoff_until_ms
        ]
        return sorted(peers, key=preference, reverse=True)

    # -- transfers on request -------------------------------------------------------------------------------

    def request_transfer(self, leader: Leader, target: NodeId | None) -> str:
        """Start a transfer to ``target``, or to the best voter. Return "", or why it can't start.

        If a transfer is already in progress:

        - None or the same target lets it continue, without extending its deadline.
        - A different target replaces it, unless that target is rejected.
        - This node's own id cancels it.
        """
        current_target = leader.transfer.target if leader.transfer else None
        if target is None:
            target = current_target or next(iter(self._rank_targets(leader)), None)
            if target is None:
                return "no other member is reachable and up to date"
        elif target not in (self._state.node_id, current_target) and (
            reason := self._find_rejection_reason(leader, target)
        ):
            return reason
        self._transfers.start(leader, target)
        return ""

    def _find_rejection_reason(self, leader: Leader, target: NodeId) -> str:
        if reason := self._transfers.find_rejection_reason(leader, target):
            return reason
        is_avoiding = self._priorities.get_report(target).condition.avoids_leadership
        if is_avoiding and (other := self._find_normal_voter(leader)):
            # The target would only hand over again.
            return (
                f"{target} runs with --avoid-leadership, so it can't be named while {other} can lead. "
                f"To make {target} the leader, restart it without that option"
            )
        return ""

    def _find_normal_voter(self, leader: Leader) -> NodeId | None:
        """Return a voter with the normal priority that could lead, which may be this node."""
        state = self._state
        for peer in leader.progress:
            is_normal = self._priorities.get_follower_priority(leader, peer) is Priority.NORMAL
            if is_normal and not self._transfers.find_rejection_reason(leader, peer):
                return peer
        is_voter = state.node_id in state.membership.voters
        return state.node_id if is_voter and self._priorities.local_priority is Priority.NORMAL else None
