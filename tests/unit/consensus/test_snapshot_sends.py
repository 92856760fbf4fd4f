"""Tests for when a leader asks its caller to send snapshots."""

from raftkv.consensus.types import NodeId
from tests.support.consensus.single_node import NodeHarness

N2, N3, STRANGER = NodeId("n2"), NodeId("n3"), NodeId("n9")


def test_each_requested_snapshot_is_sent_once_and_only_to_members() -> None:
    """A follower whose snapshot is forgotten gets no entries, because the leader waits for the transfer."""
    harness = NodeHarness()
    harness.become_leader()
    for peer in (N2, N3, N2, STRANGER):
        harness.node.send_snapshot(peer)
    assert harness.node.take_ready().snapshot_targets == (N2, N3)


def test_snapshot_transfer_may_outlast_leadership() -> None:
    harness = NodeHarness()
    harness.become_leader()
    harness.node.send_snapshot(N2)
    harness.end_turn()
    harness.node.step_down()
    harness.node.on_snapshot_send_done(N2)
    harness.node.send_snapshot(N2)
    assert not harness.node.take_ready().snapshot_targets
