"""Tests for leadership transfer (Raft thesis 3.10). See also tests/unit/golden/transfer."""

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
    harness = NodeHarness(size)
    harness.become_leader()
    for peer in up_to_date:
        harness.acknowledge(peer, 1)
    return harness


def transfer(harness: NodeHarness, target: NodeId | None) -> list[Envelope]:
    assert not harness.node.transfer_leadership(target)
    return harness.end_turn()


def timeout_now_receivers(sent: list[Envelope]) -> list[str]:
    return [envelope.receiver for envelope in sent if isinstance(envelope.message, TimeoutNow)]


# -- the leader --------------------------------------------------------------------------------------------


def test_up_to_date_target_gets_timeout_now_immediately() -> None:
    harness = make_leader()
    assert timeout_now_receivers(transfer(harness, N2)) == ["n2"]
    assert harness.node.transfer_target == N2


def test_target_gets_timeout_now_only_after_acknowledging_whole_log() -> None:
    """2. The prior leader fully updates the target server's log to match its own log."""
    harness = make_leader()
    harness.node.propose([b"a", b"b"])
    assert timeout_now_receivers(transfer(harness, N2)) == []
    assert timeout_now_receivers(harness.acknowledge("n3", 3)) == []
    assert timeout_now_receivers(harness.acknowledge("n2", 2)) == []
    assert timeout_now_receivers(harness.acknowledge("n2", 3)) == ["n2"]
    assert timeout_now_receivers(harness.end_turn()) == []


def test_timeout_now_is_resent_after_heartbeat_interval() -> None:
    """The message may be lost."""
    harness = make_leader()
    assert timeout_now_receivers(transfer(harness, N2)) == ["n2"]
    assert timeout_now_receivers(harness.wait(49)) == []
    assert timeout_now_receivers(harness.wait(1)) == ["n2"]


def test_leader_accepts_no_proposals_during_transfer() -> None:
    """1. The prior leader stops accepting new client requests."""
    harness = make_leader(up_to_date=("n3",))
    transfer(harness, N2)
    assert not harness.node.propose([b"own"])
    harness.receive("n3", Propose((b"forwarded",)))
    assert harness.node.log.last_index == 1
    harness.wait(TIMEOUT_MS - 1)
    assert harness.node.transfer_target == N2


def test_leader_grants_reads_during_transfer() -> None:
    """Their heartbeat rounds prove that no other node leads yet."""
    harness = make_leader(up_to_date=("n3",))
    transfer(harness, N2)
    harness.receive("n3", ReadIndex(7))
    sent = harness.receive("n2", HeartbeatReply(harness.leader_role.round))
    assert filter_messages(sent, ReadIndexReply, "n3") == [ReadIndexReply(7, Index(1))]


def test_transfer_is_aborted_after_election_timeout() -> None:
    """If ... the leadership transfer does not complete after about an election timeout, it aborts."""
    harness = make_leader(up_to_date=("n3",))
    transfer(harness, N2)
    for _ in range(5):
        harness.wait(50)
        harness.receive_heartbeat_replies()
    assert harness.node.tick_due_at_ms <= harness.now_ms + 50
    harness.wait(49)
    assert harness.node.transfer_target == N2
    assert harness.node.tick_due_at_ms == harness.now_ms + 1
    harness.wait(1)
    assert harness.node.transfer_target is None
    assert harness.node.propose([b"a"])
    assert timeout_now_receivers(harness.acknowledge("n2", 2)) == []


def test_repeated_transfer_to_same_target_does_not_extend_deadline() -> None:
    harness = make_leader(up_to_date=("n3",))
    transfer(harness, N2)
    harness.wait(200)
    harness.receive_heartbeat_replies()
    transfer(harness, N2)
    transfer(harness, None)
    harness.wait(100)
    assert harness.node.transfer_target is None


def test_transfer_to_another_target_replaces_pending_transfer() -> None:
    harness = make_leader(up_to_date=("n3",))
    transfer(harness, N2)
    harness.wait(200)
    harness.receive_heartbeat_replies()
    assert timeout_now_receivers(transfer(harness, N3)) == ["n3"]
    harness.wait(200)
    assert harness.node.transfer_target == N3


