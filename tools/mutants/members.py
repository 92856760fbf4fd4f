"""Mutants of membership changes, for ``table.py`` and the golden scripts. Each removes one rule."""

from typing import Any

from raftkv.consensus import changes as changes_module
from raftkv.consensus.changes import MembershipChanger
from raftkv.consensus.core import RaftState
from raftkv.consensus.election import RaftElection
from raftkv.consensus.membership import MembershipHistory
from raftkv.consensus.messages import Envelope, PreVote, RequestVote
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.replication import LogReplicator
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Index, Membership, SnapshotMeta
from tools.mutants.mutant import edit

Patch = tuple[Any, str, Any]


# -- which membership is in force ---------------------------------------------------------------------------


def apply_membership_on_commit() -> Patch:
    """Make a membership take effect when it is committed, instead of when it is appended."""

    def membership(self: RaftState) -> Membership:
        history = self.membership_history
        return history.membership_at(
            min(history.current_start_index, max(self.commit_index, history.first_index))
        )

    return RaftState, "membership", property(membership)


def keep_truncated_membership() -> Patch:
    """Keep a membership in effect after its entry is truncated from the log."""
    return MembershipHistory, "truncate", lambda self, index: None


def ignore_snapshot_membership() -> Patch:
    """Keep the previous membership when installing a snapshot."""
    original = RaftState.install_snapshot

    def install(self: RaftState, boundary: SnapshotMeta, membership: Membership) -> None:
        original(self, boundary, self.membership)

    return RaftState, "install_snapshot", install


# -- majorities --------------------------------------------------------------------------------------------


def _replace_voter_sets(expression: str) -> Patch:
    return edit(LogReplicator, "highest_reached_by_quorum", "self._state.membership.voter_sets", expression)


def _add_to_voter_sets(expression: str) -> Patch:
    return _replace_voter_sets(
        f"[set(voters).union({expression}) for voters in self._state.membership.voter_sets]"
    )


def commit_by_union_majority() -> Patch:
    """Commit entries and confirm reads with one majority of the union of both voter sets."""
    return _replace_voter_sets("[self._state.membership.all_voters]")


def commit_by_incoming_majority() -> Patch:
    """Require only a majority of the incoming voters during joint consensus."""
    return _replace_voter_sets("[self._state.membership.voters]")


def elect_by_union_majority() -> Patch:
    return edit(
        RaftElection,
        "_tally_votes",
        "self._state.membership.voter_sets",
        "[self._state.membership.all_voters]",
    )


def count_learners() -> Patch:
    return _add_to_voter_sets("learner.node for learner in self._state.membership.learners")


def count_removed_leader() -> Patch:
    """Count the leader towards the majority of each voter set, even of one that lacks it."""
    return _add_to_voter_sets("[self._state.node_id]")


# -- preconditions and steps of a change -------------------------------------------------------------------


def skip_joint_consensus() -> Patch:
    """Apply every membership change in one step, without joint consensus."""
    return changes_module, "enter_joint", lambda current, target: target


def allow_change_before_first_commit() -> Patch:
    """Let a new leader change the membership before it has committed an entry of its term (Ongaro 2015)."""
    original = MembershipChanger._get_busy_reason

    def get_busy_reason(self: MembershipChanger, leader: Leader) -> str | None:
        saved_index = leader.term_start_index
        leader.term_start_index = Index(0)
        try:
            return original(self, leader)
        finally:
            leader.term_start_index = saved_index

    return MembershipChanger, "_get_busy_reason", get_busy_reason


def allow_concurrent_changes() -> Patch:
    """Start a membership change before the previous change is committed."""
    return edit(MembershipChanger, "_get_busy_reason", "not self._is_membership_committed()", "False")


def skip_quorum_loss_check() -> Patch:
    """Skip the check that a majority of the new voters is reachable."""
    return MembershipChanger, "_get_quorum_loss_reason", lambda self, leader, target: None


