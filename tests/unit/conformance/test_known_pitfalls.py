"""Tests for further pitfalls known from other Raft implementations (docs/internals/raft-in-the-code.md)."""

import heapq

import pytest

from raftkv.consensus import Envelope, InvariantViolation
from raftkv.consensus.messages import AppendEntries, Heartbeat
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.types import NO_MEMBERS, Index, NodeId, Term
from tests.support.conformance.lab import LabCluster
from tests.support.consensus.single_node import NodeHarness

SLOW_BYTES_PER_MS = 2_000
SECONDS = 4


def test_member_with_wiped_disk_raises_invariant_violation_on_heartbeat() -> None:
    """S3: the member returns under its old id, and the leader still relies on its acknowledgements."""
    harness = NodeHarness(log=[])
    with pytest.raises(InvariantViolation, match="data directory was lost or replaced"):
        harness.receive("n2", Heartbeat(Index(3), Index(2), 1), term=1)


def test_new_node_reusing_removed_members_id_ignores_heartbeat_commit_index() -> None:
    """The leader still sends heartbeats to the removed member, with that member's match index."""
    me = NodeId("n1")
    node = ConsensusNode(me, NO_MEMBERS, uniform=lambda low, high: low, now_ms=0.0)
    node.step(Envelope(NodeId("n2"), me, Term(1), Heartbeat(Index(3), Index(2), 1)))
    assert node.commit_index == 0


def test_member_with_intact_log_commits_up_to_match_index_of_heartbeat() -> None:
    harness = NodeHarness(log=[1, 1])
    harness.receive("n2", Heartbeat(Index(3), Index(2), 1), term=1)
    assert harness.node.commit_index == 2


class SlowLinks(LabCluster):
    """Each link carries ``SLOW_BYTES_PER_MS`` of entries, one message after the other."""

    def __init__(self, size: int) -> None:
        self.free_ms: dict[tuple[str, str], float] = {}
        super().__init__(size)

    def send(self, envelope: Envelope) -> None:
        self.on_send(envelope)
        link = (envelope.sender, envelope.receiver)
        message = envelope.message
        size = sum(len(each.data) for each in message.entries) if isinstance(message, AppendEntries) else 0
        arrival_ms = max(self.now_ms, self.free_ms.get(link, 0.0)) + 0.5 + size / SLOW_BYTES_PER_MS
        self.free_ms[link] = arrival_ms
        self._sent_count += 1
        heapq.heappush(self._delivery_heap, (arrival_ms, self._sent_count, envelope))


@pytest.mark.deep
def test_leader_keeps_leadership_while_entries_saturate_slow_links() -> None:
    """E13: the links need seconds to deliver the in-flight entries.

    Every AppendEntries also resets the follower's election timer, and is small enough to arrive in time.
    """
    lab = SlowLinks(3)
    leader = lab.leader()
    lab.run(100)
    (term,) = lab.terms
    accepted = 0
    for _ in range(SECONDS * 100):
        while lab.propose(leader, b"x" * 32_768):
            accepted += 1
            if accepted % 64 == 0:
                break
        lab.run(10)
        assert lab.leaders == [leader]
    assert lab.terms == {term}
    assert lab.servers[leader].node is not None
    assert lab.node(leader).commit_index > SECONDS * SLOW_BYTES_PER_MS * 1000 / 32_768 / 2, "links were busy"
