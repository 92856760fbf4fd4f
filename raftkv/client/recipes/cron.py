"""The instants of a cron expression in a time zone, as seconds since 1970."""

from __future__ import annotations

from datetime import UTC, datetime
from math import inf
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

_DAY_S = 86_400
_NAMED = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}


class Cron:
    """Raises ``ValueError`` for an invalid expression or time zone."""

    def __init__(self, expression: str, timezone: str) -> None:
        self.expression, self.timezone = _NAMED.get(expression, expression), timezone
        try:
            self._zone = UTC if timezone == "UTC" else ZoneInfo(timezone)
        except (ZoneInfoNotFoundError, ValueError, OSError):
            raise ValueError(f"{timezone!r} is not a time zone: give one like 'Europe/Berlin'") from None
        try:
            CronSim(self.expression, self.local(0))
        except CronSimError as error:
            raise ValueError(
                f"{expression!r} is not a cron expression ({error}): give minute, hour, day, month and "
                "weekday, like '*/5 * * * *'"
            ) from None

    def local(self, instant: float) -> datetime:
        return datetime.fromtimestamp(instant, self._zone)

    def after(self, instant: float) -> float:
        """The next one. Raises ``ValueError`` if there is none.

        NB: in the hour that is repeated when clocks go back, cronsim 2.9 may begin with one in the past.
        """
        for each in CronSim(self.expression, self.local(instant)):
            if each.timestamp() > instant:
                return each.timestamp()
        raise ValueError(f"the cron expression {self.expression!r} is never due")

    def last(self, first: float, until: float) -> float:
        """The last one from ``first``, which is one, up to ``until``. It doesn't visit all in between."""
        starts = (max(first, until - back_s) for back_s in (60, 3600, _DAY_S, 32 * _DAY_S, inf))
        found = next((each for each in map(self.after, starts) if each <= until), first)
        while (following := self.after(found)) <= until:
            found = following
        return found
