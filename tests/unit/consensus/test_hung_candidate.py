"""Tests for elections after a candidate's disk hangs.

A candidate that was slow to persist its vote allows its voters as much time. That must not block elections.
"""

import pytest

from raftkv.consensus.messages import RequestVote
from raftkv.consensus.roles import Candidate
from tests.support.consensus.harness import ConsensusCluster
from tests.support.consensus.single_node import NodeHarness, filter_messages

HANG_MS = 60_000


@pytest.mark.parametrize("behind", ["", "n2", "n3"], ids=["equal logs", "n2 is behind", "n3 is behind"])
def test_leader_is_elected_soon_after_split_vote_with_hung_disk_and_dead_voter(behind: str) -> None:
    """Regression: the candidate waited twice as long as its disk had hung."""
    cluster = ConsensusCluster(["n1", "n2", "n3"])
    cluster.elect("n1")
    if behind:
        cluster.cut("n1", behind)
        cluster.propose("n1", b"entry")
        cluster.settle()
    cluster.crash("n1")
    cluster.servers["n3"].disk.slow = True
    for name in ("n2", "n3"):
        cluster.node(name)._election.campaign_for_transfer()
        cluster.turn(cluster.servers[name])
    cluster.run(HANG_MS)
    assert isinstance(cluster.node("n3").role, Candidate)
    cluster.servers["n3"].disk.slow = False
    cluster.complete_write("n3")
    assert cluster.run(HANG_MS / 10, until=lambda: bool(cluster.leaders))


def test_leader_is_elected_soon_after_vote_requests_of_hung_candidate_are_lost() -> None:
    """Regression: the candidate blocked all elections for twice as long as its disk had hung."""
    cluster = ConsensusCluster(["n1", "n2", "n3"])
    cluster.elect("n1")
    cluster.crash("n1")
    cluster.servers["n3"].disk.slow = True
    cluster.node("n3")._election.campaign_for_transfer()
    cluster.turn(cluster.servers["n3"])
    cluster.isolate("n3")
    cluster.run(HANG_MS)
    cluster.servers["n3"].disk.slow = False
    cluster.complete_write("n3")
    cluster.settle()
    cluster.heal()
    assert cluster.run(HANG_MS / 10, until=lambda: bool(cluster.leaders))


def test_resent_vote_requests_do_not_claim_leadership_transfer() -> None:
    """Otherwise voters would answer them in spite of their vote leases."""
    harness = NodeHarness(instant_disk=False)
    harness.become_candidate()
    harness.now_ms += HANG_MS
    harness.node.set_time(harness.now_ms)
    first = filter_messages(harness.complete_write(), RequestVote)
    assert filter_messages(harness.time_out(), RequestVote) == first
    assert [request.transfer for request in first] == [False, False]