def test_transfer_to_leader_itself_cancels_pending_transfer() -> None:
    harness = make_leader(up_to_date=("n3",))
    transfer(harness, N2)
    transfer(harness, NodeId("n1"))
    assert harness.node.transfer_target is None
    assert harness.node.leader == "n1"


@pytest.mark.parametrize("target", ["n9", ""])
def test_transfer_to_non_member_is_rejected(target: str) -> None:
    harness = make_leader()
    assert harness.node.transfer_leadership(NodeId(target))
    harness.receive("n3", TransferLeadership(NodeId(target)))
    assert harness.node.transfer_target is None


def test_lost_connection_to_target_aborts_transfer() -> None:
    harness = make_leader(up_to_date=("n3",))
    transfer(harness, N2)
    harness.node.on_peer_lost(N3)
    assert harness.node.transfer_target == N2
    harness.node.on_peer_lost(N2)
    assert harness.node.transfer_target is None


def test_leader_clears_transfer_target_when_stepping_down() -> None:
    harness = make_leader()
    transfer(harness, N2)
    harness.receive("n2", RequestVote(Index(1), Term(1), transfer=True), term=2)
    assert harness.node.transfer_target is None
    assert harness.node.transfer_leadership(N3)


def test_default_target_is_connected_follower_with_longest_log() -> None:
    harness = make_leader(5, up_to_date=("n2", "n3", "n4", "n5"))
    harness.node.propose([b"a"])
    harness.end_turn()
    harness.acknowledge("n4", 2)
    transfer(harness, None)
    assert harness.node.transfer_target == "n4"
    harness.node.on_peer_lost(NodeId("n4"))
    assert harness.node.transfer_target is None
    for peer in ("n2", "n3"):
        harness.node.on_peer_lost(NodeId(peer))
    transfer(harness, None)
    assert harness.node.transfer_target == "n5"


def test_transfer_without_target_needs_recently_responsive_follower() -> None:
    alone = NodeHarness(1)
    alone.time_out()
    assert alone.node.transfer_leadership(None)
    harness = make_leader(5)
    harness.wait(200)
    for peer in ("n4", "n5"):
        harness.receive(peer, HeartbeatReply(0))
    harness.wait(101)
    transfer(harness, None)
    assert harness.node.transfer_target in ("n4", "n5")


# -- the others --------------------------------------------------------------------------------------------


def test_follower_forwards_transfer_request_to_leader() -> None:
    harness = NodeHarness()
    assert harness.node.transfer_leadership(N2)
    harness.receive("n2", make_append_entries(0, 0), term=1)
    (sent,) = transfer(harness, N3)
    assert (sent.receiver, sent.message) == ("n2", TransferLeadership(N3))


def test_only_leader_acts_on_forwarded_transfer_request() -> None:
    harness = make_leader()
    assert timeout_now_receivers(harness.receive("n3", TransferLeadership(N2))) == ["n2"]
    follower = NodeHarness()
    follower.receive("n2", make_append_entries(0, 0), term=1)
    assert follower.receive("n3", TransferLeadership(N2), term=1) == []


def test_transfer_election_skips_pre_vote_and_overrides_leader_stickiness() -> None:
    """3. The target campaigns immediately, and flags its vote request as a transfer (4.2.3)."""
    harness = NodeHarness()
    harness.receive("n2", make_append_entries(0, 0), term=1)
    sent = harness.receive("n2", TimeoutNow(), term=1)
    assert isinstance(harness.node.role, Candidate)
    assert harness.node.current_term == 2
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
    harness = make_leader()
    transfer(harness, N2)
    sent = harness.receive("n2", RequestVote(Index(1), Term(1), transfer=True), term=2)
    assert extract_votes(sent, "n2") == [True]
    assert isinstance(harness.node.role, Follower)


def test_transfer_vote_is_denied_if_candidate_log_is_stale_or_voter_already_voted() -> None:
    harness = make_leader()
    harness.node.propose([b"a"])
    harness.end_turn()
    sent = harness.receive("n2", RequestVote(Index(1), Term(1), transfer=True), term=2)
    assert extract_votes(sent) == [False]
    voter = NodeHarness(vote="n2", term=2)
    sent = voter.receive("n3", RequestVote(Index(0), Term(0), transfer=True), term=2)
    assert extract_votes(sent) == [False]


