"""Tells the state machine about outages, so that key TTLs count them (``state_machine/engine/outages.py``).

A node is *in touch* while it knows that the TTLs have missed too little time for an outage
(``missed_time.py``). An ordinary failover keeps it in touch. A leader is in one of three states:

- ``_Serving``: it is in touch, and only keeps the stored wall offset current (``wall_offset.py``).
- ``_Holding``: it has lost touch, or was elected without it. It holds all reads and writes until a majority
  has confirmed a later heartbeat, and has reported its clocks. Then it appends ``CountOutage``.
- ``_Counting``: that entry isn't committed yet. Writes follow it in the log, and reads wait for it.

Why every outage is counted: no node can account for the time of an outage, because the TTLs stand still, and
no majority confirms a leader. So whoever leads next holds its requests. Its hold ends only once the outage is
over, so its entry covers all of it. Until that is committed, it grants no read barrier, so the others stay
out of touch, and it loses touch again if its term ends. Any successor therefore holds too. Counting twice is
harmless, because only the growth of the stored offset shortens the TTLs.
"""

from dataclasses import dataclass
from math import inf

from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Index
from raftkv.server.environment import NodeContext
from raftkv.server.outages.missed_time import MissedTime
from raftkv.server.outages.wall_offset import OffsetMeter, OffsetRecorder, WallOffset
from raftkv.state_machine.commands.commands import MAX_WALL_MS, CountOutage

# How long a leader with a majority waits for the clocks to agree with its own. They normally do at once.
_MAX_WAIT_FOR_CLOCKS_MS = 1_000
# A busy leader has many turns in this time, which is far below ``OUTAGE_MARGIN_MS``.
_MIN_CHECK_INTERVAL_MS = 10


@dataclass(slots=True)
class _Serving:
    # The real time until which nothing needs to be checked.
    next_check_at_ms: float = -inf


@dataclass(slots=True)
class _Holding:
    # Only a heartbeat round that started at this time or later shows that the outage is over.
    since_ms: float
    # A round that starts at this time or later ends the hold, even if the clocks disagree.
    wait_until_ms: float = inf


@dataclass(slots=True)
class _Counting:
    # The entry with ``CountOutage``, and the missed time that it accounts for.
    index: Index
    missed_ms: float


class OutageCounter:
    """Call ``update`` in every turn, and before the consensus node gets any read or write."""

    def __init__(self, context: NodeContext, missed_time: MissedTime, meter: OffsetMeter) -> None:
        self._context = context
        self._node = context.replica.node
        self._missed_time = missed_time
        self._meter = meter
        self._leadership: _Leadership | None = None

    def update(self, now_ms: float) -> None:
        role = self._node.role
        if self._leadership is not None and self._leadership.role is not role:
            self._leadership.abandon_count()
            self._leadership = None
        if isinstance(role, Leader):
            if self._leadership is None:
                self._missed_time.update(now_ms)
                self._leadership = _Leadership(role, self._context, self._missed_time, self._meter)
            self._leadership.update(now_ms)


class _Leadership:
    """The states of one leader in one term."""

    def __init__(
        self, role: Leader, context: NodeContext, missed_time: MissedTime, meter: OffsetMeter
    ) -> None:
        self.role = role
        self._node = context.replica.node
        self._missed_time = missed_time
        self._meter = meter
        self._offsets = OffsetRecorder(context.replica, context.machine, meter)
        self._state: _Serving | _Holding | _Counting = _Serving()
        # The last heartbeat round that has served as evidence.
        self._used_round = 0
        if not missed_time.is_in_touch:
            self._hold(since_ms=role.since_ms)

    def update(self, now_ms: float) -> None:
        missed_time = self._missed_time
        if isinstance(self._state, _Serving):
            real_time_ms = missed_time.to_real_time_ms(now_ms)
            if real_time_ms < self._state.next_check_at_ms:
                return
            self._state.next_check_at_ms = real_time_ms + _MIN_CHECK_INTERVAL_MS
        missed_time.update(now_ms)
        if isinstance(self._state, _Counting) and self._node.commit_index >= self._state.index:
            self._state = _Serving()
        # NB: This must precede the new evidence, which may be the first after an outage.
        if not missed_time.is_in_touch and not isinstance(self._state, _Holding):
            self._hold(since_ms=now_ms)
        if isinstance(self._state, _Holding):
            self._count_outage_if_over(self._state, now_ms)
            return
        if self.role.confirmed_round > self._used_round:
            self._used_round = self.role.confirmed_round
            age_ms = now_ms - self.role.confirmed_round_started_at_ms
            missed_time.record_evidence(missed_time.real_time_ms - age_ms)
        self._offsets.check(missed_time.real_time_ms)

    def abandon_count(self) -> None:
        """Take back what an uncommitted ``CountOutage`` has accounted for, because it may be lost."""
        if isinstance(self._state, _Counting):
            self._missed_time.retract_evidence(self._state.missed_ms)

    def _hold(self, since_ms: float) -> None:
        self.abandon_count()
        self._node.hold_requests()
        self._state = _Holding(since_ms)

    def _count_outage_if_over(self, hold: _Holding, now_ms: float) -> None:
        confirmed_at_ms = self.role.confirmed_round_started_at_ms
        offset = self._meter.measure()
        if confirmed_at_ms < hold.since_ms or offset is None:
            return
        # Clocks may only seem to differ, because the reports are outdated or incomplete.
        hold.wait_until_ms = min(hold.wait_until_ms, now_ms + _MAX_WAIT_FOR_CLOCKS_MS)
        if offset.do_clocks_agree or confirmed_at_ms >= hold.wait_until_ms:
            self._try_count_outage(offset)

    def _try_count_outage(self, offset: WallOffset) -> None:
        missed_ms = self._missed_time.missed_ms
        command = CountOutage(offset.min_ms, offset.max_ms, int(min(missed_ms, MAX_WALL_MS)))
        if (index := self._offsets.try_append(command, offset)) is not None:
            self._state = _Counting(index, missed_ms)
            self._missed_time.record_evidence(self._missed_time.real_time_ms)
