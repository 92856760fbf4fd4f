"""Tests for the limit on a leader's unpersisted entries, which its followers may commit without it."""

from raftkv.consensus.types import RaftLimits
from tests.support.consensus.harness import ConsensusCluster
from tests.support.consensus.single_node import NodeHarness


def test_leader_with_stalled_disk_rejects_proposals_beyond_max_pending_bytes() -> None:
    cluster = ConsensusCluster(["n1", "n2", "n3"], limits=RaftLimits(max_pending_bytes=100))
    cluster.elect("n1")
    cluster.servers["n1"].disk.slow = True
    for _ in range(2):
        assert cluster.propose("n1", b"x" * 60)
        cluster.settle()
    assert cluster.node("n1").commit_index == 3, "the others commit"
    assert not cluster.propose("n1", b"x")
    cluster.complete_write("n1")
    assert cluster.propose("n1", b"x"), "what its disk has got leaves room"


def test_leader_with_stalled_disk_steps_down_if_no_follower_takes_over() -> None:
    """Otherwise it would reach the limit, and then reject all writes."""
    harness = NodeHarness()
    harness.become_leader()
    harness.instant_disk = False
    assert harness.node.propose([b"x"])
    timing = harness.node.timing
    while harness.node.leader is not None:
        assert harness.now_ms < timing.disk_timeout_ms + 5 * timing.election_timeout_max_ms
        harness.receive_heartbeat_replies()
        harness.wait(timing.heartbeat_ms)
