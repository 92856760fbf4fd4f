"""Zab, the protocol of ZooKeeper: Fast Leader Election, discovery and synchronization.

This follows Zab 1.0 as ZooKeeper runs it, in which the server with the best history is elected. In the paper
(Junqueira, Reed and Serafini, DSN 2011), any server may lead and fetches that history, as in ``paxos.py``.

=================  =========================================================================================
``acceptedEpoch``  the current term, together with the vote in it
``NEWLEADER``      the no-op that opens a term. It follows the leader's history in the log
``currentEpoch``   the term of the last entry. It can't reach the disk before the history that it vouches for
zxid               an entry's term and index
=================  =========================================================================================

Phases
------
0. *Election.* A ``Looking`` node votes for itself, and changes its vote whenever it hears of a better one: a
   later epoch, then a later zxid, then a higher id. Once a quorum agrees and no better vote has arrived for a
   moment, the node that they vote for is the *prospective leader*. Nothing is written to disk.
1. *Discovery.* Followers report their accepted epochs (``FollowerInfo``). With those of a quorum, the
   prospective leader proposes a later epoch (``LeaderInfo``). A follower durably accepts each epoch from only
   one leader, and reports where its log ends (``AckEpoch``). A follower that is ahead doesn't count.
2. *Synchronization.* The leader sends each follower the entries that it lacks (DIFF), which replace any that
   conflict (TRUNC), or else a snapshot (SNAP). It proposes nothing until a quorum has ``NEWLEADER``.
3. *Broadcast* is the replication that Raft and Paxos use, too (``replication.py``).

Why it is safe
--------------
Phase 0 and ``FollowerInfo`` only choose who proposes which epoch, so no wrong choice can affect safety. A
leader has a quorum that accepted its epoch from nobody else, and none of whose logs was ahead of its own.
Raft's votes establish the same two facts, and its proof (section 5.4.3) needs no others. Leader leases need
one more: a node doesn't join phase 0 while it is bound by a vote lease, because it might elect itself.
"""

from raftkv.consensus.core import RaftState
from raftkv.consensus.election import RaftElection
from raftkv.consensus.messages import (
    AckEpoch,
    FollowerInfo,
    LeaderInfo,
    Notification,
    PreVote,
    RequestVote,
    RequestVoteReply,
    Vote,
    ZabElectionMessage,
)
from raftkv.consensus.progress import ReplicationMode
from raftkv.consensus.quorum import VoteResult
from raftkv.consensus.roles import Follower, Leader, Looking
from raftkv.consensus.timer import ElectionTimer, RestartReason
from raftkv.consensus.types import Index, LogEnd, NodeId, Term
from raftkv.consensus.variants.paxos_voter import PaxosAwareElection

# How long a node waits for a better vote once a quorum agrees, in ``RaftTiming.fast_election_step_ms``.
_FINALIZE_WAIT_STEPS = 5


