"""The approximate times of recent revisions, for display. They aren't replicated, and need no archive."""

from __future__ import annotations

from array import array
from bisect import bisect_left

_SAMPLE_INTERVAL_MS = 1_000

# Beyond this number, the older half is forgotten. So at least six hours are kept, in less than 1 MB.
_MAX_SAMPLES = 12 * 3600


class RevisionTimeIndex:
    """Knows the revisions since the node has loaded its last snapshot."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self._revisions, self._times_ms = array("Q"), array("d")

    def record(self, revision: int, wall_ms: int) -> None:
        """Records that a batch with the stamp ``wall_ms`` follows ``revision``."""
        if self._times_ms and abs(wall_ms - self._times_ms[-1]) < _SAMPLE_INTERVAL_MS:
            return
        if len(self._revisions) == _MAX_SAMPLES:
            del self._revisions[: _MAX_SAMPLES // 2], self._times_ms[: _MAX_SAMPLES // 2]
        self._revisions.append(revision)
        self._times_ms.append(wall_ms)

    def wall_ms(self, revision: int) -> float:
        """Returns the time of a revision to about a second, in ms since 1970, or 0 if it is unknown."""
        position = bisect_left(self._revisions, revision)
        return self._times_ms[position - 1] if position else 0
