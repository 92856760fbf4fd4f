"""Measures the wall offset on a leader, and keeps the stored one current (``counter.py``).

While a leader is in touch, a change of the offset means that the clocks were set, or that cluster time has
stalled. It then only records the new offset with ``SetWallOffset``, which ends no key.

An outage is measured with a time that a majority's clocks have reached, and the stored offset comes from a
time that a majority's clocks haven't passed. A minority of wrong clocks can only move these two apart, so it
can make a key end late, but not early.

Commands with an offset are appended directly, and never sent again: under a later leader, it would be wrong.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from raftkv.archive.clock import TOLERANCE_MS, MedianWallClock
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.types import Index
from raftkv.replica.replica import Replica
from raftkv.state_machine.commands.commands import MAX_WALL_MS, CountOutage, SetWallOffset, encode
from raftkv.state_machine.commands.feature_levels import OUTAGE_LEVEL
from raftkv.state_machine.engine.state import MachineState

# An older report may have missed a suspension or a jump, so it doesn't count for the upper bound.
_MAX_REPORT_AGE_MS = 1_000
_CHECK_INTERVAL_MS = 250
# A smaller error of the stored offset is left to ``OUTAGE_MARGIN_MS``.
_OFFSET_TOLERANCE_MS = 1_000
# Delayed reports make clocks seem behind, and too low an offset ends keys early. So it is lowered slowly.
_LOWER_AFTER_MS = 10_000


@dataclass(frozen=True, slots=True)
class WallOffset:
    """Wall time minus cluster time: by this node's clock, and its lower and upper bound by a majority's."""

    own_ms: int
    min_ms: int
    max_ms: int

    @property
    def do_clocks_agree(self) -> bool:
        return max(abs(self.min_ms - self.own_ms), abs(self.max_ms - self.own_ms)) <= TOLERANCE_MS


class OffsetMeter:
    """Compares a leader's cluster time with the voters' wall clocks."""

    def __init__(
        self, node: ConsensusNode, wall_clock: Callable[[], float], voter_clocks: MedianWallClock
    ) -> None:
        self._node = node
        self._wall_clock = wall_clock
        self._voter_clocks = voter_clocks

    def measure(self) -> WallOffset | None:
        """Return the offset, or None unless a majority has recently reported its clocks."""
        cluster_time_ms = self._node.cluster_time_ms
        assert cluster_time_ms is not None
        own_ms = self._wall_clock() * 1000
        majority = len(self._node.membership.voters) // 2 + 1
        recent_ms = sorted(self._voter_clocks.read_voter_clocks_ms(own_ms, _MAX_REPORT_AGE_MS))
        if len(recent_ms) < majority:
            return None
        all_ms = sorted(self._voter_clocks.read_voter_clocks_ms(own_ms))

        def to_offset_ms(wall_ms: float) -> int:
            return min(max(1, int(wall_ms) - cluster_time_ms), MAX_WALL_MS)

        return WallOffset(
            to_offset_ms(own_ms), to_offset_ms(all_ms[-majority]), to_offset_ms(recent_ms[majority - 1])
        )


class OffsetRecorder:
    """Appends the offsets of one leader in one term."""

    def __init__(self, replica: Replica, state: MachineState, meter: OffsetMeter) -> None:
        self._replica = replica
        self._state = state
        self._meter = meter
        self._check_at_ms = -inf
        self._lower_at_ms = inf
        # The last entry that was appended, and the offset in it.
        self._appended_index = Index(0)
        self._appended_offset_ms = 0

    def check(self, now_ms: float) -> None:
        """Append a new offset if the last one is wrong. No client's write may precede that entry.

        ``now_ms`` includes the time for which the host was suspended.
        """
        if now_ms < self._check_at_ms:
            return
        if self._replica.last_applied < self._appended_index:
            last_offset_ms = self._appended_offset_ms
        elif self._state.feature_level >= OUTAGE_LEVEL:
            last_offset_ms = self._state.wall_offset_ms
        else:
            return
        offset = self._meter.measure()
        if offset is None:
            self._lower_at_ms = inf
            return
        error_ms = offset.max_ms - last_offset_ms
        if error_ms < -_OFFSET_TOLERANCE_MS:
            self._lower_at_ms = min(self._lower_at_ms, now_ms + _LOWER_AFTER_MS)
        else:
            self._lower_at_ms = inf
        if error_ms > _OFFSET_TOLERANCE_MS or now_ms >= self._lower_at_ms:
            self.try_append(SetWallOffset(offset.max_ms), offset)
        else:
            # If cluster time stalls, the error grows as fast as real time passes.
            self._check_at_ms = now_ms + min(_CHECK_INTERVAL_MS, _OFFSET_TOLERANCE_MS - error_ms)

    def try_append(self, command: CountOutage | SetWallOffset, offset: WallOffset) -> Index | None:
        """Append ``command``, which stores ``offset``. Return its index, or None if the log has no room."""
        node = self._replica.node
        if not node.can_append_first:
            return None
        self._appended_index = node.append_first(self._replica.writes.encode_untracked_batch(encode(command)))
        self._appended_offset_ms = offset.max_ms
        self._lower_at_ms = inf
        return self._appended_index
