"""Tests for requests that wait until every member has applied a write and has it on disk."""

import pytest

from raftkv.consensus.messages import AppendEntries, AppliedIndexReply, AppliedIndexRequest, Message
from raftkv.consensus.types import NodeId
from raftkv.errors import ShuttingDown
from tests.support.replica.harness import ReplicaCluster, ReplicaServer


def write_and_request_confirmation(server: ReplicaServer, ticket: str, timeout_ms: float = 1000) -> None:
    server.put(ticket.encode())
    server.cluster.advance(20)
    assert ticket.encode() in server.results
    server.replica.request_replication_confirmation(ticket, server.cluster.now_ms + timeout_ms)
    server.cluster.settle()


@pytest.mark.parametrize("lost", [AppliedIndexRequest, AppliedIndexReply])
def test_confirmation_arrives_although_messages_were_lost(lost: type[Message]) -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    cluster.dropped_types = {lost}
    write_and_request_confirmation(leader, "a")
    assert "a" not in leader.results
    cluster.dropped_types = set()
    cluster.advance(400)
    assert leader.results["a"] == [[]]
    write_and_request_confirmation(leader, "b")
    cluster.advance(100)
    assert leader.results["b"] == [[]]


def test_member_that_lacks_one_write_confirms_only_earlier_writes() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    lagging = cluster.followers[0]
    leader.put(b"earlier")
    cluster.advance(100)
    cluster.partitioned = {lagging.name}
    leader.replica.request_replication_confirmation("earlier", cluster.now_ms + 1000)
    write_and_request_confirmation(leader, "expires", timeout_ms=500)
    leader.replica.request_replication_confirmation("waits", cluster.now_ms + 2000)
    cluster.partitioned = set()
    cluster.dropped_types = {AppendEntries}
    cluster.advance(600)
    assert leader.results["earlier"] == [[]]
    assert leader.results["expires"] == [[lagging.name]]
    assert "waits" not in leader.results

    # The query is still open, so the member needn't be asked again.
    cluster.dropped_types = {AppliedIndexRequest}
    cluster.advance(400)
    assert leader.results["waits"] == [[]]
    assert lagging.replica.last_applied == leader.replica.last_applied


def test_requests_that_end_in_same_turn_all_get_their_results() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    lagging = cluster.followers[0]
    cluster.partitioned = {lagging.name}
    cluster.dropped_types = {AppendEntries}
    leader.put(b"k", timeout_ms=100)
    leader.replica.request_replication_confirmation("a", cluster.now_ms + 100)
    cluster.advance(150)
    assert list(leader.results) == [b"k", "a"]


def test_shutdown_reports_members_that_have_not_confirmed() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    lagging = cluster.followers[0]
    cluster.partitioned = {lagging.name}
    cluster.dropped_types = {AppendEntries}
    leader.put(b"k")
    leader.replica.request_replication_confirmation("a", cluster.now_ms + 1000)
    cluster.settle()
    results = dict(leader.replica.fail_pending_requests(ShuttingDown, "stopping"))
    assert results["a"] == [lagging.name]
    assert isinstance(results[b"k"], ShuttingDown)


def test_request_waits_only_for_its_members_and_never_counts_a_non_member_as_confirmed() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    lagging, healthy = cluster.followers
    cluster.partitioned = {lagging.name}
    write_and_request_confirmation(leader, "all")
    stranger = NodeId("stranger")
    for ticket, members in {"some": [healthy.name], "unknown": [healthy.name, stranger]}.items():
        leader.replica.request_replication_confirmation(ticket, cluster.now_ms + 100, frozenset(members))
    cluster.settle()
    assert leader.results["some"] == [[]]
    cluster.advance(200)
    assert leader.results["unknown"] == [[stranger]]
    assert "all" not in leader.results
    cluster.advance(1000)
    assert leader.results["all"] == [[lagging.name]]
