"""Pending membership changes that clients requested on this node.

This node forwards each request to the leader, and resends it if the reply times out, the leader replies BUSY,
or the leader changes. Resending is safe because membership changes are idempotent. Each attempt has its own
id, which the reply echoes in its ``context`` field.

If the leader replies ACCEPTED, the request completes when this node applies the entry that the leader
appended for it. If that entry enters joint consensus, the request also waits for the entry that leaves joint
consensus. A DONE reply means that the membership is already as requested.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Any

from raftkv.consensus.membership import decode_membership
from raftkv.consensus.messages import ChangeMembersReply
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.ready import MembershipReplyWithTerm, Ready
from raftkv.consensus.types import Entry, Index, MembershipChange, MembershipChangeStatus, NodeId, Term
from raftkv.errors import ChangeRefused, NoQuorum, Outcome, RaftkvError, TimedOut, TooManyRequests
from raftkv.replica.tracker import TrackerContext

MAX_PENDING_CHANGES = 100

# Special values of a due time.
_IMMEDIATELY = -inf
_NEVER = inf


@dataclass(slots=True)
class _PendingChange:
    """A client's request for a membership change, and its progress."""

    # The caller's opaque handle, which is returned with the result.
    ticket: Any
    change: MembershipChange
    # Whether the leader should skip its precautions, such as checking that the new voters are reachable.
    force: bool
    deadline_ms: float

    # The leader and term at the last attempt. None before the first attempt.
    last_leader_and_term: tuple[NodeId | None, Term] | None = None

    resend_due_at_ms: float = _IMMEDIATELY

    # The attempts still awaiting a reply, which may never arrive.
    inflight_attempt_ids: set[int] = field(default_factory=set)

    # The reason in the leader's latest BUSY reply.
    busy_reason: str | None = None

    # The entry that a leader appended for this request.
    accepted_entry: tuple[Index, Term] | None = None

    # Whether any leader ever replied ACCEPTED or DONE. If so, any failure has an unknown outcome.
    was_accepted: bool = False

    # Whether ``accepted_entry`` is applied, but joint consensus hasn't ended yet.
    awaits_joint_exit: bool = False

    # The index in a DONE reply. The request completes once this index is applied locally.
    done_index: Index | None = None

    @property
    def is_awaiting_apply(self) -> bool:
        """Whether the leader replied ACCEPTED or DONE, so that this node only has to apply the log."""
        return self.accepted_entry is not None or self.done_index is not None

    @property
    def failure_outcome(self) -> Outcome:
        """The outcome to report on a failure, which is unknown if any attempt may take effect."""
        if self.inflight_attempt_ids or self.was_accepted:
            return Outcome.UNKNOWN
        return Outcome.NOT_APPLIED


