"""Tests for membership change requests, which complete when applied on the requesting node, or fail."""

from math import inf

import pytest

from raftkv.consensus.messages import AppendEntries, ChangeMembers, ChangeMembersReply
from raftkv.consensus.types import (
    AddLearner,
    HardState,
    Incarnation,
    Index,
    MembershipChange,
    NodeId,
    PromoteLearner,
    RegisterIncarnation,
    RemoveMember,
    Term,
    UpdateAddress,
)
from raftkv.errors import (
    ChangeRefused,
    NoQuorum,
    Outcome,
    RaftkvError,
    ShuttingDown,
    TimedOut,
    TooManyRequests,
)
from raftkv.replica.membership_changes import MAX_PENDING_CHANGES
from raftkv.state_machine.commands.results import PutResult
from tests.support.replica.harness import ReplicaCluster, ReplicaServer

N1, N2, N3, N4 = (NodeId(f"n{i}") for i in range(1, 5))


def request(
    cluster: ReplicaCluster,
    server: ReplicaServer,
    change: MembershipChange,
    *,
    force: bool = False,
    timeout_ms: float = 5000,
) -> None:
    """Request a membership change with the ticket "request"."""
    server.replica.change_members(change, force, "request", cluster.now_ms + timeout_ms)


def cluster_with_leader(size: int = 3) -> ReplicaCluster:
    cluster = ReplicaCluster(size)
    cluster.elect()
    return cluster


def assert_failed(server: ReplicaServer, kind: type[RaftkvError], outcome: Outcome) -> str:
    """Check the type and outcome of the error for the ticket "request", and return its message."""
    error = server.get_result("request")
    assert isinstance(error, kind)
    assert error.outcome is outcome
    return str(error)


def voters(server: ReplicaServer) -> tuple[NodeId, ...]:
    membership = server.replica.node.membership
    assert not membership.is_joint
    return membership.voters


@pytest.mark.parametrize("through_the_leader", [False, True])
def test_voter_removal_returns_index_of_applied_final_membership(through_the_leader: bool) -> None:
    cluster = cluster_with_leader()
    leader = cluster.leader
    other, gone = cluster.followers
    requester = leader if through_the_leader else other
    request(cluster, requester, RemoveMember(gone.name))
    cluster.advance(100)
    assert requester.get_result("request") == requester.replica.node.membership_index  # type: ignore[comparison-overlap]
    assert requester.replica.last_applied >= requester.replica.node.membership_index
    assert voters(requester) == tuple(sorted((leader.name, other.name)))


def test_change_does_not_complete_until_joint_consensus_ends() -> None:
    cluster = cluster_with_leader()
    leader = cluster.leader
    gone = cluster.followers[1]
    request(cluster, leader, RemoveMember(gone.name))
    leader.run_until_idle()
    joint = leader.replica.node.membership_index
    while leader.replica.last_applied < joint:
        envelope = cluster.queue.popleft()
        cluster.servers[envelope.receiver].replica.step(envelope)
        cluster.servers[envelope.receiver].run_until_idle()
    assert leader.replica.node.membership_index > joint, "and left, in its log"
    assert not leader.results
    cluster.settle()
    assert isinstance(leader.get_result("request"), int)


@pytest.mark.parametrize("self_asked", [False, True])
def test_node_requesting_its_own_removal_receives_result(self_asked: bool) -> None:
    """A follower, or the leader, which then transfers its leadership."""
    cluster = cluster_with_leader()
    gone = cluster.followers[0] if self_asked else cluster.leader
    request(cluster, gone, RemoveMember(gone.name))
    cluster.advance(200)
    assert gone.get_result("request") == gone.replica.node.membership_index  # type: ignore[comparison-overlap]
    assert gone.name not in voters(gone)
    assert cluster.leader is not gone


