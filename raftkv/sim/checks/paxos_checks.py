"""A check that every committed entry was *chosen* in the sense of Paxos.

Each log slot is treated as an instance of single-decree Paxos. A term is a ballot, and a vote is a promise
for all slots. A follower that acknowledges an entry *of its leader's term* accepts all slots up to that entry
in that ballot. Acknowledging an entry of an older term only means that the follower has a copy, which is why
a leader must not commit such entries by counting replicas (section 5.4.2 of the Raft paper).

A slot's value is represented by its entry's term, because an index and a term identify a unique entry (log
matching).
"""

from collections.abc import Collection, Mapping, Sequence

from raftkv.consensus.types import Entry, InvariantViolation, NodeId, Term
from raftkv.consensus.variants.synod import AcceptedProposal, Acceptor, PaxosLearner
from raftkv.sim.world.world import SimWorld


class PaxosChecker:
    """A checker that replays votes and acknowledgements on Paxos acceptors and learners, slot by slot."""

    def __init__(self, world: SimWorld, entries: Mapping[tuple[int, int], tuple[Entry, int]]) -> None:
        """Create a checker that reads ``entries``, which the caller keeps up to date.

        ``entries`` maps (index, term) to the entry and the previous entry's term. It contains every entry
        that was ever in any log, except those written at bootstrap.
        """
        self._world = world
        self._entries = entries
        # The highest ballot that each acceptor has promised.
        self._promised_ballots: dict[NodeId, Term] = {}

        # The last accepted index, by (acceptor, ballot).
        self._last_accepted_indexes: dict[tuple[NodeId, Term], int] = {}

        # Acceptor state by (index, node), for the slots that aren't chosen yet.
        self._acceptors: dict[tuple[int, NodeId], Acceptor[int]] = {}
        self._learners: dict[int, PaxosLearner[int]] = {}
        # All slots up to this index have been verified as chosen.
        self._last_chosen_index = 0

    def record_promise(self, acceptor_id: NodeId, ballot: Term) -> None:
        self._promised_ballots[acceptor_id] = max(ballot, self._promised_ballots.get(acceptor_id, ballot))

    def discard_promises(self, acceptor_id: NodeId) -> None:
        """Forget the promises of a removed node. A node that is added under its name is a new acceptor."""
        self._promised_ballots.pop(acceptor_id, None)
        self._acceptors = {
            (index, name): acceptor
            for (index, name), acceptor in self._acceptors.items()
            if name != acceptor_id
        }

    def record_ack(self, acceptor_id: NodeId, ballot: Term, match_index: int) -> None:
        """Record that the acceptor has persisted the log of ``ballot``'s leader up to ``match_index``."""
        # Only an entry of the leader's own term counts as accepted.
        if (match_index, ballot) not in self._entries:
            return
        last_processed = max(
            self._last_accepted_indexes.get((acceptor_id, ballot), 0), self._last_chosen_index
        )
        self._last_accepted_indexes[acceptor_id, ballot] = max(match_index, last_processed)
        # Walk the log backwards, following each entry's link to the previous entry's term.
        entry_term: int = ballot
        for index in range(match_index, last_processed, -1):
            self._accept_slot(acceptor_id, ballot, index, value=entry_term)
            # The bootstrap entries aren't in ``_entries``, so the term stays the same for them.
            if (index, entry_term) in self._entries:
                _, entry_term = self._entries[index, entry_term]

    def _accept_slot(self, acceptor_id: NodeId, ballot: Term, index: int, value: int) -> None:
        acceptor = self._acceptors.setdefault((index, acceptor_id), Acceptor())
        acceptor.prepare(self._promised_ballots.get(acceptor_id, Term(0)))
        if not acceptor.accept(ballot, value):
            raise InvariantViolation(
                f"paxos: {acceptor_id} accepts {index} in {ballot} after {acceptor.promised_ballot}"
            )
        self._learners.setdefault(index, PaxosLearner()).record_acceptance(
            acceptor_id, AcceptedProposal(ballot, value)
        )
        self._world.probes["slot accepted"] += 1

    def check_and_record_commit(
        self,
        leader: NodeId,
        ballot: Term,
        commit_index: int,
        leader_entries: Sequence[Entry],
        voter_sets: Collection[Collection[NodeId]],
    ) -> None:
        """Check that all entries up to ``commit_index`` were chosen.

        ``leader_entries`` is the leader's durable log from index 1, which counts as the leader's own
        acknowledgement. ``voter_sets`` holds the voters, or both the old and the new voters during joint
        consensus.
        """
        if leader_entries and leader_entries[-1].term == ballot:
            self.record_ack(leader, ballot, len(leader_entries))
        for index in range(self._last_chosen_index + 1, commit_index + 1):
            learner = self._learners.pop(index, None)
            if learner is None or learner.find_chosen_value(voter_sets) is None:
                raise InvariantViolation(f"paxos: {leader} commits {index} in {ballot}, but it wasn't chosen")
            for voters in voter_sets:
                for name in voters:
                    self._acceptors.pop((index, name), None)
        self._last_chosen_index = max(commit_index, self._last_chosen_index)
