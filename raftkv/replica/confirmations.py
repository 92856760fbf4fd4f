"""Waiting until every member has applied a write and has it on disk (``?replicated=all``).

The node that serves the client queries each member directly, and only while a request is waiting. A committed
index identifies the same entry in every term, so this is independent of leaders and elections.

Once all have confirmed, even a stale (local) read on any member sees the write. A member that restarts serves
no such reads until it has reapplied the entry (``FollowerHandler._maybe_mark_up_to_date``).

A request can also name the members that it waits for, as an account change does.

Collecting applied indexes with heartbeats instead would add work to each, and a new leader would start over.
"""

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
    # The caller's opaque handle, which is returned with the result.
    ticket: Any
    deadline_ms: float


class PendingReplicationConfirmations:
    """Tracks the client requests that wait for the members, and replies to other members' queries.

    Implements ``RequestTracker``. A request's result is the sorted list of members that haven't confirmed,
    which is empty on success.
    """

    def __init__(self, node: ConsensusNode, context: TrackerContext, *, resend_interval_ms: float) -> None:
        self._node = node
        self._context = context
        self._resend_interval_ms = resend_interval_ms
        # The key None stands for all members. Each queue is non-empty, and sorted by ``required_index``.
        self._requests_by_members: dict[frozenset[NodeId] | None, deque[_ConfirmationRequest]] = {}
        self._confirmed_index_by_member: dict[NodeId, Index] = {}
        self._highest_queried_index = Index(0)
        # When to repeat the queries, and when to check for expired requests; inf means never.
        self._resend_due_at_ms = inf
        self._expiry_due_at_ms = inf
        # Each peer's open query, which asks us to report our progress from index ``first`` to ``last``.
        self._peer_queries: dict[NodeId, AppliedIndexRequest] = {}

        self._last_seen_applied_index = Index(0)

    def __len__(self) -> int:
        return sum(map(len, self._requests_by_members.values()))

    @property
    def has_pending_work(self) -> bool:
        """Whether ``before_ready`` must run after this node applies an entry or writes one to disk."""
        return bool(self._requests_by_members or self._peer_queries)

    @property
    def due_at_ms(self) -> float:
        return min(self._resend_due_at_ms, self._expiry_due_at_ms)

    def add(self, index: Index, members: frozenset[NodeId] | None, ticket: Any, deadline_ms: float) -> None:
        """Add a request that waits for ``members``, or for all members if that is None.

        ``index`` must be applied locally, and must not decrease between calls.
        """
        self._enqueue(members, _ConfirmationRequest(index, ticket, deadline_ms))
        self._register_as_active()
        # A leader may have deferred sending the entry to idle followers.
        self._node.wake_followers()

    def _enqueue(self, members: frozenset[NodeId] | None, request: _ConfirmationRequest) -> None:
        self._requests_by_members.setdefault(members, deque()).append(request)
        self._expiry_due_at_ms = min(self._expiry_due_at_ms, request.deadline_ms)

    def _register_as_active(self) -> None:
        """Have the replica call ``before_ready`` and ``after_apply`` in each iteration of its loop."""
        self._context.active_trackers[self] = None

    def handle_message(self, sender: NodeId, message: AppliedIndexRequest | AppliedIndexReply) -> None:
        """Handle a query or a reply from a peer."""
        if isinstance(message, AppliedIndexRequest):
            self._peer_queries[sender] = message
            self._register_as_active()
            # The leader is queried too, which makes it send the entries that it deferred for idle followers.
            self._node.wake_followers()
        elif self._requests_by_members:
            self._confirmed_index_by_member[sender] = max(
                message.index, self._confirmed_index_by_member.get(sender, Index(0))
            )

    def before_ready(self, last_applied: Index, now_ms: float) -> None:
        """Reply to peers, complete confirmed or expired requests, and query lagging members."""
        self._last_seen_applied_index = last_applied
        locally_confirmed_index = min(last_applied, self._node.durable_index)
        self._reply_to_peers(locally_confirmed_index)
        if not self._requests_by_members:
            return
        self._confirmed_index_by_member[self._node.node_id] = locally_confirmed_index
        self._complete_confirmed_requests()
        if now_ms >= self._expiry_due_at_ms:
            self._context.completions += self.pop_expired(now_ms)
        if self._requests_by_members:
            self._query_lagging_members_if_due(now_ms)
        else:
            self._reset_progress()

    def _complete_confirmed_requests(self) -> None:
        for members, requests in list(self._requests_by_members.items()):
            confirmed_index = min(self._get_confirmed_indexes(members).values(), default=inf)
            while requests and requests[0].required_index <= confirmed_index:
                unconfirmed_members: list[NodeId] = []
                self._context.completions.append((requests.popleft().ticket, unconfirmed_members))
            if not requests:
                del self._requests_by_members[members]

    def _reset_progress(self) -> None:
        self._confirmed_index_by_member.clear()
        self._highest_queried_index = Index(0)
        self._resend_due_at_ms = inf
        self._expiry_due_at_ms = inf

    def after_apply(self, ready: Ready, last_applied: Index, now_ms: float) -> bool:
        """Return whether ``before_ready`` must run again, because more entries have been applied."""
        return last_applied != self._last_seen_applied_index and self.has_pending_work

    def fail_all(self, error_type: type[RaftkvError], detail: str) -> None:
        """Complete all requests at shutdown.

        They report their unconfirmed members instead of an error, because the writes are already applied.
        """
        self._context.completions += self.pop_expired(until_ms=inf)

    def pop_expired(self, until_ms: float = inf) -> list[Completion]:
        """Remove the requests whose deadline is at or before ``until_ms``, by default all of them.

        Return (ticket, unconfirmed members) for each.
        """
        expired: list[Completion] = []
        self._expiry_due_at_ms = inf
        for members, requests in list(self._requests_by_members.items()):
            confirmed_indexes = self._get_confirmed_indexes(members)
            del self._requests_by_members[members]
            for request in requests:
                if request.deadline_ms > until_ms:
                    self._enqueue(members, request)
                    continue
                unconfirmed_members = [
                    member for member, index in confirmed_indexes.items() if index < request.required_index
                ]
                expired.append((request.ticket, unconfirmed_members))
        return expired

    def _get_confirmed_indexes(self, members: frozenset[NodeId] | None) -> dict[NodeId, Index]:
        """Return the index that each of ``members`` has confirmed, sorted by member.

        None covers the committed membership and any later ones in the log, so requests wait for a member
        until its removal commits. Once a node learns of its removal, it serves no stale reads until it
        applies the entry that adds it back (``Replica._update_is_member``).
        """
        if members is None:
            memberships = self._node.committed_and_pending_memberships
            members = frozenset([self._node.node_id]).union(*(config.members for config in memberships))
        return {member: self._confirmed_index_by_member.get(member, Index(0)) for member in sorted(members)}

    def _query_lagging_members_if_due(self, now_ms: float) -> None:
        """Query the members that haven't confirmed the newest request.

        Queries are sent when the required index grows, and repeated periodically in case a message was lost.
        A query replaces the previous one, so it covers all requests, whichever members they wait for.
        """
        queues = self._requests_by_members.values()
        last_index = max(requests[-1].required_index for requests in queues)
        if last_index <= self._highest_queried_index and now_ms < self._resend_due_at_ms:
            return
        self._highest_queried_index = last_index
        self._resend_due_at_ms = now_ms + self._resend_interval_ms
        oldest_index = min(requests[0].required_index for requests in queues)
        for member, index in self._get_confirmed_indexes(None).items():
            if index < last_index and member != self._node.node_id:
                first_index = max(oldest_index, Index(index + 1))
                self._node.send_applied_index_message(member, AppliedIndexRequest(first_index, last_index))

    def _reply_to_peers(self, locally_confirmed_index: Index) -> None:
        """Report progress within each queried range. A query stays open until its last index is reached.

        For example, a peer queries 10 to 15. At index 12, this node replies 12, and keeps 13 to 15 open.
        """
        for sender, query in list(self._peer_queries.items()):
            if locally_confirmed_index < query.first:
                continue
            self._node.send_applied_index_message(sender, AppliedIndexReply(locally_confirmed_index))
            if locally_confirmed_index < query.last:
                self._peer_queries[sender] = AppliedIndexRequest(
                    Index(locally_confirmed_index + 1), query.last
                )
            else:
                del self._peer_queries[sender]
