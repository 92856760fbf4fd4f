"""Tests for ``PaxosChecker``: every committed slot must have been chosen (the Raft paper's Figure 8)."""

import pytest

from raftkv.consensus.types import Entry, EntryKind, Index, InvariantViolation, NodeId, Term
from raftkv.sim.checks.paxos_checks import PaxosChecker
from raftkv.sim.world.world import SimWorld

A = NodeId("a")
B = NodeId("b")
C = NodeId("c")
VOTERS = [(A, B, C)]


def entry(index: int, term: int) -> Entry:
    return Entry(Index(index), Term(term), EntryKind.NOOP, 0, b"")


OF_TERM_2 = entry(1, 2)
OF_TERM_3 = entry(1, 3)
OF_TERM_4 = entry(2, 4)


@pytest.fixture
def checks() -> PaxosChecker:
    """Slot 1 has had values from terms 2 and 3. The term 4 leader has the term 2 value and its own no-op."""
    entries = {(1, 2): (OF_TERM_2, 1), (1, 3): (OF_TERM_3, 1), (2, 4): (OF_TERM_4, 2)}
    return PaxosChecker(SimWorld(1), entries)


def test_checker_rejects_commit_of_older_term_entry_by_replica_count(checks: PaxosChecker) -> None:
    checks.record_ack(B, Term(4), 1)
    with pytest.raises(InvariantViolation, match="a commits 1 in 4, but it wasn't chosen"):
        checks.check_and_record_commit(A, Term(4), 1, [OF_TERM_2], VOTERS)


def test_checker_accepts_commit_of_older_entries_through_current_term_entry(checks: PaxosChecker) -> None:
    checks.record_ack(B, Term(4), 2)
    checks.check_and_record_commit(A, Term(4), 2, [OF_TERM_2, OF_TERM_4], VOTERS)


def test_checker_does_not_count_leader_toward_majority_for_entry_missing_from_its_disk(
    checks: PaxosChecker,
) -> None:
    checks.record_ack(B, Term(4), 2)
    with pytest.raises(InvariantViolation, match="wasn't chosen"):
        checks.check_and_record_commit(A, Term(4), 2, [OF_TERM_2], VOTERS)


def test_checker_rejects_ack_in_older_term_after_promise_of_later_term(checks: PaxosChecker) -> None:
    checks.record_promise(B, Term(5))
    with pytest.raises(InvariantViolation, match="b accepts 2 in 4 after 5"):
        checks.record_ack(B, Term(4), 2)


def test_new_member_is_not_bound_by_promise_of_removed_member_with_its_name(checks: PaxosChecker) -> None:
    """The removed member may have campaigned in a term that no other node has stored (seed 13401013)."""
    checks.record_promise(B, Term(5))
    checks.record_promise(C, Term(5))
    checks.discard_promises(B)
    checks.record_ack(B, Term(4), 2)
    with pytest.raises(InvariantViolation, match="c accepts 2 in 4 after 5"):
        checks.record_ack(C, Term(4), 2)