def promote_learners_immediately() -> Patch:
    """Promote a learner before it has caught up."""
    return MembershipChanger, "_has_caught_up", lambda self, leader, node: True


def keep_inherited_joint_membership() -> Patch:
    """Never leave a joint membership that was inherited from an earlier leader."""
    original = MembershipChanger._leave_joint_or_promote_learner

    def leave_joint_or_promote_learner(self: MembershipChanger, leader: Leader) -> None:
        if self._state.membership_history.current_start_index >= leader.term_start_index:
            original(self, leader)

    return MembershipChanger, "_leave_joint_or_promote_learner", leave_joint_or_promote_learner


# -- removed and new members -------------------------------------------------------------------------------


def keep_removed_leader() -> Patch:
    return MembershipChanger, "_resign_after_removal", lambda self, leader: None


def stop_sending_to_removed_members() -> Patch:
    """Stop sending to a member as soon as its removal is appended."""
    original = MembershipChanger._append_membership

    def append(self: MembershipChanger, leader: Leader, membership: Membership) -> Index:
        index = original(self, leader, membership)
        for node in [peer for peer in leader.progress if peer not in membership.members]:
            del leader.progress[node]
        return index

    return MembershipChanger, "_append_membership", append


def forbid_removed_member_campaigns() -> Patch:
    """Keep removed members from campaigning, even while other nodes may still need their votes."""
    return RaftState, "can_campaign", property(lambda self: self.node_id in self.membership.all_voters)


def allow_learner_campaigns() -> Patch:
    return RaftState, "can_campaign", property(lambda self: True)


def ignore_unknown_candidates() -> Patch:
    """Ignore candidates that aren't voters in the local membership, which may be outdated."""
    original = ConsensusNode.step

    def step(self: ConsensusNode, envelope: Envelope) -> None:
        is_candidate = isinstance(envelope.message, PreVote | RequestVote)
        if not is_candidate or envelope.sender in self.membership.all_voters:
            original(self, envelope)

    return ConsensusNode, "step", step


ALL: dict[str, Patch] = {
    "membership takes effect only on commit": apply_membership_on_commit(),
    "truncated membership stays in effect": keep_truncated_membership(),
    "snapshot's membership ignored": ignore_snapshot_membership(),
    "joint commit uses the union's majority": commit_by_union_majority(),
    "joint commit counts only incoming voters": commit_by_incoming_majority(),
    "joint election uses the union's majority": elect_by_union_majority(),
    "learners count toward the quorum": count_learners(),
    "a removed leader counts itself": count_removed_leader(),
    "voter change skips joint consensus": skip_joint_consensus(),
    "membership change before the term's first commit": allow_change_before_first_commit(),
    "concurrent membership changes allowed": allow_concurrent_changes(),
    "membership change that loses quorum accepted": skip_quorum_loss_check(),
    "learner promoted before catching up": promote_learners_immediately(),
    "new leader never leaves joint consensus": keep_inherited_joint_membership(),
    "removed leader doesn't step down": keep_removed_leader(),
    "removed members not notified": stop_sending_to_removed_members(),
    "removed members never campaign": forbid_removed_member_campaigns(),
    "learners campaign": allow_learner_campaigns(),
    "vote requests from unknown voters ignored": ignore_unknown_candidates(),
}

# The mutants that the simulator detects. The consensus core's golden scripts detect all of ``ALL``.
DETECTED_BY_SIMULATOR = (
    "new leader never leaves joint consensus",
    "membership takes effect only on commit",
    "truncated membership stays in effect",
    "snapshot's membership ignored",
    "joint commit uses the union's majority",
    "joint commit counts only incoming voters",
    "joint election uses the union's majority",
    "learners count toward the quorum",
    "a removed leader counts itself",
    "membership change before the term's first commit",
    "voter change skips joint consensus",
    "concurrent membership changes allowed",
    "removed leader doesn't step down",
)
