"""Measures how far this node's wall clock is from the voters' clocks, for a warning and a metric.

Each node judges only its own clock, and the leader's clock counts like any other. Unlike ``MedianWallClock``,
which must always choose a time, this uses only recent reports, and admits when it can't tell who is wrong.

A delayed report makes its sender's clock seem behind, but never ahead. So a node believes that it is far
ahead of a peer only if that peer sees it too.
"""

from collections.abc import Collection, Mapping, Sequence
from statistics import median
from typing import NamedTuple

from raftkv.archive.clock import CLOCK_STATUS_KEY, TOLERANCE_MS
from raftkv.consensus.types import NodeId
from raftkv.replica.interfaces import PeerView
from raftkv.server.warnings import build_clock_warning

# The alert RaftkvClockOffset has the same threshold.
MAX_OFFSET_MS = 10_000

# Reports are sent, and checked, four times a second.
_MAX_REPORT_AGE_MS = 2_000

# How many checks in a row must find a large offset. After a pause, a process first reads outdated reports.
_CONFIRMING_CHECKS = 8

# The status report field with the peers whose clocks are ahead of the sender's.
_CLOCKS_AHEAD_FIELD = "clocks_ahead"


class _ClockOffset(NamedTuple):
    # How far the local clock is ahead; negative if it is behind.
    ahead_ms: float
    # The voter that this compares with, if no majority shows which clock is wrong. None for the median.
    peer: NodeId | None = None


class ClockOffsetMonitor:
    """Compares the local clock with the voters' clocks. Call ``check`` before each status report."""

    def __init__(self, node: NodeId) -> None:
        self._node_id = node
        self._offset: _ClockOffset | None = None
        self._large_offset_count = 0
        self._clocks_ahead: list[NodeId] = []

    @property
    def offset_ms(self) -> int | None:
        """How far the local clock is ahead, or None if that is unknown."""
        return None if self._offset is None else round(self._offset.ahead_ms)

    @property
    def is_clock_off(self) -> bool:
        """Whether the offset is large, and has lasted too long for outdated reports to explain it."""
        return self._large_offset_count >= _CONFIRMING_CHECKS

    def status_fields(self) -> dict[str, list[NodeId]]:
        """Return the fields of the status report for peers."""
        return {_CLOCKS_AHEAD_FIELD: self._clocks_ahead}

    def build_warnings(self) -> dict[str, str]:
        if self._offset is None or not self.is_clock_off:
            return {}
        return build_clock_warning(self._node_id, self._offset.ahead_ms, self._offset.peer)

    def check(self, local_ms: float, voters: Collection[NodeId], peers: Sequence[PeerView]) -> None:
        """Update the offset. ``local_ms`` is this host's Unix time."""
        offsets_ms = self._measure_offsets(local_ms, peers)
        self._clocks_ahead = [peer for peer, offset_ms in offsets_ms.items() if offset_ms < -TOLERANCE_MS]
        self._offset = self._compare_with_voters(offsets_ms, voters)
        if self._offset is None or abs(self._offset.ahead_ms) <= MAX_OFFSET_MS:
            self._large_offset_count = 0
            return
        self._large_offset_count += 1
        if not self.is_clock_off:
            self._offset = None

    def _measure_offsets(self, local_ms: float, peers: Sequence[PeerView]) -> dict[NodeId, float]:
        """Return how far the local clock is ahead of each peer that has a usable report."""
        offsets_ms = {}
        for peer in peers:
            report = peer.status or {}
            reported_ms = report.get(CLOCK_STATUS_KEY)
            age_ms = peer.status_age_ms or 0.0
            if type(reported_ms) is not int or age_ms > _MAX_REPORT_AGE_MS:
                continue
            offset_ms = local_ms - (reported_ms + age_ms)
            clocks_ahead = report.get(_CLOCKS_AHEAD_FIELD)
            is_confirmed = isinstance(clocks_ahead, list) and self._node_id in clocks_ahead
            if offset_ms > MAX_OFFSET_MS and not is_confirmed:
                continue
            offsets_ms[peer.node] = offset_ms
        return offsets_ms

    def _compare_with_voters(
        self, peer_offsets_ms: Mapping[NodeId, float], voters: Collection[NodeId]
    ) -> _ClockOffset | None:
        by_voter = {peer: offset_ms for peer, offset_ms in peer_offsets_ms.items() if peer in voters}
        if not by_voter:
            return None
        if self._node_id in voters:
            by_voter[self._node_id] = 0.0
        offsets_ms = by_voter.values()
        earlier = [offset_ms for offset_ms in offsets_ms if offset_ms > MAX_OFFSET_MS]
        later = [offset_ms for offset_ms in offsets_ms if offset_ms < -MAX_OFFSET_MS]
        agreeing = [offset_ms for offset_ms in offsets_ms if abs(offset_ms) <= MAX_OFFSET_MS]
        # Count all voters, because most of those that have reported may still be a minority.
        if any(2 * len(side) > len(voters) for side in (earlier, later, agreeing)):
            return _ClockOffset(median(offsets_ms))
        furthest = max(by_voter, key=lambda voter: abs(by_voter[voter]))
        return _ClockOffset(by_voter[furthest], furthest)
