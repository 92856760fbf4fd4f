"""Tests for PreVote (Raft thesis 9.6), CheckQuorum (6.2), leader stickiness (4.2.3) and fast elections."""

import pytest

from raftkv.consensus.messages import Heartbeat, HeartbeatReply, PreVote, PreVoteReply, RequestVote
from raftkv.consensus.roles import Candidate, Follower, Leader, PreCandidate
from raftkv.consensus.types import Index, NodeId, RaftTiming, Term
from tests.support.consensus.harness import ConsensusCluster
from tests.support.consensus.single_node import NodeHarness, filter_messages
from tests.support.scale import scaled


def receive_heartbeat(harness: NodeHarness, leader: str = "n2") -> NodeHarness:
    harness.receive(leader, Heartbeat(Index(0), Index(0), 1), term=1)
    return harness


def test_pre_vote_changes_no_persistent_state_of_sender_or_receiver() -> None:
    """9.6: a candidate only increments its term if it first learns that a majority would vote for it."""
    candidate = NodeHarness(term=3)
    sent = candidate.time_out()
    assert {each.term for each in sent} == {3}
    assert filter_messages(sent, PreVote, "n2") == [PreVote(Term(4), Index(0), Term(0))]
    assert (candidate.node.current_term, candidate.ready.write) == (3, None)
    voter = NodeHarness(term=3)
    voter.receive("n2", PreVote(Term(4), Index(0), Term(0)), term=3)
    assert (voter.node.current_term, voter.node.voted_for, voter.ready.write) == (3, None, None)


@pytest.mark.parametrize(
    ("size", "granted", "role"),
    [
        (1, 0, Leader),
        (3, 0, PreCandidate),
        (3, 1, Candidate),
        (5, 1, PreCandidate),
        (5, 2, Candidate),
        (7, 2, PreCandidate),
        (7, 3, Candidate),
    ],
)
def test_election_starts_only_with_majority_of_pre_votes(size: int, granted: int, role: type) -> None:
    harness = NodeHarness(size)
    harness.time_out()
    for peer in harness.peers[:granted]:
        harness.grant_pre_vote(peer)
    assert isinstance(harness.node.role, role)


@pytest.mark.parametrize(
    ("next_term", "last_index", "last_term", "granted"),
    [
        (4, 2, 2, True),
        (4, 3, 2, True),
        (4, 1, 3, True),
        (4, 1, 2, False),  # it misses an entry
        (4, 9, 1, False),  # an older last term
        (3, 9, 9, False),  # not beyond our term
    ],
)
def test_pre_vote_requires_up_to_date_log_and_higher_term(
    next_term: int, last_index: int, last_term: int, granted: bool
) -> None:
    harness = NodeHarness(log=[1, 2], term=3, vote="n3")
    sent = harness.receive("n2", PreVote(Term(next_term), Index(last_index), Term(last_term)), term=3)
    assert filter_messages(sent, PreVoteReply) == [PreVoteReply(Term(next_term), granted)]


def test_pre_vote_may_be_granted_to_several_candidates() -> None:
    harness = NodeHarness()
    for candidate in ("n2", "n3"):
        sent = harness.receive(candidate, PreVote(Term(1), Index(0), Term(0)), term=0)
        assert filter_messages(sent, PreVoteReply) == [PreVoteReply(Term(1), granted=True)]


def test_pre_vote_reply_for_stale_term_is_not_counted() -> None:
    harness = NodeHarness(term=3)
    harness.time_out()
    harness.receive("n2", PreVoteReply(Term(3), granted=True))
    assert isinstance(harness.node.role, PreCandidate)
    harness.receive("n2", PreVoteReply(Term(4), granted=True))
    assert isinstance(harness.node.role, Candidate)


