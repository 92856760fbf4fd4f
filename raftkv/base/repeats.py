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
_MAX_ALIKE = 3

# In an interval, a text may have this many kinds of details. Further kinds count as one, because details
# such as a client's address have no limit.
_MAX_KINDS = 20


class Message(NamedTuple):
    logger: str
    level: str
    text: str


@dataclass(slots=True)
class Summary:
    """Warnings that weren't logged. ``fields`` are those of the last one."""

    message: Message
    fields: Mapping[str, Any]
    count: int


@dataclass(slots=True)
class _Kind:
    # This many more are logged in this interval.
    allowed: int
    summary: Summary | None = None


class Repeats:
    """Thread-safe."""

    def __init__(self) -> None:
        # A finalizer may log while its thread holds the lock.
        self._lock = threading.RLock()
        self._kinds: dict[tuple[Message, tuple[str, ...]], _Kind] = {}
        self._kinds_of = Counter[Message]()

    def admits(self, message: Message, fields: Mapping[str, Any]) -> bool:
        """Whether to log this warning. Otherwise it is counted."""
        details = tuple(str(value) for value in fields.values() if not isinstance(value, int | float))
        with self._lock:
            key = message, details
            if key not in self._kinds and self._kinds_of[message] >= _MAX_KINDS:
                key = message, ()
            if key not in self._kinds:
                self._kinds[key] = _Kind(_MAX_ALIKE)
                self._kinds_of[message] += 1
            kind = self._kinds[key]
            if kind.allowed:
                kind.allowed -= 1
                return True
            count = kind.summary.count if kind.summary else 0
            kind.summary = Summary(message, fields, count + 1)
            return False

    def end_interval(self) -> list[Summary]:
        """Return what wasn't logged in this interval, and begin the next one."""
        with self._lock:
            summaries = {key: kind.summary for key, kind in self._kinds.items() if kind.summary}
            self._kinds = {key: _Kind(allowed=0) for key in summaries}
            self._kinds_of = Counter(message for message, _ in summaries)
        return list(summaries.values())
