"""Tests for ``votes.py``: whether a voter accepts a candidate's log, and which entries it sends along."""

from __future__ import annotations

import pytest

from raftkv.consensus import Log
from raftkv.consensus.messages import MAX_ARRAY_ITEMS, Prepare, RequestVote
from raftkv.consensus.types import Index, RaftLimits, Term
from raftkv.consensus.votes import evaluate_candidate_log
from raftkv.transport.wire.frames import MAX_FRAME_BYTES
from tests.support.consensus.harness import entries

VOTER = (1, 2, 2, 4, 4)


@pytest.mark.parametrize(
    ("last", "commit", "begins", "sent"),
    [
        ((5, 4), (0, 0), 0, []),  # as up to date as the voter's
        ((1, 5), (0, 0), 0, []),  # more up to date
        ((3, 2), (0, 0), 0, [4, 5]),  # the voter has its last entry
        ((3, 2), (0, 0), 3, [4, 5]),  # ... though its log begins after the committed one
        ((5, 2), (0, 0), 3, [4, 5]),  # ... or only earlier ones of its last term
        ((2, 2), (0, 0), 3, None),  # ... or only later ones: the entries between are compacted
        ((5, 2), (4, 2), 0, []),  # ... and lacks a committed one of that term
        ((3, 3), (1, 1), 0, [2, 3, 4, 5]),  # the voter lacks its last entry
        ((9, 3), (1, 1), 1, [2, 3, 4, 5]),
        ((3, 3), (1, 1), 2, None),  # the entries between are compacted
        ((4, 3), (4, 3), 0, []),  # the voter lacks a committed entry
        ((0, 0), (5, 4), 0, None),  # a faulty candidate: it has committed more than it has
    ],
)
def test_paxos_voter_sends_missing_entries_or_rejects_candidate_if_they_are_unavailable(
    last: tuple[int, int], commit: tuple[int, int], begins: int, sent: list[int] | None
) -> None:
    log = Log(entries(*VOTER))
    log.compact(Index(begins))
    prepare = Prepare(Index(last[0]), Term(last[1]), False, Index(commit[0]), Term(commit[1]))
    missing = evaluate_candidate_log(log, prepare, RaftLimits())
    assert (None if missing is None else [entry.index for entry in missing]) == sent


@pytest.mark.parametrize(
    ("last", "votes"), [((5, 4), True), ((6, 4), True), ((4, 4), False), ((9, 3), False)]
)
def test_raft_voter_rejects_candidate_only_if_candidate_log_is_less_up_to_date(
    last: tuple[int, int], votes: bool
) -> None:
    result = evaluate_candidate_log(
        Log(entries(*VOTER)), RequestVote(Index(last[0]), Term(last[1])), RaftLimits()
    )
    assert result == (() if votes else None)


def test_candidate_missing_more_than_max_promise_entries_is_rejected() -> None:
    prepare = Prepare(Index(1), Term(1), False, Index(0), Term(0))
    log = Log(entries(*VOTER))
    assert len(evaluate_candidate_log(log, prepare, RaftLimits(max_promise_entries=4)) or ()) == 4
    assert evaluate_candidate_log(log, prepare, RaftLimits(max_promise_entries=3)) is None


def test_largest_paxos_promise_fits_in_one_frame() -> None:
    assert RaftLimits().max_promise_entries <= MAX_ARRAY_ITEMS
    assert RaftLimits().max_promise_bytes + 64 * RaftLimits().max_promise_entries < MAX_FRAME_BYTES
