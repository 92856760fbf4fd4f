"""Tests for leadership transfer requests, and for reads and writes during a transfer."""

import pytest

from raftkv.consensus.messages import AppendEntries, TimeoutNow, TransferLeadership
from raftkv.consensus.types import NodeId
from raftkv.errors import BadRequest, NoQuorum, NoSuccessor, Outcome, ShuttingDown, TimedOut
from raftkv.state_machine.commands.results import PutResult
from tests.support.replica.harness import ReplicaCluster, ReplicaServer


def request(
    cluster: ReplicaCluster, server: ReplicaServer, target: str | None, timeout_ms: float = 5000
) -> None:
    """Request a leadership transfer with the ticket "request"."""
    server.replica.transfer_leadership(
        None if target is None else NodeId(target), "request", cluster.now_ms + timeout_ms
    )


def cluster_with_leader(size: int = 3) -> ReplicaCluster:
    cluster = ReplicaCluster(size)
    cluster.elect()
    return cluster


def assert_failed(server: ReplicaServer, kind: type[Exception], outcome: Outcome) -> str:
    """Check the type and outcome of the error for the ticket "request", and return its message."""
    error = server.get_result("request")
    assert isinstance(error, kind)
    assert getattr(error, "outcome") is outcome  # noqa: B009 (kind is any error with one)
    return str(error)


def test_transfer_requested_on_leader_makes_target_leader() -> None:
    cluster = cluster_with_leader()
    old = cluster.leader
    new = cluster.followers[1]
    request(cluster, old, new.name)
    cluster.settle()
    assert old.get_result("request") == (new.name, 2)
    assert cluster.leader is new


@pytest.mark.parametrize("self_elected", [False, True])
def test_transfer_requested_on_follower_makes_target_leader(self_elected: bool) -> None:
    cluster = cluster_with_leader()
    requester, other = cluster.followers
    request(cluster, requester, (requester if self_elected else other).name)
    cluster.settle()
    assert requester.get_result("request") == (cluster.leader.name, 2)
    assert cluster.leader is (requester if self_elected else other)


@pytest.mark.parametrize("through_the_leader", [False, True])
def test_transfer_without_target_elects_another_member(through_the_leader: bool) -> None:
    cluster = cluster_with_leader()
    old = cluster.leader
    requester = old if through_the_leader else cluster.followers[0]
    request(cluster, requester, None)
    cluster.settle()
    assert cluster.leader is not old
    assert requester.get_result("request") == (cluster.leader.name, 2)


def test_transfer_to_current_leader_succeeds_without_messages() -> None:
    cluster = cluster_with_leader()
    leader = cluster.leader
    for requester in (leader, cluster.followers[0]):
        request(cluster, requester, leader.name)
        requester.run_until_idle()
        assert requester.get_result("request") == (leader.name, 1)
    assert not cluster.queue


def test_transfer_to_non_member_raises_bad_request() -> None:
    cluster = cluster_with_leader()
    with pytest.raises(BadRequest, match="'n9' is not a member of this cluster, which has n1, n2, n3"):
        request(cluster, cluster.leader, "n9")


def test_transfer_in_single_node_cluster_fails_with_no_successor() -> None:
    cluster = cluster_with_leader(1)
    request(cluster, cluster.leader, None)
    cluster.settle()
    assert_failed(cluster.leader, NoSuccessor, Outcome.NOT_APPLIED)


def test_writes_during_transfer_wait_and_are_applied_once_by_new_leader() -> None:
    cluster = cluster_with_leader()
    old = cluster.leader
    new = cluster.followers[0]
    cluster.dropped_types = {TimeoutNow}
    request(cluster, old, new.name)
    cluster.settle()
    for server in cluster.live_servers:
        server.put(server.name.encode())
    cluster.settle()
    assert old.replica.pending_counts["commands"] == 1
    assert not any(server.results for server in cluster.live_servers)
    cluster.dropped_types = set()
    cluster.advance(51)
    assert cluster.leader is new
    for server in cluster.live_servers:
        assert isinstance(server.get_result(server.name.encode()), PutResult)
        assert server.machine.store.revision == 3


def test_read_barriers_during_transfer_succeed() -> None:
    cluster = cluster_with_leader()
    old = cluster.leader
    new = cluster.followers[0]
    request(cluster, old, new.name)
    for server in cluster.live_servers:
        server.add_read_barrier("read")
    cluster.settle()
    assert cluster.leader is new
    assert [server.get_result("read") for server in cluster.live_servers] == [None] * 3


