"""Tests for leadership transfer requests, and for reads and writes during a transfer."""

from __future__ import annotations

import pytest

from raftkv.consensus.messages import AppendEntries, TimeoutNow, TransferLeadership
from raftkv.consensus.types import NodeId
from raftkv.errors import BadRequest, NoQuorum, NoSuccessor, Outcome, ShuttingDown, TimedOut
from raftkv.state_machine.commands.results import PutResult
from tests.support.replica.harness import Cluster, Server


def request(cluster: Cluster, server: Server, target: str | None, timeout_ms: float = 5000) -> None:
    """Request a leadership transfer with the ticket "request"."""
    server.replica.transfer_leadership(
        None if target is None else NodeId(target), "request", cluster.now_ms + timeout_ms
    )


def elected(size: int = 3) -> Cluster:
    cluster = Cluster(size)
    cluster.elect()
    return cluster


def failure(server: Server, kind: type[Exception], outcome: Outcome) -> str:
    """Check the type and outcome of the error for the ticket "request", and return its message."""
    error = server.answer("request")
    assert isinstance(error, kind)
    assert getattr(error, "outcome") is outcome  # noqa: B009 (kind is any error with one)
    return str(error)


def test_transfer_requested_on_leader_makes_target_leader() -> None:
    cluster = elected()
    old = cluster.leader
    new = cluster.followers[1]
    request(cluster, old, new.name)
    cluster.settle()
    assert old.answer("request") == (new.name, 2)
    assert cluster.leader is new


@pytest.mark.parametrize("self_elected", [False, True])
def test_transfer_requested_on_follower_makes_target_leader(self_elected: bool) -> None:
    cluster = elected()
    requester, other = cluster.followers
    request(cluster, requester, (requester if self_elected else other).name)
    cluster.settle()
    assert requester.answer("request") == (cluster.leader.name, 2)
    assert cluster.leader is (requester if self_elected else other)


@pytest.mark.parametrize("through_the_leader", [False, True])
def test_transfer_without_target_elects_another_member(through_the_leader: bool) -> None:
    cluster = elected()
    old = cluster.leader
    requester = old if through_the_leader else cluster.followers[0]
    request(cluster, requester, None)
    cluster.settle()
    assert cluster.leader is not old
    assert requester.answer("request") == (cluster.leader.name, 2)


def test_transfer_to_current_leader_succeeds_without_messages() -> None:
    cluster = elected()
    leader = cluster.leader
    for requester in (leader, cluster.followers[0]):
        request(cluster, requester, leader.name)
        requester.turn()
        assert requester.answer("request") == (leader.name, 1)
    assert not cluster.queue


def test_transfer_to_non_member_raises_bad_request() -> None:
    cluster = elected()
    with pytest.raises(BadRequest, match="'n9' is not a member of this cluster, which has n1, n2, n3"):
        request(cluster, cluster.leader, "n9")


def test_transfer_in_single_node_cluster_fails_with_no_successor() -> None:
    cluster = elected(1)
    request(cluster, cluster.leader, None)
    cluster.settle()
    failure(cluster.leader, NoSuccessor, Outcome.NOT_APPLIED)


def test_writes_during_transfer_wait_and_are_applied_once_by_new_leader() -> None:
    cluster = elected()
    old = cluster.leader
    new = cluster.followers[0]
    cluster.drop = {TimeoutNow}
    request(cluster, old, new.name)
    cluster.settle()
    for server in cluster.living:
        server.put(server.name.encode())
    cluster.settle()
    assert old.replica.pending_counts["commands"] == 1
    assert not any(server.answers for server in cluster.living)
    cluster.drop = set()
    cluster.advance(51)
    assert cluster.leader is new
    for server in cluster.living:
        assert isinstance(server.answer(server.name.encode()), PutResult)
        assert server.machine.store.revision == 3


def test_read_barriers_during_transfer_succeed() -> None:
    cluster = elected()
    old = cluster.leader
    new = cluster.followers[0]
    request(cluster, old, new.name)
    for server in cluster.living:
        server.barrier("read")
    cluster.settle()
    assert cluster.leader is new
    assert [server.answer("read") for server in cluster.living] == [None] * 3


