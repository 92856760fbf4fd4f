"""Pending membership changes that clients requested on this node.

The node that receives a request forwards it to the leader. It sends it again if no reply comes, if the change
isn't possible at the moment, or if the leader changes. That is harmless, because a change that is already
made has no effect. The request is done when this node has applied the entry that the leader appended for it
and, if that made the membership joint, the entry that ended the joint membership.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Any

from raftkv.consensus.membership import decode_membership
from raftkv.consensus.messages import ChangeMembersReply
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.ready import MembershipChangeReply, Ready
from raftkv.consensus.types import ChangeStatus, Entry, Index, MembershipChange, NodeId, Term
from raftkv.errors import ChangeRefused, NoQuorum, Outcome, RaftkvError, TimedOut, TooManyRequests
from raftkv.replica.tracker import TrackerContext

MAX_PENDING_CHANGES = 100


@dataclass(slots=True)
class _ChangeRequest:
    ticket: Any
    change: MembershipChange
    force: bool
    deadline_ms: float

    # The leader at the last attempt to send the request, and its term. It is None until the first attempt.
    sent_to: tuple[NodeId | None, Term] | None = None

    # When to send the request again.
    resend_due_ms: float = -inf

    # The contexts of the messages that have no reply yet. Their replies may be lost.
    inflight_contexts: set[int] = field(default_factory=set)

    # Why the leader didn't begin the change, according to its last reply.
    busy_reason: str | None = None

    # The entry that a leader appended for this request.
    accepted_entry: tuple[Index, Term] | None = None

    # Whether any leader ever accepted the change, or found it done. From then on, a failure has an unknown
    # outcome.
    was_accepted: bool = False

    # Whether the accepted entry is applied, but the joint membership hasn't ended yet.
    is_joint: bool = False

    # The request is done once the log is applied up to this index.
    done_index: Index | None = None

    @property
    def outcome(self) -> Outcome:
        """The outcome to report if the request fails now."""
        is_open = self.inflight_contexts or self.was_accepted
        return Outcome.UNKNOWN if is_open else Outcome.NOT_APPLIED


class PendingMembershipChanges:
    """Sends requested changes to the leader, and answers them when they are applied. ``first_context`` must
    be larger than any context that this node has used before. Implements ``agenda.RequestTracker``.
    """

    def __init__(
        self, node: ConsensusNode, shared: TrackerContext, first_context: int, *, resend_ms: float
    ) -> None:
        self._node = node
        self._shared = shared
        self._next_context = first_context
        self._resend_ms = resend_ms
        self._requests: list[_ChangeRequest] = []

    def __len__(self) -> int:
        return len(self._requests)

    @property
    def is_active(self) -> bool:
        return bool(self._requests)

    @property
    def due_ms(self) -> float:
        return min((min(each.deadline_ms, each.resend_due_ms) for each in self._requests), default=inf)

    def add(self, change: MembershipChange, force: bool, ticket: Any, deadline_ms: float) -> None:
        """Add a request. ``ticket`` is later answered with the index of the change, or with a
        ``RaftkvError``. Raises TooManyRequests.
        """
        if len(self._requests) >= MAX_PENDING_CHANGES:
            raise TooManyRequests("Too many pending membership changes", retry_after_ms=1000)
        self._requests.append(_ChangeRequest(ticket, change, force, deadline_ms))
        self._shared.active_trackers[self] = None

    def end_turn(self, applied: Index, now_ms: float) -> None:
        routed = (self._node.leader, self._node.current_term)
        for request in list(self._requests):
            if now_ms >= request.deadline_ms:
                self._complete(request, self._timeout_error(request))
                continue
            if request.sent_to not in (None, routed):
                # Ask again: the new leader knows whether a change that the old leader began is lost or
                # continues.
                request.accepted_entry = None
                request.is_joint = False
                request.done_index = None
                request.sent_to = None
                request.resend_due_ms = -inf
            if now_ms >= request.resend_due_ms:
                self._send(request, routed, now_ms)

    def fail_all(self, error: type[RaftkvError], detail: str) -> None:
        for request in list(self._requests):
            self._complete(request, error(detail, outcome=request.outcome))

    def handle_replies(self, answers: Iterable[MembershipChangeReply]) -> None:
        """Process replies of a leader."""
        for answer in answers:
            for request in list(self._requests):
                if answer.reply.context in request.inflight_contexts:
                    request.inflight_contexts.discard(answer.reply.context)
                    if request.accepted_entry is None and request.done_index is None:
                        self._handle_reply(request, answer.reply, answer.term)

    def on_config_applied(self, entry: Entry) -> None:
        """Complete the changes that are decided by ``entry``, a CONFIG entry that was just applied."""
        if not self._requests:
            return
        is_joint = decode_membership(entry.data).is_joint
        for request in list(self._requests):
            if is_joint and (entry.index, entry.term) == request.accepted_entry:
                request.is_joint = True
            elif not is_joint and (request.is_joint or (entry.index, entry.term) == request.accepted_entry):
                self._complete(request, entry.index)

    def after_apply(self, ready: Ready, applied: Index, now_ms: float) -> bool:
        for request in list(self._requests):
            if request.done_index is not None and request.done_index <= applied:
                self._complete(request, request.done_index)
            elif (
                request.accepted_entry is not None
                and not request.is_joint
                and request.accepted_entry[0] <= applied
            ):
                # The entry was lost, came in a snapshot, or was applied before the reply arrived. Ask the
                # leader again, which knows the result.
                request.accepted_entry = None
                request.resend_due_ms = -inf
        return self.due_ms <= now_ms

    def _send(self, request: _ChangeRequest, routed: tuple[NodeId | None, Term], now_ms: float) -> None:
        request.resend_due_ms = inf
        if request.accepted_entry is not None or request.done_index is not None:
            return
        context = self._next_context
        if self._node.change_members(context, request.change, force=request.force):
            self._next_context += 1
            request.inflight_contexts.add(context)

        # Without a leader, nothing was sent. Then this makes the request go out as soon as there is one.
        request.sent_to = routed
        request.resend_due_ms = now_ms + self._resend_ms

    def _handle_reply(self, request: _ChangeRequest, reply: ChangeMembersReply, term: Term) -> None:
        match reply.status:
            case ChangeStatus.ACCEPTED:
                request.accepted_entry = (reply.index, term)
                request.was_accepted = True
            case ChangeStatus.DONE:
                request.done_index = reply.index
                request.was_accepted = True
            case ChangeStatus.BUSY:
                request.busy_reason = reply.reason
            case ChangeStatus.REJECTED:
                self._complete(request, ChangeRefused(reply.reason, leader=self._node.leader))

    def _timeout_error(self, request: _ChangeRequest) -> RaftkvError:
        leader = self._node.leader
        outcome = request.outcome
        if leader is None:
            detail = "Cluster unavailable: no quorum"
            return NoQuorum(detail, outcome=outcome)
        if outcome is Outcome.NOT_APPLIED and request.busy_reason is not None:
            return ChangeRefused(f"{request.busy_reason}; retry later", leader=leader, retry_after_ms=1000)
        detail = "The membership change was not committed in time. See /v1/cluster for the members, and retry"
        return TimedOut(detail, outcome=outcome, leader=leader)

    def _complete(self, request: _ChangeRequest, answer: Index | RaftkvError) -> None:
        self._requests.remove(request)
        self._shared.completions.append((request.ticket, answer))
