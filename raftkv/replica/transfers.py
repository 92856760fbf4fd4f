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
from raftkv.replica.agenda import Agenda

# A request waits for this many maximum election timeouts. By then the leader has given up, or is unreachable.
PATIENCE = 2


@dataclass(slots=True)
class _Request:
    ticket: Any

    # None means any member but the current leader.
    target: NodeId | None

    deadline_ms: float

    # The leader when the request arrived, or None if this node knew no leader.
    instead_of: NodeId | None

    context: int

    # The leader to which the request was sent, and its term. It is None until the request is sent.
    asked: tuple[NodeId, Term] | None = None


class TransferRequests:
    """Implements ``agenda.Part``."""

    def __init__(self, node: ConsensusNode, agenda: Agenda, context: int) -> None:
        """Requests are numbered from ``context`` on, which must be unique over all runs of this node."""
        self._node = node
        self._agenda = agenda
        self._context = context
        self._requests: list[_Request] = []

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
        self._context += 1
        self._requests.append(_Request(ticket, target, deadline_ms, self._node.leader, self._context))
        self.due_ms = min(self.due_ms, deadline_ms)
        self._agenda.parts[self] = None

    def end_turn(self, applied: Index, now_ms: float) -> None:
        """Send new requests to the leader, and answer those that have succeeded or failed."""
        self._answer([(each, self._result_of(each, now_ms)) for each in self._requests])

    def after_apply(self, ready: Ready, applied: Index, now_ms: float) -> bool:
        """Answer the requests that the leader has rejected."""
        reasons = {each.context: each.reason for each in ready.transfer_rejections}
        self._answer(
            [
                (each, _rejection(each, reasons[each.context]) if each.context in reasons else None)
                for each in self._requests
            ]
        )
        return False

    def fail_all(self, error: type[RaftkvError], detail: str) -> None:
        self._answer([(each, error(detail, outcome=Outcome.UNKNOWN)) for each in self._requests])

    def _answer(self, judged: list[tuple[_Request, tuple[NodeId, Term] | RaftkvError | None]]) -> None:
        self._requests = [request for request, answer in judged if answer is None]
        self.due_ms = min((each.deadline_ms for each in self._requests), default=inf)
        self._agenda.answers += [(request.ticket, answer) for request, answer in judged if answer is not None]

    def _result_of(self, request: _Request, now_ms: float) -> tuple[NodeId, Term] | RaftkvError | None:
        node = self._node
        leader = node.leader
        term = node.current_term
        if leader is not None and _is_fulfilled(request, leader):
            return leader, term
        if now_ms >= request.deadline_ms:
            return self._timeout_error(request)
        if leader is None:
            return None
        if request.asked is not None:
            return self._timeout_error(request) if self._has_failed(request, request.asked) else None
        if reason := node.transfer(request.target, request.context):
            return _rejection(request, reason)
        request.asked, request.instead_of = (leader, term), request.instead_of or leader
        patience_ms = PATIENCE * node.timing.election_timeout_max_ms
        request.deadline_ms = min(request.deadline_ms, now_ms + patience_ms)
        return None

    def _has_failed(self, request: _Request, asked: tuple[NodeId, Term]) -> bool:
        """Whether another member was elected, or this leader has stopped trying."""
        node = self._node
        if (node.leader, node.current_term) != asked:
            return True
        tries_another = request.target is not None and node.transfer_target != request.target
        return node.leader == node.node_id and (node.transfer_target is None or tries_another)

    def _timeout_error(self, request: _Request) -> RaftkvError:
        leader = self._node.leader
        if leader is None and request.asked is None:
            return NoQuorum("Leadership transfer failed: no leader is known", retry_after_ms=1000)
        target = "no other member" if request.target is None else f"{request.target} did not"
        verb = "took over" if request.target is None else "take over"
        detail = (
            f"Leadership transfer failed: {target} {verb} in time. The leader is {leader or 'not known'}. "
            "Check the members' health and lag with GET /v1/cluster, then try again"
        )

        # The outcome is unknown, because a slow target may still take over.
        return TimedOut(detail, outcome=Outcome.UNKNOWN, leader=leader)


def _rejection(request: _Request, reason: str) -> RaftkvError:
    advice = "" if request.target is None else ". Choose another member"
    return NoSuccessor(f"Leadership transfer failed: {reason}{advice}")


def _is_fulfilled(request: _Request, leader: NodeId) -> bool:
    if request.target is not None:
        return leader == request.target
    return request.instead_of is not None and leader != request.instead_of
