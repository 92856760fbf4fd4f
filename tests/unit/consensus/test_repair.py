"""Tests for when a node that has lost entries to corruption may take part in elections again."""

import pytest

from raftkv.consensus import ConsensusNode, Envelope
from raftkv.consensus.messages import InstallSnapshot, Message, TimeoutNow
from raftkv.consensus.roles import Follower
from raftkv.consensus.types import HardState, Index, LogEnd, Membership, NodeId, SnapshotMeta, Term
from tests.support.consensus.harness import entries
from tests.support.consensus.single_node import make_append_entries

MEMBERS = Membership.from_voters("n1", "n2", "n3")


def repairing_node_after(message: Message) -> ConsensusNode:
    """Return a node that has lost three entries of term 1, and has then heard from the leader of term 2."""
    node = ConsensusNode(
        NodeId("n1"),
        MEMBERS,
        uniform=max,
        now_ms=0,
        hard_state=HardState(Term(2), None),
        lost_log_end=LogEnd(Term(1), Index(3)),
    )
    node.step(Envelope(NodeId("n2"), NodeId("n1"), Term(2), message))
    return node


@pytest.mark.parametrize(("terms", "is_repaired"), [((1, 1), False), ((1, 1, 1), True), ((1, 2), True)])
def test_repair_ends_once_log_is_as_up_to_date_as_before(terms: tuple[int, ...], is_repaired: bool) -> None:
    snapshot = InstallSnapshot(SnapshotMeta(Index(len(terms)), Term(terms[-1]), 0), MEMBERS)
    for message in (make_append_entries(0, 0, entries(*terms)), snapshot):
        assert repairing_node_after(message).is_repairing_log != is_repaired, message


def test_repairing_node_ignores_timeout_now() -> None:
    assert isinstance(repairing_node_after(TimeoutNow()).role, Follower)