def test_node_reported_as_removed_stays_stale_after_applying_earlier_membership() -> None:
    cluster = cluster_with_leader()
    behind = cluster.followers[0].replica
    assert behind.up_to_date_at_ms > -inf
    behind.on_removal_reported(Index(behind.last_applied + 10))
    cluster.settle()
    assert (behind.up_to_date_at_ms, behind.proven_up_to_date_at_ms) == (-inf, -inf)
    request(cluster, cluster.leader, RemoveMember(cluster.followers[1].name))
    cluster.advance(100)
    assert behind.last_applied == cluster.leader.replica.node.membership_index
    assert (behind.up_to_date_at_ms, behind.proven_up_to_date_at_ms) == (-inf, -inf)


def test_node_is_stale_once_it_applies_its_removal() -> None:
    cluster = cluster_with_leader()
    gone = cluster.leader
    request(cluster, gone, RemoveMember(gone.name))
    cluster.advance(100)
    assert gone.get_result("request") == gone.replica.node.membership_index  # type: ignore[comparison-overlap]
    assert (gone.replica.up_to_date_at_ms, gone.replica.proven_up_to_date_at_ms) == (-inf, -inf)


def test_reported_removal_is_ignored_if_its_index_is_already_applied() -> None:
    member = cluster_with_leader().followers[0].replica
    member.on_removal_reported(member.last_applied)
    assert member.up_to_date_at_ms > -inf


def test_all_writes_succeed_while_cluster_grows_and_shrinks() -> None:
    cluster = cluster_with_leader(1)
    first = cluster["n1"]
    written = 0
    for name in ("n2", "n3"):
        server = cluster.join(name)
        request(cluster, first, AddLearner(server.name, f"{name}:1"))
        for _ in range(20):
            written += 1
            first.put(b"%d" % written)
            cluster.advance(20)
        assert first.results.pop("request")
        assert server.name in voters(first)
    for server in (cluster["n1"], cluster["n2"]):
        request(cluster, cluster["n3"], RemoveMember(server.name))
        for _ in range(40):
            written += 1
            cluster["n3"].put(b"%d" % written)
            cluster.advance(20)
        assert cluster["n3"].results.pop("request")
    assert voters(cluster["n3"]) == (N3,)
    for number in range(1, written + 1):
        writer = first if number <= 40 else cluster["n3"]
        assert isinstance(writer.get_result(b"%d" % number), PutResult)


def test_learner_added_without_auto_promotion_becomes_voter_on_request() -> None:
    cluster = cluster_with_leader()
    requester = cluster.followers[0]
    server = cluster.join("n4")
    request(cluster, requester, AddLearner(N4, "n4:1", promote=False))
    cluster.advance(1000)
    assert requester.results.pop("request")
    assert N4 not in voters(requester)
    request(cluster, requester, PromoteLearner(N4))
    cluster.advance(100)
    assert requester.results.pop("request")
    assert N4 in voters(requester)
    assert server.replica.node.membership == requester.replica.node.membership


def test_learner_is_promoted_only_after_its_data_directory_is_registered() -> None:
    """Otherwise another disk could replace it unnoticed.

    This also holds if no other directory is registered, which can happen after forced changes.
    """
    cluster = cluster_with_leader()
    leader = cluster.leader
    leader.replica.node._state.directory_id = "own"  # only test nodes have no directory ID
    cluster.join("n4")
    request(cluster, leader, AddLearner(N4, "n4:1"))
    cluster.advance(1000)
    assert N4 not in voters(leader)
    leader.replica.node.change_members(
        7, RegisterIncarnation(N4, "n4:1", Incarnation("another", 1, "first")), force=False
    )
    cluster.advance(1000)
    assert N4 in voters(leader)


def test_unregistered_learner_catches_up_after_restart_with_empty_disk() -> None:
    """Regression: the leader kept replicating from the end of the previous disk's log."""
    cluster = cluster_with_leader()
    server = cluster.join("n4")
    request(cluster, cluster.leader, AddLearner(N4, "n4:1", promote=False))
    cluster.advance(500)
    assert server.entries
    cluster.kill(server)
    server.entries, server.hard_state = [], HardState(Term(0), None)
    server.start()
    cluster.advance(500)
    assert server.entries == cluster.leader.entries


