"""What a vote must bring a candidate, by the two logs: all the rules of ``votes.py``, one line each."""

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
        ((5, 4), (0, 0), 0, []),  # as good as the voter's
        ((1, 5), (0, 0), 0, []),  # better
        ((3, 2), (0, 0), 0, [4, 5]),  # the voter has its last entry
        ((3, 2), (0, 0), 3, [4, 5]),  # ... though its log begins after the committed one
        ((5, 2), (0, 0), 3, [4, 5]),  # ... or only earlier ones of its last term
        ((2, 2), (0, 0), 3, None),  # ... or only later ones: what is between isn't there any more
        ((5, 2), (4, 2), 0, []),  # ... and lacks a committed one of that term
        ((3, 3), (1, 1), 0, [2, 3, 4, 5]),  # it hasn't
        ((9, 3), (1, 1), 1, [2, 3, 4, 5]),
        ((3, 3), (1, 1), 2, None),  # what is between isn't there any more
        ((4, 3), (4, 3), 0, []),  # the voter lacks a committed entry
        ((0, 0), (5, 4), 0, None),  # a faulty candidate: it has committed more than it has
    ],
)
def test_what_a_paxos_candidate_gets(
    last: tuple[int, int], commit: tuple[int, int], begins: int, sent: list[int] | None
) -> None:
    log = Log(entries(*VOTER))
    log.compact(Index(begins))
    prepare = Prepare(Index(last[0]), Term(last[1]), False, Index(commit[0]), Term(commit[1]))
    found = evaluate_candidate_log(log, prepare, RaftLimits())
    assert (None if found is None else [entry.index for entry in found]) == sent


@pytest.mark.parametrize(
    ("last", "votes"), [((5, 4), True), ((6, 4), True), ((4, 4), False), ((9, 3), False)]
)
def test_a_raft_candidate_needs_a_log_as_good_as_the_voters(last: tuple[int, int], votes: bool) -> None:
    found = evaluate_candidate_log(
        Log(entries(*VOTER)), RequestVote(Index(last[0]), Term(last[1])), RaftLimits()
    )
    assert found == (() if votes else None)


def test_too_many_entries_are_not_sent() -> None:
    prepare = Prepare(Index(1), Term(1), False, Index(0), Term(0))
    log = Log(entries(*VOTER))
    assert len(evaluate_candidate_log(log, prepare, RaftLimits(max_promise_entries=4)) or ()) == 4
    assert evaluate_candidate_log(log, prepare, RaftLimits(max_promise_entries=3)) is None


def test_the_largest_promise_fits_a_frame() -> None:
    assert RaftLimits().max_promise_entries <= MAX_ARRAY_ITEMS
    assert RaftLimits().max_promise_bytes + 64 * RaftLimits().max_promise_entries < MAX_FRAME_BYTES
