"""Tests for section 5.2 of the Raft paper: leader election. PreVote has its own test module."""

from __future__ import annotations

import random

import pytest

from raftkv.consensus.messages import AppendEntries, Heartbeat, RequestVote, RequestVoteReply
from raftkv.consensus.roles import Candidate, Follower, Leader, PreCandidate
from raftkv.consensus.types import EntryKind, Index, RaftTiming, Term
from tests.support.consensus.harness import ConsensusCluster, entry
from tests.support.consensus.single_node import NodeHarness, extract_votes, make_append_entries


def test_node_starts_as_follower_without_leader() -> None:
    """When servers start up, they begin as followers."""
    assert isinstance(NodeHarness().node.role, Follower)
    assert NodeHarness().node.leader is None


def test_node_remains_follower_while_receiving_heartbeats() -> None:
    """A server remains in follower state as long as it receives valid RPCs from a leader or candidate."""
    single = NodeHarness()
    for _ in range(20):
        assert single.wait(290) == []
        single.receive("n2", Heartbeat(Index(0), Index(0), 0), term=1)
    assert single.node.leader == "n2"
    single.wait(301)
    assert isinstance(single.node.role, PreCandidate)


def test_granting_vote_resets_election_timeout() -> None:
    """... without receiving AppendEntries from current leader or granting vote to candidate (Figure 2)."""
    single = NodeHarness()
    single.wait(290)
    single.receive("n2", RequestVote(Index(0), Term(0)), term=1)
    single.wait(290)
    assert isinstance(single.node.role, Follower)


def test_rejecting_vote_does_not_reset_election_timeout() -> None:
    """A candidate that can't win must not keep other nodes from campaigning."""
    single = NodeHarness(log=[1, 1], term=2)
    single.wait(290)
    single.receive("n2", RequestVote(Index(0), Term(0)), term=2)
    single.wait(20)
    assert isinstance(single.node.role, PreCandidate)


def test_leaders_send_periodic_heartbeats_to_all_followers() -> None:
    """Leaders send periodic heartbeats to all followers in order to maintain their authority."""
    single = NodeHarness(5)
    single.become_leader()
    for _ in range(10):
        single.receive_heartbeat_replies()
        sent = single.wait(50)
        assert sorted(each.receiver for each in sent if isinstance(each.message, Heartbeat)) == single.peers


def test_candidate_increments_term_votes_for_itself_and_requests_votes() -> None:
    """It increments its current term, transitions to candidate, votes for itself and asks all others."""
    single = NodeHarness(5, term=3)
    sent = single.become_candidate()
    assert single.node.current_term == 4
    assert single.node.voted_for == "n1"
    assert isinstance(single.node.role, Candidate)
    assert [each.receiver for each in sent if isinstance(each.message, RequestVote)] == single.peers


@pytest.mark.parametrize(
    ("size", "granted", "refused", "role"),
    [
        # a majority is needed; the candidate's own vote is one
        (3, 0, 0, Candidate),
        (3, 1, 0, Leader),
        (3, 2, 0, Leader),
        (3, 0, 1, Candidate),
        (3, 0, 2, Follower),
        (3, 1, 1, Leader),
        (5, 1, 0, Candidate),
        (5, 2, 0, Leader),
        (5, 4, 0, Leader),
        (5, 1, 2, Candidate),
        (5, 1, 3, Follower),
        (5, 0, 3, Follower),
        (5, 2, 2, Leader),
        (7, 2, 0, Candidate),
        (7, 3, 0, Leader),
        (7, 2, 3, Candidate),
        (7, 2, 4, Follower),
        (7, 3, 3, Leader),
        (2, 0, 0, Candidate),
        (2, 1, 0, Leader),
        (2, 0, 1, Follower),
        (4, 1, 0, Candidate),
        (4, 2, 0, Leader),
        (4, 1, 2, Follower),
    ],
)
def test_candidate_wins_with_majority_and_steps_down_once_majority_is_impossible(
    size: int, granted: int, refused: int, role: type
) -> None:
    """A candidate wins an election if it receives votes from a majority of the full cluster."""
    single = NodeHarness(size)
    single.become_candidate()
    for i, peer in enumerate(single.peers[: granted + refused]):
        if isinstance(single.node.role, Candidate):
            single.receive(peer, RequestVoteReply(granted=i < granted))
    assert isinstance(single.node.role, role)


def test_single_node_elects_itself_and_applies_no_op() -> None:
    single = NodeHarness(1)
    single.time_out()
    assert isinstance(single.node.role, Leader)
    assert [each.kind for each in single.applied] == [EntryKind.NOOP]


def test_duplicate_vote_counts_once() -> None:
    single = NodeHarness(5)
    single.become_candidate()
    for _ in range(3):
        single.receive("n2", RequestVoteReply(granted=True))
    assert isinstance(single.node.role, Candidate)


def test_node_votes_for_at_most_one_candidate_per_term() -> None:
    """E6: the same candidate is granted the vote again, because the first reply may have been lost."""
    single = NodeHarness()
    for candidate, granted in [("n2", True), ("n3", False), ("n2", True), ("n3", False)]:
        sent = single.receive(candidate, RequestVote(Index(0), Term(0)), term=1)
        assert extract_votes(sent, candidate) == [granted]
    sent = single.receive("n3", RequestVote(Index(0), Term(0)), term=2)
    assert extract_votes(sent) == [True]


