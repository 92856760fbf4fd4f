"""Decides which warnings are repeats, and counts them. It knows no clock: ``logs.py`` ends each interval.

- Warnings are alike if they differ only in numbers, such as a duration. Another peer or reason is news.
- Of warnings that are alike, the first few of an interval are logged, and one more line sums up the rest.
- As long as they continue, each further interval has only that line.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

# In an interval, this many warnings that are alike are logged.
_MAX_SIMILAR_WARNINGS = 3

# In an interval, a text may have this many kinds of details. Further kinds count as one, because details
# such as a client's address have no limit.
_MAX_VARIANTS = 20


class LogMessage(NamedTuple):
    logger: str
    level: str
    text: str


@dataclass(slots=True)
class SuppressionSummary:
    """Warnings that weren't logged. ``fields`` are those of the last one."""

    message: LogMessage
    fields: Mapping[str, Any]
    count: int


@dataclass(slots=True)
class _SuppressionState:
    # This many more are logged in this interval.
    remaining_quota: int
    summary: SuppressionSummary | None = None


class LogDeduplicator:
    """Thread-safe."""

    def __init__(self) -> None:
        # A finalizer may log while its thread holds the lock.
        self._lock = threading.RLock()
        self._variants: dict[tuple[LogMessage, tuple[str, ...]], _SuppressionState] = {}
        self._variant_counts = Counter[LogMessage]()

    def should_log(self, message: LogMessage, fields: Mapping[str, Any]) -> bool:
        """Whether to log this warning. Otherwise it is counted."""
        details = tuple(str(value) for value in fields.values() if not isinstance(value, int | float))
        with self._lock:
            key = message, details
            if key not in self._variants and self._variant_counts[message] >= _MAX_VARIANTS:
                key = message, ()
            if key not in self._variants:
                self._variants[key] = _SuppressionState(_MAX_SIMILAR_WARNINGS)
                self._variant_counts[message] += 1
            kind = self._variants[key]
            if kind.remaining_quota:
                kind.remaining_quota -= 1
                return True
            count = kind.summary.count if kind.summary else 0
            kind.summary = SuppressionSummary(message, fields, count + 1)
            return False

    def flush_summaries(self) -> list[SuppressionSummary]:
        """Return what wasn't logged in this interval, and begin the next one."""
        with self._lock:
            summaries = {key: kind.summary for key, kind in self._variants.items() if kind.summary}
            self._variants = {key: _SuppressionState(remaining_quota=0) for key in summaries}
            self._variant_counts = Counter(message for message, _ in summaries)
        return list(summaries.values())
