"""Tests for how each role handles vote requests, PreVotes, unsolicited messages and ticks.

Scenarios that etcd-io/raft's ``raft_test.go`` tries in all states: TestVoteFromAnyState (here, a leader votes
only after losing its quorum), TestPreVoteFromAnyState, TestPastElectionTimeout, TestRecvMsgPreVote,
TestStateTransition, TestAllServerStepdown, TestNonPromotableVoterWithCheckQuorum, TestRecvMsgBeat,
TestPromotable, TestCampaignWhileLeader and TestPreCampaignWhileLeader.
"""

import pytest

from raftkv.consensus import ConsensusNode, Envelope
from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesRejection,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    LeaseGrant,
    LeaseRead,
    Message,
    PreVote,
    PreVoteReply,
    Propose,
    ReadIndex,
    RequestVote,
    RequestVoteReply,
)
from raftkv.consensus.roles import Candidate, Follower, Leader, PreCandidate
from raftkv.consensus.types import HardState, Index, Membership, NodeId, Term
from tests.support.consensus.single_node import NodeHarness, filter_messages, make_append_entries

ROLES = {"follower": Follower, "pre-candidate": PreCandidate, "candidate": Candidate, "leader": Leader}


def in_role(role: str) -> NodeHarness:
    """Return one of five nodes, with log terms 1, 1 and a vote cast. A leader has no recent peer contact."""
    harness = NodeHarness(5, log=[1, 1], term=3, vote="n4")
    match role:
        case "pre-candidate":
            harness.time_out()
        case "candidate":
            harness.become_candidate()
        case "leader":
            harness.become_leader()
            # Time has passed, but without a tick the leader hasn't detected the loss of its quorum.
            harness.now_ms += 301
            harness.node.set_time(harness.now_ms)
    assert isinstance(harness.node.role, ROLES[role])
    return harness


@pytest.mark.parametrize("role", ROLES)
def test_vote_for_higher_term_is_granted_and_persisted_in_any_role(role: str) -> None:
    harness = in_role(role)
    harness.instant_disk = False
    harness.receive("n2", RequestVote(Index(9), Term(9)), term=9)
    assert (harness.node.current_term, harness.node.voted_for) == (9, "n2")
    assert isinstance(harness.node.role, Follower)
    assert harness.ready.write is not None
    assert harness.ready.write.hard_state == HardState(Term(9), NodeId("n2"))
    (reply,) = filter_messages(harness.complete_write(), RequestVoteReply, "n2")
    assert reply.granted


@pytest.mark.parametrize("role", ROLES)
def test_higher_term_vote_request_with_stale_log_is_rejected_but_advances_term(role: str) -> None:
    harness = in_role(role)
    sent = harness.receive("n2", RequestVote(Index(1), Term(1)), term=9)
    assert filter_messages(sent, RequestVoteReply, "n2") == [RequestVoteReply(granted=False)]
    assert (harness.node.current_term, harness.node.voted_for) == (9, None)
    assert isinstance(harness.node.role, Follower)


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize(("last", "last_term", "granted"), [(9, 9, True), (1, 1, False)])
def test_pre_vote_leaves_term_vote_role_and_timer_unchanged(
    role: str, last: int, last_term: int, granted: bool
) -> None:
    harness = in_role(role)
    harness.end_turn()
    due_ms = harness.node.tick_due_at_ms
    before = (harness.node.current_term, harness.node.voted_for, harness.node.role, harness.terms)
    if role == "candidate":  # it waits for its own election first
        harness.now_ms = due_ms
        harness.node.set_time(harness.now_ms)
    term = harness.node.current_term
    sent = harness.receive("n2", PreVote(Term(9), Index(last), Term(last_term)), term=term)
    assert filter_messages(sent, PreVoteReply, "n2") == [PreVoteReply(Term(9), granted)]
    assert (harness.node.current_term, harness.node.voted_for, harness.node.role, harness.terms) == before
    assert harness.node.tick_due_at_ms == due_ms
    assert harness.ready.write is None


@pytest.mark.parametrize("voted_for", [None, "n1", "n2", "n3"])
@pytest.mark.parametrize("last", range(4))
@pytest.mark.parametrize("last_term", range(1, 4))
def test_pre_vote_is_granted_only_for_up_to_date_log_regardless_of_current_vote(
    voted_for: str | None, last: int, last_term: int
) -> None:
    harness = NodeHarness(log=[1, 2], term=4, vote=voted_for)
    sent = harness.receive("n2", PreVote(Term(5), Index(last), Term(last_term)), term=4)
    granted = last_term > 2 or (last_term == 2 and last >= 2)
    assert filter_messages(sent, PreVoteReply) == [PreVoteReply(Term(5), granted)]


