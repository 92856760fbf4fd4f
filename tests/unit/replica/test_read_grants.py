"""Tests that a read proceeds only with a grant that was requested for it, and that no read is forgotten."""

import pytest

from raftkv.consensus import Envelope
from raftkv.consensus.messages import AppendEntries, LeaseRead, ReadIndex, ReadIndexReply
from raftkv.errors import NoQuorum, TimedOut
from tests.support.replica.harness import ReplicaCluster, ReplicaServer


def send_read(server: ReplicaServer, ticket: str, *, by_lease: bool = False) -> Envelope:
    """Start a read on a follower, and return the leader's grant without delivering it."""
    cluster = server.cluster
    server.replica.add_read_barrier(ticket, cluster.now_ms + 5000, by_lease=by_lease)
    server.run_until_idle()
    request = cluster.queue.pop()
    assert isinstance(request.message, LeaseRead if by_lease else ReadIndex)
    grant = ReadIndexReply(request.message.context, cluster.leader.replica.node.commit_index)
    return Envelope(request.receiver, request.sender, request.term, grant)


def deliver(cluster: ReplicaCluster, envelope: Envelope) -> None:
    cluster.send(envelope)
    cluster.settle()


@pytest.mark.parametrize("restarts", [False, True])
def test_grant_for_earlier_read_does_not_release_later_read(restarts: bool) -> None:
    cluster = ReplicaCluster()
    cluster.elect()
    follower = cluster.followers[0]
    old_grant = send_read(follower, "old")
    deliver(cluster, old_grant)
    if restarts:
        cluster.kill(follower)
        follower.start()
        cluster.advance(200)
    grant = send_read(follower, "new")
    deliver(cluster, old_grant)
    assert "new" not in follower.results
    deliver(cluster, grant)
    assert follower.get_result("new") is None


def test_grant_for_a_higher_id_of_a_former_disk_releases_no_read() -> None:
    cluster = ReplicaCluster()
    cluster.elect()
    follower = cluster.followers[0]
    old_grant = send_read(follower, "old")
    cluster.kill(follower)
    follower.incarnation = -1
    follower.start()
    cluster.advance(200)
    send_read(follower, "new")
    deliver(cluster, old_grant)
    assert "new" not in follower.results


def test_grant_under_lease_does_not_release_read_that_needs_quorum() -> None:
    cluster = ReplicaCluster()
    cluster.elect()
    follower = cluster.followers[0]
    grant = send_read(follower, "quorum")
    for ticket in ("lease 1", "lease 2"):
        deliver(cluster, send_read(follower, ticket, by_lease=True))
    assert list(follower.results) == ["lease 1", "lease 2"]
    deliver(cluster, grant)
    assert follower.get_result("quorum") is None


def test_leader_change_keeps_both_sent_and_queued_reads() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    follower = cluster.followers[0]
    send_read(follower, "sent")
    follower.add_read_barrier("queued")
    cluster.kill(leader)
    cluster.advance(1000)
    assert follower.results == {"sent": [None], "queued": [None]}


@pytest.mark.parametrize("changes_leader", [False, True])
def test_read_succeeds_after_earlier_read_timed_out_without_grant(changes_leader: bool) -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    follower, successor = cluster.followers
    cluster.dropped_types = {ReadIndex}
    follower.add_read_barrier("lost", timeout_ms=50)
    cluster.advance(100)
    assert isinstance(follower.get_result("lost"), NoQuorum)
    if changes_leader:
        leader.replica.transfer_leadership(successor.name, "transfer", cluster.now_ms + 5000)
    cluster.advance(300)
    cluster.dropped_types = set()
    follower.add_read_barrier("later")
    cluster.settle()
    assert follower.get_result("later") is None


def test_granted_read_fails_if_its_index_is_not_applied_in_time() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    follower = cluster.followers[0]
    cluster.partitioned = {follower.name}
    leader.put(b"k")
    cluster.advance(20)
    assert b"k" in leader.results
    cluster.partitioned = set()
    cluster.dropped_types = {AppendEntries}
    follower.add_read_barrier("read", timeout_ms=100)
    cluster.advance(150)
    assert isinstance(follower.get_result("read"), TimedOut)
