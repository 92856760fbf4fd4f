"""Tests for section 5.1 of the Raft paper: terms."""

import pytest

from raftkv.consensus.messages import (
    AppendEntriesReply,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVoteReply,
    Propose,
    RequestVote,
    RequestVoteReply,
)
from raftkv.consensus.roles import Candidate, Follower, Leader, PreCandidate
from raftkv.consensus.types import Index, NodeId, Term
from tests.support.consensus.harness import entries
from tests.support.consensus.single_node import NodeHarness, filter_messages, make_append_entries


def in_role(role: str) -> NodeHarness:
    """A node of three in the given role: in term 4 as candidate, else 3."""
    harness = NodeHarness(log=[1, 3])
    match role:
        case "pre-candidate":
            harness.time_out()
        case "candidate":
            harness.become_candidate()
    return harness


ROLES = {"follower": Follower, "pre-candidate": PreCandidate, "candidate": Candidate, "leader": Leader}


@pytest.mark.parametrize("role", ["follower", "pre-candidate", "candidate"])
@pytest.mark.parametrize(
    "message",
    [
        make_append_entries(0, 0),
        Heartbeat(Index(0), Index(0), 1),
        RequestVote(Index(9), Term(9)),
        AppendEntriesReply(Index(0)),
        PreVoteReply(Term(9), granted=False),
        RequestVoteReply(granted=False),
        HeartbeatReply(0),
    ],
    ids=lambda message: type(message).__name__,
)
def test_node_persists_higher_term_from_message_and_becomes_follower(role: str, message: Message) -> None:
    """If one server's current term is smaller than the other's, it updates to the larger value."""
    harness = in_role(role)
    assert isinstance(harness.node.role, ROLES[role])
    harness.receive("n2", message, term=9)
    assert harness.node.current_term == 9
    assert isinstance(harness.node.role, Follower)
    assert harness.ready.write is not None
    assert harness.ready.write.hard_state is not None
    assert harness.ready.write.hard_state.current_term == 9


@pytest.mark.parametrize(
    "message",
    [
        make_append_entries(0, 0),
        Heartbeat(Index(0), Index(0), 1),
        AppendEntriesReply(Index(0)),
        HeartbeatReply(0),
    ],
)
def test_leader_steps_down_on_message_with_higher_term(message: Message) -> None:
    """If a leader discovers that its term is out of date, it immediately reverts to follower state."""
    harness = NodeHarness(log=[1, 3])
    harness.become_leader()
    harness.receive("n2", message, term=9)
    assert harness.node.current_term == 9
    assert isinstance(harness.node.role, Follower)


@pytest.mark.parametrize("role", ["follower", "candidate", "leader"])
def test_request_with_stale_term_changes_no_state_and_gets_no_vote(role: str) -> None:
    """If a server receives a request with a stale term number, it rejects the request."""
    harness = NodeHarness(log=[1, 3])
    if role == "candidate":
        harness.become_candidate()
    elif role == "leader":
        harness.become_leader()
    before = (harness.terms, harness.node.commit_index, harness.node.voted_for, harness.node.current_term)
    stale = make_append_entries(1, 1, entries(2, 2, 2, first=2), commit=3)
    for message in (stale, Heartbeat(Index(2), Index(2), 9), RequestVote(Index(99), Term(99))):
        sent = harness.receive("n2", message, term=2)
        assert all(each.term == harness.node.current_term for each in sent), "the answer tells our term"
        assert all(
            each == RequestVoteReply(granted=False) for each in filter_messages(sent, RequestVoteReply)
        )
    assert (
        harness.terms,
        harness.node.commit_index,
        harness.node.voted_for,
        harness.node.current_term,
    ) == before
    assert isinstance(harness.node.role, ROLES[role])


def test_reply_to_stale_leader_carries_current_term() -> None:
    """Current terms are exchanged whenever servers communicate."""
    harness = NodeHarness(log=[1, 3])
    for message in (make_append_entries(2, 2), Heartbeat(Index(0), Index(0), 5)):
        (reply,) = harness.receive("n2", message, term=2)
        assert reply.term == 3
        assert reply.receiver == "n2"


def test_vote_granted_in_stale_term_is_not_counted() -> None:
    """Rule E5."""
    harness = NodeHarness()
    harness.become_candidate()
    harness.time_out()
    harness.grant_pre_vote("n2")
    assert harness.node.current_term == 2
    harness.receive("n2", RequestVoteReply(granted=True), term=1)
    assert isinstance(harness.node.role, Candidate)
    harness.receive("n2", RequestVoteReply(granted=True), term=2)
    assert isinstance(harness.node.role, Leader)


def test_leader_stepping_down_within_term_keeps_its_vote() -> None:
    """Rule E4."""
    harness = NodeHarness()
    harness.become_leader()
    harness.wait(301)
    assert isinstance(harness.node.role, Follower)
    assert harness.node.voted_for == "n1"
    assert filter_messages(harness.receive("n2", RequestVote(Index(9), Term(9))), RequestVoteReply) == [
        RequestVoteReply(granted=False)
    ]


def test_non_member_replies_and_proposals_and_misaddressed_messages_are_ignored() -> None:
    """A non-member's messages are handled only if it is a leader or a candidate (thesis 4.1)."""
    harness = NodeHarness()
    assert harness.receive("n9", HeartbeatReply(1), term=9) == []
    assert harness.receive("n9", RequestVoteReply(granted=True), term=9) == []
    assert harness.receive("n9", Propose((b"x",)), term=9) == []
    assert harness.node.current_term == 0
    harness.node.step(Envelope(NodeId("n2"), NodeId("n3"), Term(9), Heartbeat(Index(0), Index(0), 1)))
    assert harness.end_turn() == []
    assert harness.node.current_term == 0


def test_vote_request_and_heartbeat_from_non_member_are_accepted() -> None:
    """The local membership may be outdated (thesis 4.1)."""
    harness = NodeHarness()
    assert filter_messages(
        harness.receive("n9", RequestVote(Index(0), Term(0)), term=3), RequestVoteReply
    ) == [RequestVoteReply(granted=True)]
    assert harness.node.current_term == 3
    harness.receive("n9", Heartbeat(Index(0), Index(0), 1), term=3)
    assert harness.node.leader == "n9"
