"""An in-memory index of the approximate wall-clock times of recent revisions.

The times are only for display. The index isn't replicated, and doesn't depend on the on-disk history.
"""

from array import array
from bisect import bisect_left

_SAMPLE_INTERVAL_MS = 1_000

# At this limit, the older half of the samples is discarded. That retains at least six hours in under 1 MB.
_MAX_SAMPLES = 12 * 3600


class RevisionTimeIndex:
    """Maps revisions to times, using at most one sample per second since the node last loaded a snapshot."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self._revisions = array("Q")
        self._times_ms = array("d")

    def record(self, revision: int, wall_ms: int) -> None:
        """Record that the store was at ``revision`` just before the log entry created at ``wall_ms``."""
        if self._times_ms and abs(wall_ms - self._times_ms[-1]) < _SAMPLE_INTERVAL_MS:
            return
        if len(self._revisions) == _MAX_SAMPLES:
            del self._revisions[: _MAX_SAMPLES // 2]
            del self._times_ms[: _MAX_SAMPLES // 2]
        self._revisions.append(revision)
        self._times_ms.append(wall_ms)

    def estimate_wall_ms(self, revision: int) -> float:
        """Return a revision's Unix time in milliseconds, accurate to about a second, or 0 if unknown."""
        # A sample precedes its entry's changes, so use the last sample with a lower revision.
        position = bisect_left(self._revisions, revision)
        return self._times_ms[position - 1] if position else 0
