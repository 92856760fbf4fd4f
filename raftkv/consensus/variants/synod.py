"""Single-decree Paxos: acceptors permanently agree on one value (Lamport, "Paxos Made Simple", section 2).

It is also called the Synod algorithm, after the parliament in Lamport's first paper on Paxos.

Phase 1. A *proposer* picks a *ballot*, a number that no other proposer uses, and asks the acceptors to
*prepare* for it. An *acceptor* that hasn't promised a higher ballot promises to ignore lower ballots from now
on, and returns the value that it last accepted.

Phase 2. Once a majority has promised, the proposer asks the acceptors to *accept* a value in its ballot. It
must propose the value with the highest ballot among those returned in phase 1, and is free to choose only if
none was returned. A value that a majority accepts in one ballot is *chosen*. A *learner* collects acceptances
to discover the chosen value.

This is safe because any two majorities share an acceptor. A proposer therefore always learns of a value that
has been chosen, and no other value can be chosen in a later ballot.

raftkv nodes don't run this module. They agree on a whole log, with one ballot (a term) for all of it. The
simulator treats each slot of that log as an instance of this algorithm, and checks that only chosen values
are committed (``sim/checks/paxos_checks.py``). ``examples/single_decree_paxos.py`` runs all three roles.
"""

from collections.abc import Collection, Hashable, Iterable
from dataclasses import dataclass, field

from raftkv.consensus.quorum import majority_size


@dataclass(frozen=True, slots=True)
class AcceptedProposal[Value: Hashable]:
    ballot: int
    value: Value


@dataclass(slots=True)
class Acceptor[Value: Hashable]:
    """The state of an acceptor. Both fields must be durable before a reply is sent."""

    # The highest ballot that the acceptor has promised. It ignores lower ballots.
    promised_ballot: int = 0

    # The value that the acceptor accepted last, with its ballot.
    accepted: AcceptedProposal[Value] | None = None

    def prepare(self, ballot: int) -> bool:
        """Promise ``ballot`` unless a higher ballot was promised (phase 1).

        Returns whether the promise was made. If so, the reply to the proposer must include ``accepted``.
        """
        if ballot < self.promised_ballot:
            return False
        self.promised_ballot = ballot
        return True

    def accept(self, ballot: int, value: Value) -> bool:
        """Accept ``value`` unless a higher ballot was promised (phase 2). Return whether it was accepted."""
        if ballot < self.promised_ballot:
            return False
        self.promised_ballot = ballot
        self.accepted = AcceptedProposal(ballot, value)
        return True


@dataclass(slots=True)
class Proposer[Value: Hashable]:
    """The state of a proposer. ``ballot`` must be durable before it is sent, so that it is never reused."""

    # The value to propose if no acceptor of a majority has accepted one.
    own_value: Value
    acceptor_count: int

    # The current ballot, or 0 before the first.
    ballot: int = 0

    # The acceptors that have promised ``ballot``, each with the proposal that it had accepted, if any.
    promises: dict[str, AcceptedProposal[Value] | None] = field(default_factory=dict)

    # The proposal to send to the acceptors in phase 2. None until a majority has promised.
    proposal: AcceptedProposal[Value] | None = None

    def start_ballot(self, ballot: int) -> None:
        """Start phase 1 with a ``ballot`` that no other proposer uses. A restarted proposer begins here, too.

        Raises ValueError unless it is higher than this proposer's previous ballot.
        """
        if ballot <= self.ballot:
            raise ValueError(f"the ballot must be higher than {self.ballot}, but is {ballot}")
        self.ballot = ballot
        self.promises = {}
        self.proposal = None

    def record_promise(self, acceptor: str, ballot: int, accepted: AcceptedProposal[Value] | None) -> None:
        """Count a promise for the current ballot, and set ``proposal`` once a majority has promised."""
        # A ballot has only one value, so a late promise must not change the proposal.
        if ballot != self.ballot or self.proposal is not None:
            return
        self.promises[acceptor] = accepted
        if len(self.promises) >= majority_size(self.acceptor_count):
            value = select_value_to_propose(self.promises.values(), self.own_value)
            self.proposal = AcceptedProposal(self.ballot, value)


def select_value_to_propose[Value: Hashable](
    promises: Iterable[AcceptedProposal[Value] | None], own_value: Value
) -> Value:
    """Return the value for phase 2: the accepted value with the highest ballot, or else ``own_value``.

    ``promises`` holds the proposal that each acceptor of a majority had accepted when it promised, if any.
    """
    proposals = [accepted for accepted in promises if accepted is not None]
    return max(proposals, key=lambda accepted: accepted.ballot).value if proposals else own_value


@dataclass(slots=True)
class PaxosLearner[Value: Hashable]:
    """Tracks which acceptors have accepted each proposal, to determine the chosen value."""

    _acceptors_by_proposal: dict[AcceptedProposal[Value], set[str]] = field(default_factory=dict)

    def record_acceptance(self, acceptor: str, accepted: AcceptedProposal[Value]) -> None:
        self._acceptors_by_proposal.setdefault(accepted, set()).add(acceptor)

    def is_chosen(self, proposal: AcceptedProposal[Value], voter_sets: Collection[Collection[str]]) -> bool:
        """Return whether a majority of every voter set has accepted ``proposal``.

        There are two voter sets during a membership change, and otherwise one.
        """
        acceptors = self._acceptors_by_proposal.get(proposal, set())
        return all(len(acceptors.intersection(voters)) >= majority_size(len(voters)) for voters in voter_sets)

    def find_chosen_value(self, voter_sets: Collection[Collection[str]]) -> Value | None:
        """Return the value of a chosen proposal, if there is one."""
        for proposal in self._acceptors_by_proposal:
            if self.is_chosen(proposal, voter_sets):
                return proposal.value
        return None
