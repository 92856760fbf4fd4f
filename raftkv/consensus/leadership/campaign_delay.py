"""How long a node *yields*: it delays its campaign, so that a voter with a higher priority can win first.

The delay is bounded, and applies once per election, because the node may be the only one that can win.
"""

from math import inf

from raftkv.consensus.core import RaftState
from raftkv.consensus.leadership.priority import Priority, PriorityTracker
from raftkv.consensus.roles import Follower
from raftkv.consensus.types import NodeId

# The delay of a leader that has just resigned, in maximum election timeouts. It has the best log, and the
# others may need seconds to learn of the resignation over its slow links.
_RESIGNATION_DELAY_TIMEOUTS = 10


class CampaignDelay:
    """This node's delay in the current election, which lasts until it knows a leader."""

    def __init__(self, state: RaftState, priorities: PriorityTracker) -> None:
        self._state = state
        self._priorities = priorities

        # When the node began to yield, or None.
        self._since_ms: float | None = None
        self._has_just_resigned = False

        # The voters that are known not to win this election.
        self._ruled_out: set[NodeId] = set()

    def on_leader_known(self) -> None:
        self._since_ms = None
        self._has_just_resigned = False
        self._ruled_out.clear()

    def on_resigned(self) -> None:
        self._since_ms = self._state.now_ms
        self._has_just_resigned = True

    def rule_out(self, voter: NodeId) -> None:
        """Stop waiting for ``voter``, because it was the leader or a candidate and failed, or is behind."""
        self._ruled_out.add(voter)

    def get_end_ms(self) -> float:
        """Return when this node may campaign. The first call in an election starts the delay."""
        state = self._state
        priority = self._priorities.local_priority
        if priority is Priority.NORMAL:
            return -inf
        if self._since_ms is None:
            self._since_ms = state.now_ms
            if isinstance(state.role, Follower) and state.role.leader is not None:
                # It has fallen silent, or there would be no election.
                self.rule_out(state.role.leader)

        # One election timeout for each higher priority lets the voters take their turns in order.
        higher_priorities = {other for other in self._find_rival_priorities() if other > priority}
        timeouts = _RESIGNATION_DELAY_TIMEOUTS if self._has_just_resigned else len(higher_priorities)
        return self._since_ms + timeouts * state.timing.election_timeout_max_ms

    def _find_rival_priorities(self) -> set[Priority]:
        """Return the priorities of the other voters that may win. One that is merely silent still may."""
        rivals = [voter for voter in self._state.other_voters if voter not in self._ruled_out]
        reports = map(self._priorities.get_report, rivals)
        return {report.condition.priority for report in reports if not report.is_down}
