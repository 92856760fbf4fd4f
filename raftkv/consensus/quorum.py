"""Majorities, as pure functions. Each voter counts once, and non-voters never count (checklist E3).

A membership has one half, or two while it is joint. Every decision needs a majority of *each* half; a
majority of both together isn't enough.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Any, TypeVar

from raftkv.consensus.types import NodeId

ComparableT = TypeVar("ComparableT", bound=Any)


class VoteResult(Enum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority(voters: int) -> int:
    """Return the size of a majority of ``voters`` (>= 1). Any two majorities have a voter in common."""
    return voters // 2 + 1


def majority_value(values: Iterable[ComparableT]) -> ComparableT:
    """Return the largest value that a majority has reached, given one value per voter (at least one).

    For match indexes this is the index stored on a majority (section 5.3), for rounds the confirmed round,
    and for times of last contact the time since which a majority has been in contact.
    """
    ordered = sorted(values, reverse=True)
    return ordered[majority(len(ordered)) - 1]


def count_votes(voters: Iterable[NodeId], votes: Mapping[NodeId, bool]) -> VoteResult:
    """Return whether ``votes`` win or lose an election, or don't decide it yet. Non-voters are
    not counted.
    """
    answers = [votes.get(voter) for voter in voters]
    needed = majority(len(answers))
    if sum(answer is True for answer in answers) >= needed:
        return VoteResult.WON
    if sum(answer is not False for answer in answers) < needed:
        return VoteResult.LOST
    return VoteResult.PENDING


def joint_majority_value(
    halves: Iterable[Iterable[NodeId]], values: Mapping[NodeId, ComparableT]
) -> ComparableT:
    """Return the largest value that a majority of each half has reached. ``values`` needs a value for each
    voter; others are ignored.
    """
    return min([majority_value(map(values.__getitem__, half)) for half in halves])


def joint_vote_result(results: Iterable[VoteResult]) -> VoteResult:
    """Return the result of an election, given the result in each half. It is lost if any half is lost."""
    known = set(results)
    if VoteResult.LOST in known:
        return VoteResult.LOST
    return VoteResult.WON if known == {VoteResult.WON} else VoteResult.PENDING