def test_transfer_to_partitioned_target_times_out_and_writes_resume() -> None:
    cluster = elected()
    old = cluster.leader
    target = cluster.followers[0]
    cluster.cut.add(target.name)
    old.put(b"before")
    cluster.settle()
    request(cluster, old, target.name)
    cluster.settle()
    old.put(b"meanwhile")
    cluster.advance(298)
    assert "request" not in old.answers
    assert b"meanwhile" not in old.answers
    cluster.advance(4)
    detail = failure(old, TimedOut, Outcome.UNKNOWN)
    assert detail.startswith(
        f"Leadership transfer failed: {target.name} did not take over in time. The leader is {old.name}."
    )
    assert old.answer(b"meanwhile") == PutResult(2, 1)


@pytest.mark.parametrize("through_the_leader", [False, True])
def test_transfer_to_unreachable_member_is_rejected_without_blocking_writes(through_the_leader: bool) -> None:
    cluster = elected()
    old = cluster.leader
    requester, target = cluster.followers
    requester = old if through_the_leader else requester
    cluster.kill(target)
    request(cluster, requester, target.name)
    old.put(b"k")
    cluster.settle()
    assert (
        failure(requester, NoSuccessor, Outcome.NOT_APPLIED)
        == f"Leadership transfer failed: {target.name} is not reachable. Choose another member"
    )
    assert old.answer(b"k") == PutResult(1, 1)


def test_second_transfer_aborts_first_and_succeeds() -> None:
    cluster = elected()
    old = cluster.leader
    one, other = cluster.followers
    cluster.cut.add(one.name)
    old.put(b"k")
    cluster.settle()
    request(cluster, old, one.name)
    cluster.settle()
    old.replica.transfer_leadership(other.name, "second", cluster.now_ms + 5000)
    cluster.drop = {TimeoutNow}  # gives the old leader time to report the failure
    cluster.settle()
    cluster.advance(4)
    detail = failure(old, TimedOut, Outcome.UNKNOWN)
    assert detail.startswith(
        f"Leadership transfer failed: {one.name} did not take over in time. The leader is {old.name}."
    )
    cluster.drop = set()
    cluster.advance(60)
    assert old.answer("second") == (other.name, 2)


def test_lost_transfer_request_times_out_before_its_deadline() -> None:
    """The request is not resent, because a transfer blocks writes."""
    cluster = elected()
    requester, other = cluster.followers
    cluster.drop = {TransferLeadership}
    request(cluster, requester, other.name)
    cluster.advance(1198)
    assert "request" not in requester.answers
    cluster.drop = set()
    cluster.advance(4)
    failure(requester, TimedOut, Outcome.UNKNOWN)
    assert cluster.leader not in (requester, other)


def test_transfer_requested_without_leader_completes_after_election() -> None:
    cluster = elected()
    requester, other = cluster.followers
    cluster.drop = {AppendEntries}  # a leader can be elected, but can't commit
    cluster.kill(cluster.leader)
    request(cluster, requester, requester.name, timeout_ms=3000)
    cluster.settle()
    assert "request" not in requester.answers
    cluster.drop = set()
    cluster.advance(2000)
    assert cluster.leader is requester
    assert requester.answer("request") == (requester.name, requester.replica.node.current_term)
    assert other.alive


def test_untargeted_transfer_before_election_replaces_first_leader() -> None:
    cluster = Cluster()
    request(cluster, cluster["n1"], None)
    cluster.advance(1500)
    assert cluster["n1"].answer("request") == (cluster.leader.name, cluster.leader.replica.node.current_term)
    assert cluster.leader.replica.node.current_term == 2


def test_transfer_without_leader_fails_with_no_quorum_at_deadline() -> None:
    cluster = elected()
    requester, other = cluster.followers
    cluster.kill(cluster.leader)
    cluster.kill(other)
    request(cluster, requester, other.name, timeout_ms=100)
    due_ms = cluster.now_ms + 100
    cluster.advance(98)
    assert requester.replica.next_turn_at_ms <= due_ms, "it wakes in time to say so"
    assert "request" not in requester.answers
    cluster.advance(4)
    failure(requester, NoQuorum, Outcome.NOT_APPLIED)


def test_shutdown_fails_pending_transfer_with_unknown_outcome() -> None:
    cluster = elected()
    requester, other = cluster.followers
    cluster.drop = {TransferLeadership}
    request(cluster, requester, other.name)
    cluster.settle()
    assert requester.replica.pending_counts["transfers"] == 1
    (answer,) = requester.replica.fail_pending_requests(ShuttingDown, "stopping")
    assert answer[0] == "request"
    assert isinstance(answer[1], ShuttingDown)
    assert answer[1].outcome is Outcome.UNKNOWN
    assert requester.replica.pending_counts["transfers"] == 0