def test_vote_is_sent_only_after_being_persisted() -> None:
    """Figure 2: persistent state is updated on stable storage before responding to RPCs (E1)."""
    single = NodeHarness(instant_disk=False)
    assert single.receive("n2", RequestVote(Index(0), Term(0)), term=1) == []
    (vote,) = single.complete_write()
    assert extract_votes([vote]) == [True]
    assert single.ready.write is None


def test_candidate_counts_own_vote_only_after_persisting_it() -> None:
    single = NodeHarness(1, instant_disk=False)
    single.time_out()
    single.wait(10)
    assert isinstance(single.node.role, Candidate)
    single.complete_write()
    assert isinstance(single.node.role, Leader)


def test_completed_disk_write_of_older_term_does_not_count_as_own_vote() -> None:
    """A write from term 1 completes while the node campaigns for term 2."""
    single = NodeHarness(3, instant_disk=False)
    single.receive("n2", make_append_entries(0, 0), term=1)
    single.complete_write()
    single.receive("n2", make_append_entries(0, 0, [entry(1, 1)]), term=1)
    single.time_out()
    single.grant_pre_vote("n2")
    assert isinstance(single.node.role, Candidate)
    single.complete_write()
    assert single.node.role.votes == {}


def test_candidate_starts_no_new_election_while_its_term_is_being_persisted() -> None:
    """Another term would only queue behind it: a disk slower than the election timeout would elect nobody."""
    single = NodeHarness(3, instant_disk=False)
    single.time_out()
    single.grant_pre_vote("n2")
    for _ in range(10):
        single.wait(RaftTiming().election_timeout_max_ms)
    assert isinstance(single.node.role, Candidate)
    assert single.node.current_term == 1
    single.complete_write()
    assert single.node.role.votes == {"n1": True}


def test_restarted_node_honors_its_persisted_vote() -> None:
    single = NodeHarness(term=4, vote="n3")
    for candidate, granted in [("n2", False), ("n3", True)]:
        sent = single.receive(candidate, RequestVote(Index(0), Term(0)), term=4)
        assert extract_votes(sent) == [granted]


def test_candidate_becomes_follower_on_message_from_leader_of_same_term() -> None:
    """If the leader's term is at least as large as the candidate's, the candidate recognizes the leader."""
    for message in (make_append_entries(0, 0), Heartbeat(Index(0), Index(0), 1)):
        single = NodeHarness()
        single.become_candidate()
        single.receive("n2", message)
        assert isinstance(single.node.role, Follower)
        assert single.node.leader == "n2"
        assert single.node.voted_for == "n1"


def test_candidate_stays_candidate_on_append_from_older_term() -> None:
    """If the term in the RPC is smaller, the candidate rejects it and continues in candidate state."""
    single = NodeHarness(term=5)
    single.become_candidate()
    single.receive("n2", make_append_entries(0, 0), term=5)
    assert isinstance(single.node.role, Candidate)


def test_candidate_without_majority_times_out_and_starts_new_election() -> None:
    """When this happens, each candidate will time out and start a new election by incrementing its term."""
    single = NodeHarness()
    single.become_candidate()
    single.time_out()
    assert isinstance(single.node.role, PreCandidate)
    single.grant_pre_vote("n3")
    assert isinstance(single.node.role, Candidate)
    assert single.node.current_term == 2


def test_new_leader_immediately_sends_heartbeat_and_append_to_all_peers() -> None:
    """It then sends heartbeat messages to all of the other servers to prevent new elections."""
    sent = NodeHarness(5).become_leader()
    for kind in (Heartbeat, AppendEntries):
        assert sorted(each.receiver for each in sent if isinstance(each.message, kind)) == [
            "n2",
            "n3",
            "n4",
            "n5",
        ]


def test_election_timeouts_are_spread_over_whole_interval() -> None:
    """Raft uses randomized election timeouts to ensure that split votes are rare."""
    timing = RaftTiming()
    low = timing.election_timeout_min_ms
    high = timing.election_timeout_max_ms
    draws = [ConsensusCluster(["n1", "n2", "n3"], seed=seed).node("n1").tick_due_at_ms for seed in range(600)]
    assert all(low <= timeout <= high for timeout in draws)
    tenth = (high - low) / 10
    assert {int((timeout - low) // tenth) for timeout in draws} >= set(range(10))


def test_two_earliest_of_five_nodes_rarely_time_out_within_one_millisecond() -> None:
    """This makes split votes rare."""
    rng = random.Random(5)
    close = 0
    for seed in range(1000):
        cluster = ConsensusCluster(["n1", "n2", "n3", "n4", "n5"], seed=rng.randrange(1 << 30) + seed)
        first, second, *_ = sorted(
            server.node.tick_due_at_ms for server in cluster.live_servers if server.node
        )
        close += second - first < 1
    assert close < 100


def test_each_node_can_be_elected_leader_in_succession() -> None:
    cluster = ConsensusCluster(["n1", "n2", "n3"])
    for name in ["n1", "n2", "n3", "n1"]:
        cluster.now_ms += 700
        cluster.elect(name)
        assert cluster.leaders == [name]


def test_leader_with_quorum_keeps_role_and_term_past_election_timeout() -> None:
    single = NodeHarness()
    single.become_leader()
    for _ in range(40):
        single.receive_heartbeat_replies()
        single.wait(40)
    assert isinstance(single.node.role, Leader)
    assert single.node.current_term == 1