def test_late_pre_vote_replies_do_not_count_as_votes() -> None:
    harness = NodeHarness(5)
    harness.become_candidate()
    for peer in harness.peers:
        harness.receive(peer, PreVoteReply(Term(1), granted=True))
        harness.receive(peer, PreVoteReply(Term(2), granted=True))
    assert isinstance(harness.node.role, Candidate)


def test_pre_vote_granted_then_rejected_then_granted_again_counts_once() -> None:
    harness = NodeHarness(5)
    harness.time_out()
    for granted in (True, False, True):
        harness.receive("n2", PreVoteReply(Term(1), granted=granted))
    assert isinstance(harness.node.role, PreCandidate)
    harness.receive("n3", PreVoteReply(Term(1), granted=True))
    assert isinstance(harness.node.role, Candidate)


def test_pre_candidate_adopts_higher_term_from_rejection() -> None:
    """E8: otherwise it would request pre-votes for a past term forever."""
    voter = NodeHarness(term=7)
    (rejection,) = voter.receive("n2", PreVote(Term(4), Index(0), Term(0)), term=3)
    assert rejection.term == 7
    candidate = NodeHarness(term=3)
    candidate.time_out()
    candidate.receive("n2", rejection.message, term=7)
    assert candidate.node.current_term == 7
    assert isinstance(candidate.node.role, Follower)


@pytest.mark.parametrize(("after_ms", "refuses"), [(0, True), (299, True), (300, False)])
def test_follower_with_recent_leader_contact_grants_no_pre_vote_or_vote(after_ms: int, refuses: bool) -> None:
    """4.2.3: within the minimum election timeout, it neither votes nor adopts the term."""
    harness = receive_heartbeat(NodeHarness())
    harness.node.tick(harness.now_ms + after_ms)
    sent = harness.receive("n3", PreVote(Term(2), Index(0), Term(0)), term=1)
    assert filter_messages(sent, PreVoteReply) == [PreVoteReply(Term(2), granted=not refuses)]
    sent = harness.receive("n3", RequestVote(Index(0), Term(0)), term=2)
    assert bool(sent) is not refuses
    assert (harness.node.current_term, harness.node.voted_for) == ((1, None) if refuses else (2, "n3"))


def test_leader_with_quorum_ignores_vote_request_with_higher_term() -> None:
    harness = NodeHarness()
    harness.become_leader()
    assert harness.receive("n3", RequestVote(Index(9), Term(9)), term=8) == []
    assert harness.node.current_term == 1


def test_leader_without_replies_from_majority_steps_down() -> None:
    """6.2: a leader steps down if an election timeout elapses without a successful round of heartbeats."""
    for size, answering, leads in [(3, 0, False), (3, 1, True), (5, 1, False), (5, 2, True), (7, 2, False)]:
        harness = NodeHarness(size)
        harness.become_leader()
        for _ in range(7):
            harness.wait(50)
            for peer in harness.peers[:answering]:
                if isinstance(harness.node.role, Leader):
                    harness.receive(peer, HeartbeatReply(0))
        assert isinstance(harness.node.role, Leader) is leads, f"{answering} of {size}"
        assert harness.node.current_term == 1
        assert harness.node.propose([b"a"]) is leads


def test_partitioned_node_rejoins_without_changing_leader_or_term() -> None:
    """9.6: PreVote solves the issue of a partitioned server disrupting the cluster when it rejoins."""
    cluster = ConsensusCluster(["n1", "n2", "n3"])
    cluster.elect("n1")
    cluster.isolate("n3")
    cluster.run(5000)
    assert cluster.node("n3").current_term == 1
    cluster.propose("n1", b"a")
    cluster.run(100)
    cluster.heal()
    cluster.run(2000)
    assert cluster.leaders == ["n1"]
    assert {server.node.current_term for server in cluster.live_servers if server.node} == {1}
    assert cluster.node("n3").commit_index == 2


