"""Tests for read-only queries with ReadIndex (Raft thesis 6.4)."""

from __future__ import annotations

import pytest

from raftkv.consensus.messages import Heartbeat, HeartbeatReply, ReadIndex, ReadIndexReply
from raftkv.consensus.ready import ReadGrant
from raftkv.consensus.types import Index, RaftLimits
from tests.support.consensus.harness import ConsensusCluster
from tests.support.consensus.single_node import NodeHarness, filter_messages


def make_leader(size: int = 3) -> NodeHarness:
    """A leader whose no-op (index 1) is committed."""
    single = NodeHarness(size)
    single.become_leader()
    for peer in single.peers:
        single.acknowledge(peer, 1)
    return single


def reads(single: NodeHarness) -> list[ReadGrant]:
    """Return the read grants of the last turn."""
    return list(single.ready.read_grants)


def request_read(single: NodeHarness, read_id: int) -> int:
    """Request a read, and return the number of the heartbeat round that it started, or 0."""
    assert single.node.request_read_index(read_id)
    rounds = {m.round for m in filter_messages(single.end_turn(), Heartbeat) if isinstance(m, Heartbeat)}
    return max(rounds, default=0)


@pytest.mark.parametrize(("size", "answers"), [(1, 0), (2, 1), (3, 1), (4, 2), (5, 2), (7, 3)])
def test_read_is_granted_once_majority_acknowledges_new_heartbeat_round(size: int, answers: int) -> None:
    """The leader issues a new round of heartbeats and waits for acknowledgments from a majority."""
    single = make_leader(size) if size > 1 else NodeHarness(1)
    if size == 1:
        single.time_out()
    number = request_read(single, 7)
    for peer in single.peers[:answers]:
        assert reads(single) == []
        single.receive(peer, HeartbeatReply(number))
    assert reads(single) == [ReadGrant(7, Index(1))]


def test_replies_to_earlier_heartbeat_round_do_not_confirm_read() -> None:
    """R3: late or duplicate replies to heartbeats that were sent before the read arrived."""
    single = make_leader()
    single.wait(50)
    number = request_read(single, 7)
    for _ in range(2):
        for peer in single.peers:
            single.receive(peer, HeartbeatReply(number - 1))
    assert reads(single) == []
    single.receive("n2", HeartbeatReply(number))
    assert reads(single) == [ReadGrant(7, Index(1))]


def test_heartbeat_round_confirms_only_reads_requested_before_its_start() -> None:
    single = make_leader()
    first = request_read(single, 1)
    assert request_read(single, 2) == 0, "one round at a time"
    assert request_read(single, 3) == 0
    sent = single.receive("n2", HeartbeatReply(first))
    assert reads(single) == [ReadGrant(1, Index(1))]
    second = max(m.round for m in filter_messages(sent, Heartbeat) if isinstance(m, Heartbeat))
    assert second > first
    single.receive("n3", HeartbeatReply(first))
    assert reads(single) == []
    single.receive("n3", HeartbeatReply(second))
    assert reads(single) == [ReadGrant(2, Index(1)), ReadGrant(3, Index(1))]


def test_read_index_is_commit_index_at_start_of_heartbeat_round() -> None:
    """It saves its current commit index in readIndex, the lower bound of the state the query runs against."""
    single = make_leader()
    single.node.propose([b"a"])
    number = request_read(single, 7)
    single.acknowledge("n2", 2)
    single.receive("n2", HeartbeatReply(number))
    assert reads(single) == [ReadGrant(7, Index(1))]


def test_new_leader_grants_reads_only_after_its_no_op_commits() -> None:
    """If the leader has not yet marked an entry from its current term committed, it waits until it has."""
    single = NodeHarness(log=[1, 1])
    single.become_leader()
    assert request_read(single, 7) == 0
    single.receive("n2", HeartbeatReply(single.leader_role.round))
    assert reads(single) == []
    sent = single.acknowledge("n2", 3)
    (request,) = filter_messages(sent, Heartbeat, "n2")
    assert isinstance(request, Heartbeat)
    single.receive("n2", HeartbeatReply(request.round))
    assert reads(single) == [ReadGrant(7, Index(3))]


def test_leader_drops_pending_reads_when_stepping_down() -> None:
    single = make_leader()
    number = request_read(single, 7)
    single.receive("n3", HeartbeatReply(0), term=9)
    single.receive("n2", HeartbeatReply(number))
    assert reads(single) == []


def test_confirmed_read_is_dequeued_and_not_granted_again() -> None:
    single = make_leader()
    number = request_read(single, 7)
    single.receive("n2", HeartbeatReply(number))
    assert single.leader_role.read_round is None
    assert single.leader_role.queued_reads == []
    single.receive("n2", HeartbeatReply(number))
    assert reads(single) == []


def test_follower_obtains_read_index_from_leader() -> None:
    """Followers can serve reads: they ask the leader for a readIndex, and wait until they have applied it."""
    single = make_leader()
    sent = single.receive("n3", ReadIndex(55))
    number = max(m.round for m in filter_messages(sent, Heartbeat) if isinstance(m, Heartbeat))
    sent = single.receive("n2", HeartbeatReply(number))
    assert filter_messages(sent, ReadIndexReply, "n3") == [ReadIndexReply(55, Index(1))]
    follower = NodeHarness()
    follower.receive("n2", Heartbeat(Index(0), Index(0), 1), term=1)
    assert follower.node.request_read_index(9)
    assert filter_messages(follower.end_turn(), ReadIndex, "n2") == [ReadIndex(9)]
    follower.receive("n2", ReadIndexReply(9, Index(4)))
    assert reads(follower) == [ReadGrant(9, Index(4))]


def test_follower_replies_to_each_heartbeat_round_once() -> None:
    single = NodeHarness()
    for number, answered in [(1, True), (1, False), (2, True), (1, False)]:
        sent = single.receive("n2", Heartbeat(Index(0), Index(0), number), term=1)
        assert bool(sent) is answered


def test_reads_beyond_max_waiting_reads_are_rejected() -> None:
    single = NodeHarness(limits=RaftLimits(max_waiting_reads=2))
    single.become_leader()
    assert [single.node.request_read_index(i) for i in range(3)] == [True, True, False]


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
