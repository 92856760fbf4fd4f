"""The clock that timestamps the history of changes, and the bounds of that history.

Users can read the store as it was "at 10:30" or "5 minutes ago". That needs change times that never decrease,
even after a *rewind*, when the nodes' clocks are set back. Changes therefore carry a *history time*: the wall
time plus the sum of all rewinds so far. For example, the clocks wrongly jump an hour forward, and are
corrected 20 minutes later::

    true time   wall time   history time
    09:50       09:50       09:50
    10:00       11:00       11:00          <- forward jump
    10:10       11:10       11:10
    10:20       10:20       11:20          <- rewind by one hour
    10:30       10:30       11:30

The timeline is replicated state, so all members agree on it, no matter how much history each of them retains
(docs/internals/design.md#history).

Freezing the time until the clocks catch up would give one timestamp to all changes of a year, after a clock
was a year ahead.
"""

from collections.abc import Sequence
from dataclasses import dataclass, fields
from itertools import chain
from typing import Any, NamedTuple

# The maximum skew between two correct clocks. A timestamp within this much of the expected time is on time.
SKEW_TOLERANCE_MS = 2_000
# Timestamps that lag for this long indicate a rewind, rather than a few delayed log entries.
REWIND_CONFIRMATION_MS = 3_000
# Beyond this number, the two oldest rewinds are merged.
MAX_REWINDS = 12
# The earliest possible history time.
_START_OF_TIME_MS = 0


class ClockRewind(NamedTuple):
    """A record of the clocks being set back."""

    # The history time of the rewind (11:20 in the module's example).
    at_ms: int
    # How far the clocks were set back.
    amount_ms: int
    # The history time of the last forward jump before the rewind (11:00 in the example).
    forward_jump_at_ms: int


class HistoryTimeRange(NamedTuple):
    """The history times that a wall time may refer to. The bounds differ only if the clocks were set back."""

    earliest_ms: int
    latest_ms: int


