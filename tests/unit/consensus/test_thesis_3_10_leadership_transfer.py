"""Tests for leadership transfer (Raft thesis 3.10). See also tests/unit/golden/transfer."""

from __future__ import annotations

import pytest

from raftkv.consensus import ConsensusNode, Envelope
from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    PreVote,
    Propose,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    TimeoutNow,
    TransferLeadership,
)
from raftkv.consensus.roles import Candidate, Follower, Leader, PreCandidate
from raftkv.consensus.types import Index, Membership, NodeId, RaftTiming, Term
from tests.support.consensus.harness import ConsensusCluster
from tests.support.consensus.single_node import (
    NodeHarness,
    extract_votes,
    filter_messages,
    make_append_entries,
)

N2 = NodeId("n2")
N3 = NodeId("n3")
TIMEOUT_MS = RaftTiming().election_timeout_min_ms


def make_leader(size: int = 3, *, up_to_date: tuple[str, ...] = ("n2", "n3")) -> NodeHarness:
    """Return n1 as the leader, with its no-op acknowledged by the ``up_to_date`` peers."""
    single = NodeHarness(size)
    single.become_leader()
    for peer in up_to_date:
        single.acknowledge(peer, 1)
    return single


def transfer(single: NodeHarness, target: NodeId | None) -> list[Envelope]:
    assert not single.node.transfer_leadership(target)
    return single.end_turn()


def timeout_now_receivers(sent: list[Envelope]) -> list[str]:
    return [envelope.receiver for envelope in sent if isinstance(envelope.message, TimeoutNow)]


# -- the leader --------------------------------------------------------------------------------------------


def test_up_to_date_target_gets_timeout_now_immediately() -> None:
    single = make_leader()
    assert timeout_now_receivers(transfer(single, N2)) == ["n2"]
    assert single.node.transfer_target == N2


def test_target_gets_timeout_now_only_after_acknowledging_whole_log() -> None:
    """2. The prior leader fully updates the target server's log to match its own log."""
    single = make_leader()
    single.node.propose([b"a", b"b"])
    assert timeout_now_receivers(transfer(single, N2)) == []
    assert timeout_now_receivers(single.acknowledge("n3", 3)) == []
    assert timeout_now_receivers(single.acknowledge("n2", 2)) == []
    assert timeout_now_receivers(single.acknowledge("n2", 3)) == ["n2"]
    assert timeout_now_receivers(single.end_turn()) == []


def test_timeout_now_is_resent_after_heartbeat_interval() -> None:
    """The message may be lost."""
    single = make_leader()
    assert timeout_now_receivers(transfer(single, N2)) == ["n2"]
    assert timeout_now_receivers(single.wait(49)) == []
    assert timeout_now_receivers(single.wait(1)) == ["n2"]


def test_leader_accepts_no_proposals_during_transfer() -> None:
    """1. The prior leader stops accepting new client requests."""
    single = make_leader(up_to_date=("n3",))
    transfer(single, N2)
    assert not single.node.propose([b"own"])
    single.receive("n3", Propose((b"forwarded",)))
    assert single.node.log.last_index == 1
    single.wait(TIMEOUT_MS - 1)
    assert single.node.transfer_target == N2


def test_leader_grants_reads_during_transfer() -> None:
    """Their heartbeat rounds prove that no other node leads yet."""
    single = make_leader(up_to_date=("n3",))
    transfer(single, N2)
    single.receive("n3", ReadIndex(7))
    sent = single.receive("n2", HeartbeatReply(single.leader_role.round))
    assert filter_messages(sent, ReadIndexReply, "n3") == [ReadIndexReply(7, Index(1))]


def test_transfer_is_aborted_after_election_timeout() -> None:
    """If ... the leadership transfer does not complete after about an election timeout, it aborts."""
    single = make_leader(up_to_date=("n3",))
    transfer(single, N2)
    for _ in range(5):
        single.wait(50)
        single.receive_heartbeat_replies()
    assert single.node.tick_due_at_ms <= single.now_ms + 50
    single.wait(49)
    assert single.node.transfer_target == N2
    assert single.node.tick_due_at_ms == single.now_ms + 1
    single.wait(1)
    assert single.node.transfer_target is None
    assert single.node.propose([b"a"])
    assert timeout_now_receivers(single.acknowledge("n2", 2)) == []


def test_repeated_transfer_to_same_target_does_not_extend_deadline() -> None:
    single = make_leader(up_to_date=("n3",))
    transfer(single, N2)
    single.wait(200)
    single.receive_heartbeat_replies()
    transfer(single, N2)
    transfer(single, None)
    single.wait(100)
    assert single.node.transfer_target is None


def test_transfer_to_another_target_replaces_pending_transfer() -> None:
    single = make_leader(up_to_date=("n3",))
    transfer(single, N2)
    single.wait(200)
    single.receive_heartbeat_replies()
    assert timeout_now_receivers(transfer(single, N3)) == ["n3"]
    single.wait(200)
    assert single.node.transfer_target == N3