def test_target_persists_own_vote_before_requesting_or_counting_votes() -> None:
    harness = NodeHarness(instant_disk=False)
    harness.receive("n2", make_append_entries(0, 0), term=1)
    harness.complete_write()
    assert filter_messages(harness.receive("n2", TimeoutNow(), term=1), RequestVote) == []
    assert isinstance(harness.node.role, Candidate)
    assert harness.node.role.votes == {}
    assert len(filter_messages(harness.complete_write(), RequestVote)) == 2
    assert harness.node.role.votes == {"n1": True}


def test_election_after_failed_transfer_uses_pre_vote_and_no_transfer_flag() -> None:
    harness = NodeHarness()
    harness.receive("n2", make_append_entries(0, 0), term=1)
    harness.receive("n2", TimeoutNow(), term=1)
    harness.time_out()
    assert isinstance(harness.node.role, PreCandidate)
    sent = harness.grant_pre_vote("n3")
    assert filter_messages(sent, RequestVote) == [RequestVote(Index(0), Term(0))] * 2


def test_pre_candidate_becomes_candidate_on_timeout_now() -> None:
    """The connection to the leader broke just after the message arrived."""
    harness = NodeHarness(5)
    harness.receive("n2", make_append_entries(0, 0), term=1)
    harness.node.on_peer_lost(N2)
    harness.wait(5)
    assert isinstance(harness.node.role, PreCandidate)
    harness.receive("n2", TimeoutNow(), term=1)
    assert isinstance(harness.node.role, Candidate)


def test_timeout_now_from_older_term_is_ignored() -> None:
    harness = NodeHarness(term=3)
    assert harness.receive("n2", TimeoutNow(), term=2) == []
    harness.receive("n2", make_append_entries(0, 0), term=3)
    harness.receive("n2", TimeoutNow(), term=3)
    assert harness.receive("n2", TimeoutNow(), term=3) == []  # a duplicate, whose term is now stale
    assert harness.node.current_term == 4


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
    harness = make_leader()
    assert timeout_now_receivers(harness.receive("n2", TimeoutNow())) == []
    assert isinstance(harness.node.role, Leader)
    assert harness.node.current_term == 1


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
    harness = make_leader(up_to_date=("n3",))
    transfer(harness, N2)
    harness.receive("n3", HeartbeatReply(0), term=5)
    assert harness.node.transfer_target is None
    assert harness.node.leader is None


def test_entry_proposed_before_transfer_is_sent_to_target() -> None:
    harness = make_leader()
    assert harness.node.propose([b"a"])
    sent = transfer(harness, N2)
    assert len(filter_messages(sent, AppendEntries, "n2")) == 1
    assert timeout_now_receivers(harness.receive("n2", AppendEntriesReply(Index(2)))) == ["n2"]


def test_leader_keeps_sending_heartbeats_during_transfer() -> None:
    harness = make_leader(up_to_date=("n3",))
    transfer(harness, N2)
    sent = harness.wait(50)
    assert {each.receiver for each in sent if isinstance(each.message, Heartbeat)} == {"n2", "n3"}


def test_new_leader_with_compacted_log_may_transfer_before_it_knows_log_of_target() -> None:
    harness = NodeHarness(log=[1, 1])
    harness.receive("n2", make_append_entries(2, 1, commit=2))
    harness.node.compact(Index(2))
    harness.become_leader()
    harness.receive_heartbeat_replies()
    assert harness.node.transfer_leadership(NodeId("n2")) == ""


def test_node_may_lead_again_once_every_source_has_cleared_its_reason() -> None:
    node = NodeHarness().node
    node.set_unhealthy_reason("disk", "its disk is full")
    node.set_unhealthy_reason("memory", "its memory is full")
    for _ in range(2):
        node.set_unhealthy_reason("disk", None)
    assert node.unhealthy_reason == "its memory is full"
    node.set_unhealthy_reason("memory", None)
    assert not node.unhealthy_reason
