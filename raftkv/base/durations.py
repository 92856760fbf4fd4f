"""Parsing of durations, shared by the Python API, the REST API and the command line.

A duration is a number of seconds (``30``, ``0.5``), a string (``"30"``, ``"500ms"``, ``"30s"``, ``"5m"``,
``"2h"``, ``"7d"``) or a ``datetime.timedelta``. A day is always 24 hours.
"""

import re
from datetime import timedelta

Duration = float | str | timedelta

DURATION_PATTERN = r"([0-9]{1,9}(?:\.[0-9]{1,9})?)(ms|s|m|h|d)?"
"""Matches a duration string. A number without a unit means seconds."""

_DURATION_RE = re.compile(DURATION_PATTERN)
_UNIT_S = {"ms": 0.001, "s": 1.0, None: 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}
_MAX_S = 1e12


def to_seconds(duration: object) -> float:
    """Convert ``duration`` to seconds. Raises ``ValueError`` if it is invalid or negative."""
    seconds = float("nan")
    match duration:
        case bool():
            # A bool is an int, but not a duration.
            pass
        case timedelta():
            seconds = duration.total_seconds()
        case int() | float():
            # Don't convert yet: an int may be too large for a float.
            seconds = duration
        case str() if parsed := _DURATION_RE.fullmatch(duration.strip()):
            number, unit = parsed.groups()
            seconds = float(number) * _UNIT_S[unit]
    if seconds < 0:
        raise ValueError(f"{duration!r} is not a duration: it can't be negative")
    # The negated comparison also rejects NaN, and with it all unsupported types.
    if not seconds <= _MAX_S:
        hint = "use seconds, or a number with one unit, such as 500ms, 30s, 90m, 2h or 7d"
        raise ValueError(f"{duration!r} is not a duration: {hint}")
    return float(seconds)


def to_timeout_s(duration: object) -> float | None:
    """Convert a timeout to seconds. None means no limit.

    A negative int or float, such as the time left until a deadline that has passed, counts as 0. Raises
    ``ValueError`` for any other invalid duration, including a negative ``timedelta``.
    """
    if isinstance(duration, int | float) and duration < 0:
        return 0.0
    return None if duration is None else to_seconds(duration)


def to_milliseconds(duration: object) -> int:
    """Convert ``duration`` to whole milliseconds. Raises ``ValueError`` if it is invalid or negative."""
    return round(to_seconds(duration) * 1000)
