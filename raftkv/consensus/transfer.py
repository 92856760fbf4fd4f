"""The leader's side of leadership transfer (Ongaro's thesis, 3.10).

1. The leader stops appending entries, so that the target can catch up. Client requests wait, and go to the
   next leader.
2. Once the target has the whole log on disk, the leader sends it ``TimeoutNow``.
3. The target campaigns immediately. It flags its vote requests as part of a transfer, so that voters respond
   even though they have an active leader.

In all other respects this is a normal election, so transfers can't affect safety. If this node is still the
leader after an election timeout, or if its connection to the target breaks, it aborts the transfer and
resumes normal operation. Should the target win later anyway, this node steps down as after any election.

Because a transfer blocks writes, a requested target is rejected immediately if it is unlikely to take over,
or has just failed to. So is one that avoids leadership, while another voter can lead (``priority.py``).
"""

from __future__ import annotations

from raftkv.consensus.core import RaftState
from raftkv.consensus.messages import TimeoutNow
from raftkv.consensus.priority import NORMAL_PRIORITY, Priority
from raftkv.consensus.progress import Progress, ReplicationMode
from raftkv.consensus.roles import Leader, LeaderTransfer
from raftkv.consensus.types import Index, NodeId

# The backoff before retrying a failed transfer to the same member, in minimum election timeouts.
_RETRY_BACKOFF_ELECTION_TIMEOUTS = 10


