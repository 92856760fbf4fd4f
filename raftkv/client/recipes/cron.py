"""Computes when a cron expression is due in a time zone. An *instant* is a Unix time in seconds.

The cronsim library is used only to find matching local times. This module maps them to instants, because
cronsim loses runs at daylight saving time (DST) transitions
(findings/cronsim-skips-the-hour-after-a-missing-midnight.sh). The rules are those of Debian's cron:

| expression | skipped local time | repeated local time |
|---|---|---|
| fixed time: neither minute nor hour starts with ``*`` | runs at the transition | runs once |
| interval: any other expression | doesn't run | runs twice |

A seconds field doesn't affect this classification. All times skipped by one transition result in one run.

For example, take the fixed time ``30 2 * * *`` and the interval ``30 * * * *``:

- When clocks jump from 02:00 to 03:00, the fixed time runs at 03:00. The interval runs at 01:30 and 03:30.
- When clocks go back from 03:00 to 02:00, the fixed time runs at the first 02:30. The interval runs at both.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from datetime import UTC, datetime, timedelta
from math import floor, inf
from typing import NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

_DAY_S = 86_400

# cronsim has the same limit.
_MAX_SEARCH_YEARS = 50
# The number of values in each field: second, minute, hour, day, month and weekday.
_FIELD_SIZES = (60, 60, 24, 31, 12, 7)
_ALIASES = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}


class _LocalTimeOccurrences(NamedTuple):
    """The instants at which a local time occurs. They are equal except at a DST transition."""

    first: int
    last: int

    @property
    def is_skipped(self) -> bool:
        """Whether the time never occurs. Then ``last`` is before the transition, and ``first`` after it."""
        return self.last < self.first


class CronExpression:
    """A cron expression in a time zone. Raises ``ValueError`` or ``TypeError`` if either is invalid."""

    def __init__(self, expression: str, timezone: str) -> None:
        if not isinstance(expression, str):
            raise TypeError(
                f"a schedule needs a cron expression, got {expression!r}: give text, like '*/5 * * * *' for "
                "every five minutes"
            )
        self.expression = _ALIASES.get(expression, expression)
        self.timezone = timezone
        try:
            self._zone = UTC if timezone == "UTC" else ZoneInfo(timezone)
        except (ZoneInfoNotFoundError, ValueError, OSError):
            raise ValueError(f"{timezone!r} is not a time zone: give one like 'Europe/Berlin'") from None
        try:
            # Constructed only to validate the expression.
            CronSim(self.expression, self.to_local_time(0))
        except CronSimError as error:
            raise ValueError(
                f"{expression!r} is not a cron expression ({error}): give minute, hour, day, month and "
                "weekday, like '*/5 * * * *'. With six fields, the seconds come first"
            ) from None
        *_, minute, hour, _day, _month, _weekday = self.expression.split()
        self._is_interval = minute.startswith("*") or hour.startswith("*")

    @property
    def has_oversized_step(self) -> bool:
        """Whether a step exceeds its field's number of values, like ``*/90`` for the minute."""
        fields = self.expression.split()
        return any(
            int(step) > size
            for field, size in zip(fields, _FIELD_SIZES[-len(fields) :], strict=True)
            for step in re.findall(r"/(\d+)", field)
        )

    def to_local_time(self, instant: float) -> datetime:
        return datetime.fromtimestamp(instant, self._zone)

    def next_due_after(self, instant: float) -> float:
        """Return the first due instant after ``instant``. Raises ``ValueError`` if there is none."""
        whole_instant = floor(instant)
        local_time = self.to_local_time(whole_instant).replace(tzinfo=None)
        due_at_s = self._find_first_due(local_time, whole_instant)
        last_occurrence = self._find_occurrences(local_time).last
        if last_occurrence > whole_instant:
            # The clocks are about to go back, so earlier local times will occur again. For example, at the
            # first 02:45, the search above finds 03:30 for ``30 * * * *``, and misses the second 02:30.
            transition_at_s = self._find_dst_transition(whole_instant, last_occurrence)
            if due_at_s >= transition_at_s:
                repeat_start = self.to_local_time(transition_at_s).replace(tzinfo=None)
                # Search again from the start of the repeated period. Both bounds are exclusive.
                return self._find_first_due(repeat_start - timedelta(seconds=1), transition_at_s - 1)
        return due_at_s

    def find_last_due(self, first_due_at_s: float, until: float) -> float:
        """Return the last due instant up to ``until``, without iterating over all earlier instants.

        ``first_due_at_s`` must be a due instant, and is returned if no later one is due.
        """
        # Look back over growing windows until one contains a due instant, then step forward from there.
        last_due_at_s = first_due_at_s
        for lookback_s in (60, 3600, _DAY_S, 32 * _DAY_S, inf):
            candidate = self.next_due_after(max(first_due_at_s, until - lookback_s))
            if candidate <= until:
                last_due_at_s = candidate
                break
        while (next_due_at_s := self.next_due_after(last_due_at_s)) <= until:
            last_due_at_s = next_due_at_s
        return last_due_at_s

    def _find_first_due(self, after_local_time: datetime, after_instant: int) -> int:
        """Return the first due instant that is later than both bounds."""
        for candidate in CronSim(self.expression, after_local_time):
            if candidate.year > after_local_time.year + _MAX_SEARCH_YEARS:
                break
            occurrences = self._find_occurrences(candidate)
            if occurrences.is_skipped:
                if not self._is_interval:
                    return self._find_dst_transition(before=occurrences.last, after=occurrences.first)
            elif occurrences.first > after_instant:
                return occurrences.first
            elif occurrences.last > after_instant and self._is_interval:
                return occurrences.last
        raise ValueError(f"the cron expression {self.expression!r} is never due")

    def _find_occurrences(self, local_time: datetime) -> _LocalTimeOccurrences:
        # ``fold`` selects the UTC offset from before (0) or after (1) a transition (PEP 495).
        first = local_time.replace(tzinfo=self._zone, fold=0).timestamp()
        last = local_time.replace(tzinfo=self._zone, fold=1).timestamp()
        return _LocalTimeOccurrences(int(first), int(last))

    def _find_dst_transition(self, before: int, after: int) -> int:
        """Return the first second after the DST transition that lies between two instants."""
        new_utc_offset = self.to_local_time(after).utcoffset()
        seconds = range(before, after + 1)
        # Binary search for the first second that has the new UTC offset.
        index = bisect_left(
            seconds, True, key=lambda second: self.to_local_time(second).utcoffset() == new_utc_offset
        )
        return seconds[index]
