"""Whether a voter may vote for a candidate, given their logs, and which entries the candidate then gets.

The log of a Raft candidate must be at least as up to date as the voter's (section 5.4.1). A Paxos candidate
may have any log: the voter sends what is missing. ``paxos.py`` has the rules and why they are safe.
"""

from __future__ import annotations

from raftkv.consensus.log import Log
from raftkv.consensus.messages import PaxosPreVote, Prepare, PreVote, RequestVote
from raftkv.consensus.types import Entry, Index, RaftLimits


def entries_for_vote(
    log: Log, request: PreVote | RequestVote, limits: RaftLimits
) -> tuple[Entry, ...] | None:
    """Return the entries of ``log`` that a vote for the candidate must include, or None if the vote must be
    denied. These are all entries after the last entry that both logs are known to have, or () if the
    candidate needs none.
    """
    if log.is_up_to_date(request.last_log_index, request.last_log_term):
        return ()
    if not isinstance(request, PaxosPreVote | Prepare):
        return None

    # Look for the last common entry. A log that has an entry of a term also has all earlier entries of that
    # term.
    shared = log.find_conflict_by_term(request.last_log_index, request.last_log_term)
    is_shared = log.matches(shared, request.last_log_term)
    if not (is_shared and request.commit_index <= shared <= request.last_log_index):
        shared = request.commit_index
        if shared < log.boundary.index:
            return None
        if not log.matches(shared, request.commit_term):
            # This log lacks a committed entry, so none of its later entries is committed.
            return ()
    entries = log.slice(Index(shared + 1), limits.max_promise_bytes)

    # This happens only with a faulty candidate, whose commit index is beyond its log.
    if not entries:
        return None
    is_whole = entries[-1].index == log.last_index and len(entries) <= limits.max_promise_entries
    return entries if is_whole else None
