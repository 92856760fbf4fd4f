"""The instants of a cron expression in a time zone, as seconds since 1970.

cronsim only finds the dates and times of day that match. This module decides what they mean when the clocks
change, because cronsim loses runs then (findings/cronsim-skips-the-hour-after-a-missing-midnight.sh). The
rules are those of Debian's cron:

| expression | a time that is skipped | a time that is repeated |
|---|---|---|
| a time of day: neither minute nor hour begins with ``*`` | runs at the change | runs once |
| any other, which is an interval | doesn't run | runs twice |

A field of seconds has no part in that. Skipped times that are due at one change make one run.
"""

from __future__ import annotations

from bisect import bisect_left
from datetime import UTC, datetime, timedelta
from math import floor, inf
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

_DAY_S = 86_400

# cronsim has the same limit.
_MAX_SEARCH_YEARS = 50
_ALIASES = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}


class CronExpression:
    """A cron expression in a time zone. Raises ``ValueError`` if either is invalid."""

    def __init__(self, expression: str, timezone: str) -> None:
        self.expression = _ALIASES.get(expression, expression)
        self.timezone = timezone
        try:
            self._zone = UTC if timezone == "UTC" else ZoneInfo(timezone)
        except (ZoneInfoNotFoundError, ValueError, OSError):
            raise ValueError(f"{timezone!r} is not a time zone: give one like 'Europe/Berlin'") from None
        try:
            CronSim(self.expression, self.to_local_time(0))
        except CronSimError as error:
            raise ValueError(
                f"{expression!r} is not a cron expression ({error}): give minute, hour, day, month and "
                "weekday, like '*/5 * * * *'. With six fields, the seconds come first"
            ) from None
        *_, minute, hour, _day, _month, _weekday = self.expression.split()
        self._is_interval = minute.startswith("*") or hour.startswith("*")

    def to_local_time(self, instant: float) -> datetime:
        return datetime.fromtimestamp(instant, self._zone)

    def next_due_after(self, instant: float) -> float:
        """Returns the first due instant after ``instant``. Raises ``ValueError`` if there is none."""
        second = floor(instant)
        shown = self.to_local_time(second).replace(tzinfo=None)
        found = self._find_first_due(shown, second)
        if (again := self._resolve_local_time(shown)[1]) > second:
            # The clocks are about to go back, so earlier times of day come once more.
            change = self._find_dst_transition(second, again)
            if found >= change:
                return self._find_first_due(
                    self.to_local_time(change).replace(tzinfo=None) - timedelta(seconds=1), change - 1
                )
        return found

    def find_last_due(self, first: float, until: float) -> float:
        """Returns the last due instant up to ``until``, without visiting all earlier ones.

        ``first`` must be a due instant, and is returned if no later one is due.
        """
        starts = (max(first, until - back_s) for back_s in (60, 3600, _DAY_S, 32 * _DAY_S, inf))
        found = next((each for each in map(self.next_due_after, starts) if each <= until), first)
        while (following := self.next_due_after(found)) <= until:
            found = following
        return found

    def _find_first_due(self, shown: datetime, instant: int) -> int:
        """Returns the first due instant after ``instant`` at which the clocks show a time after ``shown``."""
        for each in CronSim(self.expression, shown):
            if each.year > shown.year + _MAX_SEARCH_YEARS:
                break
            first, again = self._resolve_local_time(each)
            if again < first:
                if not self._is_interval:
                    return self._find_dst_transition(again, first)
            elif first > instant:
                return first
            elif again > instant and self._is_interval:
                return again
        raise ValueError(f"the cron expression {self.expression!r} is never due")

    def _resolve_local_time(self, shown: datetime) -> tuple[int, int]:
        """Returns the first and the last instant at which the clocks show this time.

        If the clocks skip the time, the order is reversed (PEP 495).
        """
        first, again = (shown.replace(tzinfo=self._zone, fold=fold).timestamp() for fold in (0, 1))
        return int(first), int(again)

    def _find_dst_transition(self, before: int, after: int) -> int:
        """Returns the first second after the change of the clocks that lies between two instants."""
        offset = self.to_local_time(after).utcoffset()
        seconds = range(before, after + 1)
        return seconds[
            bisect_left(seconds, True, key=lambda each: self.to_local_time(each).utcoffset() == offset)
        ]
