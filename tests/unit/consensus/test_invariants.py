"""Tests that the safety checks, on which the simulator and the other tests rely, detect violations."""

import pytest

from raftkv.consensus import InvariantViolation, Log
from raftkv.consensus.invariants import check_election_safety, check_leader_completeness, check_log_matching
from raftkv.consensus.types import NodeId, Term
from tests.support.consensus.harness import entries


def test_second_leader_of_term_violates_election_safety() -> None:
    with pytest.raises(InvariantViolation, match="election safety"):
        check_election_safety({Term(1): NodeId("n1")}, NodeId("n2"), Term(1))


def test_logs_that_differ_before_common_entry_violate_log_matching() -> None:
    with pytest.raises(InvariantViolation, match="log matching"):
        check_log_matching(Log(entries(1, 1, 3)), Log(entries(1, 2, 3)))


@pytest.mark.parametrize("leader_terms", [(1,), (1, 3)])
def test_leader_without_committed_entry_violates_leader_completeness(leader_terms: tuple[int, ...]) -> None:
    with pytest.raises(InvariantViolation, match="leader completeness"):
        check_leader_completeness(Log(entries(*leader_terms)), entries(1, 2))
