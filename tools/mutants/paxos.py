"""Mutants of ``consensus/variants/paxos.py`` and the code that it relies on, for ``table.py``."""

from dataclasses import replace
from typing import Any

from raftkv.consensus.election import RaftElection
from raftkv.consensus.messages import Promise
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.types import Entry, StorageWriteId
from raftkv.consensus.variants import paxos_voter
from raftkv.consensus.variants.paxos import PaxosElection
from tools.mutants.mutant import edit

Patch = tuple[Any, str, Any]


def omit_log_from_promises() -> tuple[Patch, ...]:
    original = paxos_voter.find_missing_entries

    def find_missing_entries(*arguments: Any) -> tuple[Entry, ...] | None:
        return None if original(*arguments) is None else ()

    return ((paxos_voter, "find_missing_entries", find_missing_entries),)


def adopt_only_first_log() -> tuple[Patch, ...]:
    """Make a candidate that has adopted a log in this term ignore any better log."""
    original = PaxosElection._adopt_voter_log_if_better

    def adopt_first_log(self: PaxosElection, promise: Promise) -> bool:
        term = self._state.current_term
        if getattr(self, "adopted_in", None) == term:
            return True
        self.adopted_in = term  # type: ignore[attr-defined]
        return original(self, promise)

    return ((PaxosElection, "_adopt_voter_log_if_better", adopt_first_log),)


def tally_votes_by_old_membership() -> tuple[Patch, ...]:
    """Tally votes by the membership at the start of the campaign, ignoring any that was adopted since."""
    original_become_candidate = RaftElection._become_candidate

    def become_candidate(self: RaftElection, *, transfer: bool = False) -> None:
        self.stood_in = self._state.membership  # type: ignore[attr-defined]
        original_become_candidate(self, transfer=transfer)

    tally = edit(
        RaftElection,
        "_tally_votes",
        "self._state.membership",
        "(self.stood_in if isinstance(self._state.role, Candidate) else self._state.membership)",
    )
    return ((RaftElection, "_become_candidate", become_candidate), tally)


def count_writes_of_replaced_log() -> tuple[Patch, ...]:
    """Let a leader count disk writes of entries that it adopted as a candidate and has since replaced."""
    original = ConsensusNode.on_persisted

    def on_persisted(self: ConsensusNode, write_id: StorageWriteId) -> bool:
        return original(self, replace(write_id, truncation_count=self._state.log.truncation_count))

    return ((ConsensusNode, "on_persisted", on_persisted),)


ALL = {
    "Paxos promises omit log entries": omit_log_from_promises(),
    "candidate adopts the first log, not the best": adopt_only_first_log(),
    "votes counted by the old membership": tally_votes_by_old_membership(),
    "stale fsync marks a replaced log durable": count_writes_of_replaced_log(),
}
