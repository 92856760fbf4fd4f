"""Leadership transfer (thesis 3.10), as the leader does it.

During a transfer the leader appends nothing, so that the target can catch up. Clients' requests wait, and go
to the next leader. When the target has the whole log on disk, the leader tells it to start an election at
once (``TimeoutNow``). Its vote requests say that they belong to a transfer, so that voters answer although
they still hear from the leader. Apart from that the election is like any other, so safety doesn't depend on
transfers. If this node still leads after an election timeout, or the connection to the target breaks, it
continues as before. If the target wins later after all, this node steps down as after any election.

Because writes wait during a transfer, one that can't succeed is rejected at once, and so is another attempt
with a member that has just failed to take over.
"""

from __future__ import annotations

from raftkv.consensus.core import RaftState
from raftkv.consensus.messages import TimeoutNow
from raftkv.consensus.progress import Progress, ReplicationMode
from raftkv.consensus.roles import Leader, LeaderTransfer
from raftkv.consensus.types import Index, NodeId

# After a failed transfer, this many election timeouts pass before the next transfer to the same member.
_RETRY_BACKOFF_TIMEOUTS = 10


class LeaderTransferHandler:
    """Begins, drives and ends leadership transfers on the leader."""

    def __init__(self, core: RaftState) -> None:
        self._core = core

    def start_transfer(self, leader: Leader, target: NodeId | None) -> str:
        """Transfer leadership to ``target``. None means the fittest member, or the current transfer if there
        is one.

        Another target replaces that of the current transfer; the same target doesn't extend its deadline;
        this node as target cancels it. Returns "", or why the transfer wasn't started.
        """
        core = self._core
        if target == core.node_id:
            leader.transfer = None
            return ""
        under_way = leader.transfer
        if under_way is not None and target in (None, under_way.target):
            return ""
        if target is None:
            target = self._choose_target(leader)
            if target is None:
                return "no other member is reachable and up to date"
        elif reason := self._rejection_reason(leader, target):
            return reason
        self._set_target(leader, target)
        return ""

    def transfer_to_healthier(self, leader: Leader) -> bool:
        """Transfer leadership to a member that is fitter than this one. Returns False if there is none."""
        target = self._choose_target(leader, must_be_healthier=True)
        if target is not None:
            self._set_target(leader, target)
        return target is not None

    def _set_target(self, leader: Leader, target: NodeId) -> None:
        core = self._core
        leader.transfer = LeaderTransfer(target, core.now_ms + core.timing.election_timeout_min_ms)

    def _rejection_reason(self, leader: Leader, target: NodeId) -> str:
        """Return why a transfer to ``target`` would fail, or "" if it may succeed."""
        core = self._core
        if target not in core.membership.voters:
            if core.membership.get_learner(target) is not None:
                return f"{target} is a learner"
            return f"{target} is {'being removed' if target in core.membership.members else 'not a member'}"
        progress = leader.progress[target]
        if not progress.is_reachable(core.now_ms, core.timing):
            return f"{target} is not reachable"
        if progress.unhealthy_reason:
            return f"{target} should not lead, as {progress.unhealthy_reason}"
        if not self._can_catch_up(progress):
            return f"{target} is too far behind"
        if core.now_ms < progress.no_transfer_before_ms:
            return f"{target} has just failed to take over"
        return ""

    def _can_catch_up(self, progress: Progress) -> bool:
        """Whether the entries that the follower lacks fit in one window of in-flight messages."""
        log = self._core.log
        match = progress.match_index
        if progress.mode is ReplicationMode.SNAPSHOT or (
            progress.mode is ReplicationMode.REPLICATE and match < log.boundary.index
        ):
            return False

        # It isn't known yet what the follower lacks: it has just connected, or we have just been elected.
        if progress.mode is ReplicationMode.PROBE:
            return True
        missing = log.slice(Index(match + 1), self._core.limits.max_inflight_bytes)
        return not missing or missing[-1].index == log.last_index

    def _choose_target(self, leader: Leader, *, must_be_healthier: bool = False) -> NodeId | None:
        """Return the best target for a transfer: a reachable, fit voter with the most complete log. If no
        voter is fit, any reachable voter will do, unless the target must be ``fitter`` than this node.
        """
        core = self._core

        # A leader with a full disk is better than a leader with a slow disk.
        may_be_full = not must_be_healthier or core.health.is_disk_slow(core.now_ms)

        def fitness(peer: NodeId) -> tuple[bool, bool, bool, int, float]:
            progress = leader.progress[peer]
            return (
                not self._rejection_reason(leader, peer),
                not progress.is_slow,
                progress.mode is ReplicationMode.REPLICATE,
                progress.match_index,
                progress.last_contact_ms,
            )

        def is_eligible(peer: NodeId) -> bool:
            progress = leader.progress[peer]
            return (
                peer in core.membership.voters
                and progress.is_reachable(core.now_ms, core.timing)
                and core.now_ms >= progress.no_transfer_before_ms
                and (may_be_full or not progress.unhealthy_reason)
                and (not must_be_healthier or not progress.is_slow)
            )

        return max(filter(is_eligible, leader.progress), key=fitness, default=None)

    def tick(self, leader: Leader) -> None:
        """End a transfer that has timed out."""
        core = self._core
        transfer = leader.transfer
        if transfer is not None and core.now_ms >= transfer.deadline_ms:
            leader.transfer = None
            if transfer.target in leader.progress:
                pause_ms = _RETRY_BACKOFF_TIMEOUTS * core.timing.election_timeout_min_ms
                leader.progress[transfer.target].no_transfer_before_ms = core.now_ms + pause_ms

    def on_peer_lost(self, leader: Leader, peer: NodeId) -> None:
        if leader.transfer is not None and leader.transfer.target == peer:
            leader.transfer = None

    def end_turn(self, leader: Leader) -> None:
        """At the end of each turn: tell a target that has the whole log to start an election. Repeated with
        each heartbeat, because the message may be lost.
        """
        core = self._core
        transfer = leader.transfer
        if transfer is None or core.now_ms < transfer.timeout_now_due_ms:
            return
        if leader.removal_deadline_ms is not None and core.commit_index < core.log.last_index:
            # This leader was removed, so the next leader won't tell it whether its last entries were
            # committed. Wait for their commit first.
            return
        if leader.progress[transfer.target].match_index == core.log.last_index:
            transfer.timeout_now_due_ms = core.now_ms + core.timing.heartbeat_ms
            leader.sent_timeout_now = True
            core.send(transfer.target, TimeoutNow())
