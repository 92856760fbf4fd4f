"""Tests for a voter demoted to learner, which may lead until the demotion is committed (thesis 4.2.2)."""

from raftkv.consensus import ConsensusNode, Envelope, Log
from raftkv.consensus.membership import encode_membership
from raftkv.consensus.messages import Message, PreVoteReply, RequestVoteReply
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import (
    Entry,
    EntryKind,
    HardState,
    Index,
    Learner,
    Membership,
    NodeId,
    Term,
)

ME = NodeId("n3")
WITH_LEARNER = Membership((NodeId("n1"), NodeId("n2")), learners=(Learner(ME, True, None),))


def test_node_with_uncommitted_demotion_to_learner_becomes_leader_without_error() -> None:
    entry = Entry(Index(1), Term(1), EntryKind.CONFIG, 0, encode_membership(WITH_LEARNER))
    node = ConsensusNode(
        ME,
        Membership.from_voters("n1", "n2", "n3"),
        uniform=lambda low, high: low,
        now_ms=0.0,
        hard_state=HardState(Term(1), None),
        log=Log([entry]),
    )

    def deliver(term: int, message: Message) -> None:
        for peer in WITH_LEARNER.voters:
            node.step(Envelope(peer, ME, Term(term), message))
        ready = node.take_ready()
        if ready.write is not None:
            node.on_persisted(ready.write_id)

    node.tick(1_000.0)
    node.take_ready()
    deliver(1, PreVoteReply(Term(2), granted=True))
    deliver(2, RequestVoteReply(granted=True))
    assert isinstance(node.role, Leader)
    assert node.membership == WITH_LEARNER
    # The leader must not track its own catch-up rounds, as it does for other learners.
    node.take_ready()
