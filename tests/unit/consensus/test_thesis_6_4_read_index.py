"""Tests for read-only queries with ReadIndex (Raft thesis 6.4)."""

import pytest

from raftkv.consensus.messages import Heartbeat, HeartbeatReply, ReadIndex, ReadIndexReply
from raftkv.consensus.ready import ReadGrant
from raftkv.consensus.types import Index, RaftLimits
from tests.support.consensus.harness import ConsensusCluster
from tests.support.consensus.single_node import NodeHarness, filter_messages


def make_leader(size: int = 3) -> NodeHarness:
    """A leader whose no-op (index 1) is committed."""
    harness = NodeHarness(size)
    harness.become_leader()
    for peer in harness.peers:
        harness.acknowledge(peer, 1)
    return harness


def reads(harness: NodeHarness) -> list[ReadGrant]:
    """Return the read grants of the last turn."""
    return list(harness.ready.read_grants)


def request_read(harness: NodeHarness, read_id: int) -> int:
    """Request a read, and return the number of the heartbeat round that it started, or 0."""
    assert harness.node.request_read_index(read_id)
    rounds = {m.round for m in filter_messages(harness.end_turn(), Heartbeat) if isinstance(m, Heartbeat)}
    return max(rounds, default=0)


@pytest.mark.parametrize(("size", "answers"), [(1, 0), (2, 1), (3, 1), (4, 2), (5, 2), (7, 3)])
def test_read_is_granted_once_majority_acknowledges_new_heartbeat_round(size: int, answers: int) -> None:
    """The leader issues a new round of heartbeats and waits for acknowledgments from a majority."""
    harness = make_leader(size) if size > 1 else NodeHarness(1)
    if size == 1:
        harness.time_out()
    number = request_read(harness, 7)
    for peer in harness.peers[:answers]:
        assert reads(harness) == []
        harness.receive(peer, HeartbeatReply(number))
    assert reads(harness) == [ReadGrant(7, Index(1))]


def test_replies_to_earlier_heartbeat_round_do_not_confirm_read() -> None:
    """R3: late or duplicate replies to heartbeats that were sent before the read arrived."""
    harness = make_leader()
    harness.wait(50)
    number = request_read(harness, 7)
    for _ in range(2):
        for peer in harness.peers:
            harness.receive(peer, HeartbeatReply(number - 1))
    assert reads(harness) == []
    harness.receive("n2", HeartbeatReply(number))
    assert reads(harness) == [ReadGrant(7, Index(1))]


def test_heartbeat_round_confirms_only_reads_requested_before_its_start() -> None:
    harness = make_leader()
    first = request_read(harness, 1)
    assert request_read(harness, 2) == 0, "one round at a time"
    assert request_read(harness, 3) == 0
    sent = harness.receive("n2", HeartbeatReply(first))
    assert reads(harness) == [ReadGrant(1, Index(1))]
    second = max(m.round for m in filter_messages(sent, Heartbeat) if isinstance(m, Heartbeat))
    assert second > first
    harness.receive("n3", HeartbeatReply(first))
    assert reads(harness) == []
    harness.receive("n3", HeartbeatReply(second))
    assert reads(harness) == [ReadGrant(2, Index(1)), ReadGrant(3, Index(1))]


def test_read_index_is_commit_index_at_start_of_heartbeat_round() -> None:
    """It saves its current commit index in readIndex, the lower bound of the state the query runs against."""
    harness = make_leader()
    harness.node.propose([b"a"])
    number = request_read(harness, 7)
    harness.acknowledge("n2", 2)
    harness.receive("n2", HeartbeatReply(number))
    assert reads(harness) == [ReadGrant(7, Index(1))]


def test_new_leader_grants_reads_only_after_its_no_op_commits() -> None:
    """If the leader has not yet marked an entry from its current term committed, it waits until it has."""
    harness = NodeHarness(log=[1, 1])
    harness.become_leader()
    assert request_read(harness, 7) == 0
    harness.receive("n2", HeartbeatReply(harness.leader_role.round))
    assert reads(harness) == []
    sent = harness.acknowledge("n2", 3)
    (request,) = filter_messages(sent, Heartbeat, "n2")
    assert isinstance(request, Heartbeat)
    harness.receive("n2", HeartbeatReply(request.round))
    assert reads(harness) == [ReadGrant(7, Index(3))]


def test_leader_drops_pending_reads_when_stepping_down() -> None:
    harness = make_leader()
    number = request_read(harness, 7)
    harness.receive("n3", HeartbeatReply(0), term=9)
    harness.receive("n2", HeartbeatReply(number))
    assert reads(harness) == []


def test_confirmed_read_is_dequeued_and_not_granted_again() -> None:
    harness = make_leader()
    number = request_read(harness, 7)
    harness.receive("n2", HeartbeatReply(number))
    assert harness.leader_role.read_round is None
    assert harness.leader_role.queued_reads == []
    harness.receive("n2", HeartbeatReply(number))
    assert reads(harness) == []


def test_follower_obtains_read_index_from_leader() -> None:
    """Followers can serve reads: they ask the leader for a readIndex, and wait until they have applied it."""
    harness = make_leader()
    sent = harness.receive("n3", ReadIndex(55))
    number = max(m.round for m in filter_messages(sent, Heartbeat) if isinstance(m, Heartbeat))
    sent = harness.receive("n2", HeartbeatReply(number))
    assert filter_messages(sent, ReadIndexReply, "n3") == [ReadIndexReply(55, Index(1))]
    follower = NodeHarness()
    follower.receive("n2", Heartbeat(Index(0), Index(0), 1), term=1)
    assert follower.node.request_read_index(9)
    assert filter_messages(follower.end_turn(), ReadIndex, "n2") == [ReadIndex(9)]
    follower.receive("n2", ReadIndexReply(9, Index(4)))
    assert reads(follower) == [ReadGrant(9, Index(4))]


def test_follower_replies_to_each_heartbeat_round_once() -> None:
    harness = NodeHarness()
    for number, answered in [(1, True), (1, False), (2, True), (1, False)]:
        sent = harness.receive("n2", Heartbeat(Index(0), Index(0), number), term=1)
        assert bool(sent) is answered


def test_reads_beyond_max_waiting_reads_are_rejected() -> None:
    harness = NodeHarness(limits=RaftLimits(max_waiting_reads=2))
    harness.become_leader()
    assert [harness.node.request_read_index(i) for i in range(3)] == [True, True, False]


def test_leader_in_minority_grants_no_reads_and_steps_down() -> None:
    cluster = ConsensusCluster([f"n{i}" for i in range(1, 6)])
    cluster.elect("n1")
    for name in ("n3", "n4", "n5"):
        cluster.isolate(name)
    cluster.read("n1", 1)
    cluster.run(2000)
    assert cluster.checks.granted == set()
    assert cluster.leaders == []
    assert not cluster.read("n1", 2)
