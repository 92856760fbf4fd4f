"""Tests for single-decree Paxos with two proposers and three acceptors, in every message order.

Intermediate states are checked too, which covers lost messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import combinations

import pytest

from raftkv.consensus import synod
from raftkv.consensus.synod import AcceptedProposal, Acceptor, PaxosLearner

ACCEPTORS = ("a", "b", "c")
VALUES = {1: "x", 2: "y"}  # by ballot; each has one proposer

Promises = frozenset[tuple[str, AcceptedProposal[str] | None]]


@dataclass(frozen=True)
class State:
    acceptors: tuple[tuple[int, AcceptedProposal[str] | None], ...] = ((0, None),) * len(ACCEPTORS)
    promises: tuple[Promises, ...] = (frozenset(),) * len(VALUES)  # by proposer
    proposals: frozenset[AcceptedProposal[str]] = frozenset()  # sent in phase 2
    accepts: frozenset[tuple[str, AcceptedProposal[str]]] = frozenset()

    def acceptor(self, number: int) -> Acceptor[str]:
        return Acceptor(*self.acceptors[number])

    def with_acceptor(self, number: int, acceptor: Acceptor[str]) -> State:
        changed = list(self.acceptors)
        changed[number] = acceptor.promised_ballot, acceptor.accepted
        return replace(self, acceptors=tuple(changed))


def next_states(state: State) -> Iterator[State]:
    """Yield the state after each message that may arrive next."""
    for proposer, ballot in enumerate(VALUES):
        for number, name in enumerate(ACCEPTORS):
            acceptor = state.acceptor(number)
            if not any(name == known for known, _ in state.promises[proposer]) and acceptor.prepare(ballot):
                promises = list(state.promises)
                promises[proposer] |= {(name, acceptor.accepted)}
                yield replace(state.with_acceptor(number, acceptor), promises=tuple(promises))
        if not any(proposal.ballot == ballot for proposal in state.proposals):
            for two in combinations(state.promises[proposer], 2):
                value = synod.select_value_to_propose([accepted for _, accepted in two], VALUES[ballot])
                yield replace(state, proposals=state.proposals | {AcceptedProposal(ballot, value)})
    for proposal in state.proposals:
        for number, name in enumerate(ACCEPTORS):
            acceptor = state.acceptor(number)
            if (name, proposal) not in state.accepts and acceptor.accept(proposal.ballot, proposal.value):
                yield replace(
                    state.with_acceptor(number, acceptor), accepts=state.accepts | {(name, proposal)}
                )


def outcomes() -> set[frozenset[str]]:
    """Return the sets of chosen values of all reachable states."""
    chosen_sets = set()
    seen = {State()}
    waiting = [State()]
    while waiting:
        state = waiting.pop()
        values = set()
        for proposal in state.proposals:
            learner = PaxosLearner[str]()
            for name, accepted in state.accepts:
                if accepted == proposal:
                    learner.record_acceptance(name, accepted)
            values.add(learner.find_chosen_value([ACCEPTORS]))
        chosen_sets.add(frozenset(value for value in values if value is not None))
        for after in next_states(state):
            if after not in seen:
                seen.add(after)
                waiting.append(after)
    return chosen_sets


def test_at_most_one_value_is_chosen_in_any_message_order() -> None:
    assert outcomes() == {frozenset(), frozenset("x"), frozenset("y")}


def _always_promises(acceptor: Acceptor[str], ballot: int) -> bool:
    acceptor.promised_ballot = ballot
    return True


def _always_accepts(acceptor: Acceptor[str], ballot: int, value: str) -> bool:
    acceptor.accepted = AcceptedProposal(ballot, value)
    return True


@pytest.mark.deep
@pytest.mark.parametrize(
    ("owner", "name", "broken"),
    [
        (synod, "select_value_to_propose", lambda promises, value: value),
        (Acceptor, "prepare", _always_promises),
        (Acceptor, "accept", _always_accepts),
    ],
    ids=["a proposer insists on its value", "a promise is taken back", "an acceptor breaks its promise"],
)
def test_breaking_paxos_rule_allows_two_values_to_be_chosen(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, broken: Callable[..., object]
) -> None:
    monkeypatch.setattr(owner, name, broken)
    assert frozenset("xy") in outcomes()


def test_chosen_value_needs_majority_of_each_acceptor_set_in_same_ballot() -> None:
    learner = PaxosLearner[str]()
    accepted = AcceptedProposal(3, "x")
    for name in ("a", "b"):
        learner.record_acceptance(name, accepted)
    assert learner.find_chosen_value([("a", "b", "c")]) == "x"
    assert learner.find_chosen_value([("a", "b", "c"), ("b", "c", "d")]) is None
    learner.record_acceptance("d", AcceptedProposal(4, "x"))  # in another ballot, it doesn't count
    assert learner.find_chosen_value([("a", "b", "c"), ("b", "c", "d")]) is None
    learner.record_acceptance("c", accepted)
    assert learner.find_chosen_value([("a", "b", "c"), ("b", "c", "d")]) == "x"