@dataclass(slots=True)
class Timeline:
    """The replicated clock and bounds of the history. Times are history times unless named otherwise.

    Snapshots store the fields by position, so keep their order, with ``rewinds`` last.
    """

    # Changes up to this revision aren't part of the history.
    start_after_revision: int = 0
    # The earliest point in time that can be read.
    history_start_ms: int = 0
    # Whether ``history_start_ms`` is still unknown. The next timestamped log entry sets it.
    is_start_time_unknown: bool = False
    # The revision up to which a client has compacted the history. Earlier revisions can't be read by number.
    compacted_revision: int = 0
    # The revision of the last purge, which erases a key's old versions from the history.
    purged_revision: int = 0
    # The history time of the last timestamped log entry, or 0 if there has been none.
    last_entry_history_ms: int = 0
    # The cluster time of that entry.
    last_entry_cluster_ms: int = 0
    # The time of the last forward jump in the timestamps. They jump when the clocks are set forward, and
    # after a leaderless period.
    forward_jump_at_ms: int = 0
    # The cluster time since which all timestamps have been lagging, or 0 if they aren't lagging.
    lagging_since_cluster_ms: int = 0
    rewinds: tuple[ClockRewind, ...] = ()

    # -- updates from the log ------------------------------------------------------------------------------

    def advance(self, wall_ms: int, cluster_time_ms: int) -> None:
        """Advance the history time for a log entry with the timestamp ``wall_ms`` (0 if it has none).

        The wall time (``archive/clock.py``) should advance as much as the cluster time. If it keeps lagging
        behind, a rewind is recorded.
        """
        if not wall_ms:
            return
        history_ms = wall_ms + self._total_rewind_ms
        expected_ms = self._expected_history_ms(cluster_time_ms)
        if history_ms >= expected_ms - SKEW_TOLERANCE_MS:
            # The timestamp is on time or ahead, so trust it.
            self.last_entry_history_ms = max(self.last_entry_history_ms, history_ms)
            self.lagging_since_cluster_ms = 0
            has_jumped_forward = history_ms > expected_ms + SKEW_TOLERANCE_MS
            if has_jumped_forward:
                self.forward_jump_at_ms = history_ms
        else:
            # The entry was delayed, or the clocks were set back. Advance by the elapsed cluster time instead.
            self.last_entry_history_ms = expected_ms
            if not self.lagging_since_cluster_ms:
                self.lagging_since_cluster_ms = cluster_time_ms
            if self._has_lag_persisted(cluster_time_ms):
                self._record_rewind(expected_ms - history_ms)
        self.last_entry_cluster_ms = cluster_time_ms
        if self.is_start_time_unknown:
            self.history_start_ms = self.last_entry_history_ms
            self.is_start_time_unknown = False

    def _has_lag_persisted(self, cluster_time_ms: int) -> bool:
        return cluster_time_ms - self.lagging_since_cluster_ms >= REWIND_CONFIRMATION_MS

    def _record_rewind(self, amount_ms: int) -> None:
        rewinds = (*self.rewinds, ClockRewind(self.last_entry_history_ms, amount_ms, self.forward_jump_at_ms))
        if len(rewinds) > MAX_REWINDS:
            first, second, *rest = rewinds
            rewinds = (second._replace(amount_ms=first.amount_ms + second.amount_ms), *rest)
        self.rewinds = rewinds
        self.lagging_since_cluster_ms = 0

    def start_history_at(self, revision: int) -> None:
        """Start the history at ``revision``, so that reads of earlier points in time are rejected."""
        self.start_after_revision = revision
        self.history_start_ms = self.last_entry_history_ms
        self.is_start_time_unknown = not self.last_entry_history_ms

    def on_sharded_store_joined(self, revision: int) -> None:
        """Record that the cluster joins a sharded store at ``revision``.

        Earlier points in time remain readable, because the cluster had none of the store's keys then.
        """
        self.start_after_revision = revision
        self.history_start_ms = _START_OF_TIME_MS
        self.is_start_time_unknown = False

    # -- converting between wall time and history time -----------------------------------------------------

    @property
    def _total_rewind_ms(self) -> int:
        """The difference between history time and wall time: the sum of all recorded rewinds."""
        return sum([rewind.amount_ms for rewind in self.rewinds])

    def _expected_history_ms(self, cluster_time_ms: int) -> int:
        """Extrapolate the history time from the elapsed cluster time. Return 0 before the first timestamp."""
        if not self.last_entry_history_ms:
            return 0
        return self.last_entry_history_ms + max(0, cluster_time_ms - self.last_entry_cluster_ms)

    @property
    def covers_entire_past(self) -> bool:
        """Whether the history covers all past times. A restore, import or group removal moves its start."""
        return self.covers_time(_START_OF_TIME_MS)

    def covers_time(self, history_ms: int) -> bool:
        """Return whether ``history_ms`` is known to be at or after the start of the history."""
        return not self.is_start_time_unknown and history_ms >= self.history_start_ms

    def to_wall_ms(self, history_ms: int) -> int:
        """Convert a history time to the wall time that the clocks showed then."""
        return history_ms - sum(rewind.amount_ms for rewind in self.rewinds if rewind.at_ms <= history_ms)

    def unrecorded_rewind_ms(self, wall_now_ms: int, cluster_time_ms: int) -> int:
        """Return how far the clocks appear to be set back beyond the recorded rewinds. Usually 0."""
        expected_wall_ms = self._expected_history_ms(cluster_time_ms) - self._total_rewind_ms
        behind_ms = expected_wall_ms - wall_now_ms
        return behind_ms if behind_ms > SKEW_TOLERANCE_MS else 0

    def current_history_ms(self, wall_now_ms: int, cluster_time_ms: int) -> int:
        """Return the history time that a log entry would be assigned now."""
        return max(
            self.last_entry_history_ms,
            wall_now_ms + self._total_rewind_ms + self.unrecorded_rewind_ms(wall_now_ms, cluster_time_ms),
        )

    def needs_timestamped_entry(self, wall_now_ms: int, cluster_time_ms: int) -> bool:
        """Return whether the log needs a timestamped entry now, even if there are no writes.

        Such an entry sets the history's start time, or helps to confirm or rule out a suspected rewind.
        """
        if not wall_now_ms:
            # This node has no wall time to offer.
            return False
        if self.is_start_time_unknown:
            return True
        is_log_lagging = self.lagging_since_cluster_ms > 0
        is_local_clock_behind = self.unrecorded_rewind_ms(wall_now_ms, cluster_time_ms) > 0
        if is_local_clock_behind:
            # Recording a rewind takes two lagging entries: the first starts the lag, the second confirms it.
            return not is_log_lagging or self._has_lag_persisted(cluster_time_ms)
        # The clock is right, so any lag comes from a delayed entry. End the lag with a fresh timestamp,
        # before a second delayed entry falsely confirms a rewind.
        return is_log_lagging

    def resolve_wall_time(
        self, wall_ms: int, wall_now_ms: int, cluster_time_ms: int, *, is_relative: bool
    ) -> HistoryTimeRange:
        """Return the range of history times that the wall time ``wall_ms`` may refer to.

        After a rewind, the clocks show some times twice, so there may be more than one answer. Set
        ``is_relative`` if ``wall_ms`` was computed from a relative time, such as "5 minutes ago".
        """
        rewinds = self.rewinds
        if behind_ms := self.unrecorded_rewind_ms(wall_now_ms, cluster_time_ms):
            # This node's clock is behind the log. Treat that as a rewind that happens now.
            rewind = ClockRewind(
                self._expected_history_ms(cluster_time_ms), behind_ms, self.forward_jump_at_ms
            )
            if not is_relative:
                # The other nodes' clocks may be fine, in which case there was no rewind. To cover both cases,
                # assume that the clocks may have been ahead at any time in the past.
                rewind = rewind._replace(forward_jump_at_ms=_START_OF_TIME_MS)
            rewinds += (rewind,)
        latest_ms = wall_ms + self._total_rewind_ms + behind_ms
        return HistoryTimeRange(
            _earliest_history_time_ms(latest_ms, rewinds, is_relative=is_relative), latest_ms
        )

    # -- snapshots -------------------------------------------------------------------------------------------

    def to_snapshot_values(self) -> list[int]:
        """Flatten the timeline into integers for a snapshot. An unused timeline gives an empty list."""
        *scalar_fields, _rewinds_field = fields(self)
        values = [int(getattr(self, field.name)) for field in scalar_fields]
        return [*values, *chain(*self.rewinds)] if any(values) else []

    @staticmethod
    def from_snapshot_values(values: Sequence[int]) -> Timeline:
        """Rebuild a timeline from the output of ``to_snapshot_values``, or raise ValueError."""
        scalar_count = len(fields(Timeline)) - 1
        rewind_width = len(ClockRewind._fields)
        if not values:
            return Timeline()
        rewind_count, leftover_count = divmod(len(values) - scalar_count, rewind_width)
        if leftover_count or not 0 <= rewind_count <= MAX_REWINDS:
            raise ValueError(f"the first chunk has {len(values)} numbers for the timeline")
        rewinds = tuple(
            ClockRewind(*values[offset : offset + rewind_width])
            for offset in range(scalar_count, len(values), rewind_width)
        )
        arguments: list[Any] = [*values[:scalar_count], rewinds]
        return Timeline(*arguments)


