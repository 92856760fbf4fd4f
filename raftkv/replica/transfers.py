"""Pending leadership transfer requests.

This node forwards each request to the leader at most once. The request succeeds when this node sees the
target as leader. It fails if the leader rejects it, another node is elected, or the transfer times out. A
transfer blocks writes, so retrying is left to the caller.
"""

from dataclasses import dataclass
from math import inf
from typing import Any

from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.ready import Ready
from raftkv.consensus.types import Index, NodeId, Term
from raftkv.errors import BadRequest, NoQuorum, NoSuccessor, Outcome, RaftkvError, TimedOut
from raftkv.replica.tracker import TrackerContext

# Timeout for a sent request, as a multiple of the maximum election timeout. By then the leader has either
# aborted the transfer or is unreachable.
TRANSFER_TIMEOUT_FACTOR = 2

_TransferResult = tuple[NodeId, Term] | RaftkvError
"""The new leader and its term, or the reason for the failure."""


@dataclass(slots=True)
class _TransferRequest:
    # The caller's opaque handle, which is returned with the result.
    ticket: Any

    # None means any member but the current leader.
    target: NodeId | None

    deadline_ms: float

    # The leader when the request arrived or, if none was known, when the request was sent.
    original_leader: NodeId | None

    # Echoed as ``TransferRejected.context`` if the leader rejects the request.
    request_id: int

    # The leader that the request was sent to, and its term; None until sent.
    sent_to: tuple[NodeId, Term] | None = None


class PendingTransfers:
    """The ``RequestTracker`` for leadership transfers.

    In each turn, the replica calls ``before_ready``, takes the consensus node's output (a ``Ready``), applies
    committed entries, and calls ``after_apply``.

    Request ids count up from ``last_request_id + 1``. They must be unique across restarts of this node.
    """

    def __init__(self, node: ConsensusNode, context: TrackerContext, last_request_id: int) -> None:
        self._node = node
        self._context = context
        self._last_request_id = last_request_id
        self._requests: list[_TransferRequest] = []

        # The earliest deadline of any request.
        self.due_at_ms = inf

    def __len__(self) -> int:
        return len(self._requests)

    @property
    def has_pending_work(self) -> bool:
        return bool(self._requests)

    def add(self, target: NodeId | None, ticket: Any, deadline_ms: float) -> None:
        """Add a request, which completes with ``(leader, term)`` or a ``RaftkvError``.

        Raises ``BadRequest`` if ``target`` is not a member.
        """
        members = self._node.membership.members
        if target is not None and target not in members:
            raise BadRequest(f"{target!r} is not a member of this cluster, which has {', '.join(members)}")
        self._last_request_id += 1
        self._requests.append(
            _TransferRequest(ticket, target, deadline_ms, self._node.leader, self._last_request_id)
        )
        self.due_at_ms = min(self.due_at_ms, deadline_ms)
        self._context.active_trackers[self] = None  # Add to the ordered set.

    def before_ready(self, last_applied: Index, now_ms: float) -> None:
        """Send new requests to the leader, and complete the requests that have succeeded or failed."""
        self._complete_finished_requests(
            [(request, self._send_or_poll_request(request, now_ms)) for request in self._requests]
        )

    def after_apply(self, ready: Ready, last_applied: Index, now_ms: float) -> bool:
        """Fail the requests that the leader rejected. Return False, meaning that no extra turn is needed."""
        reasons_by_id = {rejection.context: rejection.reason for rejection in ready.transfer_rejections}
        results: list[tuple[_TransferRequest, _TransferResult | None]] = []
        for request in self._requests:
            reason = reasons_by_id.get(request.request_id)
            error = None if reason is None else _make_rejection_error(request, reason)
            results.append((request, error))
        self._complete_finished_requests(results)
        return False

    def fail_all(self, error_type: type[RaftkvError], detail: str) -> None:
        self._complete_finished_requests(
            [(request, error_type(detail, outcome=Outcome.UNKNOWN)) for request in self._requests]
        )

    def _complete_finished_requests(
        self, results: list[tuple[_TransferRequest, _TransferResult | None]]
    ) -> None:
        """Complete the finished requests. ``results`` lists every request, with None if still pending."""
        self._requests = []
        for request, result in results:
            if result is None:
                self._requests.append(request)
            else:
                self._context.completions.append((request.ticket, result))
        self.due_at_ms = min((request.deadline_ms for request in self._requests), default=inf)

    def _send_or_poll_request(self, request: _TransferRequest, now_ms: float) -> _TransferResult | None:
        """Send ``request`` if necessary. Return its result, or None if it is still pending."""
        node = self._node
        leader = node.leader
        term = node.current_term
        if leader is not None and _has_transfer_succeeded(request, leader):
            return leader, term
        if now_ms >= request.deadline_ms:
            return self._make_transfer_failed_error(request)
        if leader is None:
            return None
        if request.sent_to is not None:
            return self._make_transfer_failed_error(request) if self._has_transfer_failed(request) else None
        if rejection_reason := node.transfer_leadership(request.target, request.request_id):
            return _make_rejection_error(request, rejection_reason)
        request.sent_to = (leader, term)
        request.original_leader = request.original_leader or leader
        timeout_ms = TRANSFER_TIMEOUT_FACTOR * node.timing.election_timeout_max_ms
        request.deadline_ms = min(request.deadline_ms, now_ms + timeout_ms)
        return None

    def _has_transfer_failed(self, request: _TransferRequest) -> bool:
        """Return whether the leader or term changed, or this node is leader and abandoned the transfer."""
        node = self._node
        if (node.leader, node.current_term) != request.sent_to:
            return True
        is_superseded = request.target is not None and node.transfer_target != request.target
        return node.leader == node.node_id and (node.transfer_target is None or is_superseded)

    def _make_transfer_failed_error(self, request: _TransferRequest) -> RaftkvError:
        """Build the error for a transfer that timed out, was abandoned, or elected the wrong node."""
        leader = self._node.leader
        if leader is None and request.sent_to is None:
            return NoQuorum("Leadership transfer failed: no leader is known", retry_after_ms=1000)
        if request.target is None:
            problem = "no other member took over"
        else:
            problem = f"{request.target} did not take over"
        detail = (
            f"Leadership transfer failed: {problem} in time. The leader is {leader or 'not known'}. "
            "Check the members' health and lag with GET /v1/cluster, then try again"
        )

        # The outcome is unknown, because a slow target may still take over.
        return TimedOut(detail, outcome=Outcome.UNKNOWN, leader=leader)


def _make_rejection_error(request: _TransferRequest, reason: str) -> RaftkvError:
    advice = "" if request.target is None else ". Choose another member"
    return NoSuccessor(f"Leadership transfer failed: {reason}{advice}")


def _has_transfer_succeeded(request: _TransferRequest, leader: NodeId) -> bool:
    if request.target is not None:
        return leader == request.target
    return request.original_leader is not None and leader != request.original_leader
