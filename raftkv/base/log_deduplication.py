"""Suppression and counting of repeated log warnings.

- Warnings are the same *variant* if they differ only in numeric fields, such as a duration. A different peer
  or reason is a new variant.
- The first few warnings of each variant in an interval are logged, followed by one summary of the rest.
- While a variant keeps repeating, later intervals log only the summary.

This module has no clock: ``logs.py`` ends each interval by calling ``flush_summaries``.
"""

import threading
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

# Number of warnings that are logged per variant and interval.
_MAX_WARNINGS_PER_VARIANT = 3

# Maximum number of variants per message and interval. Further variants are merged into one, because fields
# such as a client address have unbounded cardinality.
_MAX_VARIANTS = 20


class LogMessageKey(NamedTuple):
    """What identifies a log message, regardless of its fields."""

    logger_name: str
    level: str
    text: str


@dataclass(slots=True)
class SuppressionSummary:
    """The number of suppressed warnings of one variant, with the ``fields`` of the most recent."""

    message: LogMessageKey
    fields: Mapping[str, Any]
    count: int


@dataclass(slots=True)
class _SuppressionState:
    # How many more warnings may be logged in this interval.
    remaining_quota: int
    summary: SuppressionSummary | None = None


class LogDeduplicator:
    """Decides which warnings to log in the current interval, and counts the others. Thread-safe."""

    def __init__(self) -> None:
        # Reentrant, because a finalizer may log while its thread holds the lock.
        self._lock = threading.RLock()
        # Keyed by (message, values of the non-numeric fields).
        self._state_by_variant: dict[tuple[LogMessageKey, tuple[str, ...]], _SuppressionState] = {}
        self._variant_counts = Counter[LogMessageKey]()

    def try_take_log_slot(self, message: LogMessageKey, fields: Mapping[str, Any]) -> bool:
        """Return whether to log this warning. If not, count it for the summary."""
        non_numeric_values = tuple(
            str(value) for value in fields.values() if not isinstance(value, int | float)
        )
        with self._lock:
            variant = message, non_numeric_values
            if variant not in self._state_by_variant and self._variant_counts[message] >= _MAX_VARIANTS:
                # Merge all further variants into one that has no field values.
                variant = message, ()
            if variant not in self._state_by_variant:
                self._state_by_variant[variant] = _SuppressionState(_MAX_WARNINGS_PER_VARIANT)
                self._variant_counts[message] += 1
            state = self._state_by_variant[variant]
            if state.remaining_quota:
                state.remaining_quota -= 1
                return True
            count = state.summary.count if state.summary else 0
            state.summary = SuppressionSummary(message, fields, count + 1)
            return False

    def flush_summaries(self) -> list[SuppressionSummary]:
        """Return the summaries of this interval's suppressed warnings, and start the next interval."""
        with self._lock:
            summaries = {
                variant: state.summary for variant, state in self._state_by_variant.items() if state.summary
            }
            self._state_by_variant = {variant: _SuppressionState(remaining_quota=0) for variant in summaries}
            self._variant_counts = Counter(message for message, _ in summaries)
        return list(summaries.values())