class LeaderTransferHandler:
    """Starts, drives and aborts leadership transfers on the leader."""

    def __init__(self, state: RaftState) -> None:
        self._state = state

    def start_transfer(self, leader: Leader, target: NodeId | None) -> str:
        """Start a transfer to ``target``. Return "" on success, or the reason why it can't start.

        If ``target`` is None, the best-suited member is chosen. If a transfer is already in progress:

        - None or the same target lets it continue, without extending its deadline.
        - A different target replaces it, unless that target is rejected.
        - This node's own id cancels it.
        """
        state = self._state
        if target == state.node_id:
            leader.transfer = None
            return ""
        current_transfer = leader.transfer
        if current_transfer is not None and target in (None, current_transfer.target):
            return ""
        if target is None:
            target = self._choose_target(leader)
            if target is None:
                return "no other member is reachable and up to date"
        elif reason := self._find_rejection_reason(leader, target) or self._find_avoidance_reason(
            leader, target
        ):
            return reason
        self._set_transfer_target(leader, target)
        return ""

    def try_transfer_to_healthier_voter(self, leader: Leader) -> bool:
        """Start a transfer to a member that is healthier than this node. Return False if there is none."""
        target = self._choose_target(leader, must_be_healthier=True)
        if target is not None:
            self._set_transfer_target(leader, target)
        return target is not None

    def try_transfer_to_better_priority(self, leader: Leader, local_priority: Priority) -> bool:
        """Start a transfer to a healthy, up-to-date voter with a better priority. Return whether it did."""
        state = self._state
        target = self._choose_target(leader)
        if target is None or not self._can_lead(leader, target):
            return False
        report = state.priorities.get_report(target)
        if report.priority >= local_priority or report.priority.has_resigned or report.is_stopping:
            return False
        # A report from an earlier term may predate the target's resignation or shutdown.
        if report.term != state.current_term:
            return False
        # This leader works, so it blocks no writes for a target that may still have to catch up.
        if leader.progress[target].mode is not ReplicationMode.REPLICATE:
            return False
        self._set_transfer_target(leader, target)
        return True

    def _set_transfer_target(self, leader: Leader, target: NodeId) -> None:
        state = self._state
        leader.transfer = LeaderTransfer(target, state.now_ms + state.timing.election_timeout_min_ms)

    def _find_rejection_reason(self, leader: Leader, target: NodeId) -> str:
        """Return why a transfer to ``target`` would fail, or "" if it may succeed."""
        state = self._state
        if target not in state.membership.voters:
            if state.membership.get_learner(target) is not None:
                return f"{target} is a learner"
            return f"{target} is {'being removed' if target in state.membership.members else 'not a member'}"
        progress = leader.progress[target]
        if not progress.health.is_reachable(state.now_ms, state.timing):
            return f"{target} is not reachable"
        if progress.health.unhealthy_reason:
            return f"{target} should not lead, as {progress.health.unhealthy_reason}"
        if not self._can_catch_up_quickly(progress):
            return f"{target} is too far behind"
        if state.now_ms < progress.health.transfer_backoff_until_ms:
            return f"{target} has just failed to take over"
        return ""

    def _can_lead(self, leader: Leader, peer: NodeId) -> bool:
        return not self._find_rejection_reason(leader, peer) and not leader.progress[peer].health.is_disk_slow

    def _find_avoidance_reason(self, leader: Leader, target: NodeId) -> str:
        """Return an error if ``target`` avoids leadership while a normal voter can lead, or else ""."""
        state = self._state
        priorities = state.priorities
        if not priorities.get_report(target).priority.avoids_leadership:
            return ""
        alternatives = [
            peer
            for peer in leader.progress
            if priorities.get_report(peer).priority == NORMAL_PRIORITY and self._can_lead(leader, peer)
        ]
        is_voter = state.node_id in state.membership.voters
        is_normal = priorities.get_local_priority(state.now_ms) == NORMAL_PRIORITY
        if is_voter and is_normal and state.health.is_healthy(state.now_ms):
            alternatives.append(state.node_id)
        if not alternatives:
            return ""
        return f"{target} runs with --avoid-leadership, so it can't be named while {alternatives[0]} can lead"

    def _can_catch_up_quickly(self, progress: Progress) -> bool:
        """Return whether the entries that the follower lacks fit in one window of in-flight messages."""
        log = self._state.log
        match_index = progress.match_index
        # The follower needs entries that have been compacted, so it must receive a snapshot first.
        if progress.mode is ReplicationMode.SNAPSHOT or (
            progress.mode is ReplicationMode.REPLICATE and match_index < log.boundary.index
        ):
            return False

        # The follower's position is still unknown, typically because it has just connected or we were just
        # elected. Assume that it can catch up.
        if progress.mode is ReplicationMode.PROBE:
            return True
        first_window = log.slice(Index(match_index + 1), self._state.limits.max_inflight_bytes)
        return not first_window or first_window[-1].index == log.last_index

    def _choose_target(self, leader: Leader, *, must_be_healthier: bool = False) -> NodeId | None:
        """Return the best transfer target among the reachable voters, or None if none is eligible.

        Healthy voters are preferred, then by priority, the most complete log, and the fastest replies. With
        ``must_be_healthier``, voters with a slow disk are excluded. So are voters that have resigned or have
        any other problem, unless this node's own disk is slow.
        """
        state = self._state

        allow_slow_disk = not must_be_healthier
        # A voter that is unhealthy for another reason, such as a full disk, still leads better than a node
        # with a slow disk.
        allow_other_problems = not must_be_healthier or state.health.is_disk_slow(state.now_ms)

        def preference(peer: NodeId) -> tuple[bool, bool, bool, bool, bool, int, float]:
            """Return a sort key with the most important criterion first. Greater is better."""
            progress = leader.progress[peer]
            priority = state.priorities.get_report(peer).priority
            return (
                not self._find_rejection_reason(leader, peer),
                not progress.health.is_disk_slow,
                not priority.has_resigned,
                not priority.avoids_leadership,
                progress.mode is ReplicationMode.REPLICATE,
                progress.match_index,
                -progress.round_trips.min_ms,
            )

        def is_eligible(peer: NodeId) -> bool:
            progress = leader.progress[peer]
            has_resigned = state.priorities.get_report(peer).priority.has_resigned
            return (
                peer in state.membership.voters
                and progress.health.is_reachable(state.now_ms, state.timing)
                and state.now_ms >= progress.health.transfer_backoff_until_ms
                and (allow_other_problems or not (progress.health.unhealthy_reason or has_resigned))
                and (allow_slow_disk or not progress.health.is_disk_slow)
            )

        return max(filter(is_eligible, leader.progress), key=preference, default=None)

    def abort_if_timed_out(self, leader: Leader) -> None:
        """Abort a transfer that has timed out, and back off from its target."""
        state = self._state
        transfer = leader.transfer
        if transfer is not None and state.now_ms >= transfer.deadline_ms:
            leader.transfer = None
            if transfer.target in leader.progress:
                backoff_ms = _RETRY_BACKOFF_ELECTION_TIMEOUTS * state.timing.election_timeout_min_ms
                leader.progress[transfer.target].health.transfer_backoff_until_ms = state.now_ms + backoff_ms

    def on_peer_lost(self, leader: Leader, peer: NodeId) -> None:
        if leader.transfer is not None and leader.transfer.target == peer:
            leader.transfer = None

    def maybe_send_timeout_now(self, leader: Leader) -> None:
        """Send ``TimeoutNow`` if a transfer is in progress and its target has the whole log.

        Called whenever the node has handled a set of inputs. The message is resent every heartbeat interval,
        in case it was lost.
        """
        state = self._state
        transfer = leader.transfer
        if transfer is None or state.now_ms < transfer.timeout_now_due_at_ms:
            return
        is_leader_removed = leader.removal_deadline_ms is not None
        if is_leader_removed and state.commit_index < state.log.last_index:
            # The next leader won't tell a removed node whether its last entries were committed, so wait for
            # their commit first.
            return
        if leader.progress[transfer.target].match_index == state.log.last_index:
            transfer.timeout_now_due_at_ms = state.now_ms + state.timing.heartbeat_ms
            leader.has_sent_timeout_now = True
            state.send(transfer.target, TimeoutNow())
