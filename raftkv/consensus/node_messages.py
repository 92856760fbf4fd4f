"""What a node does with each message: the term rule, and which part of the node handles it."""

from __future__ import annotations

from typing import assert_never

from raftkv.consensus.backlog import Backlog
from raftkv.consensus.changes import MembershipChanges
from raftkv.consensus.election import Election
from raftkv.consensus.follower import Following
from raftkv.consensus.heartbeats import Heartbeats
from raftkv.consensus.invariants import InvariantBroken
from raftkv.consensus.lease import on_lease_grant
from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesRefusal,
    AppendEntriesReply,
    ChangeMembers,
    ChangeMembersReply,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LeaseGrant,
    LeaseRead,
    Message,
    MessageToLeader,
    PreVote,
    PreVoteReply,
    Propose,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
    TransferLeadership,
    TransferRejected,
)
from raftkv.consensus.node_state import NodeState
from raftkv.consensus.reads import Reads
from raftkv.consensus.ready import ChangeReply, ReadGrant
from raftkv.consensus.replication import Replication
from raftkv.consensus.roles import Follower, Leader, ReadRequest
from raftkv.consensus.transfer import Transfers
from raftkv.consensus.types import EntryKind, NodeId

FROM_ANY_SENDER = AppendEntries | Heartbeat | InstallSnapshot | TimeoutNow | PreVote | RequestVote
"""Messages that are accepted from non-members, too: our own membership may be out of date (thesis 4.1)."""


class NodeMessages(NodeState):
    """The part of ``ConsensusNode`` that handles messages."""

    _backlog: Backlog
    _changes: MembershipChanges
    _election: Election
    _following: Following
    _heartbeats: Heartbeats
    _reads: Reads
    _replication: Replication
    _transfers: Transfers

    def step(self, envelope: Envelope) -> None:
        """Handle a message, unless it is from an unknown sender. Applies the term rule of section 5.1."""
        core = self._core
        sender, term, message = envelope.sender, envelope.term, envelope.message
        if envelope.group != core.group or envelope.receiver != core.node_id:
            return
        if sender == core.node_id or not (isinstance(message, FROM_ANY_SENDER) or self._knows(sender)):
            return
        is_transfer = isinstance(message, RequestVote) and message.transfer  # the leader asked for it
        if isinstance(message, (PreVote, RequestVote)) and not is_transfer and self._has_active_leader():
            # We hear from a leader, so an election would only disturb. Ignore even the term (thesis 4.2.3).
            if isinstance(message, PreVote):
                self._election.refuse_pre_vote(sender, message)
            return
        if term > core.current_term:
            self._election.follow(term, None)
        if term < core.current_term:
            self._answer_stale(sender, message)
            return
        self._dispatch(sender, message)

    def _begin_term(self) -> None:
        """We have just won: append a no-op, whose commit also commits all earlier entries (section 8)."""
        role = self._core.role
        assert isinstance(role, Leader)
        self._replication.append(role, EntryKind.NOOP, b"")
        self._heartbeats.tick(role)

    def _knows(self, sender: NodeId) -> bool:
        """Whether ``sender`` is a member, our leader, or a removed member that we still send to."""
        role = self._core.role
        known = sender in self._core.membership.members or sender == self.leader
        return known or (isinstance(role, Leader) and sender in role.progress)

    def _has_active_leader(self) -> bool:
        """Whether this node leads with a majority, has heard from its leader within the minimum election
        timeout, or has granted a lease that is still valid.
        """
        role = self._core.role
        if self._core.has_granted_lease:
            return True
        if isinstance(role, Leader):
            return self._heartbeats.has_quorum(role)
        return isinstance(role, Follower) and self._core.now_ms < role.lease_until_ms

    def _answer_stale(self, sender: NodeId, message: Message) -> None:
        """A message from an older term: send the new term to requesters, ignore replies but votes (E5)."""
        core = self._core
        match message:
            case PreVote():
                self._election.refuse_pre_vote(sender, message)
            case RequestVote():
                core.send(sender, RequestVoteReply(granted=False))
            case AppendEntries() | Heartbeat() | InstallSnapshot():
                core.send(sender, HeartbeatReply(0))  # only its envelope's term matters
            case RequestVoteReply():
                self._election.on_late_vote(message)
            case _:
                pass

    def _dispatch(self, sender: NodeId, message: Message) -> None:
        role = self._core.role
        match message:
            case AppendEntries() | Heartbeat() | InstallSnapshot():
                self._on_leader(sender, message)
            case AppendEntriesReply() | AppendEntriesRefusal() | HeartbeatReply() | LeaseGrant():
                if isinstance(role, Leader):
                    self._on_follower(role, sender, message)
            case ReadIndex() | LeaseRead() | Propose() | TransferLeadership() | ChangeMembers():
                if isinstance(role, Leader):
                    self._on_follower(role, sender, message)
            case PreVote():
                self._election.on_pre_vote(sender, message)
            case PreVoteReply():
                self._election.on_pre_vote_reply(sender, message)
            case RequestVote():
                self._election.on_request_vote(sender, message)
            case RequestVoteReply():
                if self._election.on_request_vote_reply(sender, message):
                    self._begin_term()
            case ReadIndexReply():
                self._core.grants.append(ReadGrant(message.context, message.index))
            case ChangeMembersReply():
                self._core.change_replies.append(ChangeReply(self._core.current_term, message))
            case TransferRejected():
                self._core.transfer_rejections.append(message)
            case TimeoutNow():
                self._election.stand_now()
            case _:
                assert_never(message)

    def _on_leader(self, sender: NodeId, message: AppendEntries | Heartbeat | InstallSnapshot) -> None:
        """Handle a message from the leader of our term."""
        core = self._core
        if isinstance(core.role, Leader):
            raise InvariantBroken(f"both {sender} and {core.node_id} lead term {core.current_term}")
        follower = self._election.hear_leader(sender)
        if isinstance(message, AppendEntries):
            self._following.on_append(sender, message)
        elif isinstance(message, InstallSnapshot):
            self._following.on_install(sender, message)
        else:
            self._following.on_heartbeat(follower, sender, message)

    def _on_follower(self, leader: Leader, sender: NodeId, message: MessageToLeader) -> None:
        """Handle a follower's reply or request."""
        progress = leader.progress.get(sender)
        if progress is None:  # it forwards this, but isn't a member
            return
        progress.record_contact(self._core.now_ms)
        match message:
            case AppendEntriesReply():
                self._replication.on_reply(leader, sender, message)
            case AppendEntriesRefusal():
                self._replication.on_refusal(leader, sender, message)
            case HeartbeatReply():
                self._heartbeats.on_reply(leader, sender, message)
                self._reads.confirm(leader)
            case LeaseGrant():
                on_lease_grant(self._core, leader, progress, message)
            case ReadIndex() | LeaseRead():
                by_lease = isinstance(message, LeaseRead)
                self._reads.register(leader, ReadRequest(sender, message.context, by_lease))
            case Propose():
                self._backlog.add_forwarded(leader, sender, message.batches)
            case TransferLeadership():
                if reason := self._transfers.begin(leader, message.target):
                    self._core.send(sender, TransferRejected(message.context, reason))
            case ChangeMembers():
                self._changes.request(leader, sender, message)
            case _:
                assert_never(message)
