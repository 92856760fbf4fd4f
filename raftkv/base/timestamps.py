"""Moments in the past, in the forms that Python, REST and the command line all accept: a date and time
(``2026-12-27 09:00``, ``2026-12-27T09:00:00Z``), or an age (``10m``, ``2d``).
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, time, timedelta, tzinfo

from raftkv.base.durations import DURATION_PATTERN, to_seconds

# The text of a moment that a node has pinned begins with this. See ``database/history/point_in_time.py``.
PINNED_PREFIX = "m-"
_AGE = re.compile(DURATION_PATTERN)
_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
_TIME_OF_DAY = re.compile(r"[0-9]{1,2}:[0-9]{2}")

TIME_FORMATS_HELP = "an age (10m), a time of today (09:20), or a date and time (2026-12-27T09:20)"
"""The forms of a moment, apart from a revision, for help texts and error messages."""


def parse_age(text: str) -> timedelta | None:
    """Parses an age, which is a duration with a unit, or returns None if the text isn't one.

    Raises ``ValueError`` if the age is too large.
    """
    if (age := _AGE.fullmatch(text.strip())) is None or age[2] is None:
        return None
    return timedelta(seconds=to_seconds(age[0]))


def parse_time_or_age(text: str, zone: tzinfo | None = None) -> datetime:
    """Parses a moment, and returns it in UTC.

    A time without a zone is in ``zone``, or by default in this machine's zone. An age counts from now, by
    this machine's clock. Raises ``ValueError``, also for a bare number, which may be a revision.

    A time of today, such as ``09:20``, is only accepted without ``zone``: a node knows no client's day.
    """
    text = text.strip()
    try:
        if (age := parse_age(text)) is not None:
            return datetime.now(UTC) - age
        if zone is None and _TIME_OF_DAY.match(text):
            clock = time.fromisoformat(_zero_pad_hour(text))
            return datetime.combine(datetime.now(clock.tzinfo).date(), clock).astimezone(UTC)
        if _DATE.match(text):
            moment = datetime.fromisoformat(text)
            return moment.replace(tzinfo=moment.tzinfo or zone).astimezone(UTC)
    except (ValueError, OverflowError, OSError):
        pass
    raise ValueError(f"{text!r} is not a moment: give {TIME_FORMATS_HELP}")


def reject_future_time_of_day(text: str) -> None:
    """Raises ``ValueError`` if ``text`` is a time of today that is still to come."""
    if _TIME_OF_DAY.match(text.strip()) and parse_time_or_age(text) > (now := datetime.now(UTC).astimezone()):
        yesterday = f"{now - timedelta(days=1):%Y-%m-%d} {_zero_pad_hour(text.strip())}"
        raise ValueError(
            f"{text} is in the future: it is {now:%H:%M} ({now:%Z}) on this machine. "
            f"For an earlier day, add its date, as in '{yesterday}'"
        )


def _zero_pad_hour(time_of_day: str) -> str:
    """Returns a time such as ``9:20`` with two digits for the hour, as ISO 8601 requires."""
    return time_of_day if time_of_day[2] == ":" else f"0{time_of_day}"


def format_rfc3339(wall_ms: int) -> str:
    """Formats milliseconds since 1970 as in RFC 3339: ``2026-12-27T09:00:00.000Z``."""
    moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=wall_ms)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
