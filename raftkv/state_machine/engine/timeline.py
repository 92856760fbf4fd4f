"""The timeline assigns times to changes, and records the history's start, last compaction and last purge.

The timeline is replicated state, so all members agree on it, no matter how much history each of them retains
(docs/decisions/82-history-and-undo.md). Times are in milliseconds. This module uses these terms:

- *Wall time* is the time that the nodes' clocks show. Each *batch* (the commands in one log entry) can have a
  timestamp, which is a wall time (``archive/clock.py``).
- A *rewind* occurs when the clocks are set back.
- *History time* is wall time plus the sum of all rewinds so far. It never decreases, and changes are dated
  with it.
- *Cluster time* counts how long the cluster has had a leader. It predicts the next timestamp, which makes
  clock jumps detectable.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from itertools import chain
from typing import Any, NamedTuple

# The maximum skew between the timestamps of two nodes with correct clocks.
TOLERANCE_MS = 2_000
# Timestamps that lag for this long indicate a rewind, rather than a few delayed batches.
REWIND_CONFIRMATION_MS = 3_000
# Beyond this number, the two oldest rewinds are merged.
MAX_REWINDS = 12


class ClockRewind(NamedTuple):
    """A record of the clocks being set back by ``step_ms``, at the history time ``at_ms``.

    Until then, the clocks had run without a forward jump since the history time ``steady_ms``.
    """

    at_ms: int
    step_ms: int
    steady_ms: int


class HistoryTimeRange(NamedTuple):
    """The history times that a wall time may refer to. The bounds differ only if the clocks were set back."""

    earliest_ms: int
    latest_ms: int


@dataclass(slots=True)
class Timeline:
    """The replicated clock and bounds of the history.

    Times are history times, unless their names say otherwise.
    """

    # Changes up to this revision aren't part of the history.
    begins_after: int = 0
    # The earliest point in time that can be read.
    begins_ms: int = 0
    # Whether ``begins_ms`` is still unknown. The next timestamped batch sets it.
    is_undated: bool = False
    # The revision up to which a client has compacted the history. Earlier revisions can't be read by number.
    compacted: int = 0
    # The revision of the last purge, which erases a key's old versions from the history.
    purged: int = 0
    # The time of the last batch, or 0 if no batch has had a timestamp.
    now_ms: int = 0
    # The cluster time of the last batch.
    cluster_ms: int = 0
    # The time since which the timestamps have advanced without a forward jump. A jump occurs when the clocks
    # are set forward, and after a leaderless period.
    steady_ms: int = 0
    # The cluster time since which all timestamps have been lagging, or 0 if they aren't lagging.
    lagging_since_cluster_ms: int = 0
    rewinds: tuple[ClockRewind, ...] = ()

    # -- updates from the log ------------------------------------------------------------------------------

    def advance(self, timestamp_ms: int, cluster_ms: int) -> None:
        """Advance the history time for the next batch, and detect clock jumps.

        ``timestamp_ms`` is the batch's wall time, or 0 if it has none. ``cluster_ms`` is the cluster time of
        its log entry.
        """
        if not timestamp_ms:
            return
        history_ms = timestamp_ms + self._offset_ms
        expected_ms = self._expected_time_ms(cluster_ms)
        if history_ms >= expected_ms - TOLERANCE_MS:
            # The timestamp is on time or ahead, so trust it.
            self.now_ms = max(self.now_ms, history_ms)
            self.lagging_since_cluster_ms = 0
            if history_ms > expected_ms + TOLERANCE_MS:
                self.steady_ms = history_ms
        else:
            # The batch was delayed, or the clocks were set back. Advance by the elapsed cluster time instead.
            self.now_ms = expected_ms
            self.lagging_since_cluster_ms = self.lagging_since_cluster_ms or cluster_ms
            if cluster_ms - self.lagging_since_cluster_ms >= REWIND_CONFIRMATION_MS:
                self._record_rewind(expected_ms - history_ms)
        self.cluster_ms = cluster_ms
        if self.is_undated:
            self.begins_ms = self.now_ms
            self.is_undated = False

    def _record_rewind(self, step_ms: int) -> None:
        rewinds = (*self.rewinds, ClockRewind(self.now_ms, step_ms, self.steady_ms))
        if len(rewinds) > MAX_REWINDS:
            first, second, *rest = rewinds
            rewinds = (second._replace(step_ms=first.step_ms + second.step_ms), *rest)
        self.rewinds = rewinds
        self.lagging_since_cluster_ms = 0

    def start_history_at(self, revision: int) -> None:
        """Start the history at ``revision``, so that reads of earlier points in time are rejected."""
        self.begins_after = revision
        self.begins_ms = self.now_ms
        self.is_undated = not self.now_ms

    def on_store_joined(self, revision: int) -> None:
        """Record that the cluster joins a sharded store at ``revision``.

        Earlier points in time remain readable, because the cluster had none of the store's keys then.
        """
        self.begins_after = revision
        self.begins_ms = 0
        self.is_undated = False

    # -- converting between wall time and history time -----------------------------------------------------

    @property
    def _offset_ms(self) -> int:
        """The difference between history time and wall time: the sum of all recorded rewinds."""
        return sum([rewind.step_ms for rewind in self.rewinds])

    def _expected_time_ms(self, cluster_ms: int) -> int:
        """Extrapolate the history time from the elapsed cluster time. Return 0 before the first timestamp."""
        if not self.now_ms:
            return 0
        return self.now_ms + max(0, cluster_ms - self.cluster_ms)

    @property
    def is_complete(self) -> bool:
        """Whether the history covers all past times: no restore, import or reset has moved its start."""
        return self.covers_time(0)

    def covers_time(self, history_ms: int) -> bool:
        """Return whether ``history_ms`` is known to be at or after the start of the history."""
        return not self.is_undated and history_ms >= self.begins_ms

    def to_wall_ms(self, history_ms: int) -> int:
        """Convert a history time to the wall time that the clocks showed then."""
        return history_ms - sum(rewind.step_ms for rewind in self.rewinds if rewind.at_ms <= history_ms)

    def unrecorded_rewind_ms(self, wall_now_ms: int, cluster_ms: int) -> int:
        """Return how far the clocks appear to be set back beyond the recorded rewinds. Usually 0."""
        behind_ms = self._expected_time_ms(cluster_ms) - self._offset_ms - wall_now_ms
        return behind_ms if behind_ms > TOLERANCE_MS else 0

    def current_time_ms(self, wall_now_ms: int, cluster_ms: int) -> int:
        """Return the history time that a batch would be assigned now."""
        return max(
            self.now_ms, wall_now_ms + self._offset_ms + self.unrecorded_rewind_ms(wall_now_ms, cluster_ms)
        )

    def needs_timestamp(self, wall_now_ms: int, cluster_ms: int) -> bool:
        """Return whether the log needs a timestamped batch now, even if there are no writes.

        Such a batch dates the start of the history, or helps to confirm or rule out a suspected rewind.
        """
        if not wall_now_ms:
            # This node has no wall time to offer.
            return False
        if self.is_undated:
            return True
        is_rewind_suspected = self.lagging_since_cluster_ms > 0
        if not self.unrecorded_rewind_ms(wall_now_ms, cluster_ms):
            # If a delayed batch raised a suspicion, clear it with a fresh timestamp. Otherwise, a second
            # delayed batch could falsely confirm a rewind.
            return is_rewind_suspected
        # The clock appears to be set back. One batch raises the suspicion, and a later batch confirms it.
        return not is_rewind_suspected or cluster_ms - self.lagging_since_cluster_ms >= REWIND_CONFIRMATION_MS

    def resolve_wall_time(
        self, wall_ms: int, wall_now_ms: int, cluster_ms: int, *, is_age: bool
    ) -> HistoryTimeRange:
        """Return the range of history times that the wall time ``wall_ms`` may refer to.

        ``is_age`` means that the user gave a relative time, such as "5 minutes ago", which was subtracted
        from ``wall_now_ms`` to get ``wall_ms``. ``cluster_ms`` is the current cluster time.
        """
        rewinds = self.rewinds
        if behind_ms := self.unrecorded_rewind_ms(wall_now_ms, cluster_ms):
            # Treat the apparent rewind as if it happened now. The only evidence is this node's clock, which
            # may be wrong. For an absolute time, a steady time of 0 therefore keeps the interpretation
            # without the rewind in the range.
            steady_ms = self.steady_ms if is_age else 0
            rewinds += (ClockRewind(self._expected_time_ms(cluster_ms), behind_ms, steady_ms),)
        latest_ms = wall_ms + self._offset_ms + behind_ms
        return HistoryTimeRange(_earliest_history_time_ms(latest_ms, rewinds, is_age=is_age), latest_ms)

    # -- snapshots -------------------------------------------------------------------------------------------

    def export_values(self) -> list[int]:
        """Flatten the timeline into integers for a snapshot. An unused timeline gives an empty list."""
        # All fields are scalars, except the last: ``rewinds``.
        values = [int(getattr(self, field.name)) for field in fields(self)[:-1]]
        return [*values, *chain(*self.rewinds)] if any(values) else []

    @staticmethod
    def from_values(values: Sequence[int]) -> Timeline:
        """Rebuild a timeline from the output of ``export_values``. Raises ValueError if it is invalid."""
        scalar_count = len(fields(Timeline)) - 1
        rewind_width = len(ClockRewind._fields)
        if not values:
            return Timeline()
        if len(values) not in range(
            scalar_count, scalar_count + rewind_width * MAX_REWINDS + 1, rewind_width
        ):
            raise ValueError(f"the first chunk has {len(values)} numbers for the timeline")
        rewinds = tuple(
            ClockRewind(*values[offset : offset + rewind_width])
            for offset in range(scalar_count, len(values), rewind_width)
        )
        arguments: list[Any] = [*values[:scalar_count], rewinds]
        return Timeline(*arguments)


def _earliest_history_time_ms(latest_ms: int, rewinds: Sequence[ClockRewind], *, is_age: bool) -> int:
    """Return the earliest history time that a requested point in time may refer to.

    ``latest_ms`` is the requested wall time plus the steps of all rewinds. That is the intended time if the
    clocks were already ahead then, and the user means the true time. Subtract the step of each rewind for
    which that is in doubt.
    """
    earliest_ms = latest_ms
    for at_ms, step_ms, steady_ms in reversed(rewinds):
        if is_age:
            # The age reaches back across a forward jump, which may be when the clocks went wrong.
            is_ambiguous = earliest_ms < steady_ms
        else:
            precedes_rewind = earliest_ms < at_ms
            # The user may have read the time from the clocks while they were ahead.
            was_shown_before_rewind = steady_ms <= earliest_ms - step_ms < at_ms
            is_ambiguous = precedes_rewind or was_shown_before_rewind
        if is_ambiguous:
            earliest_ms -= step_ms
    return max(0, earliest_ms)
