"""Detects a stuck log: the leader has pending entries, but none of them gets committed and applied.

In this state all writes time out, while heartbeats and reads still succeed, so no other check notices it. The
leader detects the condition and announces it in its status reports, because the followers may not even have
the pending entries.

Any progress resets the timer, so a busy cluster doesn't count as stuck, however large its backlog.
"""

from typing import Final

from raftkv.base.logs import get_logger
from raftkv.database.status import LogStallReport
from raftkv.server.environment import NodeContext

logger = get_logger(__name__)

# The minimum time without progress before the log counts as stuck.
_MIN_STUCK_S = 5.0

# Wait for this many election timeouts, because within one timeout another leader may solve the problem.
_STUCK_AFTER_ELECTION_TIMEOUTS = 2

# A status report field.
_STUCK_FIELD: Final = "log_stuck"


class StuckLogMonitor:
    """Tracks how long the leader has gone without applying a pending entry."""

    def __init__(self, context: NodeContext) -> None:
        self._replica = context.replica
        self._node = context.replica.node
        self._network = context.network
        self._stuck_after_s = max(
            _MIN_STUCK_S, _STUCK_AFTER_ELECTION_TIMEOUTS * self._node.timing.election_timeout_max_ms / 1000
        )

        self._previous_applied_index = context.replica.last_applied

        # How long this node, as the leader, has waited to apply the next entry.
        self._no_progress_s = 0.0

    @property
    def is_stuck(self) -> bool:
        """Whether the log is stuck, as far as this node knows.

        False if there is no leader, because the problem is then a lost quorum.
        """
        leader = self._node.leader
        if leader == self._node.node_id:
            return (
                self._no_progress_s >= self._stuck_after_s
                and self._replica.last_applied == self._previous_applied_index
            )
        leader_reports = (view.status or {} for view in self._network.get_peer_views() if view.node == leader)
        return any(
            report.get(_STUCK_FIELD) is True and report.get("term") == self._node.current_term
            for report in leader_reports
        )

    def status_fields(self) -> LogStallReport:
        """Return the status report field that says whether the log is stuck."""
        return {_STUCK_FIELD: self.is_stuck}

    def check(self, interval_s: float) -> None:
        """Check for progress. Call this every ``interval_s``.

        The intervals are summed instead of reading a clock, so that a process pause doesn't count as waiting.
        """
        node = self._node
        applied_index = self._replica.last_applied
        was_stuck = self._no_progress_s >= self._stuck_after_s
        is_leader = node.leader == node.node_id
        has_pending_entries = applied_index < node.log.last_index

        # A large entry is applied in several slices, so being in the middle of one counts as progress.
        has_progressed = (
            applied_index != self._previous_applied_index or self._replica.has_partly_applied_entry
        )
        is_waiting = is_leader and has_pending_entries and not has_progressed
        self._previous_applied_index = applied_index
        self._no_progress_s = self._no_progress_s + interval_s if is_waiting else 0.0
        if self._no_progress_s >= self._stuck_after_s and not was_stuck:
            message = "The log is stuck, so all writes time out"
            if reason := self._replica.catch_up_reason:
                message += f". {reason}"
            else:
                message += ": check the disks of the members, and their links"
            logger.error(
                message,
                applied_index=applied_index,
                commit_index=node.commit_index,
                last_index=node.log.last_index,
            )
        elif was_stuck and not is_waiting:
            logger.info("The log is no longer stuck", applied_index=applied_index)
