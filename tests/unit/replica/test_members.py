"""A requested membership change is answered when it is decided and applied where it was asked, or when it
won't be.
"""

from __future__ import annotations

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
from tests.support.replica.harness import Cluster, Server

N1, N2, N3, N4 = (NodeId(f"n{i}") for i in range(1, 5))


def request(
    cluster: Cluster,
    server: Server,
    change: MembershipChange,
    *,
    force: bool = False,
    timeout_ms: float = 5000,
) -> None:
    """Its ticket is "request"."""
    server.replica.change_members(change, force, "request", cluster.now_ms + timeout_ms)


def elected(size: int = 3) -> Cluster:
    cluster = Cluster(size)
    cluster.elect()
    return cluster


def failure(server: Server, kind: type[RaftkvError], outcome: Outcome) -> str:
    """The detail of the one error that "request" was answered with."""
    error = server.answer("request")
    assert isinstance(error, kind)
    assert error.outcome is outcome
    return str(error)


def voters(server: Server) -> tuple[NodeId, ...]:
    membership = server.replica.node.membership
    assert not membership.is_joint
    return membership.voters


@pytest.mark.parametrize("through_the_leader", [False, True])
def test_a_voter_is_removed(through_the_leader: bool) -> None:
    """Answered when the last entry of the change is applied, with its index."""
    cluster = elected()
    leader, (other, gone) = cluster.leader, cluster.followers
    asked = leader if through_the_leader else other
    request(cluster, asked, RemoveMember(gone.name))
    cluster.advance(100)
    assert asked.answer("request") == asked.replica.node.membership_index  # type: ignore[comparison-overlap]
    assert asked.replica.last_applied >= asked.replica.node.membership_index
    assert voters(asked) == tuple(sorted((leader.name, other.name)))


def test_it_is_not_answered_before_the_joint_membership_is_left() -> None:
    cluster = elected()
    leader = cluster.leader
    gone = cluster.followers[1]
    request(cluster, leader, RemoveMember(gone.name))
    leader.turn()
    joint = leader.replica.node.membership_index
    while leader.replica.last_applied < joint:
        envelope = cluster.queue.popleft()
        cluster.servers[envelope.receiver].replica.step(envelope)
        cluster.servers[envelope.receiver].turn()
    assert leader.replica.node.membership_index > joint, "and left, in its log"
    assert not leader.answers
    cluster.settle()
    assert isinstance(leader.answer("request"), int)


@pytest.mark.parametrize("self_asked", [False, True])
def test_who_asks_for_its_own_removal_hears_of_it(self_asked: bool) -> None:
    """A follower, or the leader, which then transfers its leadership."""
    cluster = elected()
    gone = cluster.followers[0] if self_asked else cluster.leader
    request(cluster, gone, RemoveMember(gone.name))
    cluster.advance(200)
    assert gone.answer("request") == gone.replica.node.membership_index  # type: ignore[comparison-overlap]
    assert gone.name not in voters(gone)
    assert cluster.leader is not gone


def test_a_removal_that_a_peer_reports_outlasts_the_memberships_before_it() -> None:
    cluster = elected()
    behind = cluster.followers[0].replica
    assert behind.up_to_date_at_ms > -inf
    behind.on_removal_reported(Index(behind.last_applied + 10))
    request(cluster, cluster.leader, RemoveMember(cluster.followers[1].name))
    cluster.advance(100)
    assert behind.last_applied == cluster.leader.replica.node.membership_index
    assert (behind.up_to_date_at_ms, behind.proven_up_to_date_at_ms) == (-inf, -inf)


def test_a_reported_removal_is_ignored_if_that_entry_is_already_applied() -> None:
    member = elected().followers[0].replica
    member.on_removal_reported(member.last_applied)
    assert member.up_to_date_at_ms > -inf


def test_a_cluster_grows_and_shrinks_while_clients_write() -> None:
    """1, 3, 1 members: every write is applied, at whichever member it was asked."""
    cluster = elected(1)
    first = cluster["n1"]
    written = 0
    for name in ("n2", "n3"):
        server = cluster.join(name)
        request(cluster, first, AddLearner(server.name, f"{name}:1"))
        for _ in range(20):
            written += 1
            first.put(b"%d" % written)
            cluster.advance(20)
        assert first.answers.pop("request")
        assert server.name in voters(first)
    for server in (cluster["n1"], cluster["n2"]):
        request(cluster, cluster["n3"], RemoveMember(server.name))
        for _ in range(40):
            written += 1
            cluster["n3"].put(b"%d" % written)
            cluster.advance(20)
        assert cluster["n3"].answers.pop("request")
    assert voters(cluster["n3"]) == (N3,)
    for number in range(1, written + 1):
        asked = first if number <= 40 else cluster["n3"]
        assert isinstance(asked.answer(b"%d" % number), PutResult)


