"""How long a node *yields*: it delays its campaign, so that a voter with a higher priority can win first.

The delay is short, and applies once per election, because the node may be the only one that can win.
"""

from __future__ import annotations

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

        # None until the node begins to yield.
        self._until_ms: float | None = None

        # The leader or candidate whose broken connection has started this election.
        self._lost_peer: NodeId | None = None

    def on_leader_known(self) -> None:
        self._until_ms = None
        self._lost_peer = None

    def on_peer_lost(self, peer: NodeId | None) -> None:
        self._lost_peer = self._lost_peer or peer

    def on_resigned(self) -> None:
        self._start(_RESIGNATION_DELAY_TIMEOUTS)

    def get_end_ms(self) -> float:
        """Return when this node may campaign. The first call in an election starts the delay."""
        priority = self._priorities.local_priority
        if priority is Priority.NORMAL:
            return -inf
        if self._until_ms is not None:
            return self._until_ms
        # One election timeout for each higher priority lets the voters take their turns in order.
        higher_priorities = {other for other in self._find_rival_priorities() if other > priority}
        return self._start(len(higher_priorities))

    def _find_rival_priorities(self) -> set[Priority]:
        """Return the priorities of the other voters that may win. Those that are just silent still may."""
        state = self._state
        # A follower that still names a leader is about to replace it, because it has fallen silent.
        silent_leader = state.role.leader if isinstance(state.role, Follower) else None
        reports = [
            self._priorities.get_report(voter)
            for voter in state.other_voters
            if voter not in (silent_leader, self._lost_peer)
        ]
        return {report.condition.priority for report in reports if not report.is_down}

    def _start(self, timeouts: int) -> float:
        self._until_ms = self._state.now_ms + timeouts * self._state.timing.election_timeout_max_ms
        return self._until_ms
