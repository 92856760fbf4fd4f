"""Tests that the model checker can fail: without each of these safeguards, it finds a counterexample."""

import pytest

from raftkv.consensus import node as node_module
from raftkv.consensus.changes import MembershipChanger
from raftkv.consensus.core import RaftState
from raftkv.consensus.follower import FollowerHandler
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.reads import ReadIndexHandler
from tools.explore.check import check
from tools.explore.rules import MUTANTS_BY_NAME
from tools.explore.scopes import SCOPES
from tools.mutants.mutant import BROKEN_MUTANT_ERRORS, Mutant, edit

ELECTION = "election safety"
COMPLETENESS = "leader completeness"
STATE_MACHINE = "state machine safety"
READS = "linearizable reads"
CRASH = "crash freedom"


# The simulator isn't required to detect these mutants, so ``tools/mutants`` doesn't list them.
EDITS = {
    "stepping down clears the vote": edit(
        ConsensusNode, "step_down", "current_term, None)", "current_term, None); self._state.voted_for = None"
    ),
    "vote in a known term not persisted": edit(
        RaftState, "has_unwritten_changes", "self.voted_for != self._written_hard_state.voted_for", "False"
    ),
    "snapshot acknowledged before its fsync": edit(
        FollowerHandler, "on_install_snapshot", "state.send_when_durable", "state.send"
    ),
    "empty AppendEntries acknowledged before earlier fsyncs": edit(
        FollowerHandler,
        "on_append_entries",
        "state.send_when_durable",
        "(state.send_when_durable if entries else state.send)",
    ),
    "follower read before the term's first commit": edit(
        ReadIndexHandler,
        "_is_leadership_proven_by_request",
        "self._state.commit_index < leader.term_start_index",
        "False",
    ),
    "snapshot matching ignores the term": edit(
        FollowerHandler,
        "on_install_snapshot",
        "state.log.matches(meta.index, meta.term)",
        "meta.index <= state.log.last_index",
    ),
    "lease grant counts for later rounds": edit(
        node_module, "on_lease_grant", "== grant.round", ">= grant.round"
    ),
    "membership committed one entry early": edit(
        MembershipChanger, "_is_membership_committed", ".commit_index", ".commit_index + 1"
    ),
    "any snapshot ends a repair": edit(
        RaftState,
        "install_snapshot",
        "self._maybe_finish_repair()",
        "self.log_end_before_repair = NOTHING_LOST",
    ),
}
MUTANTS = MUTANTS_BY_NAME | {name: Mutant(name, (patch,)) for name, patch in EDITS.items()}

# The mutant, a scope, and the property that is violated.
DETECTED = [
    ("vote not persisted", "votes", ELECTION),
    ("two votes in a term", "votes", ELECTION),
    ("vote without comparing logs", "votes", COMPLETENESS),
    ("Paxos promises omit log entries", "votes-paxos", COMPLETENESS),
    ("stepping down clears the vote", "votes-paxos", ELECTION),
    ("Zab epoch accepted from two leaders", "votes-zab", ELECTION),
    ("Zab leader counts followers that are ahead", "votes-zab", COMPLETENESS),
    ("second vote granted to a transfer target", "transfers", ELECTION),
    ("old-term entries committed by replica count", "figure-8", COMPLETENESS),
    ("log matching ignores the term", "conflicts", STATE_MACHINE),
    ("follower acknowledges unverified entries", "conflicts", STATE_MACHINE),
    ("AppendEntries commits unverified entries", "conflicts", STATE_MACHINE),
    ("heartbeat commits unverified entries", "conflicts", STATE_MACHINE),
    ("truncation without a conflict", "late-entries", COMPLETENESS),
    ("leader counts itself before its fsync", "slow-disks", COMPLETENESS),
    ("vote in a known term not persisted", "slow-votes", ELECTION),
    ("empty AppendEntries acknowledged before earlier fsyncs", "slow-terms", COMPLETENESS),
    ("snapshot acknowledged before its fsync", "slow-snapshots", CRASH),
    ("installed snapshot boundary not persisted", "snapshots", CRASH),
    ("uncommitted entries stored as committed", "stored-commits", COMPLETENESS),
    ("corrupt node's vote ignores its lost entries", "repair", COMPLETENESS),
    ("corrupt node campaigns during repair", "repair", COMPLETENESS),
    ("any snapshot ends a repair", "repair-snapshot", COMPLETENESS),
    ("Zab follower hides lost entries", "repair-zab", COMPLETENESS),
    ("ReadIndex skips the heartbeat round", "reads", READS),
    ("ReadIndex before the term's first commit", "reads", READS),
    ("follower read before the term's first commit", "reads", READS),
    ("read joins an in-flight heartbeat round", "late-reads", READS),
    ("follower read without a majority", "follower-reads", READS),
    ("follower read counts a learner as a voter", "learner-reads", READS),
    ("lease reads granted without a lease", "leases", READS),
    ("vote granted despite an active leader", "leases", READS),
    ("restart clears the vote lease", "leases", READS),
    ("disconnect clears the vote lease", "leases", READS),
    ("lease grant counts for later rounds", "late-grants", READS),
    ("leader lease kept during a transfer", "lease-transfer", READS),
    ("leader lease resumed after a transfer", "lease-transfer", READS),
    ("snapshot matching ignores the term", "promote-snapshot", STATE_MACHINE),
    ("membership committed one entry early", "replace", COMPLETENESS),
    ("joint commit counts only incoming voters", "replace", COMPLETENESS),
    ("voter change skips joint consensus", "replace", COMPLETENESS),
]


@pytest.mark.slow
@pytest.mark.parametrize(("mutant", "scope", "violated"), DETECTED, ids=[row[0] for row in DETECTED])
def test_mutant_is_detected(mutant: str, scope: str, violated: str) -> None:
    with MUTANTS[mutant].applied():
        violation = check(SCOPES[scope]).violation
    assert violation is not None
    assert violation.name == violated
    assert not any(error in violation.harm for error in BROKEN_MUTANT_ERRORS)


@pytest.mark.slow
def test_repair_that_ignores_terms_misses_its_goal() -> None:
    """The node waits longer than necessary, which violates no safety property."""
    patch = edit(
        RaftState,
        "_maybe_finish_repair",
        "(self.log.last_term, self.log.last_index) >= self.log_end_before_repair",
        "self.log.last_index >= self.log_end_before_repair.last_index",
    )
    with Mutant("repair ignores terms", (patch,)).applied():
        result = check(SCOPES["repair-conflicts"])
    assert result.violation is None
    assert not result.model.has_reached_goal
