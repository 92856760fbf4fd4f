"""Single-decree Paxos: acceptors agree on one value, for good (Lamport, "Paxos Made Simple", section 2).

It is also called the Synod algorithm, after the parliament in Lamport's first paper on Paxos.

Phase 1. A *proposer* picks a ballot, a number that no other proposer uses, and asks the acceptors to
*prepare* for it. An *acceptor* that hasn't promised a higher ballot promises to ignore lower ones from now
on, and returns the value that it accepted last.

Phase 2. With the promises of a majority, the proposer asks the acceptors to *accept* a value in its ballot:
of the values returned in phase 1 the one with the highest ballot, or any value if there was none. A value
that a majority accepts in one ballot is *chosen*. A *learner* finds out about that.

Why it is safe: two majorities share an acceptor. So a proposer always learns of a value that has been chosen,
and no other can be chosen in a later ballot.

Nodes of raftkv agree on a whole log instead, with one ballot (a term) for all of it. The simulator treats
each slot of that log as an instance of this algorithm, and checks that only chosen values are committed
(``sim/checks/paxos_checks.py``).
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from raftkv.consensus.quorum import majority

Value = TypeVar("Value", bound=Hashable)


@dataclass(frozen=True, slots=True)
class AcceptedProposal(Generic[Value]):
    ballot: int
    value: Value


@dataclass(slots=True)
class Acceptor(Generic[Value]):
    """The state of an acceptor. Both fields must be durable before a reply is sent."""

    # The highest ballot that the acceptor has promised. It ignores lower ballots.
    promised: int = 0

    # The value that the acceptor accepted last, with its ballot.
    accepted: AcceptedProposal[Value] | None = None

    def prepare(self, ballot: int) -> bool:
        """Promise ``ballot`` unless a higher ballot was promised (phase 1). Returns whether the acceptor has
        promised. The reply to the proposer then includes ``accepted``.
        """
        if ballot < self.promised:
            return False
        self.promised = ballot
        return True

    def accept(self, ballot: int, value: Value) -> bool:
        """Accept ``value`` unless a higher ballot was promised (phase 2). Returns whether it was accepted."""
        if ballot < self.promised:
            return False
        self.promised, self.accepted = ballot, AcceptedProposal(ballot, value)
        return True


def choose_value(promises: Iterable[AcceptedProposal[Value] | None], value: Value) -> Value:
    """Return the value to propose in phase 2, given what a majority had accepted when it promised."""
    known = [accepted for accepted in promises if accepted is not None]
    return max(known, key=lambda accepted: accepted.ballot).value if known else value


@dataclass(slots=True)
class PaxosLearner(Generic[Value]):
    """Collects which acceptor accepted what."""

    _acceptors: dict[AcceptedProposal[Value], set[str]] = field(default_factory=dict)

    def learn(self, acceptor: str, accepted: AcceptedProposal[Value]) -> None:
        self._acceptors.setdefault(accepted, set()).add(acceptor)

    def chosen_value(self, groups: Collection[Collection[str]]) -> Value | None:
        """Return the value that a majority of each of ``groups`` has accepted in one ballot, if there is one.

        There are two groups during a membership change, else one.
        """
        for accepted, acceptors in self._acceptors.items():
            if all(len(acceptors.intersection(group)) >= majority(len(group)) for group in groups):
                return accepted.value
        return None
