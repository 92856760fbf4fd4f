"""Multi-Paxos: any node can become leader, because the voters bring its log up to date.

Paxos and Raft differ only in how a leader is elected (Howard and Mortier, "Paxos vs Raft: have we reached
consensus on distributed consensus?", 2020). In Raft, a node whose log lacks an entry doesn't get the votes of
the nodes that have it. If it is the only node that reaches a majority, there is no leader. In Paxos it gets
the votes, and the entries with them. Log, replication, reads and membership are the same.

In the terms of Lamport's "Paxos Made Simple", a term is a *ballot*, ``Prepare`` and ``Promise`` are phase 1,
``AppendEntries`` and its reply are phase 2 (*accept* and *accepted*), and one instance decides the whole log
instead of one slot.

Rules
-----
1. *Ballots.* A voter promises each term to one candidate only, durably. This makes terms unique.
2. *Votes.* Of two logs, the one whose last entry has the later term is better; with equal terms, the longer
   log is better. A voter whose log is better than the candidate's grants the vote, and sends its entries
   after the last entry of the candidate's last term that both have. If the voter has no entry of that term,
   it sends its entries after the last entry that the candidate knows to be committed. If it lacks that entry,
   too, it sends nothing, because none of its later entries can be committed. It denies the vote if its log
   begins after that entry, if it would have to send too much (``RaftLimits.max_promise_bytes``), or if it knows
   that the candidate was removed.
3. *Adoption.* Each better log replaces the candidate's uncommitted entries when it arrives, not when the
   election is won. If it has another membership, the votes are counted by that membership, and the candidate
   also asks the voters that are new in it. If the entries that a better log continues have been replaced
   meanwhile, the log can't be adopted and the vote doesn't count.
4. *Large logs* may take longer to send than an election lasts. So a voter doesn't grant a PreVote that would
   make it send a large log before the nodes that lack less had time to stand, nor soon after it has sent a
   large log. A log that arrives after its election is adopted for the next one, unless the candidate has
   heard a leader meanwhile.
5. *Winning.* The candidate needs a majority of the membership that is then in force; of each half if it is
   joint. From then on everything works as in Raft: the no-op that opens its term commits the earlier entries.

Why this is safe
----------------
A majority has promised, so one of the voters, or the candidate itself, has all committed entries. By Raft's
Leader Completeness argument (section 5.4.3) so does every better log. A log is only ever replaced by a better
one, so a lost election does no harm.

The candidate adopts whole logs, not the best entry of each slot as textbook Paxos does. A follower's log
equals its leader's up to the last entry that it acknowledged, so the term of a log's last entry is the ballot
of the whole log. If a leader rewrote old entries with its own term, followers would truncate chosen entries
after the first rewritten one, and a snapshot's last entry would have different terms on different nodes.

NB: a candidate truncates its own log within its own term, which no Raft node does. Writes that are still in
progress may contain entries that the log no longer has: see ``WriteMark.truncations``.
"""

from __future__ import annotations

from raftkv.consensus.core import RaftState
from raftkv.consensus.election import RaftElection
from raftkv.consensus.messages import PaxosPreVote, Prepare, PreVote, Promise, RequestVote, RequestVoteReply
from raftkv.consensus.roles import Candidate
from raftkv.consensus.types import Index, NodeId, Term


class PaxosElection(RaftElection):
    """How a node stands for election with Paxos. Voters behave the same with both (``votes.py``)."""

    def _build_pre_vote(self) -> PreVote:
        log = self._core.log
        next_term = Term(self._core.current_term + 1)
        return PaxosPreVote(next_term, log.last_index, log.last_term, *_last_committed_position(self._core))

    def _build_request_vote(self, *, transfer: bool) -> RequestVote:
        log = self._core.log
        return Prepare(log.last_index, log.last_term, transfer, *_last_committed_position(self._core))

    def on_request_vote_reply(self, sender: NodeId, reply: RequestVoteReply) -> bool:
        if not isinstance(self._core.role, Candidate):
            self.on_late_vote(reply)
        elif isinstance(reply, Promise) and reply.entries and not self._adopt_voter_log(reply):
            return False
        return super().on_request_vote_reply(sender, reply)

    def on_late_vote(self, reply: RequestVoteReply) -> None:
        """Adopt the entries of a late vote for the next election. NB: this is safe only if the current term
        has had no leader here, because entries that were acknowledged to that leader must stay.
        """
        if (
            isinstance(reply, Promise)
            and reply.entries
            and self._last_term_with_leader != self._core.current_term
        ):
            self._adopt_voter_log(reply)

    def _adopt_voter_log(self, promise: Promise) -> bool:
        """Adopt the voter's log if it is better than ours. Returns whether ours is now at least as good."""
        core = self._core
        last = promise.entries[-1]
        asked = self._core.peers
        if (core.log.last_term, core.log.last_index) >= (last.term, last.index):
            return True
        if not core.log.matches(promise.prev_log_index, promise.prev_log_term) or self._is_obsolete(promise):
            return False
        core.splice_entries(promise.entries)
        if isinstance(core.role, Candidate):
            for peer in core.peers:
                if peer not in asked:
                    core.send_when_durable(peer, self._build_request_vote(transfer=False))
        return True

    def _is_obsolete(self, promise: Promise) -> bool:
        """Whether the voter's log lacks an entry that this node has learned to be committed since
        it asked.
        """
        index, term = _last_committed_position(self._core)
        position = index - promise.prev_log_index - 1
        return position >= 0 and [each.term for each in promise.entries[position : position + 1]] != [term]


def _last_committed_position(core: RaftState) -> tuple[Index, Term]:
    meta = core.log.meta_at(core.commit_index)
    return meta.index, meta.term
