"""Election priority: one scale for how fit a voter is to lead. Campaigns and handovers both follow it.

A node's priority follows from its ``NodeCondition``. Nodes learn each other's conditions from status reports,
which the caller passes on. A leader also learns its followers' health from their heartbeat replies.
"""

from collections.abc import Mapping
from enum import IntEnum
from math import inf
from typing import NamedTuple

from raftkv.consensus.core import RaftState
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import NodeId, Term

# How long a resignation lowers the priority, and rules out another resignation.
RESIGNATION_BACKOFF_MS = 300_000


class Priority(IntEnum):
    """A higher priority means a better leader. Even a node with the lowest leads if no other can."""

    LAST_RESORT = 0
    DEGRADED = 1
    AVOIDS_LEADERSHIP = 2
    NORMAL = 3


class NodeCondition(NamedTuple):
    """The reasons why a node should let another lead."""

    # Its operator wants the leader elsewhere (``--avoid-leadership``).
    avoids_leadership: bool = False
    # Its commits were recently overdue, so its links may be too slow (``resignation.py``).
    has_resigned: bool = False
    # For example, its disk or its log is nearly full (``consensus/health.py``).
    is_unhealthy: bool = False
    is_disk_slow: bool = False
    is_stopping: bool = False

    @property
    def priority(self) -> Priority:
        if self.is_disk_slow or self.is_stopping:
            return Priority.LAST_RESORT
        if self.is_unhealthy or self.has_resigned:
            return Priority.DEGRADED
        return Priority.AVOIDS_LEADERSHIP if self.avoids_leadership else Priority.NORMAL


class PeerReport(NamedTuple):
    """What a peer has last reported. The defaults stand for an unknown peer, which may be the best leader."""

    condition: NodeCondition = NodeCondition()
    # The peer's term when it reported that.
    term: Term = Term(0)
    # Whether its host refuses connections, so that the peer is known not to run.
    is_down: bool = False


class PriorityTracker:
    """Tracks the condition of this node and of its peers."""

    def __init__(self, state: RaftState, *, avoids_leadership: bool) -> None:
        self._state = state
        self._avoids_leadership = avoids_leadership
        self.is_stopping = False
        self.resigned_at_ms = -inf
        self.peer_reports: Mapping[NodeId, PeerReport] = {}

    @property
    def has_resigned(self) -> bool:
        return self._state.now_ms < self.resigned_at_ms + RESIGNATION_BACKOFF_MS

    @property
    def local_condition(self) -> NodeCondition:
        state = self._state
        return NodeCondition(
            avoids_leadership=self._avoids_leadership,
            has_resigned=self.has_resigned,
            is_unhealthy=bool(state.health.reason_not_to_lead(state.now_ms)),
            is_disk_slow=state.health.is_disk_slow(state.now_ms),
            is_stopping=self.is_stopping,
        )

    @property
    def local_priority(self) -> Priority:
        role = self._state.role
        condition = self.local_condition
        if isinstance(role, Leader) and role.was_transfer_target:
            # An operator may have named this node, after repairing its uplink.
            condition = condition._replace(has_resigned=False)
        return condition.priority

    def get_report(self, peer: NodeId) -> PeerReport:
        return self.peer_reports.get(peer, PeerReport())

    def get_follower_priority(self, leader: Leader, peer: NodeId) -> Priority:
        """Return ``peer``'s priority, with the health from its last heartbeat reply, which is more recent."""
        health = leader.progress[peer].health
        condition = self.get_report(peer).condition._replace(
            is_unhealthy=bool(health.unhealthy_reason), is_disk_slow=health.is_disk_slow
        )
        return condition.priority
