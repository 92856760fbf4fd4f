"""Tests for the limit on a leader's unpersisted entries, which its followers may commit without it."""

from __future__ import annotations

from raftkv.consensus.types import RaftLimits
from tests.support.consensus.harness import ConsensusCluster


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