def test_transfer_to_partitioned_target_times_out_and_writes_resume() -> None:
    cluster = cluster_with_leader()
    old = cluster.leader
    target = cluster.followers[0]
    cluster.partitioned.add(target.name)
    old.put(b"before")
    cluster.settle()
    request(cluster, old, target.name)
    cluster.settle()
    old.put(b"meanwhile")
    cluster.advance(298)
    assert "request" not in old.results
    assert b"meanwhile" not in old.results
    cluster.advance(4)
    detail = assert_failed(old, TimedOut, Outcome.UNKNOWN)
    assert detail.startswith(
        f"Leadership transfer failed: {target.name} did not take over in time. The leader is {old.name}."
    )
    assert old.get_result(b"meanwhile") == PutResult(2, 1)


@pytest.mark.parametrize("through_the_leader", [False, True])
def test_transfer_to_unreachable_member_is_rejected_without_blocking_writes(through_the_leader: bool) -> None:
    cluster = cluster_with_leader()
    old = cluster.leader
    requester, target = cluster.followers
    requester = old if through_the_leader else requester
    cluster.kill(target)
    request(cluster, requester, target.name)
    old.put(b"k")
    cluster.settle()
    assert (
        assert_failed(requester, NoSuccessor, Outcome.NOT_APPLIED)
        == f"Leadership transfer failed: {target.name} is not reachable. Choose another member"
    )
    assert old.get_result(b"k") == PutResult(1, 1)


def test_second_transfer_aborts_first_and_succeeds() -> None:
    cluster = cluster_with_leader()
    old = cluster.leader
    one, other = cluster.followers
    cluster.partitioned.add(one.name)
    old.put(b"k")
    cluster.settle()
    request(cluster, old, one.name)
    cluster.settle()
    old.replica.transfer_leadership(other.name, "second", cluster.now_ms + 5000)
    cluster.dropped_types = {TimeoutNow}  # gives the old leader time to report the failure
    cluster.settle()
    cluster.advance(4)
    detail = assert_failed(old, TimedOut, Outcome.UNKNOWN)
    assert detail.startswith(
        f"Leadership transfer failed: {one.name} did not take over in time. The leader is {old.name}."
    )
    cluster.dropped_types = set()
    cluster.advance(60)
    assert old.get_result("second") == (other.name, 2)


def test_lost_transfer_request_times_out_before_its_deadline() -> None:
    """The request is not resent, because a transfer blocks writes."""
    cluster = cluster_with_leader()
    requester, other = cluster.followers
    cluster.dropped_types = {TransferLeadership}
    request(cluster, requester, other.name)
    cluster.advance(1198)
    assert "request" not in requester.results
    cluster.dropped_types = set()
    cluster.advance(4)
    assert_failed(requester, TimedOut, Outcome.UNKNOWN)
    assert cluster.leader not in (requester, other)


def test_transfer_requested_without_leader_completes_after_election() -> None:
    cluster = cluster_with_leader()
    requester, other = cluster.followers
    cluster.dropped_types = {AppendEntries}  # a leader can be elected, but can't commit
    cluster.kill(cluster.leader)
    request(cluster, requester, requester.name, timeout_ms=3000)
    cluster.settle()
    assert "request" not in requester.results
    cluster.dropped_types = set()
    cluster.advance(2000)
    assert cluster.leader is requester
    assert requester.get_result("request") == (requester.name, requester.replica.node.current_term)
    assert other.alive


def test_transfer_without_target_requested_before_first_election_completes_in_second_term() -> None:
    cluster = ReplicaCluster()
    request(cluster, cluster["n1"], None)
    cluster.advance(1500)
    assert cluster["n1"].get_result("request") == (
        cluster.leader.name,
        cluster.leader.replica.node.current_term,
    )
    assert cluster.leader.replica.node.current_term == 2


def test_transfer_without_leader_fails_with_no_quorum_at_deadline() -> None:
    cluster = cluster_with_leader()
    requester, other = cluster.followers
    cluster.kill(cluster.leader)
    cluster.kill(other)
    request(cluster, requester, other.name, timeout_ms=100)
    due_ms = cluster.now_ms + 100
    cluster.advance(98)
    assert requester.replica.next_turn_at_ms <= due_ms, "it wakes in time to say so"
    assert "request" not in requester.results
    cluster.advance(4)
    assert_failed(requester, NoQuorum, Outcome.NOT_APPLIED)


def test_shutdown_fails_pending_transfer_with_unknown_outcome() -> None:
    cluster = cluster_with_leader()
    requester, other = cluster.followers
    cluster.dropped_types = {TransferLeadership}
    request(cluster, requester, other.name)
    cluster.settle()
    assert requester.replica.pending_counts["transfers"] == 1
    (answer,) = requester.replica.fail_pending_requests(ShuttingDown, "stopping")
    assert answer[0] == "request"
    assert isinstance(answer[1], ShuttingDown)
    assert answer[1].outcome is Outcome.UNKNOWN
    assert requester.replica.pending_counts["transfers"] == 0
