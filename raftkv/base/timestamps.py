"""Parsing and formatting of points in time, shared by the Python API, the REST API and the command line.

A point in time is given as a date and time (``2026-12-27 09:00``, ``2026-12-27T09:00:00Z``), or as an age
(``10m``, ``2d``).
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, time, timedelta, tzinfo

from raftkv.base.durations import DURATION_PATTERN, to_seconds

# The prefix of a *pinned* point in time: an opaque string that a node returns, so that later requests can
# refer to exactly the same point. See ``database/history/point_in_time.py``.
PINNED_TIME_PREFIX = "m-"
_AGE = re.compile(DURATION_PATTERN)
_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
_TIME_OF_DAY = re.compile(r"[0-9]{1,2}:[0-9]{2}")

TIME_FORMATS_HELP = "an age (10m), a time of today (09:20), or a date and time (2026-12-27T09:20)"
"""The formats of a point in time, other than a revision, for help texts and error messages."""


def parse_age(text: str) -> timedelta | None:
    """Parse an age, which is a duration with an explicit unit. Return None if ``text`` isn't an age.

    Raises ``ValueError`` if the age is too large.
    """
    if (match := _AGE.fullmatch(text.strip())) is None:
        return None
    _, unit = match.groups()
    if unit is None:
        return None
    return timedelta(seconds=to_seconds(match.group()))


def parse_time_or_age(text: str, zone: tzinfo | None = None, *, fold: int = 0) -> datetime:
    """Parse a point in time, and return it in UTC.

    A time without a time zone is interpreted in ``zone``, which defaults to the local zone. An age is
    relative to the local clock. Raises ``ValueError`` for invalid input, including a bare number, which could
    be a revision.

    A time of day, such as ``09:20``, refers to today. It is rejected if ``zone`` is given: a node passes
    ``zone`` when it parses a client's request, and it doesn't know that client's current date.

    ``fold`` selects the first (0) or second (1) occurrence of a local time that is repeated (PEP 495).
    """
    text = text.strip()
    try:
        if (age := parse_age(text)) is not None:
            return datetime.now(UTC) - age
        if zone is None and _TIME_OF_DAY.match(text):
            time_of_day = time.fromisoformat(_zero_pad_hour(text)).replace(fold=fold)
            return datetime.combine(datetime.now(time_of_day.tzinfo).date(), time_of_day).astimezone(UTC)
        if _DATE.match(text):
            parsed = datetime.fromisoformat(text)
            return parsed.replace(tzinfo=parsed.tzinfo or zone, fold=fold).astimezone(UTC)
    except (ValueError, OverflowError, OSError):
        pass
    raise ValueError(f"{text!r} is not a point in time: give {TIME_FORMATS_HELP}")


def parse_past_time(text: str) -> datetime:
    """Like ``parse_time_or_age``, but reject a local time that has occurred twice."""
    first, second = (parse_time_or_age(text, fold=fold) for fold in (0, 1))
    # A time that the clocks skipped also depends on ``fold``, but its two readings show different times.
    if (
        parse_age(text) is None
        and first < second <= datetime.now(UTC)
        and first.astimezone().time() == second.astimezone().time()
    ):
        raise ValueError(
            f"{text} occurred twice on this machine, because the clocks went back. "
            f"Give {first.astimezone().isoformat()} or {second.astimezone().isoformat()}"
        )
    return first


def reject_future_time_of_day(text: str) -> None:
    """Raise ``ValueError`` if ``text`` is a time of day that hasn't been reached yet today."""
    if _TIME_OF_DAY.match(text.strip()) and parse_time_or_age(text) > (now := datetime.now(UTC).astimezone()):
        yesterday = f"{now - timedelta(days=1):%Y-%m-%d} {_zero_pad_hour(text.strip())}"
        raise ValueError(
            f"{text} is in the future: it is {now:%H:%M} ({now:%Z}) on this machine. "
            f"For an earlier day, add its date, as in '{yesterday}'"
        )


def _zero_pad_hour(time_of_day: str) -> str:
    """Pad the hour in a time such as ``9:20`` to two digits, as ISO 8601 requires."""
    return time_of_day if time_of_day[2] == ":" else f"0{time_of_day}"


def format_rfc3339(wall_ms: int) -> str:
    """Format a Unix time in milliseconds as RFC 3339: ``2026-12-27T09:00:00.000Z``."""
    timestamp = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=wall_ms)
    return timestamp.isoformat(timespec="milliseconds").replace("+00:00", "Z")