@pytest.mark.mostly_slow
@pytest.mark.parametrize("seed", range(scaled(20)))
def test_cut_link_between_leader_and_one_follower_keeps_leader_and_term(seed: int) -> None:
    """E9: n2 still reaches both n1 and n3. Leadership must not flip-flop between them."""
    cluster = ConsensusCluster(["n1", "n2", "n3"], seed=seed)
    cluster.elect("n1")
    cluster.cut("n1", "n3")
    cluster.peer_lost("n3", "n1")
    cluster.peer_lost("n1", "n3")
    cluster.run(5000)
    assert cluster.leaders == ["n1"]
    assert cluster.node("n2").current_term == 1


def test_leadership_moves_to_only_node_that_reaches_majority() -> None:
    """E10, quorum loss: all nodes are connected only to n3."""
    names = [f"n{i}" for i in range(1, 6)]
    cluster = ConsensusCluster(names)
    cluster.elect("n1")
    for one in names:
        for other in names:
            if one < other and "n3" not in (one, other):
                cluster.cut(one, other)
    assert cluster.run(10_000, lambda: cluster.leaders == ["n3"])
    cluster.propose("n3", b"a")
    assert cluster.run(
        1000, lambda: all(s.applied and s.applied[-1].data == b"a" for s in cluster.live_servers)
    )


@pytest.mark.mostly_slow
@pytest.mark.parametrize("seed", range(scaled(30)))
@pytest.mark.parametrize("size", [3, 5, 7])
def test_fast_election_replaces_crashed_leader_within_5_ms(size: int, seed: int) -> None:
    """The follower with the lowest id campaigns immediately, and usually wins uncontested."""
    cluster = ConsensusCluster([f"n{i}" for i in range(1, size + 1)], seed=seed)
    cluster.elect("n2")
    cluster.crash("n2")
    start = cluster.now_ms
    for server in cluster.live_servers:
        cluster.peer_lost(server.node_id, "n2")
    assert cluster.run(100, lambda: bool(cluster.leaders), latency_ms=0.3)
    assert cluster.leaders == ["n1"]
    assert cluster.now_ms - start < 5


@pytest.mark.parametrize("seed", range(scaled(30)))
def test_fast_election_takes_under_60_ms_when_voters_detect_crash_late(seed: int) -> None:
    """The other voters detect the lost connection 10 ms later, and reject pre-votes until then."""
    cluster = ConsensusCluster(["n1", "n2", "n3", "n4", "n5"], seed=seed)
    cluster.elect("n1")
    cluster.crash("n1")
    start = cluster.now_ms
    cluster.peer_lost("n2", "n1")
    cluster.run(10, latency_ms=0.3)
    assert cluster.leaders == []
    for name in ("n3", "n4", "n5"):
        cluster.peer_lost(name, "n1")
    assert cluster.run(200, lambda: bool(cluster.leaders), latency_ms=0.3)
    assert cluster.now_ms - start < 60


def test_heartbeat_from_leader_aborts_fast_election() -> None:
    harness = receive_heartbeat(NodeHarness())
    harness.node.on_peer_lost(NodeId("n2"))
    assert harness.node.leader is None
    harness.wait(5)
    assert isinstance(harness.node.role, PreCandidate)
    receive_heartbeat(harness)
    assert harness.node.leader == "n2"
    assert harness.wait(50) == []


def test_follower_keeps_leader_after_losing_connection_to_other_follower() -> None:
    harness = receive_heartbeat(NodeHarness())
    harness.node.on_peer_lost(NodeId("n3"))
    assert harness.node.leader == "n2"


def test_inconsistent_heartbeat_and_election_timeouts_are_rejected() -> None:
    """E12: the heartbeat must be shorter than the election timeout."""
    for heartbeat, low, high in [(300, 300, 600), (50, 600, 300), (0, 300, 600), (50, 300, 300)]:
        with pytest.raises(ValueError, match="heartbeat"):
            RaftTiming(heartbeat_ms=heartbeat, election_timeout_min_ms=low, election_timeout_max_ms=high)
