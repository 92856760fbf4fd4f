"""Parsing and formatting of points in time, shared by the Python API, the REST API and the command line.

A point in time is given as a date and time (``2026-12-27 09:00``, ``2026-12-27T09:00:00Z``), or as an age
(``10m``, ``2d``).
"""

import re
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, tzinfo

from raftkv.base.durations import DURATION_PATTERN, to_seconds

# The prefix of a *pinned* point in time: an opaque string that a node returns, so that later requests can
# refer to exactly the same point. See ``database/history/point_in_time.py``.
PINNED_TIME_PREFIX = "m-"
_AGE = re.compile(DURATION_PATTERN)
_TIME_OF_DAY = re.compile(r"[0-9]{1,2}:[0-9]{2}")
# ``fromisoformat`` alone accepts too much: it reads "09.20" as 09:00:00.2, and "09-20" as 09:00 at UTC-20.
# ``dashboard/static/times.js`` has the same pattern.
_TIME = re.compile(
    r"""
    (?![0-9]{2}\ ?-[0-9]{2}(?!:))
    (?P<hour>[01][0-9]|2[0-3]|[0-9](?=:))
    (?: (?P<colon>:?) (?P<minute>[0-9]{2})
        (?: (?P=colon) (?P<second>[0-9]{2}) (?:[.,](?P<fraction>[0-9]+))? )? )?
    \ ? (?P<zone> Z | [-+] (?:0[0-9]|1[0-4]) (?::?[0-5][0-9])? )?
    """,
    re.VERBOSE | re.IGNORECASE,
)
_DATE_AND_TIME = re.compile(r"([0-9]{4}-[0-9]{2}-[0-9]{2})(?:(?:[Tt_]|\s+)(.+))?")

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
            time_of_day = _parse_time(text).replace(fold=fold)
            return datetime.combine(datetime.now(time_of_day.tzinfo).date(), time_of_day).astimezone(UTC)
        parsed = parse_date_and_time(text)
        return parsed.replace(tzinfo=parsed.tzinfo or zone, fold=fold).astimezone(UTC)
    except ValueError, OverflowError, OSError:
        raise ValueError(f"{text!r} is not a point in time: give {TIME_FORMATS_HELP}") from None


def parse_date_and_time(text: str) -> datetime:
    """Parse a date with an optional time. The result is naive if it has no zone. Raises ``ValueError``."""
    if (match := _DATE_AND_TIME.fullmatch(text.strip())) is None:
        raise ValueError(f"{text!r} is not a date and time, such as 2026-12-27T09:20")
    return datetime.combine(date.fromisoformat(match[1]), _parse_time(match[2] or "00:00"))


def _parse_time(text: str) -> time:
    if (match := _TIME.fullmatch(text)) is None:
        raise ValueError(f"{text!r} is not a time of day, such as 09:20 or 09:20:30")
    normalized = "{hour:0>2}:{minute}:{second}.{fraction}".format_map(match.groupdict("00"))
    return time.fromisoformat(normalized + (match["zone"] or "").upper())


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


def reject_time_without_colon(text: str) -> None:
    """Raise ``ValueError`` for digits with a leading zero, which could be a time of day or a revision."""
    if not re.fullmatch("0[0-9]{1,17}", text):
        return
    advice = "a colon, as in 09:20"
    with suppress(ValueError):
        time_of_day = _parse_time(text.zfill(4) if len(text) == len("020") else text)
        advice = time_of_day.isoformat("seconds" if time_of_day.second else "minutes")
    raise ValueError(
        f"{text} could be a time or a revision: for a time, write {advice}, and for a revision, {int(text)}"
    )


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
