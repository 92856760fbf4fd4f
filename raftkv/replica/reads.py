"""Linearizable reads (barriers) that wait until this replica has applied everything acknowledged before them.

One request to the leader covers a group of reads. Reads that arrive meanwhile form the next group. A replica
has two instances: one for reads that need a round of heartbeats (ReadIndex), and one for reads that accept
the leader's lease.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Any

from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.ready import ReadGrant, Ready
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Index
from raftkv.errors import Outcome, RaftkvError
from raftkv.replica.pending import (
    LeaderAndTerm,
    ReplicaLimits,
    Waiter,
    deadline_error,
    queue_full_error,
    replica_lag_error,
)
from raftkv.replica.tracker import TrackerContext

# A replica has this many instances. Each numbers its requests in steps of this size, so that ids don't
# collide.
READ_ID_STRIDE = 2


@dataclass(slots=True)
class ReadGroup:
    """Barriers that wait for the same ReadIndex.

    The request may be repeated under a new id. NB: a grant for any id from ``first_id`` on is valid, because
    all of them were requested after these barriers arrived. Otherwise replies slower than ``resend_ms`` would
    never be accepted.
    """

    first_id: int
    waiters: list[Waiter]

    # Whether the request was sent to the current leader, and not too long ago.
    is_sent: bool = False

    # A grant covers everything that was acknowledged before this time.
    first_sent_ms: float = inf


class PendingReads:
    """Groups the waiting reads of one kind, asks the leader about them, and releases them when they may be
    answered. Implements ``agenda.RequestTracker``.
    """

    def __init__(
        self,
        node: ConsensusNode,
        shared: TrackerContext,
        first_id: int,
        *,
        by_lease: bool,
        limits: ReplicaLimits,
    ) -> None:
        """``first_id`` must be larger than any id of earlier runs, and differ between instances modulo
        ``READ_ID_STRIDE``.
        """
        self._node = node
        self._shared = shared
        self._by_lease = by_lease
        self._limits = limits
        self._next_id = first_id
        self._leader_and_term: LeaderAndTerm = (None, 0)

        # No read has a deadline before this time.
        self._expiry_due_ms = inf

        # When to repeat the request of ``group``.
        self._resend_due_ms = inf

        # The reads that aren't in a group yet.
        self.waiting: list[Waiter] = []

        # The group that is requested, but not granted yet. There is only one at a time.
        self.group: ReadGroup | None = None

        # The granted reads, each with an index that isn't applied yet.
        self.granted: list[tuple[Index, list[Waiter]]] = []

        # The index of each recent grant, and the time of its request.
        self._granted_times: deque[tuple[Index, float]] = deque(maxlen=16)

        # Everything that was acknowledged before this time is applied here.
        self.read_confirmed_ms = -inf

    def __len__(self) -> int:
        return sum(map(len, self._waiter_lists))

    @property
    def _waiter_lists(self) -> list[list[Waiter]]:
        """All waiting reads."""
        lists = [self.waiting, *[waiters for _, waiters in self.granted]]
        return [*lists, self.group.waiters] if self.group is not None else lists

    @property
    def is_active(self) -> bool:
        return bool(self.group or self.waiting or self.granted or self._granted_times)

    @property
    def due_ms(self) -> float:
        return min(self._expiry_due_ms, self._resend_due_ms)

    @property
    def can_send(self) -> bool:
        """Whether reads wait for which a turn would ask the leader now."""
        return self.group is None and bool(self.waiting) and self._node.leader is not None

    def add(self, ticket: Any, deadline_ms: float) -> None:
        """Add a read. Raises ``TooManyRequests``."""
        if len(self.waiting) >= self._limits.max_waiting_requests:
            raise queue_full_error()
        self.waiting.append(Waiter(ticket, deadline_ms))
        self._expiry_due_ms = min(self._expiry_due_ms, deadline_ms)
        self._shared.active_trackers[self] = None

    def end_turn(self, applied: Index, now_ms: float) -> None:
        if now_ms >= self._expiry_due_ms:
            self._expire(now_ms)
        if now_ms >= self._resend_due_ms:
            self._prepare_resend(now_ms)
        leader = self._node.leader
        route = (leader, self._node.current_term)
        if route != self._leader_and_term:
            self._leader_and_term = route
            if leader is not None:
                self._requeue()
        if leader is None:
            return
        if self.group is None and self.waiting:
            self.group = ReadGroup(self._next_id, self.waiting)
            self.waiting = []
        if self.group is not None and not self.group.is_sent:
            self._request_read_index(self.group, now_ms)

    def _requeue(self) -> None:
        """Queue the pending group again for the new leader, because the leader or the term has changed."""
        if self.group is not None:
            self.waiting[:0] = self.group.waiters
            self.group = None

    def _request_read_index(self, group: ReadGroup, now_ms: float) -> None:
        self._resend_due_ms = now_ms + self._limits.resend_ms

        # A leader that doesn't answer may be of an older release without leases, so retries don't use the
        # lease.
        is_first = group.first_sent_ms == inf
        if not self._node.request_read_index(self._next_id, by_lease=self._by_lease and is_first):
            return
        group.is_sent = True
        if is_first:
            group.first_sent_ms = now_ms
        self._next_id += READ_ID_STRIDE

    def _prepare_resend(self, now_ms: float) -> None:
        """Prepare to repeat a request that got no reply for long, as a message may have been lost.

        NB: a leader's request to itself isn't lost while it leads.
        """
        group = self.group
        if group is not None and not isinstance(self._node.role, Leader):
            group.is_sent = False
            if not group.waiters:
                # All of the group's reads have timed out, so later reads needn't wait for the reply.
                self.group = None
        self._resend_due_ms = inf if self.group is None else now_ms + self._limits.resend_ms

    def after_apply(self, ready: Ready, applied: Index, now_ms: float) -> bool:
        for grant in ready.reads:
            self._accept_grant(grant)
        while self._granted_times and self._granted_times[0][0] <= applied:
            self.read_confirmed_ms = max(self.read_confirmed_ms, self._granted_times.popleft()[1])
        if self.granted:
            for waiter in pop_ready_waiters(self.granted, applied):
                self._shared.completions.append((waiter.ticket, None))
        return self.can_send

    def _accept_grant(self, grant: ReadGrant) -> None:
        """Accept ``grant`` if it answers a request for the pending group."""
        group = self.group
        if (
            group is None
            or grant.read_id < group.first_id
            or (grant.read_id - group.first_id) % READ_ID_STRIDE
        ):
            return
        self.granted.append((grant.index, group.waiters))
        self._granted_times.append((grant.index, group.first_sent_ms))
        self.group = None
        self._resend_due_ms = inf

    def fail_all(self, error: type[RaftkvError], detail: str) -> None:
        for waiters in self._waiter_lists:
            self._fail_matching(waiters, lambda _: True, error(detail, outcome=Outcome.NOT_APPLIED))

    def _expire(self, now_ms: float) -> None:
        leader = self._node.leader
        lack_of_space = self._shared.disk_full_reason

        def is_late(waiter: Waiter) -> bool:
            return waiter.deadline_ms <= now_ms

        for _, waiters in self.granted:
            self._fail_matching(waiters, is_late, replica_lag_error(leader, lack_of_space))
        for waiters in self._waiter_lists:
            self._fail_matching(
                waiters, is_late, deadline_error(leader, Outcome.NOT_APPLIED, lack_of_space, is_read=True)
            )
        deadlines = [waiter.deadline_ms for waiters in self._waiter_lists for waiter in waiters]
        self._expiry_due_ms = min(deadlines, default=inf)

    def _fail_matching(
        self, waiters: list[Waiter], matches: Callable[[Waiter], bool], error: RaftkvError
    ) -> None:
        self._shared.completions += [(waiter.ticket, error) for waiter in waiters if matches(waiter)]
        waiters[:] = [waiter for waiter in waiters if not matches(waiter)]


def pop_ready_waiters(granted: list[tuple[Index, list[Waiter]]], applied: Index) -> list[Waiter]:
    """Remove and return the waiters of ``granted`` whose index is applied."""
    released = [waiter for index, waiters in granted if index <= applied for waiter in waiters]

    # A faulty peer may grant an index that never comes, so a grant is dropped when it has no waiter left.
    granted[:] = [(index, waiters) for index, waiters in granted if index > applied and waiters]
    return released