def test_removing_non_member_succeeds_without_changing_membership() -> None:
    cluster = cluster_with_leader()
    requester = cluster.followers[0]
    request(cluster, requester, RemoveMember(NodeId("n9")))
    cluster.settle()
    assert isinstance(requester.get_result("request"), int)
    assert requester.replica.node.membership_index == 0


def test_promoting_non_member_is_rejected() -> None:
    cluster = cluster_with_leader()
    requester = cluster.followers[0]
    request(cluster, requester, PromoteLearner(NodeId("n9")))
    cluster.settle()
    assert "n9 is not a member" in assert_failed(requester, ChangeRefused, Outcome.NOT_APPLIED)


def test_with_one_voter_down_removing_live_voter_fails_but_removing_down_voter_succeeds() -> None:
    cluster = cluster_with_leader()
    leader = cluster.leader
    other, dead = cluster.followers
    cluster.kill(dead)
    cluster.advance(700)
    request(cluster, leader, RemoveMember(other.name))
    cluster.settle()
    assert "1 of 2 voters would be reachable" in assert_failed(leader, ChangeRefused, Outcome.NOT_APPLIED)
    leader.results.clear()
    request(cluster, leader, RemoveMember(dead.name))
    cluster.advance(100)
    assert isinstance(leader.get_result("request"), int)


def test_removal_is_rejected_if_new_quorum_needs_just_disconnected_voter() -> None:
    """The dead voter responded within the last election timeout, but its connection is lost."""
    cluster = cluster_with_leader()
    leader = cluster.leader
    dead, other = cluster.followers
    cluster.kill(dead)
    request(cluster, leader, RemoveMember(other.name))
    cluster.advance(50)
    assert "not reachable" in assert_failed(leader, ChangeRefused, Outcome.NOT_APPLIED)
    assert len(voters(leader)) == 3


def test_two_concurrent_membership_changes_both_succeed() -> None:
    cluster = cluster_with_leader()
    leader = cluster.leader
    other, gone = cluster.followers
    request(cluster, leader, RemoveMember(gone.name))
    leader.replica.change_members(UpdateAddress(other.name, "x:1"), False, "second", cluster.now_ms + 5000)
    cluster.advance(1000)
    assert isinstance(leader.get_result("request"), int)
    assert isinstance(leader.get_result("second"), int)
    assert leader.replica.node.membership.get_address(other.name) == "x:1"


def test_change_queued_behind_uncommitted_change_fails_as_not_applied() -> None:
    cluster = cluster_with_leader()
    leader = cluster.leader
    followers = cluster.followers
    cluster.dropped_types = {AppendEntries}
    leader.replica.change_members(UpdateAddress(N1, "x:1"), False, "first", cluster.now_ms + 1000)
    leader.replica.change_members(UpdateAddress(N2, "x:1"), False, "request", cluster.now_ms + 1000)
    cluster.advance(1100)
    assert "another membership change is in progress" in assert_failed(
        leader, ChangeRefused, Outcome.NOT_APPLIED
    )
    error = leader.get_result("first")
    assert isinstance(error, TimedOut)
    assert error.outcome is Outcome.UNKNOWN
    assert followers


@pytest.mark.parametrize("lost", [ChangeMembers, ChangeMembersReply])
def test_change_is_retried_after_lost_request_or_reply(
    lost: type[ChangeMembers | ChangeMembersReply],
) -> None:
    cluster = cluster_with_leader()
    leader = cluster.leader
    requester, gone = cluster.followers
    cluster.dropped_types = {lost}
    request(cluster, requester, RemoveMember(gone.name))
    cluster.advance(200)
    assert not requester.results
    cluster.dropped_types = set()
    cluster.advance(400)
    assert isinstance(requester.get_result("request"), int)
    assert voters(requester) == voters(leader) == tuple(sorted((leader.name, requester.name)))