class PendingMembershipChanges:
    """The ``RequestTracker`` for membership changes.

    ``next_attempt_id`` must be far from any attempt id that this node has used before.
    """

    def __init__(
        self, node: ConsensusNode, context: TrackerContext, next_attempt_id: int, *, resend_interval_ms: float
    ) -> None:
        self._node = node
        self._context = context
        self._next_attempt_id = next_attempt_id
        self._resend_interval_ms = resend_interval_ms
        self._requests: list[_PendingChange] = []

    def __len__(self) -> int:
        return len(self._requests)

    @property
    def has_pending_work(self) -> bool:
        return bool(self._requests)

    @property
    def due_at_ms(self) -> float:
        return min(
            (min(request.deadline_ms, request.resend_due_at_ms) for request in self._requests), default=_NEVER
        )

    def add(self, change: MembershipChange, force: bool, ticket: Any, deadline_ms: float) -> None:
        """Add a request, which completes with the change's log index or a ``RaftkvError``.

        Raises ``TooManyRequests`` if too many changes are pending.
        """
        if len(self._requests) >= MAX_PENDING_CHANGES:
            raise TooManyRequests("Too many pending membership changes", retry_after_ms=1000)
        self._requests.append(_PendingChange(ticket, change, force, deadline_ms))
        self._context.active_trackers[self] = None  # Add to the ordered set.

    def before_ready(self, last_applied: Index, now_ms: float) -> None:
        """Fail the expired requests, and send those that are due or whose leader has changed."""
        leader_and_term = (self._node.leader, self._node.current_term)
        for request in list(self._requests):
            if now_ms >= request.deadline_ms:
                self._complete(request, self._make_timeout_error(request))
                continue
            has_leader_changed = (
                request.last_leader_and_term is not None and request.last_leader_and_term != leader_and_term
            )
            if has_leader_changed:
                # Start over: the new leader knows whether the change survived the election.
                request.accepted_entry = None
                request.awaits_joint_exit = False
                request.done_index = None
                request.last_leader_and_term = None
                request.resend_due_at_ms = _IMMEDIATELY
            if now_ms >= request.resend_due_at_ms:
                if request.is_awaiting_apply:
                    request.resend_due_at_ms = _NEVER
                else:
                    self._send_to_leader(request, leader_and_term, now_ms)

    def fail_all(self, error_type: type[RaftkvError], detail: str) -> None:
        for request in list(self._requests):
            self._complete(request, error_type(detail, outcome=request.failure_outcome))

    def handle_replies(self, replies: Iterable[MembershipReplyWithTerm]) -> None:
        """Match the leader's replies to pending requests by attempt id."""
        for change_reply in replies:
            attempt_id = change_reply.reply.context
            for request in list(self._requests):
                if attempt_id in request.inflight_attempt_ids:
                    request.inflight_attempt_ids.discard(attempt_id)
                    if not request.is_awaiting_apply:
                        self._handle_reply(request, change_reply.reply, change_reply.term)

    def on_config_applied(self, entry: Entry) -> None:
        """Advance or complete the requests that were waiting for this CONFIG entry."""
        if not self._requests:
            return
        enters_joint = decode_membership(entry.data).is_joint
        for request in list(self._requests):
            is_accepted_entry = (entry.index, entry.term) == request.accepted_entry
            if enters_joint and is_accepted_entry:
                request.awaits_joint_exit = True
            elif not enters_joint and (request.awaits_joint_exit or is_accepted_entry):
                self._complete(request, entry.index)

    def after_apply(self, ready: Ready, last_applied: Index, now_ms: float) -> bool:
        """Complete or reschedule the requests whose index is now applied. Return whether any is due now."""
        for request in list(self._requests):
            if request.done_index is not None and request.done_index <= last_applied:
                self._complete(request, request.done_index)
            elif request.accepted_entry is not None and not request.awaits_joint_exit:
                accepted_index, _ = request.accepted_entry
                if accepted_index <= last_applied:
                    # ``on_config_applied`` missed the entry: it was lost, arrived in a snapshot, or was
                    # applied before the reply came. Resend the request to learn the result from the leader.
                    request.accepted_entry = None
                    request.resend_due_at_ms = _IMMEDIATELY
        return self.due_at_ms <= now_ms

    def _send_to_leader(
        self, request: _PendingChange, leader_and_term: tuple[NodeId | None, Term], now_ms: float
    ) -> None:
        attempt_id = self._next_attempt_id
        if self._node.change_members(attempt_id, request.change, force=request.force):
            self._next_attempt_id += 1
            request.inflight_attempt_ids.add(attempt_id)

        # Record the attempt even if there was no leader to send to: ``before_ready`` then detects the leader
        # change, and resends immediately.
        request.last_leader_and_term = leader_and_term
        request.resend_due_at_ms = now_ms + self._resend_interval_ms

    def _handle_reply(self, request: _PendingChange, reply: ChangeMembersReply, term: Term) -> None:
        match reply.status:
            case MembershipChangeStatus.ACCEPTED:
                request.accepted_entry = (reply.index, term)
                request.was_accepted = True
            case MembershipChangeStatus.DONE:
                request.done_index = reply.index
                request.was_accepted = True
            case MembershipChangeStatus.BUSY:
                request.busy_reason = reply.reason
            case MembershipChangeStatus.REJECTED:
                error = ChangeRefused(reply.reason, outcome=request.failure_outcome, leader=self._node.leader)
                self._complete(request, error)

    def _make_timeout_error(self, request: _PendingChange) -> RaftkvError:
        leader = self._node.leader
        outcome = request.failure_outcome
        if leader is None:
            detail = "Cluster unavailable: no quorum"
            return NoQuorum(detail, outcome=outcome)
        if outcome is Outcome.NOT_APPLIED and request.busy_reason is not None:
            detail = self._context.catch_up_reason or f"{request.busy_reason}; retry later"
            return ChangeRefused(detail, leader=leader, retry_after_ms=1000)
        detail = "The membership change was not committed in time. See /v1/cluster for the members, and retry"
        if reason := self._context.delay_reason:
            detail += f". {reason}"
        return TimedOut(detail, outcome=outcome, leader=leader)

    def _complete(self, request: _PendingChange, result: Index | RaftkvError) -> None:
        self._requests.remove(request)
        self._context.completions.append((request.ticket, result))
