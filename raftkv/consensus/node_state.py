"""The state of a node, for its callers."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from raftkv.consensus.core import Core
from raftkv.consensus.log import Log
from raftkv.consensus.roles import Follower, Leader, Role
from raftkv.consensus.types import GroupId, Index, Membership, NodeId, Term, Timing


class NodeState:
    """The properties of ``ConsensusNode``."""

    _core: Core
    uniform: Callable[[float, float], float]  # the node's source of randomness

    @property
    def node_id(self) -> NodeId:
        return self._core.node_id

    @property
    def group(self) -> GroupId:
        return self._core.group

    @property
    def membership(self) -> Membership:
        return self._core.membership

    @property
    def cluster_time_ms(self) -> int | None:
        """The time stamp for an entry appended now, as of the last ``tick``; None without leadership."""
        role = self._core.role
        return role.cluster_time_ms(self._core.now_ms) if isinstance(role, Leader) else None

    @property
    def heard_time_ms(self) -> int:
        """The latest cluster time that this node knows; on a follower, that of the last heartbeat."""
        return self._core.latest_time.time_ms

    @property
    def may_stand(self) -> bool:
        """Whether this node may stand for election, and so counts votes."""
        return self._core.may_stand

    @property
    def membership_since(self) -> Index:
        """The index from which the membership is in force: that of its entry, or the log's beginning."""
        return self._core.configurations.since

    @property
    def added_at(self) -> Index | None:
        """The index at which this node last became a member; see ``Configurations.added_at``."""
        return self._core.configurations.added_at(self._core.node_id, self._core.directory)

    def membership_at(self, index: Index) -> Membership:
        """The membership in force at ``index``, for a snapshot that ends there. The entry must be applied,
        and not before the beginning of the log or what was applied when the node started.
        """
        return self._core.configurations.at(index)

    @property
    def committed_membership(self) -> tuple[Index, Membership]:
        """The latest committed membership that this node knows, after the index from which it is in force."""
        return self._core.configurations.entry_at(self._core.commit_index)

    @property
    def possible_memberships(self) -> list[Membership]:
        """The latest committed membership that this node knows, and the later ones in its log. One of them is
        in force in the cluster.
        """
        return self._core.configurations.from_index(self._core.commit_index)

    @property
    def timing(self) -> Timing:
        return self._core.timing

    @property
    def role(self) -> Role:
        """The state of the current role; read-only."""
        return self._core.role

    @property
    def current_term(self) -> Term:
        return self._core.current_term

    @property
    def voted_for(self) -> NodeId | None:
        return self._core.voted_for

    @property
    def commit_index(self) -> Index:
        return self._core.commit_index

    @property
    def log(self) -> Log:
        """The log in memory; read-only."""
        return self._core.log

    @property
    def leader(self) -> NodeId | None:
        """The current leader, as far as this node knows."""
        role = self._core.role
        if isinstance(role, Leader):
            return self._core.node_id
        return role.leader if isinstance(role, Follower) else None

    @property
    def transfer_target(self) -> NodeId | None:
        """The target of the leadership transfer in progress; None if there is none, or this node doesn't
        lead.
        """
        role = self._core.role
        return role.transfer.target if isinstance(role, Leader) and role.transfer else None

    @property
    def unfit(self) -> str:
        """Why this node should not lead, such as "its disk hangs"; "" if it may. See ``fitness.py``."""
        return self._core.fitness.objection(self._core.now_ms)

    @property
    def due_ms(self) -> float:
        """When ``tick`` must be called at the latest."""
        role = self._core.role
        if isinstance(role, Leader):
            due_ms = min(role.heartbeat_due_ms, role.notice_due_ms, role.paced_due_ms)
            return min(due_ms, role.transfer.deadline_ms) if role.transfer else due_ms
        return role.election_due_ms

    @property
    def vote_lease_expires_ms(self) -> float:
        """Until then, by its own clock, this node neither votes nor stands for election, unless its leader
        asks for it (``lease.py``); -inf if it has granted no lease.
        """
        return self._core.vote_lease_expires_ms

    @property
    def leadership_confirmed_ms(self) -> float:
        """When this node last surely led, with everything committed by then committed here, too; -inf if it
        doesn't lead, or doesn't know yet.
        """
        role = self._core.role
        if not isinstance(role, Leader) or self._core.commit_index < role.term_start:
            return -inf
        return role.confirmed_ms

    @property
    def up_to_date_ms(self) -> float:
        """When this node last had everything that its leader knew to be committed; -inf if never since its
        start.
        """
        return self._core.up_to_date_ms