def test_change_lost_with_old_leader_is_resent_to_new_leader() -> None:
    cluster = cluster_with_leader()
    old = cluster.leader
    requester = cluster.followers[0]
    cluster.dropped_types = {AppendEntries}
    request(cluster, requester, UpdateAddress(N1, "x:1"))
    cluster.advance(20)
    cluster.kill(old)
    cluster.dropped_types = set()
    cluster.advance(1500)
    assert isinstance(requester.get_result("request"), int)
    assert requester.replica.node.membership.get_address(N1) == "x:1"


def test_change_appended_by_partitioned_leader_has_unknown_outcome() -> None:
    """A later leader that has the entry in its log may still commit it."""
    cluster = cluster_with_leader()
    leader = cluster.leader
    _, gone = cluster.followers
    request(cluster, leader, RemoveMember(gone.name), timeout_ms=3000)
    leader.run_until_idle()
    assert leader.replica.node.membership.is_joint
    cluster.partitioned = {leader.name}
    cluster.advance(2500)
    assert leader.replica.node.leader is None
    cluster.advance(1000)
    assert_failed(leader, NoQuorum, Outcome.UNKNOWN)


def test_change_without_leader_fails_with_no_quorum_as_not_applied() -> None:
    cluster = cluster_with_leader()
    requester = cluster.followers[0]
    cluster.partitioned = {server.name for server in cluster.live_servers}
    cluster.advance(1000)
    request(cluster, requester, RemoveMember(N1), timeout_ms=500)
    cluster.advance(600)
    assert_failed(requester, NoQuorum, Outcome.NOT_APPLIED)


def test_change_without_reply_times_out_with_unknown_outcome() -> None:
    cluster = cluster_with_leader()
    requester = cluster.followers[0]
    cluster.dropped_types = {ChangeMembersReply}
    request(cluster, requester, UpdateAddress(N1, "x:1"), timeout_ms=500)
    cluster.advance(600)
    assert_failed(requester, TimedOut, Outcome.UNKNOWN)


def test_shutdown_fails_unsent_change_as_not_applied_and_sent_change_as_unknown() -> None:
    cluster = cluster_with_leader()
    requester = cluster.followers[0]
    request(cluster, requester, UpdateAddress(N1, "x:1"))
    answers = dict(requester.replica.fail_pending_requests(ShuttingDown, "stopping"))
    assert isinstance(answers["request"], ShuttingDown)
    assert answers["request"].outcome is Outcome.NOT_APPLIED
    request(cluster, requester, UpdateAddress(N1, "x:1"))
    requester.run_until_idle()
    answers = dict(requester.replica.fail_pending_requests(ShuttingDown, "stopping"))
    assert answers["request"].outcome is Outcome.UNKNOWN


def test_change_beyond_pending_limit_raises_too_many_requests() -> None:
    cluster = cluster_with_leader()
    for _ in range(MAX_PENDING_CHANGES):
        request(cluster, cluster.leader, UpdateAddress(N1, "x:1"))
    with pytest.raises(TooManyRequests):
        request(cluster, cluster.leader, UpdateAddress(N1, "x:1"))
    assert cluster.leader.replica.pending_counts["changes"] == MAX_PENDING_CHANGES


def test_node_joined_by_snapshot_has_same_membership_as_leader_before_and_after_restart() -> None:
    cluster = cluster_with_leader()
    leader = cluster.leader
    leader.put(b"k")
    cluster.settle()
    request(cluster, leader, UpdateAddress(N1, "x:1"))
    cluster.settle()
    leader.take_snapshot()
    server = cluster.join("n4")
    request(cluster, leader, AddLearner(N4, "n4:1"))
    cluster.advance(200)
    assert (leader.name, N4) in cluster.snapshots_due
    server.receive_snapshot(leader)
    cluster.advance(500)
    assert N4 in voters(leader)
    assert server.replica.node.membership == leader.replica.node.membership
    server.take_snapshot()
    cluster.kill(server)
    server.start()
    assert server.replica.node.membership == leader.replica.node.membership
    assert server.replica.node.membership.get_address(N1) == "x:1"


