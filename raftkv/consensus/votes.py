"""Whether a voter may vote for a candidate, given their logs, and which entries the candidate then gets.

The log of a Raft candidate must be at least as up to date as the voter's (section 5.4.1). A Paxos candidate
may have any log: the voter sends what is missing. ``paxos.py`` has the rules and why they are safe.
"""

from __future__ import annotations

from raftkv.consensus.log import Log
from raftkv.consensus.messages import Prepare, PreVote, RequestVote, WouldPromise
from raftkv.consensus.types import Entry, Index, Limits


def accepted_after(log: Log, request: PreVote | RequestVote, limits: Limits) -> tuple[Entry, ...] | None:
    """The entries of ``log`` that a vote for the candidate must include: all after the last one that both are
    known to have, or () if it needs none. None: no vote.
    """
    if log.is_up_to_date(request.last_log_index, request.last_log_term):
        return ()
    if not isinstance(request, WouldPromise | Prepare):
        return None
    # NB: whoever has an entry of a term has all earlier ones of that term, too.
    shared = log.last_at_or_below(request.last_log_index, request.last_log_term)
    is_shared = log.matches(shared, request.last_log_term)
    if not (is_shared and request.commit_index <= shared <= request.last_log_index):
        shared = request.commit_index
        if shared < log.boundary.index:
            return None
        if not log.matches(shared, request.commit_term):
            return ()  # this log lacks a committed entry, so nothing after it is committed
    entries = log.slice(Index(shared + 1), limits.max_promise_bytes)
    if not entries:  # only for a faulty candidate, whose commit index is beyond its log
        return None
    is_whole = entries[-1].index == log.last_index and len(entries) <= limits.max_promise_entries
    return entries if is_whole else None
