"""Tests for leader leases (thesis 6.4.1): how a grant binds a voter, and that each rule is necessary.

The golden scripts in ``tests/unit/golden/leases`` cover the leader's side.
"""

from pathlib import Path

import pytest

from raftkv.consensus import InvariantViolation
from raftkv.consensus.messages import (
    Heartbeat,
    HeartbeatReply,
    LeaseGrant,
    PreVote,
    PreVoteReply,
    RequestVote,
    TimeoutNow,
)
from raftkv.consensus.types import Index, NodeId, RaftTiming, Term
from tests.support.consensus.script_runner import render_script
from tests.support.consensus.single_node import NodeHarness, extract_votes, filter_messages
from tools.mutants.leases import ALL
from tools.mutants.mutant import Mutant

LEASES = RaftTiming(lease_ms=200)
SCRIPTS = sorted((Path(__file__).parents[1] / "golden" / "leases").glob("*.txt"))


def follower() -> NodeHarness:
    """Return n1, past its startup wait, having just granted a lease to its leader n2 in term 1."""
    harness = NodeHarness(timing=LEASES)
    harness.now_ms = 200.0
    harness.node.tick(harness.now_ms)
    sent = harness.receive("n2", Heartbeat(Index(0), Index(0), 7), term=1)
    assert [envelope.message for envelope in sent] == [LeaseGrant(7, 200), HeartbeatReply(7)]
    return harness


def request(*, transfer: bool = False) -> RequestVote:
    return RequestVote(Index(0), Term(0), transfer)


def test_voter_grants_no_vote_until_lease_expires_even_if_leader_disconnects() -> None:
    harness = follower()
    harness.node.on_peer_lost(NodeId("n2"))
    harness.wait(199)
    assert harness.receive("n3", request(), term=2) == []
    assert harness.node.current_term == 1
    replies = filter_messages(
        harness.receive("n3", PreVote(Term(2), Index(0), Term(0)), term=1), PreVoteReply
    )
    assert replies == [PreVoteReply(Term(2), granted=False)]
    harness.now_ms += 1
    harness.node.set_time(harness.now_ms)
    assert extract_votes(harness.receive("n3", request(), term=2)) == [True]


def test_fast_election_waits_until_granted_lease_expires() -> None:
    harness = follower()
    harness.node.on_peer_lost(NodeId("n2"))
    assert harness.wait(199) == []
    assert len(filter_messages(harness.wait(1), PreVote)) == 2


def test_higher_term_does_not_release_voter_from_granted_lease() -> None:
    harness = follower()
    harness.receive("n3", HeartbeatReply(0), term=2)
    assert harness.node.current_term == 2
    assert harness.receive("n3", request(), term=3) == []
    assert harness.wait(199) == []
    assert harness.node.current_term == 2


def test_granted_lease_does_not_block_leadership_transfer() -> None:
    harness = follower()
    sent = harness.receive("n3", request(transfer=True), term=2)
    assert extract_votes(sent) == [True]
    assert len(filter_messages(follower().receive("n2", TimeoutNow(), term=1), RequestVote)) == 2


def test_node_grants_no_vote_for_one_lease_duration_after_startup() -> None:
    harness = NodeHarness(timing=LEASES)
    harness.wait(199)
    assert harness.receive("n3", request(), term=1) == []
    harness.wait(1)
    assert extract_votes(harness.receive("n3", request(), term=1)) == [True]


def test_single_voter_waits_one_lease_duration_before_electing_itself() -> None:
    """It may have been one of two when it granted its lease."""
    harness = NodeHarness(size=1, timing=LEASES)
    harness.wait(199)
    assert harness.node.leader is None
    harness.wait(1)
    assert harness.node.leader == "n1"


def test_follower_without_leases_votes_immediately_after_leader_disconnects() -> None:
    harness = NodeHarness()
    sent = harness.receive("n2", Heartbeat(Index(0), Index(0), 7), term=1)
    assert [envelope.message for envelope in sent] == [HeartbeatReply(7)]
    harness.node.on_peer_lost(NodeId("n2"))
    assert extract_votes(harness.receive("n3", request(), term=2)) == [True]


def test_out_of_range_lease_duration_or_clock_drift_is_rejected() -> None:
    for wrong in ({"lease_ms": 301}, {"lease_ms": -1}, {"max_clock_drift": 1}, {"max_clock_drift": -0.1}):
        with pytest.raises(ValueError, match=next(iter(wrong))):
            RaftTiming(**wrong)  # type: ignore[arg-type]


def differs(path: Path) -> bool:
    script = path.read_text(encoding="utf-8")
    try:
        return render_script(script) != script
    except InvariantViolation:
        return True


def test_golden_lease_scripts_produce_their_recorded_output() -> None:
    assert not any(differs(path) for path in SCRIPTS)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("rule", ALL)
def test_removal_of_any_lease_rule_fails_golden_script_or_test(rule: str) -> None:
    with Mutant(rule, (ALL[rule],)).applied():
        if rule == "higher term clears the vote lease":
            with pytest.raises(AssertionError):
                test_higher_term_does_not_release_voter_from_granted_lease()
        else:
            assert any(differs(path) for path in SCRIPTS)