def test_transfer_to_leader_itself_cancels_pending_transfer() -> None:
    single = make_leader(up_to_date=("n3",))
    transfer(single, N2)
    transfer(single, NodeId("n1"))
    assert single.node.transfer_target is None
    assert single.node.leader == "n1"


@pytest.mark.parametrize("target", ["n9", ""])
def test_transfer_to_non_member_is_rejected(target: str) -> None:
    single = make_leader()
    assert single.node.transfer_leadership(NodeId(target))
    single.receive("n3", TransferLeadership(NodeId(target)))
    assert single.node.transfer_target is None


def test_lost_connection_to_target_aborts_transfer() -> None:
    single = make_leader(up_to_date=("n3",))
    transfer(single, N2)
    single.node.on_peer_lost(N3)
    assert single.node.transfer_target == N2
    single.node.on_peer_lost(N2)
    assert single.node.transfer_target is None


def test_leader_clears_transfer_target_when_stepping_down() -> None:
    single = make_leader()
    transfer(single, N2)
    single.receive("n2", RequestVote(Index(1), Term(1), transfer=True), term=2)
    assert single.node.transfer_target is None
    assert single.node.transfer_leadership(N3)


def test_default_target_is_connected_follower_with_longest_log() -> None:
    single = make_leader(5, up_to_date=("n2", "n3", "n4", "n5"))
    single.node.propose([b"a"])
    single.end_turn()
    single.acknowledge("n4", 2)
    transfer(single, None)
    assert single.node.transfer_target == "n4"
    single.node.on_peer_lost(NodeId("n4"))
    assert single.node.transfer_target is None
    for peer in ("n2", "n3"):
        single.node.on_peer_lost(NodeId(peer))
    transfer(single, None)
    assert single.node.transfer_target == "n5"


def test_transfer_without_target_needs_recently_responsive_follower() -> None:
    alone = NodeHarness(1)
    alone.time_out()
    assert alone.node.transfer_leadership(None)
    single = make_leader(5)
    single.wait(200)
    for peer in ("n4", "n5"):
        single.receive(peer, HeartbeatReply(0))
    single.wait(101)
    transfer(single, None)
    assert single.node.transfer_target in ("n4", "n5")


# -- the others --------------------------------------------------------------------------------------------


def test_follower_forwards_transfer_request_to_leader() -> None:
    single = NodeHarness()
    assert single.node.transfer_leadership(N2)
    single.receive("n2", make_append_entries(0, 0), term=1)
    (sent,) = transfer(single, N3)
    assert (sent.receiver, sent.message) == ("n2", TransferLeadership(N3))


def test_only_leader_acts_on_forwarded_transfer_request() -> None:
    single = make_leader()
    assert timeout_now_receivers(single.receive("n3", TransferLeadership(N2))) == ["n2"]
    follower = NodeHarness()
    follower.receive("n2", make_append_entries(0, 0), term=1)
    assert follower.receive("n3", TransferLeadership(N2), term=1) == []


def test_transfer_election_skips_pre_vote_and_overrides_leader_stickiness() -> None:
    """3. The target campaigns immediately, and flags its vote request as a transfer (4.2.3)."""
    single = NodeHarness()
    single.receive("n2", make_append_entries(0, 0), term=1)
    sent = single.receive("n2", TimeoutNow(), term=1)
    assert isinstance(single.node.role, Candidate)
    assert single.node.current_term == 2
    assert filter_messages(sent, RequestVote) == [RequestVote(Index(0), Term(0), transfer=True)] * 2
    assert filter_messages(sent, PreVote) == []
    voter = NodeHarness()
    voter.receive("n2", make_append_entries(0, 0), term=1)
    assert voter.receive("n3", RequestVote(Index(0), Term(0)), term=2) == []
    (vote,) = voter.receive("n3", RequestVote(Index(0), Term(0), transfer=True), term=2)
    assert extract_votes([vote]) == [True]


def test_pre_vote_does_not_raise_term_of_follower_with_live_leader() -> None:
    voter = NodeHarness()
    voter.receive("n2", make_append_entries(0, 0), term=1)
    (reply,) = voter.receive("n3", PreVote(Term(2), Index(0), Term(0)), term=1)
    assert reply.term == 1
    assert voter.node.current_term == 1


def test_leader_votes_for_transfer_target_and_steps_down() -> None:
    single = make_leader()
    transfer(single, N2)
    sent = single.receive("n2", RequestVote(Index(1), Term(1), transfer=True), term=2)
    assert extract_votes(sent, "n2") == [True]
    assert isinstance(single.node.role, Follower)


def test_transfer_vote_is_denied_if_candidate_log_is_stale_or_voter_already_voted() -> None:
    single = make_leader()
    single.node.propose([b"a"])
    single.end_turn()
    sent = single.receive("n2", RequestVote(Index(1), Term(1), transfer=True), term=2)
    assert extract_votes(sent) == [False]
    voter = NodeHarness(vote="n2", term=2)
    sent = voter.receive("n3", RequestVote(Index(0), Term(0), transfer=True), term=2)
    assert extract_votes(sent) == [False]


