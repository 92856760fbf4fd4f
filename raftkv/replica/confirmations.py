"""Waits until every member has applied what this replica has applied (``?replicated=all``, decision 107).

Rules:

- The replica that has the request asks each member itself. A committed index means the same in every term, so
  neither the leader nor an election plays a part. Nothing is sent while no request waits.
- The leader is one of the members that are asked. It then holds no entries back from idle followers.
- A member confirms an index once it has applied the entry, *and* has it on its own disk. After a restart, it
  serves no stale read before it has applied that entry again (``FollowerHandler._update_freshness``).
- The members are those of the latest committed membership, and of any later one in the log. So a request
  stops waiting for a member when its removal is committed. A node that knows of its removal serves no
  stale read until it has applied the entry that adds it again (``Replica._refresh_membership``).
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Any, NamedTuple

from raftkv.consensus.messages import AppliedIndexReply, AppliedIndexRequest
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.ready import Ready
from raftkv.consensus.types import Index, NodeId
from raftkv.errors import RaftkvError
from raftkv.replica.pending import Completion
from raftkv.replica.tracker import TrackerContext


class _ConfirmationRequest(NamedTuple):
    required_index: Index
    ticket: Any
    deadline_ms: float


class PendingConfirmations:
    """Tracks this replica's requests that wait for confirmations, and answers the questions of other members.

    The answer to a request is the sorted list of the members that haven't confirmed. It is empty on success.
    Implements ``agenda.RequestTracker``.
    """

    def __init__(self, node: ConsensusNode, shared: TrackerContext, *, resend_ms: float) -> None:
        self._node = node
        self._shared = shared
        self._resend_ms = resend_ms
        # The requests are in the order of their indexes.
        self._requests: deque[_ConfirmationRequest] = deque()
        self._confirmed: dict[NodeId, Index] = {}
        self._queried_index = Index(0)
        self._resend_due_ms = inf
        self._expiry_due_ms = inf
        self._peer_queries: dict[NodeId, AppliedIndexRequest] = {}

        # What was applied at the last call of ``end_turn``.
        self._applied = Index(0)

    def __len__(self) -> int:
        return len(self._requests)

    @property
    def is_active(self) -> bool:
        """Whether a turn must follow when this replica has applied an entry, or has written one to disk."""
        return bool(self._requests or self._peer_queries)

    @property
    def due_ms(self) -> float:
        return min(self._resend_due_ms, self._expiry_due_ms)

    def add(self, index: Index, ticket: Any, deadline_ms: float) -> None:
        """Add a request. ``index`` must be applied here, and not be lower than that of an earlier request."""
        self._requests.append(_ConfirmationRequest(index, ticket, deadline_ms))
        self._expiry_due_ms = min(self._expiry_due_ms, deadline_ms)
        self._shared.active_trackers[self] = None
        self._node.wake_followers()

    def step(self, sender: NodeId, message: AppliedIndexRequest | AppliedIndexReply) -> None:
        if isinstance(message, AppliedIndexRequest):
            self._peer_queries[sender] = message
            self._shared.active_trackers[self] = None
            self._node.wake_followers()
        elif self._requests:
            self._confirmed[sender] = max(message.index, self._confirmed.get(sender, Index(0)))

    def end_turn(self, applied: Index, now_ms: float) -> None:
        """Reply to the other members, ask them, and answer the requests that are confirmed or late."""
        self._applied = applied
        own = min(applied, self._node.durable_index)
        self._reply_to_peers(own)
        if not self._requests:
            return
        self._confirmed[self._node.node_id] = own
        progress = self._confirmed_indexes()
        everywhere = min(progress.values())
        answers = self._shared.completions
        while self._requests and self._requests[0].required_index <= everywhere:
            answers.append((self._requests.popleft().ticket, []))
        if now_ms >= self._expiry_due_ms:
            answers += self.expire(now_ms)
        if self._requests:
            self._query_members(progress, now_ms)
        else:
            self._confirmed.clear()
            self._queried_index = Index(0)
            self._resend_due_ms = inf
            self._expiry_due_ms = inf

    def after_apply(self, ready: Ready, applied: Index, now_ms: float) -> bool:
        return applied != self._applied and self.is_active

    def fail_all(self, error: type[RaftkvError], detail: str) -> None:
        """Answer with the members that haven't confirmed. That is no error: the writes are applied."""
        self._shared.completions += self.expire()

    def expire(self, until_ms: float = inf) -> list[Completion]:
        """Answer the requests whose deadline is at ``until_ms`` or earlier."""
        progress = self._confirmed_indexes()
        expired = [each for each in self._requests if each.deadline_ms <= until_ms]
        self._requests = deque(each for each in self._requests if each.deadline_ms > until_ms)
        self._expiry_due_ms = min((each.deadline_ms for each in self._requests), default=inf)
        return [
            (request.ticket, [member for member, index in progress.items() if index < request.required_index])
            for request in expired
        ]

    def _confirmed_indexes(self) -> dict[NodeId, Index]:
        """Return the index that each member has confirmed, sorted by member."""
        members = {member for each in self._node.possible_memberships for member in each.members}
        members.add(self._node.node_id)
        return {member: self._confirmed.get(member, Index(0)) for member in sorted(members)}

    def _query_members(self, progress: dict[NodeId, Index], now_ms: float) -> None:
        """Ask the members that haven't confirmed. This happens after each new request, and from time to time,
        because a question or its reply may have been lost.
        """
        last = self._requests[-1].required_index
        if last <= self._queried_index and now_ms < self._resend_due_ms:
            return
        self._queried_index, self._resend_due_ms = last, now_ms + self._resend_ms
        for member, index in progress.items():
            if index < last and member != self._node.node_id:
                first = max(self._requests[0].required_index, Index(index + 1))
                self._node.send(member, AppliedIndexRequest(first, last))

    def _reply_to_peers(self, own: Index) -> None:
        for sender, question in list(self._peer_queries.items()):
            if own < question.first:
                continue
            self._node.send(sender, AppliedIndexReply(own))
            if own < question.last:
                self._peer_queries[sender] = AppliedIndexRequest(Index(own + 1), question.last)
            else:
                del self._peer_queries[sender]
