"""Quorum calculations, as pure functions.

Each voter counts once, and non-voters never count (rule E3 in ``docs/internals/raft-in-the-code.md``).

A membership normally has one *voter set*. During joint consensus it has two, the old and the new voters. A
*quorum* is a majority of *each* set; a majority of their union isn't enough.
"""

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Any

from raftkv.consensus.types import NodeId


class VoteResult(Enum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority_size(voter_count: int) -> int:
    """Return the size of a majority, for ``voter_count`` >= 1. Any two majorities have a voter in common."""
    return voter_count // 2 + 1


def majority_value[ComparableT: Any](values: Iterable[ComparableT]) -> ComparableT:
    """Return the largest value that a majority has reached, given one value per voter (at least one).

    For example, if five voters have the match indexes 9, 8, 7, 4 and 2, a majority has stored the log up to
    index 7 (Raft paper, section 5.3). The same calculation gives the latest heartbeat that a majority has
    acknowledged, and the time since which a majority has been in contact.
    """
    ordered = sorted(values, reverse=True)
    return ordered[majority_size(len(ordered)) - 1]


def tally_votes(voters: Iterable[NodeId], votes: Mapping[NodeId, bool]) -> VoteResult:
    """Return whether an election is won, lost or still undecided. Votes from non-voters are ignored."""
    replies = [votes.get(voter) for voter in voters]
    quorum_size = majority_size(len(replies))
    if replies.count(True) >= quorum_size:
        return VoteResult.WON

    # The election is lost if even all outstanding votes wouldn't be enough.
    if len(replies) - replies.count(False) < quorum_size:
        return VoteResult.LOST
    return VoteResult.PENDING


def joint_majority_value[ComparableT: Any](
    voter_sets: Iterable[Iterable[NodeId]], values: Mapping[NodeId, ComparableT]
) -> ComparableT:
    """Return the largest value that a majority of every voter set has reached.

    ``values`` must contain every voter. Values of non-voters are ignored.
    """
    return min([majority_value(map(values.__getitem__, voters)) for voters in voter_sets])


def joint_vote_result(results: Iterable[VoteResult]) -> VoteResult:
    """Combine the results of the voter sets: an election is won if all are won, and lost if any is lost."""
    distinct_results = set(results)
    if VoteResult.LOST in distinct_results:
        return VoteResult.LOST
    return VoteResult.WON if distinct_results == {VoteResult.WON} else VoteResult.PENDING
