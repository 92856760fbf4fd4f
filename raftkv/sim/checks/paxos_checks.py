"""Checks that only chosen entries are committed: each slot of the log is an instance of single-decree Paxos.

A term is a ballot, a vote is a promise for all slots, and a follower that acknowledges an entry *of its
leader's term* accepts all slots up to there in that ballot. One that acknowledges an older entry has only
copied it: that is why a leader may not commit entries of older terms by counting copies (section 5.4.2 of the
paper).

The value of a slot is identified by its entry's term, because an index and a term identify one entry (log
matching).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from raftkv.consensus.synod import AcceptedProposal, Acceptor, PaxosLearner
from raftkv.consensus.types import Entry, InvariantViolation, NodeId, Term
from raftkv.sim.world.world import SimWorld


class PaxosChecker:
    def __init__(self, world: SimWorld, entries: Mapping[tuple[int, int], tuple[Entry, int]]) -> None:
        """``entries`` maps (index, term) to the entry and the previous entry's term. It is shared, and has
        all entries that any log ever had, except those with which the cluster was created.
        """
        self._world = world
        self._entries = entries
        self._promised: dict[NodeId, Term] = {}

        # This is the last accepted index, by acceptor and ballot.
        self._last_accepted: dict[tuple[NodeId, Term], int] = {}

        # Acceptors are kept for the slots that aren't chosen yet.
        self._acceptors: dict[tuple[int, NodeId], Acceptor[int]] = {}
        self._learners: dict[int, PaxosLearner[int]] = {}
        self._last_chosen = 0

    def record_promise(self, acceptor: NodeId, ballot: Term) -> None:
        self._promised[acceptor] = max(ballot, self._promised.get(acceptor, ballot))

    def record_ack(self, acceptor: NodeId, ballot: Term, match_index: int) -> None:
        """Records that the acceptor's durable log matches that of the leader of ``ballot``.

        The logs match up to ``match_index``.
        """
        if (match_index, ballot) not in self._entries:
            return
        done = max(self._last_accepted.get((acceptor, ballot), 0), self._last_chosen)
        self._last_accepted[acceptor, ballot] = max(match_index, done)
        value: int = ballot
        for index in range(match_index, done, -1):
            self._accept_slot(acceptor, ballot, index, value)
            _, value = self._entries.get((index, value), (None, value))

    def _accept_slot(self, name: NodeId, ballot: Term, index: int, value: int) -> None:
        acceptor = self._acceptors.setdefault((index, name), Acceptor())
        acceptor.prepare(self._promised.get(name, Term(0)))
        if not acceptor.accept(ballot, value):
            raise InvariantViolation(f"paxos: {name} accepts {index} in {ballot} after {acceptor.promised}")
        self._learners.setdefault(index, PaxosLearner()).learn(name, AcceptedProposal(ballot, value))
        self._world.probes["slot accepted"] += 1

    def check_commit(
        self,
        leader: NodeId,
        ballot: Term,
        upto: int,
        disk: Sequence[Entry],
        groups: Collection[Collection[NodeId]],
    ) -> None:
        """Checks that all entries up to ``upto`` were chosen. The leader's own ``disk`` counts, too."""
        if disk and disk[-1].term == ballot:
            self.record_ack(leader, ballot, len(disk))
        for index in range(self._last_chosen + 1, upto + 1):
            learner = self._learners.pop(index, None)
            if learner is None or learner.chosen_value(groups) is None:
                raise InvariantViolation(f"paxos: {leader} commits {index} in {ballot}, but it wasn't chosen")
            for group in groups:
                for name in group:
                    self._acceptors.pop((index, name), None)
        self._last_chosen = max(upto, self._last_chosen)
