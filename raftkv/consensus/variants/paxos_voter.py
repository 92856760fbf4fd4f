"""The voter's side of a Paxos election: a vote that carries the entries that the candidate lacks.

Every node answers Paxos candidates this way, whichever algorithm it campaigns with, so that a cluster can
switch algorithms one node at a time. See ``paxos.py`` for the numbered rules and the safety argument.
"""

from raftkv.consensus.core import RaftState
from raftkv.consensus.election import RaftElection
from raftkv.consensus.log import Log
from raftkv.consensus.messages import PaxosPreVote, Prepare, PreVote, Promise, RequestVote
from raftkv.consensus.roles import Follower
from raftkv.consensus.timer import ElectionTimer
from raftkv.consensus.types import Entry, Index, NodeId, RaftLimits, Term

# How long a voter waits after a large ``Promise`` before it offers another, in maximum election timeouts.
_LARGE_PROMISE_BACKOFF_TIMEOUTS = 10


class PaxosAwareElection(RaftElection):
    """Campaigns with Raft, and also answers Paxos candidates."""

    def __init__(self, state: RaftState, timer: ElectionTimer) -> None:
        super().__init__(state, timer)
        withhold_large_promises(state)

    def on_leader_contact(self, leader: NodeId) -> Follower:
        withhold_large_promises(self._state)
        return super().on_leader_contact(leader)

    def _is_candidate_log_acceptable(self, sender: NodeId, request: PreVote | RequestVote) -> bool:
        if isinstance(request, PaxosPreVote | Prepare):
            return not self._lacks_our_lost_entries(request) and can_promise(self._state, sender, request)
        return super()._is_candidate_log_acceptable(sender, request)

    def _send_vote(self, candidate: NodeId, request: RequestVote) -> None:
        if isinstance(request, Prepare):
            send_promise(self._state, candidate, request)
        else:
            super()._send_vote(candidate, request)


def can_promise(state: RaftState, candidate: NodeId, request: PaxosPreVote | Prepare) -> bool:
    """Return whether a ``Promise`` can carry all entries that ``candidate`` lacks (rules 2 and 4)."""
    entries = find_missing_entries(state.log, request, state.limits)
    if entries is None:
        return False
    if entries and not state.is_eligible_candidate(candidate):
        # The candidate was removed from the cluster, so our entries must not help it become leader.
        return False
    if entries and not state.can_campaign:
        # A non-voter may not verify its peers, so the candidate may run on a stale copy of a data directory.
        # With our entries, it could get the vote of a learner whose log shows that.
        return False
    if isinstance(request, PaxosPreVote) and _is_large(entries, state.limits):
        # A large promise may take longer to send than the election lasts. Withholding it gives more
        # up-to-date nodes time to campaign first, and the previous promise time to arrive.
        return state.now_ms >= state.withhold_large_promises_until_ms
    return True


def send_promise(state: RaftState, candidate: NodeId, request: Prepare) -> None:
    """Send the vote once it is durable. The caller must have checked ``can_promise``."""
    entries = find_missing_entries(state.log, request, state.limits)
    assert entries is not None
    prev_log_index = Index(0)
    prev_log_term = Term(0)
    if entries:
        previous_entry = state.log.snapshot_meta_at(Index(entries[0].index - 1))
        prev_log_index = previous_entry.index
        prev_log_term = previous_entry.term
    cluster_time = state.latest_cluster_time
    promise = Promise(
        granted=True,
        time_term=cluster_time.term,
        time_ms=cluster_time.time_ms,
        prev_log_index=prev_log_index,
        prev_log_term=prev_log_term,
        entries=entries,
    )
    is_large = _is_large(entries, state.limits)
    if is_large:
        withhold_large_promises(state, _LARGE_PROMISE_BACKOFF_TIMEOUTS)
    state.send_when_durable(candidate, promise, bulk=is_large)


def withhold_large_promises(state: RaftState, election_timeouts: int = 1) -> None:
    """Reject PreVotes that would lead to a large promise, for this many election timeouts (rule 4)."""
    delay_ms = election_timeouts * state.timing.election_timeout_max_ms
    state.withhold_large_promises_until_ms = state.now_ms + delay_ms


def on_bulk_connection_up(state: RaftState) -> None:
    """End the backoff, because the last large promise may have been lost with the old connection."""
    state.withhold_large_promises_until_ms = min(state.withhold_large_promises_until_ms, state.now_ms)


def find_missing_entries(
    log: Log, request: PaxosPreVote | Prepare, limits: RaftLimits
) -> tuple[Entry, ...] | None:
    """Return None if the vote must be denied, or else the entries to send with it (possibly none).

    A candidate that needs entries gets all those after the last one that both logs are known to share. The
    vote is denied if they are compacted or exceed ``limits``.
    """
    if log.is_candidate_up_to_date(request.last_log_index, request.last_log_term):
        return ()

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


def _is_large(entries: tuple[Entry, ...], limits: RaftLimits) -> bool:
    """Return whether ``entries`` are too large for the connection that also carries heartbeats."""
    return sum(len(entry.data) for entry in entries) > limits.max_urgent_bytes