def test_a_learner_is_added_and_promoted_on_request() -> None:
    cluster = elected()
    asked = cluster.followers[0]
    server = cluster.join("n4")
    request(cluster, asked, AddLearner(N4, "n4:1", promote=False))
    cluster.advance(1000)
    assert asked.answers.pop("request")
    assert N4 not in voters(asked)
    request(cluster, asked, PromoteLearner(N4))
    cluster.advance(100)
    assert asked.answers.pop("request")
    assert N4 in voters(asked)
    assert server.replica.node.membership == asked.replica.node.membership


def test_a_new_member_votes_once_its_data_directory_is_registered() -> None:
    """Else another disk could take its place unnoticed. Also where no other is registered: after changes that
    an operator forced, none may be left.
    """
    cluster = elected()
    leader = cluster.leader
    leader.replica.node._state.directory_id = "own"  # as all nodes have but those of tests
    cluster.join("n4")
    request(cluster, leader, AddLearner(N4, "n4:1"))
    cluster.advance(1000)
    assert N4 not in voters(leader)
    leader.replica.node.change_members(
        7, RegisterIncarnation(N4, "n4:1", Incarnation("another", 1, "first")), force=False
    )
    cluster.advance(1000)
    assert N4 in voters(leader)


def test_a_new_member_may_start_again_with_an_empty_disk_before_it_is_registered() -> None:
    """It never caught up: the leader went on where the former disk ended."""
    cluster = elected()
    server = cluster.join("n4")
    request(cluster, cluster.leader, AddLearner(N4, "n4:1", promote=False))
    cluster.advance(500)
    assert server.entries
    cluster.kill(server)
    server.entries, server.hard_state = [], HardState(Term(0), None)
    server.start()
    cluster.advance(500)
    assert server.entries == cluster.leader.entries


def test_what_is_there_already_is_done() -> None:
    cluster = elected()
    asked = cluster.followers[0]
    request(cluster, asked, RemoveMember(NodeId("n9")))
    cluster.settle()
    assert isinstance(asked.answer("request"), int)
    assert asked.replica.node.membership_index == 0


def test_what_cannot_be_is_refused() -> None:
    cluster = elected()
    asked = cluster.followers[0]
    request(cluster, asked, PromoteLearner(NodeId("n9")))
    cluster.settle()
    assert "n9 is not a member" in failure(asked, ChangeRefused, Outcome.NOT_APPLIED)


def test_without_enough_healthy_voters_it_is_refused_unless_forced() -> None:
    cluster = elected()
    leader, (other, dead) = cluster.leader, cluster.followers
    cluster.kill(dead)
    cluster.advance(700)
    request(cluster, leader, RemoveMember(other.name))
    cluster.settle()
    assert "1 of 2 voters would be reachable" in failure(leader, ChangeRefused, Outcome.NOT_APPLIED)
    leader.answers.clear()
    request(cluster, leader, RemoveMember(dead.name))
    cluster.advance(100)
    assert isinstance(leader.answer("request"), int)


def test_who_has_just_died_is_not_counted_on() -> None:
    """Heard within an election timeout, but its link is lost: a majority with it would be none."""
    cluster = elected()
    leader, (dead, other) = cluster.leader, cluster.followers
    cluster.kill(dead)
    request(cluster, leader, RemoveMember(other.name))
    cluster.advance(50)
    assert "not reachable" in failure(leader, ChangeRefused, Outcome.NOT_APPLIED)
    assert len(voters(leader)) == 3


def test_the_second_waits_for_the_first() -> None:
    cluster = elected()
    leader, (other, gone) = cluster.leader, cluster.followers
    request(cluster, leader, RemoveMember(gone.name))
    leader.replica.change_members(UpdateAddress(other.name, "x:1"), False, "second", cluster.now_ms + 5000)
    cluster.advance(1000)
    assert isinstance(leader.answer("request"), int)
    assert isinstance(leader.answer("second"), int)
    assert leader.replica.node.membership.get_address(other.name) == "x:1"


def test_one_that_never_gets_its_turn_is_not_applied() -> None:
    """Behind a change that can't be decided."""
    cluster = elected()
    leader = cluster.leader
    followers = cluster.followers
    cluster.drop = {AppendEntries}
    leader.replica.change_members(UpdateAddress(N1, "x:1"), False, "first", cluster.now_ms + 1000)
    leader.replica.change_members(UpdateAddress(N2, "x:1"), False, "request", cluster.now_ms + 1000)
    cluster.advance(1100)
    assert "another membership change is in progress" in failure(leader, ChangeRefused, Outcome.NOT_APPLIED)
    error = leader.answer("first")
    assert isinstance(error, TimedOut)
    assert error.outcome is Outcome.UNKNOWN
    assert followers


