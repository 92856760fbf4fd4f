"""The rules that ``--without`` can remove. Each has a mutant, which patches the real code."""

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
    # How the rule would have changed the decisive step. It follows "With the rule, n1 would".
    effect: str
    mutant: Mutant
    # A scope in which the rule matters.
    scope: Scope
    checks_recovery: bool = False


RULES = {
    "one-vote": Rule(
        "A node votes for at most one candidate in each term.",
        "Raft paper, section 5.2",
        "refuse, because it has already voted in this term. Then only one candidate could get a majority",
        MUTANTS_BY_NAME["two votes in a term"],
        SCOPES["votes"],
    ),
    "up-to-date-check": Rule(
        "A node refuses to vote for a candidate whose log is less up to date than its own.",
        "Raft paper, section 5.4.1",
        "refuse. So would n1, so a node without the committed write couldn't get a majority",
        MUTANTS_BY_NAME["vote without comparing logs"],
        SCOPES["votes"],
    ),
    "consistency-check": Rule(
        "A follower only appends entries if it has the entry that precedes them in the leader's log. Both "
        "the index and the term must match.",
        "Raft paper, section 5.3",
        "reject the request, because it has 2@1:x instead of 2@2, and the leader would repair its log. "
        "Without the rule, n1 takes the commit index 2 to mean its own entry 2@1:x",
        MUTANTS_BY_NAME["log matching ignores the term"],
        replace(SCOPES["conflicts"], only_at={"timeout": "n1 n3"}),
    ),
    "current-term-commit": Rule(
        "A leader commits an entry of an earlier term only together with a later entry of its own term, "
        "even if a majority already has the old entry.",
        "Raft paper, section 5.4.2 and Figure 8",
        "wait until n2 also has 3@3. From then on, both would refuse to vote for n3. Until then, the write "
        "could still be lost, but no client would have been told that it had succeeded",
        MUTANTS_BY_NAME["old-term entries committed by replica count"],
        SCOPES["figure-8"],
    ),
    "sync-before-reply": Rule(
        "A node replies only once its vote or the new entries are on its disk.",
        "Raft paper, section 5, Figure 2",
        "wait for its disk before it acknowledges. A crash could still lose the write, but only before a "
        "client is told that it has succeeded",
        Mutant("replies sent before fsync", ((RaftState, "send_when_durable", RaftState.send),)),
        replace(SCOPES["slow-disks"], only_at={"slow disk": "n2", "restart": "n2"}),
    ),
    "confirm-leadership": Rule(
        "Before a read, a leader confirms with a majority that it still leads.",
        "Raft paper, section 8",
        "first wait for a majority to reply to its heartbeats. The others are in a later term, so it would "
        "step down instead of answering",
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
        "send its no-op only to the voters. If only n4 has it, n4 refuses to vote for n1, which needs that "
        "vote. n1 refuses n3, whose log is shorter. And a learner never campaigns",
        Mutant("learners get ahead", ((LogReplicator, "_could_block_elections", lambda self, peer: False),)),
        SCOPES["promote"],
        checks_recovery=True,
    ),
}