def _earliest_history_time_ms(latest_ms: int, rewinds: Sequence[ClockRewind], *, is_relative: bool) -> int:
    """Subtract from ``latest_ms``, which includes all rewinds, each rewind that may not apply to it."""
    is_ambiguous = _is_relative_time_ambiguous if is_relative else _is_absolute_time_ambiguous
    earliest_ms = latest_ms
    for rewind in reversed(rewinds):
        if is_ambiguous(earliest_ms, rewind):
            earliest_ms -= rewind.amount_ms
    return max(_START_OF_TIME_MS, earliest_ms)


def _is_relative_time_ambiguous(history_ms: int, rewind: ClockRewind) -> bool:
    """Return whether a relative time reaches back across the forward jump that preceded ``rewind``.

    The skipped time counts towards "40 minutes ago" if it really passed, without a leader, but not if the
    jump was a clock error. The timeline can't tell which it was.
    """
    return history_ms < rewind.forward_jump_at_ms


def _is_absolute_time_ambiguous(history_ms: int, rewind: ClockRewind) -> bool:
    """Return whether a wall time has a second meaning besides ``history_ms``, which includes ``rewind``."""
    # Before the rewind, it is unknown whether the clocks were already ahead.
    precedes_rewind = history_ms < rewind.at_ms
    # The user may have read the time from the clocks while they were ahead.
    was_shown_before_rewind = rewind.forward_jump_at_ms <= history_ms - rewind.amount_ms < rewind.at_ms
    return precedes_rewind or was_shown_before_rewind