@pytest.mark.parametrize("lost", [ChangeMembers, ChangeMembersReply])
def test_a_lost_message_is_made_up_for(lost: type[ChangeMembers | ChangeMembersReply]) -> None:
    cluster = elected()
    leader, (asked, gone) = cluster.leader, cluster.followers
    cluster.drop = {lost}
    request(cluster, asked, RemoveMember(gone.name))
    cluster.advance(200)
    assert not asked.answers
    cluster.drop = set()
    cluster.advance(400)
    assert isinstance(asked.answer("request"), int)
    assert voters(asked) == voters(leader) == tuple(sorted((leader.name, asked.name)))


def test_what_an_old_leader_took_and_lost_is_asked_of_the_next() -> None:
    cluster = elected()
    old = cluster.leader
    asked = cluster.followers[0]
    cluster.drop = {AppendEntries}
    request(cluster, asked, UpdateAddress(N1, "x:1"))
    cluster.advance(20)
    cluster.kill(old)
    cluster.drop = set()
    cluster.advance(1500)
    assert isinstance(asked.answer("request"), int)
    assert asked.replica.node.membership.get_address(N1) == "x:1"


def test_what_was_taken_may_happen_yet_though_its_leader_is_lost() -> None:
    """The leader appends it, and is cut off with it: whoever finds it in a log may still commit it."""
    cluster = elected()
    leader, (_, gone) = cluster.leader, cluster.followers
    request(cluster, leader, RemoveMember(gone.name), timeout_ms=3000)
    leader.turn()
    assert leader.replica.node.membership.is_joint
    cluster.cut = {leader.name}
    cluster.advance(2500)
    assert leader.replica.node.leader is None
    cluster.advance(1000)
    failure(leader, NoQuorum, Outcome.UNKNOWN)


def test_nobody_hears_it() -> None:
    cluster = elected()
    asked = cluster.followers[0]
    cluster.cut = {server.name for server in cluster.living}
    cluster.advance(1000)
    request(cluster, asked, RemoveMember(N1), timeout_ms=500)
    cluster.advance(600)
    failure(asked, NoQuorum, Outcome.NOT_APPLIED)


def test_an_answer_that_never_comes_is_unknown() -> None:
    cluster = elected()
    asked = cluster.followers[0]
    cluster.drop = {ChangeMembersReply}
    request(cluster, asked, UpdateAddress(N1, "x:1"), timeout_ms=500)
    cluster.advance(600)
    failure(asked, TimedOut, Outcome.UNKNOWN)


def test_a_node_that_stops_answers() -> None:
    cluster = elected()
    asked = cluster.followers[0]
    request(cluster, asked, UpdateAddress(N1, "x:1"))
    answers = dict(asked.replica.fail_pending_requests(ShuttingDown, "stopping"))
    assert isinstance(answers["request"], ShuttingDown)
    assert answers["request"].outcome is Outcome.NOT_APPLIED
    request(cluster, asked, UpdateAddress(N1, "x:1"))
    asked.turn()
    answers = dict(asked.replica.fail_pending_requests(ShuttingDown, "stopping"))
    assert answers["request"].outcome is Outcome.UNKNOWN


def test_only_so_many_wait() -> None:
    cluster = elected()
    for _ in range(MAX_PENDING_CHANGES):
        request(cluster, cluster.leader, UpdateAddress(N1, "x:1"))
    with pytest.raises(TooManyRequests):
        request(cluster, cluster.leader, UpdateAddress(N1, "x:1"))
    assert cluster.leader.replica.pending_counts["changes"] == MAX_PENDING_CHANGES


def test_a_joining_node_gets_a_snapshot_and_the_membership_in_it() -> None:
    cluster = elected()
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


def test_rejected_resend_of_an_applied_change_has_an_unknown_outcome() -> None:
    cluster = elected()
    asked, moved = cluster.followers
    cluster.drop = {ChangeMembersReply}
    request(cluster, asked, UpdateAddress(moved.name, "x:1"))
    cluster.advance(100)
    assert asked.replica.node.membership.get_address(moved.name) == "x:1"
    request(cluster, cluster.leader, RemoveMember(moved.name))
    cluster.advance(100)
    cluster.drop = set()
    cluster.advance(400)
    assert "is not a member" in failure(asked, ChangeRefused, Outcome.UNKNOWN)
