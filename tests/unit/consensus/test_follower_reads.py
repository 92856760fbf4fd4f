"""Tests for when a follower's read request confirms the leader without a heartbeat round.

See docs/internals/design.md#follower-reads.
"""

import pytest

from raftkv.consensus.messages import Heartbeat, HeartbeatReply, LeaseRead, ReadIndex, ReadIndexReply
from raftkv.consensus.types import (
    AddLearner,
    Index,
    NodeId,
    PromoteLearner,
    RaftLimits,
    RaftTiming,
    RemoveMember,
)
from tests.support.consensus.harness import ConsensusCluster
from tests.support.consensus.single_node import NodeHarness, filter_messages

N1, N2, N3, N4 = map(NodeId, ("n1", "n2", "n3", "n4"))


def established_leader(size: int = 3, timing: RaftTiming = RaftTiming()) -> NodeHarness:
    """Return a leader whose peers have all acknowledged its no-op and its first heartbeat."""
    leader = NodeHarness(size, timing=timing)
    leader.become_leader()
    acknowledge_everything(leader, *leader.peers)
    return leader


def acknowledge_everything(leader: NodeHarness, *peers: str) -> None:
    for peer in peers:
        leader.acknowledge(peer, leader.node.log.last_index)
        leader.receive(peer, HeartbeatReply(leader.leader_role.round))


def is_granted_immediately(leader: NodeHarness, follower: str, term: int | None = None) -> bool:
    return bool(filter_messages(leader.receive(follower, ReadIndex(7), term), ReadIndexReply))


def leader_with_learner(size: int) -> NodeHarness:
    leader = established_leader(size)
    leader.node.change_members(1, AddLearner(N4, "n4:1", promote=False), force=False)
    leader.end_turn()
    acknowledge_everything(leader, *leader.peers, N4)
    return leader


@pytest.mark.parametrize(("size", "expected"), [(2, True), (3, True), (4, False), (5, False)])
def test_heartbeat_round_is_skipped_only_if_leader_and_follower_form_quorum(
    size: int, expected: bool
) -> None:
    assert is_granted_immediately(established_leader(size), N2) is expected


@pytest.mark.parametrize("request_type", [ReadIndex, LeaseRead])
def test_immediate_read_index_reply_has_commit_index_and_starts_no_heartbeat_round(
    request_type: type[ReadIndex | LeaseRead],
) -> None:
    leader = established_leader()
    leader.node.propose([b"committed", b"uncommitted"])
    leader.acknowledge(N3, 2)
    round_before = leader.leader_role.round
    assert filter_messages(leader.receive(N2, request_type(7)), ReadIndexReply) == [
        ReadIndexReply(7, Index(2))
    ]
    assert leader.leader_role.round == round_before


def test_read_index_reply_comes_with_commit_heartbeat_while_large_append_is_in_flight() -> None:
    leader = established_leader()
    leader.node.propose([b"small"])
    leader.end_turn()
    leader.acknowledge(N2, 2)
    leader.node.propose([bytes(RaftLimits().max_urgent_bytes + 1)])
    assert [envelope.bulk for envelope in leader.end_turn() if envelope.receiver == N2] == [True]

    sent = leader.receive(N2, ReadIndex(7))
    assert filter_messages(sent, ReadIndexReply) == [ReadIndexReply(7, Index(2))]
    notices = [message for message in filter_messages(sent, Heartbeat, N2) if isinstance(message, Heartbeat)]
    assert [(notice.leader_commit, notice.match_index) for notice in notices] == [(2, 2)]
    assert not filter_messages(leader.receive(N2, ReadIndex(9)), Heartbeat)


def test_read_is_not_granted_before_first_commit_of_term() -> None:
    leader = NodeHarness(log=[1, 1])
    leader.become_leader()
    leader.receive(N2, HeartbeatReply(leader.leader_role.round))
    assert not is_granted_immediately(leader, N2)


@pytest.mark.parametrize("offset", [-1, 1])
def test_read_request_from_other_term_is_not_granted(offset: int) -> None:
    leader = established_leader()
    assert not is_granted_immediately(leader, N2, leader.node.current_term + offset)


def test_read_is_granted_immediately_to_voter_but_not_to_learner() -> None:
    leader = leader_with_learner(3)
    assert not is_granted_immediately(leader, N4)
    assert is_granted_immediately(leader, N2)