def test_target_persists_own_vote_before_requesting_or_counting_votes() -> None:
    single = NodeHarness(instant_disk=False)
    single.receive("n2", make_append_entries(0, 0), term=1)
    single.complete_write()
    assert filter_messages(single.receive("n2", TimeoutNow(), term=1), RequestVote) == []
    assert isinstance(single.node.role, Candidate)
    assert single.node.role.votes == {}
    assert len(filter_messages(single.complete_write(), RequestVote)) == 2
    assert single.node.role.votes == {"n1": True}


def test_election_after_failed_transfer_uses_pre_vote_and_no_transfer_flag() -> None:
    single = NodeHarness()
    single.receive("n2", make_append_entries(0, 0), term=1)
    single.receive("n2", TimeoutNow(), term=1)
    single.time_out()
    assert isinstance(single.node.role, PreCandidate)
    sent = single.grant_pre_vote("n3")
    assert filter_messages(sent, RequestVote) == [RequestVote(Index(0), Term(0))] * 2


def test_pre_candidate_becomes_candidate_on_timeout_now() -> None:
    """The connection to the leader broke just after the message arrived."""
    single = NodeHarness(5)
    single.receive("n2", make_append_entries(0, 0), term=1)
    single.node.on_peer_lost(N2)
    single.wait(5)
    assert isinstance(single.node.role, PreCandidate)
    single.receive("n2", TimeoutNow(), term=1)
    assert isinstance(single.node.role, Candidate)


def test_timeout_now_from_older_term_is_ignored() -> None:
    single = NodeHarness(term=3)
    assert single.receive("n2", TimeoutNow(), term=2) == []
    single.receive("n2", make_append_entries(0, 0), term=3)
    single.receive("n2", TimeoutNow(), term=3)
    assert single.receive("n2", TimeoutNow(), term=3) == []  # a duplicate, whose term is now stale
    assert single.node.current_term == 4


def test_non_voter_ignores_timeout_now() -> None:
    """TestTransferNonMember."""
    node = ConsensusNode(
        NodeId("n9"), Membership.from_voters("n1", "n2", "n3"), uniform=lambda low, high: low, now_ms=0.0
    )
    node.step(Envelope(N2, NodeId("n9"), Term(0), TimeoutNow()))
    assert isinstance(node.role, Follower)
    assert node.current_term == 0
    assert node.take_ready().messages_after_persist == ()


def test_leader_ignores_timeout_now() -> None:
    single = make_leader()
    assert timeout_now_receivers(single.receive("n2", TimeoutNow())) == []
    assert isinstance(single.node.role, Leader)
    assert single.node.current_term == 1


# -- a cluster ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [2, 3, 5])
def test_transferring_leadership_through_all_nodes_keeps_every_entry(size: int) -> None:
    """TestLeaderTransferBack."""
    names = [f"n{i}" for i in range(1, size + 1)]
    cluster = ConsensusCluster(names)
    cluster.elect("n1")
    for old, new in zip(names, [*names[1:], "n1"], strict=True):
        assert cluster.propose(old, old.encode())
        assert not cluster.transfer_leadership(old, new)
        cluster.settle()
        assert cluster.leaders == [new]
        cluster.advance(3)
        cluster.settle()
    logs = {tuple(cluster.node(name).log.slice(Index(1))) for name in names}
    assert len(logs) == 1
    assert [each.data for each in logs.pop() if each.data] == [name.encode() for name in names]


def test_transfer_to_lagging_follower_succeeds_within_election_timeout() -> None:
    """TestLeaderTransferToSlowFollower: the target was partitioned, and has to be probed."""
    cluster = ConsensusCluster(["n1", "n2", "n3"])
    cluster.elect("n1")
    cluster.isolate("n3")
    for number in range(20):
        cluster.propose("n1", b"%d" % number)
        cluster.settle()
    cluster.heal()
    cluster.transfer_leadership("n1", "n3")
    assert cluster.run(TIMEOUT_MS, until=lambda: cluster.leaders == ["n3"])
    assert cluster.node("n3").log.last_term == 2


def test_higher_term_aborts_transfer() -> None:
    """TestLeaderTransferReceiveHigherTermVote."""
    single = make_leader(up_to_date=("n3",))
    transfer(single, N2)
    single.receive("n3", HeartbeatReply(0), term=5)
    assert single.node.transfer_target is None
    assert single.node.leader is None


def test_entry_proposed_before_transfer_is_sent_to_target() -> None:
    single = make_leader()
    assert single.node.propose([b"a"])
    sent = transfer(single, N2)
    assert len(filter_messages(sent, AppendEntries, "n2")) == 1
    assert timeout_now_receivers(single.receive("n2", AppendEntriesReply(Index(2)))) == ["n2"]


def test_leader_keeps_sending_heartbeats_during_transfer() -> None:
    single = make_leader(up_to_date=("n3",))
    transfer(single, N2)
    sent = single.wait(50)
    assert {each.receiver for each in sent if isinstance(each.message, Heartbeat)} == {"n2", "n3"}
