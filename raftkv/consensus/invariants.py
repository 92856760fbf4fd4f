"""The safety properties in Figure 3 of the Raft paper, which tests and the simulator check after every step.

A failed check raises ``InvariantViolation``, naming the property and the nodes or entries involved.
``ConsensusNode`` raises the same exception for violations that a single node can detect. The caller must then
stop the node, because a wrong response is worse than none.
"""

from collections.abc import Collection, Mapping, Sequence

from raftkv.consensus.log import Log
from raftkv.consensus.quorum import majority_size
from raftkv.consensus.types import Entry, Index, InvariantViolation, NodeId, Term


def check_election_safety(leaders_by_term: Mapping[Term, NodeId], leader: NodeId, term: Term) -> None:
    """Check that a term has at most one leader, given all the leaders seen so far."""
    recorded_leader = leaders_by_term.get(term, leader)
    if recorded_leader != leader:
        raise InvariantViolation(f"election safety: both {recorded_leader} and {leader} lead term {term}")


def check_log_matching(log_a: Log, log_b: Log) -> None:
    """Check that two logs with an entry of the same index and term are identical up to that entry."""
    must_match = False
    # A log's boundary is its last compacted entry. Only later entries can be compared.
    boundary_index = max(log_a.boundary.index, log_b.boundary.index)
    # Walk backwards. Once the terms agree at some index, that entry and all earlier ones must be equal.
    for index in range(min(log_a.last_index, log_b.last_index), boundary_index, -1):
        entry_a = _entry_at(log_a, index)
        entry_b = _entry_at(log_b, index)
        must_match = must_match or entry_a.term == entry_b.term
        if must_match and entry_a != entry_b:
            raise InvariantViolation(
                f"log matching: logs agree later but differ at {index}: {entry_a} / {entry_b}"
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
    recorded_entry = applied.setdefault(entry.index, entry)
    if recorded_entry != entry:
        raise InvariantViolation(
            f"state machine safety: {recorded_entry} and {entry} were both applied at {entry.index}"
        )


def check_commit_monotonic(node: NodeId, before: Index, after: Index) -> None:
    """Check that a running node's commit index never decreases (Figure 2: "increases monotonically")."""
    if after < before:
        raise InvariantViolation(f"commit index: {node} went back from {before} to {after}")


def check_durability(committed: Entry, durable_logs: Collection[Sequence[Entry]]) -> None:
    """Check that a committed entry is durable on a majority of the voters.

    ``durable_logs`` holds each voter's log, starting at index 1. By the Log Matching property, checking the
    last committed entry also covers all earlier entries.
    """
    copies = sum(
        len(log) >= committed.index and log[committed.index - 1] == committed for log in durable_logs
    )
    if copies < majority_size(len(durable_logs)):
        raise InvariantViolation(
            f"durability: committed entry {committed.index}@{committed.term} is on {copies} of "
            f"{len(durable_logs)} disks"
        )


def _entry_at(log: Log, index: int) -> Entry:
    """Return the entry at ``index``. A slice includes its first entry even with a byte limit of 0."""
    return log.slice(index, max_bytes=0, stop=index)[0]  # type: ignore[arg-type]
