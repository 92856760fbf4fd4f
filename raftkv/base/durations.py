"""Durations, in the forms that Python, REST and the command line all accept: a number of seconds (``30``,
``0.5``), text (``"30"``, ``"500ms"``, ``"30s"``, ``"5m"``, ``"2h"``, ``"7d"``) and
``datetime.timedelta``. A day is always 24 hours.
"""

from __future__ import annotations

import re
from datetime import timedelta

Duration = float | str | timedelta

DURATION_PATTERN = r"([0-9]{1,9}(?:\.[0-9]{1,9})?)(ms|s|m|h|d)?"
"""The pattern of a duration as text. A number without a unit means seconds."""

_DURATION_RE = re.compile(DURATION_PATTERN)
_UNIT_S = {"ms": 0.001, "s": 1.0, None: 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}
_MAX_S = 1e12


def to_seconds(duration: object) -> float:
    """Returns ``duration`` in seconds, 0 or more. Raises ``ValueError`` for anything else."""
    found = float("nan")
    match duration:
        case bool():
            pass
        case timedelta():
            found = duration.total_seconds()
        case int() | float():
            # Don't convert yet: an int may be too large for a float.
            found = duration
        case str() if text := _DURATION_RE.fullmatch(duration.strip()):
            found = float(text[1]) * _UNIT_S[text[2]]
    if found < 0:
        raise ValueError(f"{duration!r} is not a duration: it can't be negative")
    # This comparison also rejects a NaN.
    if not found <= _MAX_S:
        forms = "use seconds, or a number with one unit, such as 500ms, 30s, 90m, 2h or 7d"
        raise ValueError(f"{duration!r} is not a duration: {forms}")
    return float(found)


def to_timeout_s(duration: object) -> float | None:
    """Returns how long to wait in seconds, or None for no limit.

    A negative number, such as the time left until a deadline that has passed, counts as 0. Raises
    ``ValueError``.
    """
    if isinstance(duration, int | float) and duration < 0:
        return 0.0
    return None if duration is None else to_seconds(duration)


def to_milliseconds(duration: object) -> int:
    """Returns ``duration`` in whole milliseconds. Raises ``ValueError``."""
    return round(to_seconds(duration) * 1000)
