"""Tests for section 5.2 of the Raft paper: leader election. PreVote has its own test module."""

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
    harness = NodeHarness()
    for _ in range(20):
        assert harness.wait(290) == []
        harness.receive("n2", Heartbeat(Index(0), Index(0), 0), term=1)
    assert harness.node.leader == "n2"
    harness.wait(301)
    assert isinstance(harness.node.role, PreCandidate)


def test_granting_vote_resets_election_timeout() -> None:
    """... without receiving AppendEntries from current leader or granting vote to candidate (Figure 2)."""
    harness = NodeHarness()
    harness.wait(290)
    harness.receive("n2", RequestVote(Index(0), Term(0)), term=1)
    harness.wait(290)
    assert isinstance(harness.node.role, Follower)


def test_rejecting_vote_does_not_reset_election_timeout() -> None:
    """A candidate that can't win must not keep other nodes from campaigning."""
    harness = NodeHarness(log=[1, 1], term=2)
    harness.wait(290)
    harness.receive("n2", RequestVote(Index(0), Term(0)), term=2)
    harness.wait(20)
    assert isinstance(harness.node.role, PreCandidate)


def test_leaders_send_periodic_heartbeats_to_all_followers() -> None:
    """Leaders send periodic heartbeats to all followers in order to maintain their authority."""
    harness = NodeHarness(5)
    harness.become_leader()
    for _ in range(10):
        harness.receive_heartbeat_replies()
        sent = harness.wait(50)
        assert sorted(each.receiver for each in sent if isinstance(each.message, Heartbeat)) == harness.peers


def test_candidate_increments_term_votes_for_itself_and_requests_votes() -> None:
    """It increments its current term, transitions to candidate, votes for itself and asks all others."""
    harness = NodeHarness(5, term=3)
    sent = harness.become_candidate()
    assert harness.node.current_term == 4
    assert harness.node.voted_for == "n1"
    assert isinstance(harness.node.role, Candidate)
    assert [each.receiver for each in sent if isinstance(each.message, RequestVote)] == harness.peers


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
    harness = NodeHarness(size)
    harness.become_candidate()
    for i, peer in enumerate(harness.peers[: granted + refused]):
        if isinstance(harness.node.role, Candidate):
            harness.receive(peer, RequestVoteReply(granted=i < granted))
    assert isinstance(harness.node.role, role)


def test_single_node_elects_itself_and_applies_no_op() -> None:
    harness = NodeHarness(1)
    harness.time_out()
    assert isinstance(harness.node.role, Leader)
    assert [each.kind for each in harness.applied] == [EntryKind.NOOP]


def test_duplicate_vote_counts_once() -> None:
    harness = NodeHarness(5)
    harness.become_candidate()
    for _ in range(3):
        harness.receive("n2", RequestVoteReply(granted=True))
    assert isinstance(harness.node.role, Candidate)


def test_node_votes_for_at_most_one_candidate_per_term() -> None:
    """E6: the same candidate is granted the vote again, because the first reply may have been lost."""
    harness = NodeHarness()
    for candidate, granted in [("n2", True), ("n3", False), ("n2", True), ("n3", False)]:
        sent = harness.receive(candidate, RequestVote(Index(0), Term(0)), term=1)
        assert extract_votes(sent, candidate) == [granted]
    sent = harness.receive("n3", RequestVote(Index(0), Term(0)), term=2)
    assert extract_votes(sent) == [True]


def test_vote_is_sent_only_after_being_persisted() -> None:
    """Figure 2: persistent state is updated on stable storage before responding to RPCs (E1)."""
    harness = NodeHarness(instant_disk=False)
    assert harness.receive("n2", RequestVote(Index(0), Term(0)), term=1) == []
    (vote,) = harness.complete_write()
    assert extract_votes([vote]) == [True]
    assert harness.ready.write is None


def test_candidate_counts_own_vote_only_after_persisting_it() -> None:
    harness = NodeHarness(1, instant_disk=False)
    harness.time_out()
    harness.wait(10)
    assert isinstance(harness.node.role, Candidate)
    harness.complete_write()
    assert isinstance(harness.node.role, Leader)


def test_completed_disk_write_of_older_term_does_not_count_as_own_vote() -> None:
    """A write from term 1 completes while the node campaigns for term 2."""
    harness = NodeHarness(3, instant_disk=False)
    harness.receive("n2", make_append_entries(0, 0), term=1)
    harness.complete_write()
    harness.receive("n2", make_append_entries(0, 0, [entry(1, 1)]), term=1)
    harness.time_out()
    harness.grant_pre_vote("n2")
    assert isinstance(harness.node.role, Candidate)
    harness.complete_write()
    assert harness.node.role.votes == {}


def test_candidate_starts_no_new_election_while_its_term_is_being_persisted() -> None:
    """Another term would only queue behind it: a disk slower than the election timeout would elect nobody."""
    harness = NodeHarness(3, instant_disk=False)
    harness.time_out()
    harness.grant_pre_vote("n2")
    for _ in range(10):
        harness.wait(RaftTiming().election_timeout_max_ms)
    assert isinstance(harness.node.role, Candidate)
    assert harness.node.current_term == 1
    harness.complete_write()
    assert harness.node.role.votes == {"n1": True}


def test_restarted_node_honors_its_persisted_vote() -> None:
    harness = NodeHarness(term=4, vote="n3")
    for candidate, granted in [("n2", False), ("n3", True)]:
        sent = harness.receive(candidate, RequestVote(Index(0), Term(0)), term=4)
        assert extract_votes(sent) == [granted]


def test_candidate_becomes_follower_on_message_from_leader_of_same_term() -> None:
    """If the leader's term is at least as large as the candidate's, the candidate recognizes the leader."""
    for message in (make_append_entries(0, 0), Heartbeat(Index(0), Index(0), 1)):
        harness = NodeHarness()
        harness.become_candidate()
        harness.receive("n2", message)
        assert isinstance(harness.node.role, Follower)
        assert harness.node.leader == "n2"
        assert harness.node.voted_for == "n1"


def test_candidate_stays_candidate_on_append_from_older_term() -> None:
    """If the term in the RPC is smaller, the candidate rejects it and continues in candidate state."""
    harness = NodeHarness(term=5)
    harness.become_candidate()
    harness.receive("n2", make_append_entries(0, 0), term=5)
    assert isinstance(harness.node.role, Candidate)


def test_candidate_without_majority_times_out_and_starts_new_election() -> None:
    """When this happens, each candidate will time out and start a new election by incrementing its term."""
    harness = NodeHarness()
    harness.become_candidate()
    harness.time_out()
    assert isinstance(harness.node.role, PreCandidate)
    harness.grant_pre_vote("n3")
    assert isinstance(harness.node.role, Candidate)
    assert harness.node.current_term == 2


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


@pytest.mark.slow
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
    harness = NodeHarness()
    harness.become_leader()
    for _ in range(40):
        harness.receive_heartbeat_replies()
        harness.wait(40)
    assert isinstance(harness.node.role, Leader)
    assert harness.node.current_term == 1