def test_immediate_read_index_reply_in_joint_membership_needs_majority_of_old_voters() -> None:
    leader = leader_with_learner(2)
    leader.node.change_members(2, PromoteLearner(N4), force=True)
    assert leader.node.membership.is_joint
    assert not is_granted_immediately(leader, N4)
    assert is_granted_immediately(leader, N2)


@pytest.mark.parametrize(("removed", "expected"), [(N1, False), (N2, False), (N3, True)])
def test_immediate_read_index_reply_in_joint_membership_needs_majority_of_new_voters(
    removed: NodeId, expected: bool
) -> None:
    leader = established_leader()
    leader.node.change_members(1, RemoveMember(removed), force=False)
    assert leader.node.membership.is_joint
    assert is_granted_immediately(leader, N2) is expected


def test_follower_read_does_not_confirm_other_pending_reads() -> None:
    leader = leader_with_learner(3)
    leader.node.request_read_index(1)
    leader.receive(N4, ReadIndex(2))
    sent = leader.receive(N2, ReadIndex(3))
    assert filter_messages(sent, ReadIndexReply) == [ReadIndexReply(3, leader.node.commit_index)]
    assert not leader.ready.read_grants


def test_follower_read_leaves_lease_expiry_and_confirmation_times_of_leader_unchanged() -> None:
    leader = established_leader(timing=RaftTiming(lease_ms=100))
    node = leader.node
    before = (node.leader_lease_expires_at_ms, node.leadership_confirmed_at_ms, node.up_to_date_at_ms)
    leader.wait(node.timing.heartbeat_ms)
    assert is_granted_immediately(leader, N2)
    assert (node.leader_lease_expires_at_ms, node.leadership_confirmed_at_ms, node.up_to_date_at_ms) == before


def test_reconnected_follower_gets_immediate_read_index_reply_only_after_new_heartbeat_round() -> None:
    leader = established_leader()
    leader.wait(leader.node.timing.heartbeat_ms)
    leader.node.on_peer_lost(N2)
    leader.receive(N2, HeartbeatReply(leader.leader_role.round))
    assert not is_granted_immediately(leader, N2)
    leader.receive(N2, HeartbeatReply(leader.leader_role.round))
    assert is_granted_immediately(leader, N2)


def depose_silently(cluster: ConsensusCluster) -> None:
    """Transfer leadership from n1 to n3, which commits a write with n2. n1 learns nothing of that."""
    cluster.cut(N2, N1, both=False)
    cluster.cut(N3, N1, both=False)
    assert cluster.transfer_leadership(N1, N3) == ""
    cluster.settle()
    cluster.propose(N3, b"unknown to n1")
    cluster.settle()
    assert cluster.leaders == [N1, N3]
    assert cluster.node(N3).commit_index > cluster.node(N1).commit_index


@pytest.mark.parametrize("paxos", [(), (N1, N2, N3)], ids=["raft", "paxos"])
def test_delayed_read_index_request_does_not_confirm_later_read_on_deposed_leader(
    paxos: tuple[str, ...],
) -> None:
    cluster = ConsensusCluster([N1, N2, N3], paxos=paxos)
    cluster.elect(N1)
    cluster.read(N2, 1)
    depose_silently(cluster)
    cluster.read(N1, 2)
    cluster.heal()
    cluster.deliver((N2, N1))
    assert filter_messages(cluster.in_flight(N1, N2), ReadIndexReply)
    cluster.settle()
    assert 2 not in cluster.checks.granted


@pytest.mark.parametrize("paxos", [(), (N1, N2, N3)], ids=["raft", "paxos"])
def test_wiped_node_with_voter_id_does_not_confirm_deposed_leader(
    paxos: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = ConsensusCluster([N1, N2, N3], paxos=paxos)
    cluster.elect(N1)
    depose_silently(cluster)

    # n2 forgets its vote for n3. That breaks the invariants about disks, but reads are still checked.
    monkeypatch.setattr(cluster.checks, "disk_changed", lambda *_: None)
    monkeypatch.setattr(cluster.checks, "turn_ended", lambda *_: None)
    cluster.crash(N2)
    cluster.join(N2)
    cluster.heal()
    cluster.isolate(N3)
    cluster.peer_lost(N1, N2)
    assert cluster.run(100, until=lambda: cluster.node(N2).leader == N1)

    assert cluster.read(N2, 1)
    cluster.run(100)
    assert not cluster.checks.granted