class ZabElection(PaxosAwareElection):
    """Both sides of a Zab election. Raft and Paxos candidates are answered as usual."""

    def __init__(self, state: RaftState, timer: ElectionTimer) -> None:
        super().__init__(state, timer)

        # Numbers the attempts to elect a leader (ZooKeeper's ``logicalclock``). It isn't persisted.
        self._round = 0

        # Where the logs of the followers that accepted this node's latest epoch end.
        self._follower_log_ends: dict[NodeId, LogEnd] = {}

    @property
    def _log_end(self) -> LogEnd:
        """Where the log ends, including any entries that were lost to corruption."""
        log = self._state.log
        return max(LogEnd(log.last_term, log.last_index), self._state.log_end_before_repair)

    @property
    def _can_lead(self) -> bool:
        return self._state.can_campaign and not self._state.is_repairing_log

    def _is_quorum(self, nodes: list[NodeId]) -> bool:
        return self._tally_votes(dict.fromkeys(nodes, True)) is VoteResult.WON

    # -- phase 0: Fast Leader Election ---------------------------------------------------------------------

    def on_timeout(self) -> None:
        """End the wait for a better vote, or else the round."""
        role = self._state.role
        if isinstance(role, Looking) and role.is_finalizing:
            self._start_discovery(role)
        else:
            super().on_timeout()

    def _become_pre_candidate(self) -> None:
        """Start a new round instead of a PreVote. This forgets the votes for a node that has failed."""
        role = self._start_round(self._next_round)
        self._announce_vote(role)
        self._finalize_if_agreed(role)

    @property
    def _next_round(self) -> int:
        """The next round's number. It skips one if this round's winner has failed to take over.

        The winner may be able to send but not to receive. It would win every round that it starts, but it
        can't learn of the skip, so its next vote is outdated.
        """
        role = self._state.role
        return self._round + (2 if isinstance(role, Looking) and role.has_decided else 1)

    def _start_round(self, round_number: int) -> Looking:
        state = self._state
        self._round = round_number
        state.role = Looking(round_number, self._build_own_vote())
        self._timer.restart(RestartReason.ZAB_ROUND_ADVANCED)
        return state.role

    def _build_own_vote(self) -> Vote:
        # A node that yields still takes part, but only votes for others.
        is_nominee = self._can_lead and not self._timer.should_yield()
        return Vote(*self._log_end, leader=self._state.node_id if is_nominee else None)

    def _announce_vote(self, role: Looking) -> None:
        # Nodes that our membership doesn't list need to know, too, if they take part.
        for peer in sorted({*self._state.other_voters, *role.votes}):
            self._state.send(peer, Notification(self._round, role.vote))

    def on_notification(self, sender: NodeId, notification: Notification) -> None:
        """Record ``sender``'s vote, and adopt it if it is better than ours."""
        state = self._state
        if not self._can_join_election(sender):
            return
        vote = notification.vote
        if not state.log.is_candidate_up_to_date(vote.last_log_index, vote.last_log_term):
            self._timer.on_stale_candidate(sender)
        role = state.role
        if not isinstance(role, Looking) or notification.round > self._round:
            role = self._start_round(max(notification.round, self._next_round))
            is_vote_new = True
        elif role.vote.leader is None:
            # This node may have stopped yielding.
            role.vote = self._build_own_vote()
            is_vote_new = role.vote.leader is not None
        else:
            is_vote_new = False

        is_new_in_round = sender not in role.votes
        if notification.round == self._round:
            role.votes[sender] = vote
            if vote.leader is not None and vote.rank > role.vote.rank:
                role.vote = vote
                role.is_finalizing = False
                role.has_decided = False
                self._timer.restart(RestartReason.ZAB_ROUND_ADVANCED)
                is_vote_new = True
        if is_vote_new:
            self._announce_vote(role)
        elif (
            is_new_in_round
            or notification.round < self._round
            or (role.vote.leader and vote.rank < role.vote.rank)
        ):
            # The sender may have missed our vote, because we didn't know it, or it still had a leader.
            state.send(sender, Notification(self._round, role.vote))
        self._finalize_if_agreed(role)

    def _can_join_election(self, sender: NodeId) -> bool:
        """Return False while an epoch is being established, or if this node couldn't accept one."""
        state = self._state
        return (
            self._timer.should_support(sender)
            and isinstance(state.role, Follower | Looking)
            and not state.is_writing_hard_state
        )

    def _finalize_if_agreed(self, role: Looking) -> None:
        """Start the wait for a better vote if a quorum shares ours."""
        state = self._state
        vote = role.vote
        if vote.leader is None or role.is_finalizing or role.has_decided:
            return
        supporters = [state.node_id, *(node for node, other in role.votes.items() if other == vote)]

        # A node that lacks entries may not know the current voters, so it leaves the count to the leader.
        is_behind = (vote.last_log_term, vote.last_log_index) > (state.log.last_term, state.log.last_index)
        if self._is_quorum(supporters) or (is_behind and vote.leader in supporters):
            role.is_finalizing = True
            self._timer.due_at_ms = state.now_ms + _FINALIZE_WAIT_STEPS * state.timing.fast_election_step_ms

    # -- phase 1: discovery --------------------------------------------------------------------------------

    def _start_discovery(self, role: Looking) -> None:
        state = self._state
        role.is_finalizing = False
        role.has_decided = True
        self._timer.restart(RestartReason.ZAB_ROUND_ADVANCED)
        assert role.vote.leader is not None
        if role.vote.leader == state.node_id:
            self._maybe_propose_epoch(role)
        else:
            state.send(role.vote.leader, FollowerInfo(self._round, accepted_epoch=state.current_term))

    def on_follower_info(self, sender: NodeId, info: FollowerInfo) -> None:
        """Record a follower's accepted epoch. It may arrive before this node has decided."""
        role = self._state.role
        if isinstance(role, Looking) and info.round == self._round:
            role.accepted_epochs[sender] = info.accepted_epoch
            self._maybe_propose_epoch(role)

    def _maybe_propose_epoch(self, role: Looking) -> None:
        """As the prospective leader, propose an epoch later than any that a quorum has accepted."""
        state = self._state
        is_prospective_leader = role.has_decided and role.vote.leader == state.node_id and self._can_lead
        if is_prospective_leader and self._is_quorum([state.node_id, *role.accepted_epochs]):
            state.current_term = Term(max([state.current_term, *role.accepted_epochs.values()]))
            self._become_candidate()

    def _become_candidate(self, *, transfer: bool = False) -> None:
        self._follower_log_ends = {}
        super()._become_candidate(transfer=transfer)

    def _build_request_vote(self, *, transfer: bool) -> RequestVote:
        return LeaderInfo(self._state.log.last_index, self._state.log.last_term, transfer)

    def _is_candidate_log_acceptable(self, sender: NodeId, request: PreVote | RequestVote) -> bool:
        """Accept an epoch whatever the leader's log is like, because in Zab, the leader compares the logs."""
        return isinstance(request, LeaderInfo) or super()._is_candidate_log_acceptable(sender, request)

    def _send_vote(self, candidate: NodeId, request: RequestVote) -> None:
        """Acknowledge the epoch once it is durable, and report where the log ends."""
        if not isinstance(request, LeaderInfo):
            super()._send_vote(candidate, request)
            return
        cluster_time = self._state.latest_cluster_time
        ack = AckEpoch(
            granted=True,
            time_term=cluster_time.term,
            time_ms=cluster_time.time_ms,
            last_log_index=self._log_end.last_index,
            last_log_term=self._log_end.term,
        )
        self._state.send_when_durable(candidate, ack)

    def on_request_vote_reply(self, sender: NodeId, reply: RequestVoteReply) -> bool:
        """Count a follower that accepts the epoch, unless it is ahead. Return whether this node now leads."""
        role = self._state.role
        if isinstance(reply, AckEpoch):
            follower_log_end = LogEnd(reply.last_log_term, reply.last_log_index)
            if isinstance(role, Leader):
                self._synchronize_follower(role, sender, follower_log_end)
            elif follower_log_end > self._log_end:
                reply = RequestVoteReply(granted=False, time_term=reply.time_term, time_ms=reply.time_ms)
            else:
                self._follower_log_ends[sender] = follower_log_end
        return super().on_request_vote_reply(sender, reply)

    # -- phase 2: synchronization --------------------------------------------------------------------------

    def _become_leader(self) -> None:
        """Start to synchronize the followers, and hold back proposals until a quorum has finished."""
        super()._become_leader()
        leader = self._state.role
        assert isinstance(leader, Leader)
        leader.broadcast_from_index = leader.term_start_index
        for peer, log_end in self._follower_log_ends.items():
            self._synchronize_follower(leader, peer, log_end)

    def _synchronize_follower(self, leader: Leader, peer: NodeId, log_end: LogEnd) -> None:
        """Continue ``peer``'s log after the last entry that it shares, unless it has acknowledged entries."""
        progress = leader.progress.get(peer)
        if progress is None or progress.mode is not ReplicationMode.PROBE or progress.match_index:
            return
        possible_match = self._state.log.find_last_possible_match(log_end.last_index, log_end.term)

        # An index before the start of our log makes replication send a snapshot.
        progress.enter_probe_mode(Index(min(log_end.last_index, possible_match) + 1))


def on_election_message(
    state: RaftState, election: RaftElection, sender: NodeId, message: ZabElectionMessage
) -> None:
    """Handle a Zab node's message, whichever algorithm this node campaigns with."""
    match election, message:
        case ZabElection() as zab, Notification() as notification:
            zab.on_notification(sender, notification)
        case ZabElection() as zab, FollowerInfo() as info:
            zab.on_follower_info(sender, info)
        case _, Notification() as notification:
            _echo_acceptable_vote(state, election, sender, notification)


def _echo_acceptable_vote(
    state: RaftState, election: RaftElection, sender: NodeId, notification: Notification
) -> None:
    """As a Raft or Paxos node, support a vote whose log would get our PreVote.

    Without this, a cluster that is switching algorithms couldn't elect a Zab node that has the best log.
    """
    vote = notification.vote
    pre_vote = PreVote(Term(state.current_term + 1), vote.last_log_index, vote.last_log_term)
    if election.consider_pre_vote(sender, pre_vote) and vote.leader not in (None, state.node_id):
        state.send(sender, notification)
        if vote.leader == sender:
            state.send(sender, FollowerInfo(notification.round, accepted_epoch=state.current_term))