def test_rejected_resend_of_applied_change_has_unknown_outcome() -> None:
    cluster = cluster_with_leader()
    requester, moved = cluster.followers
    cluster.dropped_types = {ChangeMembersReply}
    request(cluster, requester, UpdateAddress(moved.name, "x:1"))
    cluster.advance(100)
    assert requester.replica.node.membership.get_address(moved.name) == "x:1"
    request(cluster, cluster.leader, RemoveMember(moved.name))
    cluster.advance(100)
    cluster.dropped_types = set()
    cluster.advance(400)
    assert "is not a member" in assert_failed(requester, ChangeRefused, Outcome.UNKNOWN)


def test_change_completes_if_reply_arrives_after_its_entry_was_applied() -> None:
    cluster = cluster_with_leader()
    follower = cluster.followers[0]
    request(cluster, follower, UpdateAddress(follower.name, "elsewhere:1"))
    follower.run_until_idle()
    cluster.leader.replica.step(cluster.queue.pop())
    cluster.leader.run_until_idle()
    (reply,) = [envelope for envelope in cluster.queue if isinstance(envelope.message, ChangeMembersReply)]
    cluster.queue.remove(reply)
    cluster.advance(100)
    assert not follower.results
    cluster.send(reply)
    cluster.settle()
    assert follower.results == {"request": [follower.replica.node.membership_index]}


def test_concurrent_changes_each_get_their_own_reply() -> None:
    cluster = cluster_with_leader()
    follower = cluster.followers[0]
    for ticket, change in enumerate([RemoveMember(N4), RemoveMember(N4), PromoteLearner(N4)]):
        follower.replica.change_members(change, False, ticket, cluster.now_ms + 5000)
    cluster.advance(100)
    assert [isinstance(follower.get_result(ticket), ChangeRefused) for ticket in range(3)] == [
        False,
        False,
        True,
    ]


def test_lost_change_is_not_completed_by_other_change_of_new_leader() -> None:
    cluster = cluster_with_leader()
    follower, successor = cluster.followers
    cluster.dropped_types = {ChangeMembers}
    request(cluster, follower, UpdateAddress(follower.name, "elsewhere:1"))
    cluster.settle()
    cluster.leader.replica.transfer_leadership(successor.name, "transfer", cluster.now_ms + 5000)
    cluster.advance(100)
    request(cluster, successor, UpdateAddress(successor.name, "elsewhere:2"))
    cluster.advance(100)
    assert successor.results == {"request": [follower.replica.node.membership_index]}
    assert not follower.results


def test_unanswered_resend_after_busy_reply_has_unknown_outcome() -> None:
    cluster = cluster_with_leader()
    follower = cluster.followers[0]
    cluster.dropped_types = {AppendEntries}
    request(cluster, cluster.leader, UpdateAddress(cluster.leader.name, "elsewhere:1"))
    cluster.settle()
    request(cluster, follower, UpdateAddress(follower.name, "elsewhere:2"), timeout_ms=400)
    cluster.settle()
    cluster.dropped_types = {ChangeMembersReply}
    cluster.advance(450)
    assert_failed(follower, TimedOut, Outcome.UNKNOWN)


def test_force_reaches_leader_and_skips_its_precautions() -> None:
    cluster = cluster_with_leader()
    leader = cluster.leader
    live, down = cluster.followers
    cluster.kill(down)
    request(cluster, live, RemoveMember(live.name), force=True)
    cluster.advance(100)
    assert live.name not in leader.replica.node.membership.voters
