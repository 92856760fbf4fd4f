"""Pending requests for leadership transfers.

The node that receives a request forwards it to the leader once. The request is answered when this node sees
the target as leader, or when the leader rejects it. It isn't retried: writes wait during a transfer, so the
user must decide that.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Any

from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.ready import Ready
from raftkv.consensus.types import Index, NodeId, Term
from raftkv.errors import BadRequest, NoQuorum, NoSuccessor, Outcome, RaftkvError, TimedOut
from raftkv.replica.tracker import TrackerContext

# A request waits for this many maximum election timeouts. By then the leader has given up, or is unreachable.
TRANSFER_TIMEOUT_FACTOR = 2


@dataclass(slots=True)
class _TransferRequest:
    ticket: Any

    # None means any member but the current leader.
    target: NodeId | None

    deadline_ms: float

    # The leader when the request arrived, or None if this node knew no leader.
    original_leader: NodeId | None

    context: int

    # The leader to which the request was sent, and its term. It is None until the request is sent.
    sent_to: tuple[NodeId, Term] | None = None


class PendingTransfers:
    """Implements ``agenda.RequestTracker``."""

    def __init__(self, node: ConsensusNode, shared: TrackerContext, context: int) -> None:
        """Requests are numbered from ``context`` on, which must be unique over all runs of this node."""
        self._node = node
        self._shared = shared
        self._last_context = context
        self._requests: list[_TransferRequest] = []

        # The earliest deadline of a request.
        self.due_ms = inf

    def __len__(self) -> int:
        return len(self._requests)

    @property
    def is_active(self) -> bool:
        return bool(self._requests)

    def add(self, target: NodeId | None, ticket: Any, deadline_ms: float) -> None:
        """Add a request. ``ticket`` is later answered with (leader, its term), or with an error. Raises
        BadRequest for an unknown target.
        """
        members = self._node.membership.members
        if target is not None and target not in members:
            raise BadRequest(f"{target!r} is not a member of this cluster, which has {', '.join(members)}")
        self._last_context += 1
        self._requests.append(
            _TransferRequest(ticket, target, deadline_ms, self._node.leader, self._last_context)
        )
        self.due_ms = min(self.due_ms, deadline_ms)
        self._shared.active_trackers[self] = None

    def end_turn(self, applied: Index, now_ms: float) -> None:
        """Send new requests to the leader, and answer those that have succeeded or failed."""
        self._complete_finished([(each, self._advance(each, now_ms)) for each in self._requests])

    def after_apply(self, ready: Ready, applied: Index, now_ms: float) -> bool:
        """Answer the requests that the leader has rejected."""
        reasons = {each.context: each.reason for each in ready.transfer_rejections}
        self._complete_finished(
            [
                (each, _rejection_error(each, reasons[each.context]) if each.context in reasons else None)
                for each in self._requests
            ]
        )
        return False

    def fail_all(self, error: type[RaftkvError], detail: str) -> None:
        self._complete_finished([(each, error(detail, outcome=Outcome.UNKNOWN)) for each in self._requests])

    def _complete_finished(
        self, judged: list[tuple[_TransferRequest, tuple[NodeId, Term] | RaftkvError | None]]
    ) -> None:
        self._requests = [request for request, answer in judged if answer is None]
        self.due_ms = min((each.deadline_ms for each in self._requests), default=inf)
        self._shared.completions += [
            (request.ticket, answer) for request, answer in judged if answer is not None
        ]

    def _advance(self, request: _TransferRequest, now_ms: float) -> tuple[NodeId, Term] | RaftkvError | None:
        node = self._node
        leader = node.leader
        term = node.current_term
        if leader is not None and _has_succeeded(request, leader):
            return leader, term
        if now_ms >= request.deadline_ms:
            return self._timeout_error(request)
        if leader is None:
            return None
        if request.sent_to is not None:
            return self._timeout_error(request) if self._has_failed(request, request.sent_to) else None
        if reason := node.transfer_leadership(request.target, request.context):
            return _rejection_error(request, reason)
        request.sent_to, request.original_leader = (leader, term), request.original_leader or leader
        patience_ms = TRANSFER_TIMEOUT_FACTOR * node.timing.election_timeout_max_ms
        request.deadline_ms = min(request.deadline_ms, now_ms + patience_ms)
        return None

    def _has_failed(self, request: _TransferRequest, asked: tuple[NodeId, Term]) -> bool:
        """Whether another member was elected, or this leader has stopped trying."""
        node = self._node
        if (node.leader, node.current_term) != asked:
            return True
        tries_another = request.target is not None and node.transfer_target != request.target
        return node.leader == node.node_id and (node.transfer_target is None or tries_another)

    def _timeout_error(self, request: _TransferRequest) -> RaftkvError:
        leader = self._node.leader
        if leader is None and request.sent_to is None:
            return NoQuorum("Leadership transfer failed: no leader is known", retry_after_ms=1000)
        target = "no other member" if request.target is None else f"{request.target} did not"
        verb = "took over" if request.target is None else "take over"
        detail = (
            f"Leadership transfer failed: {target} {verb} in time. The leader is {leader or 'not known'}. "
            "Check the members' health and lag with GET /v1/cluster, then try again"
        )

        # The outcome is unknown, because a slow target may still take over.
        return TimedOut(detail, outcome=Outcome.UNKNOWN, leader=leader)


def _rejection_error(request: _TransferRequest, reason: str) -> RaftkvError:
    advice = "" if request.target is None else ". Choose another member"
    return NoSuccessor(f"Leadership transfer failed: {reason}{advice}")


def _has_succeeded(request: _TransferRequest, leader: NodeId) -> bool:
    if request.target is not None:
        return leader == request.target
    return request.original_leader is not None and leader != request.original_leader
