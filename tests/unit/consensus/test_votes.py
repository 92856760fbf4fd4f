"""Tests for which logs a voter accepts, and which entries it sends to a Paxos candidate."""

import pytest

from raftkv.consensus import ConsensusNode, Envelope, Log
from raftkv.consensus.messages import MAX_ARRAY_ITEMS, Prepare, RequestVote
from raftkv.consensus.types import HardState, Index, LogEnd, Membership, NodeId, RaftLimits, Term
from raftkv.consensus.variants.paxos_voter import find_missing_entries
from raftkv.transport.wire.frames import MAX_FRAME_BYTES
from tests.support.consensus.harness import entries
from tests.support.consensus.single_node import NodeHarness, extract_votes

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
    missing = find_missing_entries(log, prepare, RaftLimits())
    assert (None if missing is None else [entry.index for entry in missing]) == sent


@pytest.mark.parametrize(
    ("last", "votes"), [((5, 4), True), ((6, 4), True), ((4, 4), False), ((9, 3), False)]
)
def test_raft_voter_rejects_candidate_only_if_candidate_log_is_less_up_to_date(
    last: tuple[int, int], votes: bool
) -> None:
    voter = ConsensusNode(
        NodeId("n1"),
        Membership.from_voters("n1", "n2"),
        uniform=min,
        now_ms=0,
        hard_state=HardState(Term(4), None),
        log=Log(entries(*VOTER)),
    )
    voter.step(Envelope(NodeId("n2"), voter.node_id, Term(5), RequestVote(Index(last[0]), Term(last[1]))))
    assert (voter.voted_for == "n2") is votes


@pytest.mark.parametrize(("last_index", "votes"), [(4, False), (5, True)])
def test_voter_that_lost_entries_votes_as_if_it_still_had_them(last_index: int, votes: bool) -> None:
    voter = ConsensusNode(
        NodeId("n1"),
        Membership.from_voters("n1", "n2"),
        uniform=min,
        now_ms=0,
        hard_state=HardState(Term(5), None),
        log=Log(entries(1)),
        lost_log_end=LogEnd(Term(4), Index(5)),
    )
    voter.step(Envelope(NodeId("n2"), voter.node_id, Term(6), RequestVote(Index(last_index), Term(4))))
    assert (voter.voted_for == "n2") is votes


@pytest.mark.parametrize(("last_index", "is_repairing"), [(4, True), (5, False)])
def test_repair_ends_once_log_is_as_long_as_before(last_index: int, is_repairing: bool) -> None:
    """Until then, the node doesn't campaign, and it may be the only one that can win."""
    node = ConsensusNode(
        NodeId("n1"),
        Membership.from_voters("n1", "n2"),
        uniform=min,
        now_ms=0,
        hard_state=HardState(Term(5), None),
        log=Log(entries(*VOTER[:last_index])),
        lost_log_end=LogEnd(Term(4), Index(5)),
    )
    assert node.is_repairing_log is is_repairing


def test_candidate_of_earlier_term_is_denied_and_told_current_term() -> None:
    sent = NodeHarness(term=5).receive("n2", RequestVote(Index(0), Term(0)), term=4)
    assert extract_votes(sent, to="n2") == [False]
    assert sent[0].term == 5


def test_candidate_missing_more_than_max_promise_entries_is_rejected() -> None:
    prepare = Prepare(Index(1), Term(1), False, Index(0), Term(0))
    log = Log(entries(*VOTER))
    assert len(find_missing_entries(log, prepare, RaftLimits(max_promise_entries=4)) or ()) == 4
    assert find_missing_entries(log, prepare, RaftLimits(max_promise_entries=3)) is None


def test_largest_paxos_promise_fits_in_one_frame() -> None:
    assert RaftLimits().max_promise_entries <= MAX_ARRAY_ITEMS
    assert RaftLimits().max_promise_bytes + 64 * RaftLimits().max_promise_entries < MAX_FRAME_BYTES
