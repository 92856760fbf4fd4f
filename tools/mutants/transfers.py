"""Mutants of leadership transfers, for ``table.py``."""

from typing import Any

from raftkv.consensus.election import RaftElection
from raftkv.consensus.messages import Envelope, RequestVote, TimeoutNow
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.replication import LogReplicator
from raftkv.consensus.roles import Leader
from raftkv.consensus.transfer import LeaderTransferHandler
from raftkv.consensus.types import NodeId, Term
from tools.mutants.mutant import edit

Patch = tuple[Any, str, Any]


def obey_stale_timeout_now() -> Patch:
    """Start an election even on a TimeoutNow from an older term."""
    original = ConsensusNode.step

    def step(self: ConsensusNode, envelope: Envelope) -> None:
        if isinstance(envelope.message, TimeoutNow) and envelope.term < self.current_term:
            self._election.campaign_for_transfer()
        original(self, envelope)

    return ConsensusNode, "step", step


def accept_proposals_during_transfer() -> Patch:
    return edit(LogReplicator, "has_room", "leader.transfer is None", "True")


def request_votes_before_persisting() -> Patch:
    """Let a transfer target request votes before its own term and vote are durable."""
    original = RaftElection.campaign_for_transfer

    def campaign_for_transfer(self: RaftElection) -> None:
        state = self._state
        queued_count = len(state.messages_after_persist)
        original(self)
        state.messages += state.messages_after_persist[queued_count:]
        del state.messages_after_persist[queued_count:]

    return RaftElection, "campaign_for_transfer", campaign_for_transfer


def vote_twice_for_transfer() -> Patch:
    """Let a node vote a second time in a term if the request belongs to a transfer."""
    original = RaftElection.on_request_vote

    def on_request_vote(self: RaftElection, sender: NodeId, term: Term, request: RequestVote) -> None:
        if request.transfer and not isinstance(self._state.role, Leader):
            self._state.voted_for = None
        original(self, sender, term, request)

    return RaftElection, "on_request_vote", on_request_vote


def send_timeout_now_before_catch_up() -> Patch:
    """Send TimeoutNow before the target's log has caught up."""
    original = LeaderTransferHandler.maybe_send_timeout_now

    def maybe_send_timeout_now(self: LeaderTransferHandler, leader: Leader) -> None:
        transfer = leader.transfer
        if transfer is None:
            return
        progress = leader.progress[transfer.target]
        saved_index = progress.match_index
        progress.match_index = self._state.log.last_index
        original(self, leader)
        progress.match_index = saved_index

    return LeaderTransferHandler, "maybe_send_timeout_now", maybe_send_timeout_now


def mark_every_campaign_as_transfer() -> Patch:
    """Mark every vote request as part of a transfer."""
    original = RaftElection._become_candidate

    def become_candidate(self: RaftElection, *, transfer: bool = False) -> None:
        original(self, transfer=True)

    return RaftElection, "_become_candidate", become_candidate
