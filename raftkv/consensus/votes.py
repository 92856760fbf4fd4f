"""The log check that decides whether a voter may vote for a candidate, in Raft and in Paxos elections.

A Raft candidate's log must be at least as up to date as the voter's (Raft paper, section 5.4.1). A Paxos
candidate's log may be behind, because the voter sends the missing entries with its vote. See ``paxos.py`` for
the rules and the safety argument.
"""

from __future__ import annotations

from raftkv.consensus.log import Log
from raftkv.consensus.messages import PaxosPreVote, Prepare, PreVote, RequestVote
from raftkv.consensus.types import Entry, Index, RaftLimits


def evaluate_candidate_log(
    log: Log, request: PreVote | RequestVote, limits: RaftLimits
) -> tuple[Entry, ...] | None:
    """Return None if the vote must be denied, or else the entries to send with it (possibly none).

    A candidate that needs entries gets all those after the last one that both logs are known to share. The
    vote is denied if they are compacted or exceed ``limits``.
    """
    if log.is_candidate_up_to_date(request.last_log_index, request.last_log_term):
        return ()
    if not isinstance(request, PaxosPreVote | Prepare):
        # A Raft candidate must not be behind.
        return None

    # Look for the last common entry. The candidate has every entry of its last term up to its last index, so
    # if the voter has such an entry, it is in both logs.
    common_index = log.find_last_possible_match(request.last_log_index, request.last_log_term)
    is_in_both_logs = log.matches(common_index, request.last_log_term)
    if not (is_in_both_logs and request.commit_index <= common_index <= request.last_log_index):
        # Fall back to the candidate's last committed entry.
        common_index = request.commit_index
        if common_index < log.boundary.index:
            # The entries that the candidate needs have been compacted.
            return None
        if not log.matches(common_index, request.commit_term):
            # The voter lacks a committed entry, so it has no later committed entries to send either.
            return ()
    entries = log.slice(Index(common_index + 1), limits.max_promise_bytes)

    # Only possible with a faulty candidate whose commit index is beyond the end of its log.
    if not entries:
        return None
    fits_in_promise = entries[-1].index == log.last_index and len(entries) <= limits.max_promise_entries
    return entries if fits_in_promise else None
