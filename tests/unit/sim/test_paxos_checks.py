"""What is committed must have been chosen, slot by slot: the paper's Figure 8, in the terms of Paxos."""

from __future__ import annotations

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
    """Slot 1 has had values of the terms 2 and 3. The leader of term 4 has that of term 2, and its no-op."""
    entries = {(1, 2): (OF_TERM_2, 1), (1, 3): (OF_TERM_3, 1), (2, 4): (OF_TERM_4, 2)}
    return PaxosChecker(SimWorld(1), entries)


def test_an_entry_of_an_older_term_is_not_chosen_by_copies(checks: PaxosChecker) -> None:
    checks.record_ack(B, Term(4), 1)
    with pytest.raises(InvariantViolation, match="a commits 1 in 4, but it wasn't chosen"):
        checks.check_and_record_commit(A, Term(4), 1, [OF_TERM_2], VOTERS)


def test_an_entry_of_the_own_term_chooses_all_before_it(checks: PaxosChecker) -> None:
    checks.record_ack(B, Term(4), 2)
    checks.check_and_record_commit(A, Term(4), 2, [OF_TERM_2, OF_TERM_4], VOTERS)


def test_the_leader_counts_what_its_disk_has(checks: PaxosChecker) -> None:
    checks.record_ack(B, Term(4), 2)
    with pytest.raises(InvariantViolation, match="wasn't chosen"):
        checks.check_and_record_commit(A, Term(4), 2, [OF_TERM_2], VOTERS)


def test_who_has_promised_a_later_term_accepts_nothing_of_an_older_one(checks: PaxosChecker) -> None:
    checks.record_promise(B, Term(5))
    with pytest.raises(InvariantViolation, match="b accepts 2 in 4 after 5"):
        checks.record_ack(B, Term(4), 2)
