"""What the history means: when each change was, where the history begins, and what was compacted or purged.
It is replicated state, so all members agree on it, however much of the history each one keeps (decision 82).

Changes are dated in *history time*, in milliseconds: the stamp of their batch (``archive/clock.py``), plus
all that the clocks were ever set back. It never decreases. A *wall* time is what the clocks showed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from itertools import chain
from typing import Any, NamedTuple

# The stamps of two nodes with good clocks may differ by this much.
TOLERANCE_MS = 2_000
# Stamps that stay behind for this long aren't just those of late batches: the clocks were set back.
REWIND_CONFIRMATION_MS = 3_000
# Beyond this number, the oldest setbacks are merged.
MAX_REWINDS = 12


class ClockRewind(NamedTuple):
    """A time when the clocks were set back.

    From the history time ``at_ms`` on, the clocks showed ``step_ms`` less. Before that, they had run without
    a leap since ``steady_ms``.
    """

    at_ms: int
    step_ms: int
    steady_ms: int


class HistoryTimeRange(NamedTuple):
    """The history times that a moment may mean. They are equal unless clocks were set back."""

    earliest_ms: int
    latest_ms: int


@dataclass(slots=True)
class Timeline:
    """Dates the changes, and bounds the history.

    Times are history times, unless their names say otherwise.
    """

    # Changes up to this revision aren't part of the history.
    begins_after: int = 0
    # No earlier moment can be read.
    begins_ms: int = 0
    # Whether ``begins_ms`` is still unknown. The next stamp will set it.
    is_undated: bool = False
    # A client has compacted the history up to here, so no earlier revision can be read by its number.
    compacted: int = 0
    # The revision that the last purge has taken.
    purged: int = 0
    # This is the time of the last batch, or 0 if no batch had a stamp.
    now_ms: int = 0
    # This is the cluster time of the last batch.
    cluster_ms: int = 0
    # This is the time of the last leap.
    steady_ms: int = 0
    # The cluster time since which all stamps have been behind, or 0 if they aren't.
    behind_cluster_ms: int = 0
    rewinds: tuple[ClockRewind, ...] = ()

    # -- what the log changes --------------------------------------------------------------------------------

    def advance(self, stamp_ms: int, cluster_ms: int) -> None:
        """Date the next batch. ``stamp_ms`` is its stamp, or 0, and ``cluster_ms`` is its entry's cluster
        time.
        """
        if not stamp_ms:
            return
        stamped_ms = stamp_ms + self._offset_ms
        expected_ms = self._expected_time_ms(cluster_ms)
        if stamped_ms >= expected_ms - TOLERANCE_MS:
            self.now_ms = max(self.now_ms, stamped_ms)
            self.behind_cluster_ms = 0
            if stamped_ms > expected_ms + TOLERANCE_MS:
                self.steady_ms = stamped_ms
        else:
            self.now_ms, self.behind_cluster_ms = expected_ms, self.behind_cluster_ms or cluster_ms
            if cluster_ms - self.behind_cluster_ms >= REWIND_CONFIRMATION_MS:
                self._record_rewind(expected_ms - stamped_ms)
        self.cluster_ms = cluster_ms
        if self.is_undated:
            self.begins_ms = self.now_ms
            self.is_undated = False

    def _record_rewind(self, step_ms: int) -> None:
        setbacks = (*self.rewinds, ClockRewind(self.now_ms, step_ms, self.steady_ms))
        if len(setbacks) > MAX_REWINDS:
            first, second, *rest = setbacks
            setbacks = (second._replace(step_ms=first.step_ms + second.step_ms), *rest)
        self.rewinds = setbacks
        self.behind_cluster_ms = 0

    def start_history_at(self, revision: int) -> None:
        """Let the history begin at ``revision``. Earlier moments are refused."""
        self.begins_after, self.begins_ms, self.is_undated = revision, self.now_ms, not self.now_ms

    def on_store_joined(self, revision: int) -> None:
        """Record that the cluster joins a store at ``revision``. Before that, it had none of the store's
        keys.
        """
        self.begins_after = revision
        self.begins_ms = 0
        self.is_undated = False

    # -- what moments mean -----------------------------------------------------------------------------------

    @property
    def _offset_ms(self) -> int:
        return sum([each.step_ms for each in self.rewinds])

    def _expected_time_ms(self, cluster_ms: int) -> int:
        return self.now_ms and self.now_ms + max(0, cluster_ms - self.cluster_ms)

    @property
    def is_complete(self) -> bool:
        """Whether no moment is before the beginning: nothing was restored, imported or given up."""
        return self.covers_time(0)

    def covers_time(self, history_ms: int) -> bool:
        """Whether that time isn't before the beginning."""
        return not self.is_undated and history_ms >= self.begins_ms

    def to_wall_ms(self, history_ms: int) -> int:
        """What the clocks showed at a history time."""
        return history_ms - sum(each.step_ms for each in self.rewinds if each.at_ms <= history_ms)

    def unrecorded_rewind_ms(self, wall_now_ms: int, cluster_ms: int) -> int:
        """Returns how far the clocks seem to be set back beyond what the log has recorded. Usually 0."""
        behind_ms = self._expected_time_ms(cluster_ms) - self._offset_ms - wall_now_ms
        return behind_ms if behind_ms > TOLERANCE_MS else 0

    def current_time_ms(self, wall_now_ms: int, cluster_ms: int) -> int:
        """The time that a batch would get now."""
        return max(
            self.now_ms, wall_now_ms + self._offset_ms + self.unrecorded_rewind_ms(wall_now_ms, cluster_ms)
        )

    def needs_timestamp(self, wall_now_ms: int, cluster_ms: int) -> bool:
        """Whether the log needs a batch now, even without writes: to date the beginning, or to settle
        whether the clocks were set back.
        """
        if self.is_undated or not wall_now_ms:
            return bool(wall_now_ms)
        if not self.unrecorded_rewind_ms(wall_now_ms, cluster_ms):
            # A batch was late. Send a fresh stamp, so that a second late batch doesn't confirm a setback.
            return self.behind_cluster_ms > 0
        return not self.behind_cluster_ms or cluster_ms - self.behind_cluster_ms >= REWIND_CONFIRMATION_MS

    def resolve_wall_time(
        self, wall_ms: int, wall_now_ms: int, cluster_ms: int, *, is_age: bool
    ) -> HistoryTimeRange:
        """Returns the history times that the wall time ``wall_ms`` may mean.

        ``is_age`` says that it was counted back from ``wall_now_ms``, and not read from a clock.
        ``cluster_ms`` is the current cluster time.
        """
        setbacks = self.rewinds
        if behind_ms := self.unrecorded_rewind_ms(wall_now_ms, cluster_ms):
            # Until the log has recorded a setback, the clock of a single node can only add doubt to a time.
            setbacks += (ClockRewind(self._expected_time_ms(cluster_ms), behind_ms, self.steady_ms * is_age),)
        latest_ms = wall_ms + self._offset_ms + behind_ms
        return HistoryTimeRange(_earliest_history_time_ms(latest_ms, setbacks, is_age=is_age), latest_ms)

    # -- snapshots -------------------------------------------------------------------------------------------

    def export_values(self) -> list[int]:
        """Returns the timeline as numbers for a snapshot. The list is empty if there is nothing to keep."""
        values = [int(getattr(self, each.name)) for each in fields(self)[:-1]]
        return [*values, *chain(*self.rewinds)] if any(values) else []

    @staticmethod
    def from_values(values: Sequence[int]) -> Timeline:
        """The inverse of ``values``. Raises ValueError."""
        at = len(fields(Timeline)) - 1
        width = len(ClockRewind._fields)
        if not values:
            return Timeline()
        if len(values) not in range(at, at + width * MAX_REWINDS + 1, width):
            raise ValueError(f"the first chunk has {len(values)} numbers for the timeline")
        setbacks = tuple(ClockRewind(*values[each : each + width]) for each in range(at, len(values), width))
        arguments: list[Any] = [*values[:at], setbacks]
        return Timeline(*arguments)


def _earliest_history_time_ms(latest_ms: int, setbacks: Sequence[ClockRewind], *, is_age: bool) -> int:
    """Returns the earliest history time that a moment may mean.

    ``latest_ms`` is right if the clocks were ahead until each setback. If they weren't ahead yet, or the user
    has read the time from them, the moment is earlier by that setback's step.
    """
    earliest_ms = latest_ms
    for at_ms, step_ms, steady_ms in reversed(setbacks):
        if is_age:
            is_in_doubt = earliest_ms < steady_ms
        else:
            is_in_doubt = earliest_ms < at_ms or steady_ms <= earliest_ms - step_ms < at_ms
        earliest_ms -= step_ms * is_in_doubt
    return max(0, earliest_ms)
