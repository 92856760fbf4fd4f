"""Tests for a new member that reuses an id: the early memberships in its log refer to its predecessor."""

import pytest

from raftkv.consensus import ConsensusNode, Log
from raftkv.consensus.membership import encode_membership
from raftkv.consensus.roles import Follower, Leader, PreCandidate
from raftkv.consensus.types import Entry, EntryKind, HardState, Incarnation, Index, Membership, NodeId, Term

ME = NodeId("n1")
OTHER = NodeId("n2")


def node_after_timeout(directory: str, *voters: NodeId) -> ConsensusNode:
    """Return n1 after an election timeout. Its log lists ``voters``, all with the directory id "old"."""
    runs = tuple((voter, Incarnation("old", 1, "first")) for voter in voters)
    entry = Entry(
        Index(1), Term(1), EntryKind.CONFIG, 0, encode_membership(Membership(voters, incarnations=runs))
    )
    node = ConsensusNode(
        ME,
        Membership(()),
        uniform=lambda low, high: low,
        now_ms=0.0,
        hard_state=HardState(Term(1), None),
        log=Log([entry]),
        directory_id=directory,
    )
    for now_ms in (1_000.0, 2_000.0):
        node.tick(now_ms)
        ready = node.take_ready()
        if ready.write is not None:
            node.on_persisted(ready.write_id)
    return node


def test_node_reusing_id_of_sole_initial_voter_does_not_elect_itself() -> None:
    """Otherwise it would lead while catching up, and overwrite committed entries."""
    assert isinstance(node_after_timeout("old", ME).role, Leader)
    assert isinstance(node_after_timeout("new", ME).role, Follower)


@pytest.mark.parametrize(("directory", "role"), [("old", PreCandidate), ("new", Follower)])
def test_node_reusing_voter_id_with_new_directory_does_not_start_election(directory: str, role: type) -> None:
    assert isinstance(node_after_timeout(directory, ME, OTHER).role, role)
