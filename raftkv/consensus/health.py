"""Whether a node is fit to lead. It isn't while its disk hangs, is slow or is nearly full.

A node may fail partially: its disk no longer completes writes, but its network still answers every heartbeat
("gray failure", Huang et al., HotOS 2017). Heartbeats alone never replace such a leader. So each node
measures how long its writes wait for the disk, and the caller can add other reasons. Followers report their
fitness in each heartbeat reply. ``step_down.py`` has what an unfit leader does.

There are three degrees:

- *unfit*: another member should lead if one is fit. This node stands for election only after the others had
  time to, so that a cluster in which all members are unfit still gets a leader.
- *slow*: a write took longer than ``disk_timeout_ms``, now or recently. Counts as unfit. The state outlasts
  the write, so that a disk that hangs repeatedly doesn't move leadership back and forth.
- *stalled*: a write is overdue now. This node can't vote, because a vote must be durable first. It doesn't
  stand for election, and grants no PreVote, which would lead to an election that no node can win.
"""

from __future__ import annotations

from collections import deque

from raftkv.consensus.types import RaftTiming

# A disk counts as slow for this many disk timeouts after its last overdue write.
_SLOW_DISK_COOLDOWN_TIMEOUTS = 10


class HealthTracker:
    """Tracks the delays of this node's disk, and the other reasons why the node should not lead."""

    def __init__(self, timing: RaftTiming) -> None:
        self._disk_timeout_ms = timing.disk_timeout_ms

        # Maps each source that was passed to ``set_unhealthy_reason`` to its reason.
        self._unhealthy_reasons: dict[str, str] = {}

        # The start time of each write that isn't durable yet, oldest first.
        self.write_start_times: deque[float] = deque()

        self._slow_until_ms = float("-inf")

    def set_unhealthy_reason(self, source: str, reason: str | None) -> None:
        """Set why this node should not lead according to ``source``; None removes that reason."""
        if reason is None:
            self._unhealthy_reasons.pop(source, None)
        else:
            self._unhealthy_reasons[source] = reason

    def record_slow_write(self, now_ms: float) -> None:
        """Record that a write took longer than the disk timeout."""
        self._slow_until_ms = now_ms + _SLOW_DISK_COOLDOWN_TIMEOUTS * self._disk_timeout_ms

    def is_disk_stalled(self, now_ms: float) -> bool:
        return bool(self.write_start_times) and now_ms - self.write_start_times[0] >= self._disk_timeout_ms

    def is_disk_slow(self, now_ms: float) -> bool:
        return now_ms < self._slow_until_ms or self.is_disk_stalled(now_ms)

    def unhealthy_reason(self, now_ms: float) -> str:
        """Return why this node should not lead, even if an operator asks for it, or "" if it may lead."""
        if self.is_disk_stalled(now_ms):
            return "its disk hangs"
        return self._unhealthy_reasons[min(self._unhealthy_reasons)] if self._unhealthy_reasons else ""

    def is_healthy(self, now_ms: float) -> bool:
        return not self._unhealthy_reasons and not self.is_disk_slow(now_ms)
