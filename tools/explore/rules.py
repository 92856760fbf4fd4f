"""The rules that ``--without`` can remove. Each has a mutant, which patches the real code."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from raftkv.consensus.core import RaftState
from raftkv.consensus.replication import LogReplicator
from tools.explore.scope import Scope
from tools.explore.scopes import ELECTED, SCOPES
from tools.mutants.mutant import Mutant
from tools.mutants.table import MUTANTS

MUTANTS_BY_NAME = {mutant.name: mutant for mutant in MUTANTS}


class Rule(NamedTuple):
    statement: str
    source: str
    # What a node that follows the rule does in the decisive step. It completes "With the rule, n1 would".
    effect: str
    mutant: Mutant
    # A scope in which the rule matters.
    scope: Scope
    checks_recovery: bool = False


RULES = {
    "one-vote": Rule(
        "A node votes for at most one candidate in each term.",
        "Raft paper, section 5.2",
        "refuse, because it has already voted in this term",
        MUTANTS_BY_NAME["two votes in a term"],
        SCOPES["votes"],
    ),
    "up-to-date-check": Rule(
        "A node refuses to vote for a candidate whose log is less up to date than its own.",
        "Raft paper, section 5.4.1",
        "refuse, because its own log is more up to date",
        MUTANTS_BY_NAME["vote without comparing logs"],
        SCOPES["votes"],
    ),
    "consistency-check": Rule(
        "A follower only accepts entries if it has the leader's entry before them, with the same term.",
        "Raft paper, section 5.3",
        "reject the request, because its own entry at the previous index is from another term",
        MUTANTS_BY_NAME["log matching ignores the term"],
        SCOPES["conflicts"],
    ),
    "current-term-commit": Rule(
        "Copies on a majority only commit an entry if it is from the leader's own term.",
        "Raft paper, section 5.4.2 and Figure 8",
        "not commit this entry of an earlier term yet, but wait until a majority has its no-op",
        MUTANTS_BY_NAME["old-term entries committed by replica count"],
        SCOPES["figure-8"],
    ),
    "sync-before-reply": Rule(
        "A node replies only once its vote or the new entries are on its disk.",
        "Raft paper, Figure 2, persistent state",
        "not reply yet, but wait for its disk",
        Mutant("replies sent before fsync", ((RaftState, "send_when_durable", RaftState.send),)),
        replace(SCOPES["slow-disks"], only_at={"slow disk": "n2", "restart": "n2"}),
    ),
    "confirm-leadership": Rule(
        "Before a read, a leader confirms with a majority that it still leads.",
        "Raft paper, section 8",
        "not answer yet, but wait until a majority has replied to its heartbeats",
        MUTANTS_BY_NAME["ReadIndex skips the heartbeat round"],
        replace(
            SCOPES["reads"],
            setup=ELECTED,
            budget={"timeout": 1, "write": 1, "read": 1},
            no_ops_count_as_writes=False,
        ),
    ),
    "learners-wait": Rule(
        "A new leader sends learners (members without a vote) no entries until its no-op is committed.",
        "an addition to Ongaro's thesis, section 4.2.1",
        "send its no-op only to the voters",
        Mutant("learners get ahead", ((LogReplicator, "_could_block_elections", lambda self, peer: False),)),
        SCOPES["promote"],
        checks_recovery=True,
    ),
}
