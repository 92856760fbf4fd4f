"""Logs and counts what operators should know: role changes, elections, leaders, and a blocked event loop.
Only reads the replica.
"""

from __future__ import annotations

from raftkv.consensus.roles import Candidate, Follower, Leader, PreCandidate, Role, Transfer
from raftkv.histograms import NodeHistograms
from raftkv.logs import get_logger
from raftkv.replica.replica import Replica

logger = get_logger(__name__)

_NAMES: dict[type, str] = {
    Follower: "follower",
    PreCandidate: "pre_candidate",
    Candidate: "candidate",
    Leader: "leader",
}


def role_name(role: Role) -> str:
    return _NAMES[type(role)]


class Observer:
    """Compares the state after each turn with the one before. Costs one comparison of tuples."""

    def __init__(self, replica: Replica, histograms: NodeHistograms) -> None:
        self._histograms = histograms
        self._node = replica.node
        self._seen = ("follower", self._node.current_term, self._node.leader)
        self._unfit = ""
        self._transfer: Transfer | None = None  # the last one
        self._lag_warned_ms = 0.0
        self._unsafe_lag_ms = self._node.timing.election_timeout_min_ms / 3

    def turn(self) -> None:
        node = self._node
        transfer = node.role.transfer if isinstance(node.role, Leader) else None
        if transfer is not None and transfer is not self._transfer:
            self._transfer = transfer
            self._histograms.timeline.add("transfer", node.current_term, transfer.target)
        now = (role_name(node.role), node.current_term, node.leader)
        if now == self._seen:
            return
        (old_role, old_term, old_leader), self._seen = self._seen, now
        role, term, leader = now
        timeline = self._histograms.timeline
        if old_role == "leader":
            timeline.add("stepped_down", old_term)
        if term != old_term and role in ("candidate", "leader"):
            self._histograms.elections += 1
            timeline.add("candidate", term)
        if leader is not None and leader != old_leader:
            self._histograms.leader_changes += 1
        if role != old_role:
            logger.info("Role changed", role=role, was=old_role, term=term, last_index=node.log.last_index)
        if leader != old_leader or (leader is not None and term != old_term):
            lost = "This node is no longer the leader" if old_role == "leader" else "Leader lost"
            logger.info("New leader" if leader else lost, leader=leader or old_leader, term=term)
            if leader is not None:
                timeline.add("elected" if role == "leader" else "follows", term, leader)

    def _look_at_fitness(self) -> None:
        unfit = self._node.unfit
        if unfit == self._unfit:
            return
        self._unfit = unfit
        if unfit:
            logger.warning(
                "This node should not be the leader", reason=unfit, role=role_name(self._node.role)
            )
        else:
            logger.info("This node may be the leader again")

    def woke(self, late_ms: float) -> None:
        """A timer ran ``late_ms`` after it was due, because the event loop or the machine was busy."""
        self._histograms.loop_late.observe(late_ms / 1000)
        self._look_at_fitness()
        if late_ms > max(self._unsafe_lag_ms, self._lag_warned_ms):
            self._lag_warned_ms = late_ms * 2
            logger.warning(
                "The event loop was blocked: is the machine overloaded?",
                blocked_ms=round(late_ms),
                election_timeout_ms=self._node.timing.election_timeout_min_ms,
            )
        else:
            self._lag_warned_ms *= 0.99
