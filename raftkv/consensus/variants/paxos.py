"""Multi-Paxos leader election, in which any node can win because the voters bring its log up to date.

Paxos and Raft differ only in how a leader is elected (Howard and Mortier, "Paxos vs Raft: have we reached
consensus on distributed consensus?", 2020). In Raft, a voter rejects a candidate whose log is behind its own.
If that candidate is the only node that can reach a majority, the cluster has no leader. In Paxos, the
candidate receives the votes, together with the missing entries. The log, replication, reads and membership
work the same way in both.

In the terminology of Lamport's "Paxos Made Simple", a term is a *ballot*, ``Prepare`` and ``Promise`` are
phase 1, and ``AppendEntries`` and its reply are phase 2 (*accept* and *accepted*). One Paxos instance decides
the whole log rather than a single slot.

Below, a log is *better* than another if its last entry has a later term, or if the terms are equal and it is
longer.

Rules
-----
1. *Ballots.* A voter durably promises each term to at most one candidate, which makes ballots unique.
2. *Votes.* A voter with a better log than the candidate's still grants its vote, and sends all of its entries
   after a common entry.

   - The common entry is the last entry from the candidate's last term that both logs have.
   - If the voter has no entry from that term, it is the last entry that the candidate knows to be committed.
   - If the voter lacks that entry too, it sends no entries, because none of its later entries can be
     committed.
   - The voter denies the vote if its log starts after the common entry, if the entries would exceed
     ``RaftLimits.max_promise_bytes`` or ``max_promise_entries``, or if it knows that the candidate was
     removed. So does a node that is itself a learner or removed, as far as it knows
     (``docs/internals/design.md#member-identity-and-fencing``).

3. *Adoption.* A better log replaces the candidate's uncommitted entries as soon as it arrives, not when the
   election is won. If it contains a different membership, votes are counted under that membership, and the
   candidate also requests votes from any new voters. If the common entry has been replaced in the meantime,
   the log can't be adopted and the vote doesn't count.
4. *Large promises* carry so much data that they may take longer to send than an election lasts. A voter
   therefore rejects a PreVote that would lead to a large promise until more up-to-date nodes have had time to
   campaign, and also for a while after sending a large promise. A log that arrives after its election has
   ended is adopted for the next election, unless the candidate has had a leader in its current term.
5. *Winning.* The candidate needs a majority of the membership that is in effect by then (of each voter set,
   if it is joint). From there on, everything works as in Raft: the no-op that opens the term commits the
   earlier entries.

Why it is safe
--------------
A majority has promised, so either the candidate or one of its voters has all committed entries. By Raft's
Leader Completeness argument (section 5.4.3), so does every better log. A log is only ever replaced by a
better one, so a lost election does no harm.

The candidate adopts whole logs, whereas textbook Paxos adopts the best entry for each slot. A follower's log
matches its leader's up to the last entry that it acknowledged, so the term of a log's last entry serves as
the ballot of the whole log. Adopted entries keep their terms. If a leader rewrote them with its own term,
followers would truncate chosen entries after the first rewritten entry, and a snapshot's last entry would
have different terms on different nodes.

Unlike any Raft node, a Paxos candidate truncates its log during its own term. Disk writes that are still in
progress may therefore contain entries that the log no longer has; see ``StorageWriteId.truncation_count``.
"""

from raftkv.consensus.core import RaftState
from raftkv.consensus.messages import PaxosPreVote, Prepare, PreVote, Promise, RequestVote, RequestVoteReply
from raftkv.consensus.roles import Candidate, Follower
from raftkv.consensus.timer import ElectionTimer
from raftkv.consensus.types import Index, NodeId, Term
from raftkv.consensus.variants.paxos_voter import PaxosAwareElection


class PaxosElection(PaxosAwareElection):
    """The candidate's side of a Paxos election. The voter's side is in ``paxos_voter.py``.

    For example, with each log written as the terms of its entries::

        index       1  2  3  4
        candidate   1  1  1
        voter       1  1  2  2

    The voter's log is better, and the common entry is at index 2. The vote therefore carries entries 3 and 4.
    The candidate replaces its own entry 3 with them, and then counts the vote.
    """

    def __init__(self, state: RaftState, timer: ElectionTimer) -> None:
        super().__init__(state, timer)
        # The last term in which this node may have had a leader, or been the leader.
        self._last_term_with_leader = state.current_term

    def on_leader_contact(self, leader: NodeId) -> Follower:
        self._last_term_with_leader = self._state.current_term
        return super().on_leader_contact(leader)

    def _become_leader(self) -> None:
        self._last_term_with_leader = self._state.current_term
        super()._become_leader()

    def _build_pre_vote(self) -> PreVote:
        log = self._state.log
        next_term = Term(self._state.current_term + 1)
        return PaxosPreVote(next_term, log.last_index, log.last_term, *_last_committed_position(self._state))

    def _build_request_vote(self, *, transfer: bool) -> RequestVote:
        log = self._state.log
        return Prepare(log.last_index, log.last_term, transfer, *_last_committed_position(self._state))

    def on_request_vote_reply(self, sender: NodeId, reply: RequestVoteReply) -> bool:
        """Adopt any entries that the vote carries, and count it. Return whether this node has just won."""
        if not isinstance(self._state.role, Candidate):
            self.on_late_vote(reply)
        elif isinstance(reply, Promise) and reply.entries:
            has_caught_up = self._adopt_voter_log_if_better(reply)
            if not has_caught_up:
                # The voter's better log couldn't be adopted, so its vote doesn't count (rule 3).
                return False
        return super().on_request_vote_reply(sender, reply)

    def on_late_vote(self, reply: RequestVoteReply) -> None:
        """Adopt a late vote's entries for use in the next election.

        This is safe only if this node has had no leader in the current term, because it must keep any entries
        that it acknowledged to that leader.
        """
        had_leader_this_term = self._last_term_with_leader == self._state.current_term
        if isinstance(reply, Promise) and reply.entries and not had_leader_this_term:
            self._adopt_voter_log_if_better(reply)

    def _adopt_voter_log_if_better(self, promise: Promise) -> bool:
        """Adopt the voter's log if it is better than ours. Return whether ours is now at least as good."""
        state = self._state
        last_entry = promise.entries[-1]
        previous_voters = self._state.other_voters
        if (state.log.last_term, state.log.last_index) >= (last_entry.term, last_entry.index):
            return True
        has_common_entry = state.log.matches(promise.prev_log_index, promise.prev_log_term)
        if not has_common_entry or self._voter_lacks_committed_entry(promise):
            return False
        state.splice_entries(promise.entries)
        if isinstance(state.role, Candidate):
            # The adopted entries may have added voters, whose votes haven't been requested yet (rule 3).
            for peer in state.other_voters:
                if peer not in previous_voters:
                    state.send_when_durable(peer, self._build_request_vote(transfer=False))
        return True

    def _voter_lacks_committed_entry(self, promise: Promise) -> bool:
        """Return whether the voter's log lacks our last committed entry.

        This can happen if our commit index advanced after we requested the vote.
        """
        commit_index, commit_term = _last_committed_position(self._state)
        # The committed entry's offset in ``promise.entries``.
        offset = commit_index - promise.prev_log_index - 1
        if offset < 0:
            # The committed entry is in the prefix that both logs share.
            return False
        return offset >= len(promise.entries) or promise.entries[offset].term != commit_term


def _last_committed_position(state: RaftState) -> tuple[Index, Term]:
    meta = state.log.snapshot_meta_at(state.known_commit_index)
    return meta.index, meta.term