UNSOLICITED: dict[str, list[Message]] = {
    "follower": [
        PreVoteReply(Term(4), granted=True),
        RequestVoteReply(granted=True),
        AppendEntriesReply(Index(9)),
        AppendEntriesRejection(Index(2), Index(0), Term(0)),
        HeartbeatReply(9),
        LeaseGrant(9, 300),
        Propose((b"x",)),
        ReadIndex(7),
        LeaseRead(8),
    ],
    "leader": [PreVoteReply(Term(5), granted=True), RequestVoteReply(granted=True)],
}
UNSOLICITED["pre-candidate"] = UNSOLICITED["follower"][1:]
UNSOLICITED["candidate"] = [UNSOLICITED["follower"][0], *UNSOLICITED["follower"][2:]]


@pytest.mark.parametrize(
    ("role", "message"),
    [(role, message) for role, unasked in UNSOLICITED.items() for message in unasked],
    ids=lambda value: value if isinstance(value, str) else type(value).__name__,
)
def test_message_that_role_does_not_expect_is_ignored(role: str, message: Message) -> None:
    harness = in_role(role)
    before = (harness.node.current_term, harness.node.voted_for, harness.terms, harness.node.commit_index)
    state = harness.node.role
    for peer in harness.peers:
        assert harness.receive(peer, message) == []
    after = (harness.node.current_term, harness.node.voted_for, harness.terms, harness.node.commit_index)
    assert after == before
    assert harness.node.role is state


@pytest.mark.parametrize("role", ["follower", "pre-candidate", "candidate"])
def test_non_leader_sends_nothing_before_timeout_and_then_only_pre_votes(role: str) -> None:
    harness = in_role(role)
    assert harness.wait(harness.node.tick_due_at_ms - harness.now_ms - 1) == []
    assert {type(envelope.message) for envelope in harness.time_out()} == {PreVote}


@pytest.mark.parametrize("role", ["candidate", "leader"])
def test_lost_connection_does_not_make_candidate_or_leader_start_election(role: str) -> None:
    harness = in_role(role)
    state = harness.node.role
    harness.node.on_peer_lost(NodeId("n2"))
    sent = harness.end_turn()
    assert harness.node.role is state
    assert all(isinstance(each.message, AppendEntries) and each.receiver == "n2" for each in sent)


def make_non_voter() -> ConsensusNode:
    """A node that isn't among its own voters."""
    membership = Membership.from_voters("n1", "n2", "n3")
    return ConsensusNode(NodeId("n9"), membership, uniform=lambda low, high: low, now_ms=0.0)


def deliver(node: ConsensusNode, message: Message, term: int) -> list[Message]:
    node.step(Envelope(NodeId("n1"), node.node_id, Term(term), message))
    ready = node.take_ready()
    if ready.write is not None:
        node.on_persisted(ready.write_id)
    return [envelope.message for envelope in (*ready.messages, *ready.messages_after_persist)]


def test_non_voter_never_starts_election() -> None:
    node = make_non_voter()
    for _ in range(5):
        node.tick(node.tick_due_at_ms)
        ready = node.take_ready()
        assert (ready.messages, ready.write, ready.messages_after_persist) == ((), None, ())
    assert isinstance(node.role, Follower)
    assert node.current_term == 0


def test_non_voter_grants_votes_and_follows_leader() -> None:
    """Its configuration may be older than the others' (etcd#10998)."""
    node = make_non_voter()
    assert deliver(node, RequestVote(Index(0), Term(0)), 1) == [RequestVoteReply(granted=True)]
    assert deliver(node, make_append_entries(0, 0), 2) == [AppendEntriesReply(Index(0))]
    assert deliver(node, Heartbeat(Index(0), Index(0), 1), 2) == [HeartbeatReply(1)]
    assert (node.leader, node.current_term) == ("n1", 2)


def test_take_ready_returns_each_output_only_once() -> None:
    harness = NodeHarness(instant_disk=False)
    harness.become_candidate()
    harness.complete_write()
    node = harness.node
    node.step(Envelope(NodeId("n2"), NodeId("n1"), Term(1), RequestVoteReply(granted=True)))
    first = node.take_ready()
    assert first.messages
    assert first.write is not None
    node.on_persisted(first.write_id)
    node.step(Envelope(NodeId("n2"), NodeId("n1"), Term(1), AppendEntriesReply(Index(1))))
    second = node.take_ready()
    assert [entry.index for entry in second.committed] == [1]
    third = node.take_ready()
    assert (
        third.messages,
        third.messages_after_persist,
        third.committed,
        third.read_grants,
        third.write,
    ) == (
        (),
        (),
        (),
        (),
        None,
    )
