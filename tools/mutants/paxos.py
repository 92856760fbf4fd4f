"""What ``table.py`` takes out of ``consensus/paxos.py`` and what it rests on: one function a safeguard."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftkv.consensus import election as election_module
from raftkv.consensus import votes
from raftkv.consensus.election import RaftElection
from raftkv.consensus.messages import Promise
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.paxos import PaxosElection
from raftkv.consensus.quorum import VoteResult, joint_vote_result, tally_votes
from raftkv.consensus.roles import Candidate
from raftkv.consensus.types import Entry, NodeId, StorageWriteId

Patch = tuple[Any, str, Any]


def promises_without_the_log() -> tuple[Patch, ...]:
    original = votes.evaluate_candidate_log

    def accepted_after(*arguments: Any) -> tuple[Entry, ...] | None:
        return None if original(*arguments) is None else ()

    return ((election_module, "evaluate_candidate_log", accepted_after),)


def the_first_log_wins() -> tuple[Patch, ...]:
    """Who has got a log in its term takes no better one."""
    original = PaxosElection._adopt_voter_log_if_better

    def catch_up(self: PaxosElection, promise: Promise) -> bool:
        term = self._state.current_term
        if getattr(self, "adopted_in", None) == term:
            return True
        self.adopted_in = term  # type: ignore[attr-defined]
        return original(self, promise)

    return ((PaxosElection, "_adopt_voter_log_if_better", catch_up),)


def votes_counted_by_the_old_membership() -> tuple[Patch, ...]:
    """By the one that the candidate knew when it stood, not by the one that it has learned of."""
    original_stand = RaftElection._become_candidate
    original_result = RaftElection._tally_votes

    def stand(self: RaftElection, *, transfer: bool = False) -> None:
        self.stood_in = self._state.membership  # type: ignore[attr-defined]
        original_stand(self, transfer=transfer)

    def result(self: RaftElection, given: dict[NodeId, bool]) -> VoteResult:
        if isinstance(self._state.role, Candidate):
            return joint_vote_result(tally_votes(half, given) for half in self.stood_in.voter_sets)  # type: ignore[attr-defined]
        return original_result(self, given)

    return ((RaftElection, "_become_candidate", stand), (RaftElection, "_tally_votes", result))


def marks_of_another_log_counted() -> tuple[Patch, ...]:
    """A leader counts its disk for entries that it wrote as a candidate and has replaced since."""
    original = ConsensusNode.on_persisted

    def persisted(self: ConsensusNode, mark: StorageWriteId) -> bool:
        return original(self, replace(mark, truncation_count=self._state.log.truncation_count))

    return ((ConsensusNode, "on_persisted", persisted),)


ALL = {
    "promises without the log": promises_without_the_log(),
    "the first log wins, not the best": the_first_log_wins(),
    "votes counted by the old membership": votes_counted_by_the_old_membership(),
    "disk counted for a log that was replaced": marks_of_another_log_counted(),
}
