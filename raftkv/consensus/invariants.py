"""The invariants of the paper's Figure 3 as functions. Tests and the simulator check them after every step.

Each raises ``InvariantViolation``, which names the invariant and the nodes. The core raises it, too, where a
single node can detect the violation. The caller must then stop the node: a wrong answer is worse than none.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from raftkv.consensus.log import Log
from raftkv.consensus.quorum import majority
from raftkv.consensus.types import Entry, Index, InvariantViolation, NodeId, Term


def check_election_safety(leaders: Mapping[Term, NodeId], leader: NodeId, term: Term) -> None:
    """Check that a term has at most one leader. ``leaders`` has all leaders seen so far, by term."""
    known = leaders.get(term, leader)
    if known != leader:
        raise InvariantViolation(f"election safety: both {known} and {leader} lead term {term}")


def check_log_matching(one: Log, other: Log) -> None:
    """Check that two logs with an entry of the same index and term are identical up to that entry."""
    matched = False
    first = max(one.boundary.index, other.boundary.index)
    for index in range(min(one.last_index, other.last_index), first, -1):
        mine = _entry_at(one, index)
        theirs = _entry_at(other, index)
        matched = matched or mine.term == theirs.term
        if matched and mine != theirs:
            raise InvariantViolation(
                f"log matching: logs agree later but differ at {index}: {mine} / {theirs}"
            )


def check_leader_completeness(leader_log: Log, committed: Sequence[Entry]) -> None:
    """Check that the leader's log has every entry that was committed in an earlier term."""
    for entry in committed:
        if entry.index > leader_log.boundary.index and (
            entry.index > leader_log.last_index or _entry_at(leader_log, entry.index) != entry
        ):
            raise InvariantViolation(
                f"leader completeness: committed entry {entry.index}@{entry.term} is missing"
            )


def check_state_machine_safety(applied: dict[Index, Entry], entry: Entry) -> None:
    """Check that no two nodes apply different entries at the same index. Adds ``entry`` to ``applied``."""
    known = applied.setdefault(entry.index, entry)
    if known != entry:
        raise InvariantViolation(
            f"state machine safety: {known} and {entry} were both applied at {entry.index}"
        )


def check_commit_monotonic(node: NodeId, before: Index, after: Index) -> None:
    """Check that a running node's commit index never decreases (Figure 2: "increases monotonically")."""
    if after < before:
        raise InvariantViolation(f"commit index: {node} went back from {before} to {after}")


def check_durability(committed: Entry, durable_logs: Collection[Sequence[Entry]]) -> None:
    """Check that a committed entry is on the disks of a majority. ``durable_logs`` has the log of each voter,
    from index 1.

    NB: because of log matching, checking the last committed entry covers all earlier ones.
    """
    holders = sum(
        len(durable) >= committed.index and durable[committed.index - 1] == committed
        for durable in durable_logs
    )
    if holders < majority(len(durable_logs)):
        raise InvariantViolation(
            f"durability: committed entry {committed.index}@{committed.term} is on {holders} of "
            f"{len(durable_logs)} disks"
        )


def _entry_at(log: Log, index: int) -> Entry:
    return log.slice(index, 0, index)[0]  # type: ignore[arg-type]
