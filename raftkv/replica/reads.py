"""Linearizable reads (barriers) that wait until this replica has applied everything acknowledged before them.

One request to the leader covers a group of reads. Reads that arrive meanwhile form the next group. A replica
has two instances: one for reads that need a round of heartbeats (ReadIndex), and one for reads that accept
the leader's lease.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from math import inf

from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.ready import ReadGrant
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Index
from raftkv.replica.waiting import Waiter

# A replica has this many instances. Each numbers its requests in steps of this size, so that ids don't
# collide.
KINDS = 2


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
    asked: bool = False

    sent_ms: float = -inf

    # A grant covers everything that was acknowledged before this time.
    first_sent_ms: float = inf


class PendingReads:
    """Groups the waiting reads of one kind, asks the leader about them, and releases them when they may be
    answered.
    """

    def __init__(self, node: ConsensusNode, first_id: int, *, by_lease: bool, resend_ms: float) -> None:
        """``first_id`` must be larger than any id of earlier runs, and differ between instances modulo
        ``KINDS``.
        """
        self._node = node
        self._by_lease = by_lease
        self._resend_ms = resend_ms
        self._next_id = first_id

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

    @property
    def groups(self) -> list[list[Waiter]]:
        """All waiting reads."""
        groups = [self.waiting, *[waiters for _, waiters in self.granted]]
        return [*groups, self.group.waiters] if self.group is not None else groups

    @property
    def can_ask(self) -> bool:
        """Whether reads wait for which a turn would ask the leader now."""
        return bool(self.waiting) and self.group is None and self._node.leader is not None

    def requeue(self) -> None:
        """Queue the pending group again for the new leader, because the leader or the term has changed."""
        if self.group is not None:
            self.waiting[:0] = self.group.waiters
            self.group = None

    def ask(self, now_ms: float) -> float:
        """Send a request to the leader, if reads are waiting. Returns when to check for its reply."""
        if self.group is None and not self.waiting:
            return inf
        if self._node.leader is None:
            return inf
        if self.group is None:
            self.group = ReadGroup(self._next_id, self.waiting)
            self.waiting = []
        group = self.group
        if group is None or group.asked:
            return inf

        # A leader that doesn't answer may be of an older release without leases, so retries don't use the
        # lease.
        by_lease = self._by_lease and group.sent_ms == -inf
        if not self._node.read(self._next_id, by_lease=by_lease):
            return inf
        group.asked, group.sent_ms = True, now_ms
        group.first_sent_ms = min(group.first_sent_ms, now_ms)
        self._next_id += KINDS
        return now_ms + self._resend_ms

    def resend(self, now_ms: float) -> float:
        """Prepare to repeat a request that got no reply for long, as a message may have been lost. Returns
        when to check again.

        NB: a leader's request to itself isn't lost while it leads.
        """
        group, leads = self.group, isinstance(self._node.role, Leader)
        if group is not None and group.sent_ms <= now_ms - self._resend_ms and not leads:
            group.asked = False
            if not group.waiters:
                # All of the group's reads have timed out, so later reads needn't wait for the reply.
                self.group = None
        return inf if self.group is None else now_ms + self._resend_ms

    def take(self, grant: ReadGrant) -> None:
        """Accept ``grant`` if it answers a request for the pending group."""
        group = self.group
        if group is None or grant.read_id < group.first_id or (grant.read_id - group.first_id) % KINDS:
            return
        self.granted.append((grant.index, group.waiters))
        self._granted_times.append((grant.index, group.first_sent_ms))
        self.group = None

    def released(self, applied: Index) -> list[Waiter]:
        """Remove and return the reads that can be answered now that ``applied`` is applied."""
        if not self.granted and not self._granted_times:
            return []
        while self._granted_times and self._granted_times[0][0] <= applied:
            self.read_confirmed_ms = max(self.read_confirmed_ms, self._granted_times.popleft()[1])
        return take_released(self.granted, applied)


def take_released(granted: list[tuple[Index, list[Waiter]]], applied: Index) -> list[Waiter]:
    """Remove and return the waiters of ``granted`` whose index is applied."""
    released = [waiter for index, waiters in granted if index <= applied for waiter in waiters]

    # A faulty peer may grant an index that never comes, so a grant is dropped when it has no waiter left.
    granted[:] = [(index, waiters) for index, waiters in granted if index > applied and waiters]
    return released
