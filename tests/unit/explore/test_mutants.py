"""Tests that the model checker can fail: without each of these safeguards, it finds a counterexample."""

from __future__ import annotations

import pytest

from tools.explore.check import check
from tools.explore.rules import MUTANTS_BY_NAME
from tools.explore.scopes import SCOPES
from tools.mutants.mutant import BROKEN_MUTANT_ERRORS

ELECTION = "election safety"
COMPLETENESS = "leader completeness"
STATE_MACHINE = "state machine safety"
READS = "linearizable reads"

# The mutant, a scope, and the property that is violated.
DETECTED = [
    ("vote not persisted", "votes", ELECTION),
    ("two votes in a term", "votes", ELECTION),
    ("vote without comparing logs", "votes", COMPLETENESS),
    ("Paxos promises omit log entries", "votes-paxos", COMPLETENESS),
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
    ("installed snapshot boundary not persisted", "snapshots", "crash freedom"),
    ("corrupt node's vote ignores its lost entries", "repair", COMPLETENESS),
    ("corrupt node campaigns during repair", "repair", COMPLETENESS),
    ("Zab follower hides lost entries", "repair-zab", COMPLETENESS),
    ("ReadIndex skips the heartbeat round", "reads", READS),
    ("ReadIndex before the term's first commit", "reads", READS),
    ("read joins an in-flight heartbeat round", "late-reads", READS),
    ("follower read without a majority", "follower-reads", READS),
    ("follower read counts a learner as a voter", "learner-reads", READS),
    ("lease reads granted without a lease", "leases", READS),
    ("vote granted despite an active leader", "leases", READS),
    ("restart clears the vote lease", "leases", READS),
    ("disconnect clears the vote lease", "leases", READS),
    ("leader lease kept during a transfer", "lease-transfer", READS),
    ("leader lease resumed after a transfer", "lease-transfer", READS),
    ("joint commit counts only incoming voters", "replace", COMPLETENESS),
    ("voter change skips joint consensus", "replace", COMPLETENESS),
]


@pytest.mark.slow
@pytest.mark.parametrize(("mutant", "scope", "violated"), DETECTED, ids=[row[0] for row in DETECTED])
def test_mutant_is_detected(mutant: str, scope: str, violated: str) -> None:
    with MUTANTS_BY_NAME[mutant].applied():
        violation = check(SCOPES[scope]).violation
    assert violation is not None
    assert violation.name == violated
    assert not any(error in violation.harm for error in BROKEN_MUTANT_ERRORS)
