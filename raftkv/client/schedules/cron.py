"""Computes when a schedule is due. An *instant* is a Unix time in seconds.

An interval, such as ``@every 90s``, is due at its multiples since the Unix epoch, whatever the time zone.

For a cron expression, the cronsim library is used only to find matching local times. This module maps them
to instants, because cronsim 2.9 loses runs at daylight saving time (DST) transitions. For example, it skips
the first hour of a day whose midnight doesn't exist. The rules are those of Debian's cron:

| expression | skipped local time | repeated local time |
|---|---|---|
| fixed time: neither minute nor hour starts with ``*`` | runs at the transition | runs once |
| wildcard: any other expression | doesn't run | runs twice |

A seconds field doesn't affect this classification. All times skipped by one transition result in one run.

For example, take the fixed time ``30 2 * * *`` and the wildcard ``30 * * * *``:

- When clocks jump from 02:00 to 03:00, the fixed time runs at 03:00. The wildcard runs at 01:30 and 03:30.
- When clocks go back from 03:00 to 02:00, the fixed time runs at the first 02:30. The wildcard runs at both.
"""

import re
from abc import ABC, abstractmethod
from bisect import bisect_left
from datetime import UTC, datetime, timedelta
from math import floor, inf
from typing import NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from raftkv.base.durations import to_seconds

_DAY_S = 86_400

_INTERVAL_PREFIX = "@every"
# Largest first. They determine an interval's stored expression, and a schedule starts over if that changes.
_INTERVAL_UNITS_S = {"d": _DAY_S, "h": 3600, "m": 60, "s": 1}
_MAX_INTERVAL_DAYS = 3650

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


def parse_expression(expression: str | timedelta, timezone: str) -> ScheduleExpression:
    """Parse a cron expression or an interval. Raises ``ValueError`` or ``TypeError`` for invalid input."""
    if not isinstance(expression, str | timedelta):
        raise TypeError(
            f"a schedule needs a cron expression or an interval, got {expression!r}: give text, like "
            "'*/5 * * * *' or '@every 90s', or a timedelta"
        )
    if isinstance(expression, timedelta) or expression.lstrip().startswith(_INTERVAL_PREFIX):
        return IntervalExpression(expression, timezone)
    return CronExpression(expression, timezone)


class ScheduleExpression(ABC):
    """The due times of a schedule.

    Attributes:
        expression: The normalized text, which schedulers store and compare.
        timezone: The name of the time zone.
    """

    def __init__(self, expression: str, timezone: str) -> None:
        self.expression = expression
        self.timezone = timezone
        try:
            self._zone = UTC if timezone == "UTC" else ZoneInfo(timezone)
        except ZoneInfoNotFoundError, ValueError, OSError:
            raise ValueError(f"{timezone!r} is not a time zone: give one like 'Europe/Berlin'") from None

    def to_local_time(self, instant: float) -> datetime:
        return datetime.fromtimestamp(instant, self._zone)

    def to_instant(self, time: datetime) -> float:
        """Return the instant of ``time``, which is a local time if it has no time zone."""
        return time.replace(tzinfo=time.tzinfo or self._zone).timestamp()

    def has_same_due_times(self, expression: str | None, timezone: str | None) -> bool:
        """Return whether a stored expression and time zone are known to be due when this one is."""
        return (expression, timezone) == (self.expression, self.timezone)

    @abstractmethod
    def next_due_after(self, instant: float) -> float:
        """Return the first due instant after ``instant``. Raises ``ValueError`` if there is none."""

    @abstractmethod
    def find_last_due(self, first_due_at_s: float, until: float) -> float:
        """Return the last due instant up to ``until``, without iterating over all earlier instants.

        ``first_due_at_s`` must be a due instant, and is returned if no later one is due.
        """


class IntervalExpression(ScheduleExpression):
    """An interval of whole seconds. Equal lengths have the same ``expression``, such as ``@every 1h``."""

    def __init__(self, interval: str | timedelta, timezone: str) -> None:
        self._length_s = _parse_interval_s(interval)
        unit = next(unit for unit, unit_s in _INTERVAL_UNITS_S.items() if self._length_s % unit_s == 0)
        super().__init__(f"{_INTERVAL_PREFIX} {self._length_s // _INTERVAL_UNITS_S[unit]}{unit}", timezone)

    def has_same_due_times(self, expression: str | None, timezone: str | None) -> bool:
        return expression == self.expression

    def next_due_after(self, instant: float) -> float:
        return self._round_down(instant) + self._length_s

    def find_last_due(self, first_due_at_s: float, until: float) -> float:
        return max(first_due_at_s, self._round_down(until))

    def _round_down(self, instant: float) -> int:
        return floor(instant) // self._length_s * self._length_s


def _parse_interval_s(interval: str | timedelta) -> int:
    """Return the length of ``@every DURATION`` or a ``timedelta``. Raises ``ValueError`` if it is invalid."""
    if isinstance(interval, timedelta):
        length_s = interval.total_seconds()
    else:
        try:
            # Round off floating-point errors: 1.1h is 3960.0000000000005 seconds.
            length_s = round(to_seconds(interval.lstrip().removeprefix(_INTERVAL_PREFIX)), 6)
        except ValueError:
            raise ValueError(
                f"{interval!r} is not an interval: give a number with one unit (s, m, h or d), like "
                "'@every 90s' or '@every 36h'"
            ) from None
    if not length_s.is_integer() or not 1 <= length_s <= _MAX_INTERVAL_DAYS * _DAY_S:
        raise ValueError(
            f"an interval must be a whole number of seconds, from 1 second to {_MAX_INTERVAL_DAYS} days, "
            f"got {interval!r}"
        )
    return int(length_s)


class _LocalTimeOccurrences(NamedTuple):
    """The instants at which a local time occurs. They are equal except at a DST transition."""

    first: int
    last: int

    @property
    def is_skipped(self) -> bool:
        """Whether the time never occurs. Then ``last`` is before the transition, and ``first`` after it."""
        return self.last < self.first


class CronExpression(ScheduleExpression):
    """A cron expression in a time zone. Raises ``ValueError`` if either is invalid."""

    def __init__(self, expression: str, timezone: str) -> None:
        super().__init__(_ALIASES.get(expression, expression), timezone)
        try:
            # Constructed only to validate the expression.
            CronSim(self.expression, self.to_local_time(0))
        except CronSimError as error:
            raise ValueError(
                f"{expression!r} is not a cron expression ({error}): give minute, hour, day, month and "
                "weekday, like '*/5 * * * *'. With six fields, the seconds come first. For an interval, "
                "give one like '@every 90s'"
            ) from None
        *_, minute, hour, _day, _month, _weekday = self.expression.split()
        self._is_wildcard = minute.startswith("*") or hour.startswith("*")

    @property
    def has_oversized_step(self) -> bool:
        """Whether a step exceeds its field's number of values, like ``*/90`` for the minute."""
        fields = self.expression.split()
        return any(
            int(step) > size
            for field, size in zip(fields, _FIELD_SIZES[-len(fields) :], strict=True)
            for step in re.findall(r"/(\d+)", field)
        )

    def next_due_after(self, instant: float) -> float:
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
                if not self._is_wildcard:
                    return self._find_dst_transition(before=occurrences.last, after=occurrences.first)
            elif occurrences.first > after_instant:
                return occurrences.first
            elif occurrences.last > after_instant and self._is_wildcard:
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
