"""Parsing and formatting of the sizes and durations in command-line options."""

import re

import click

from raftkv.base.durations import Duration, to_seconds

_SIZE_PATTERN = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?) ?([KMGT])(i?)B", re.IGNORECASE)


def parse_size(value: str | int) -> int:
    """Parse a byte count or a size with a unit, such as 512MiB or 2GB. Return the number of bytes."""
    if match := _SIZE_PATTERN.fullmatch(str(value)):
        number, prefix, binary_marker = match.groups()
        base = 1024 if binary_marker else 1000
        exponent = "KMGT".index(prefix.upper()) + 1
        return round(float(number) * int(base**exponent))
    try:
        return int(value)
    except ValueError:
        raise click.BadParameter(
            f"{value!r} is not a size: use bytes, or a unit as in 512MiB or 2GB"
        ) from None


def parse_duration(value: str | float) -> float:
    """Parse a duration, and return it in seconds. Raises ``click.BadParameter``."""
    try:
        return to_seconds(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _lacks_unit(value: object) -> bool:
    """Return whether ``value`` is a non-negative number or numeric string without a unit."""
    return re.fullmatch(r"[0-9]+(\.[0-9]+)?", str(value).strip()) is not None


def parse_retention(value: Duration) -> float:
    """Parse a retention period, and return it in seconds.

    A unit is required, because reading "7" as seconds instead of days would delete a week of data.
    """
    if _lacks_unit(value):
        raise click.BadParameter(f"{value} needs a unit, such as {value}d for days or {value}s for seconds")
    try:
        return to_seconds(value)
    except ValueError:
        raise click.BadParameter(
            f"{value!r} is not a retention: use a number with one unit, such as 90m (minutes), 12h or 30d"
        ) from None


def format_size_option(size_bytes: int) -> str:
    """Format a size as a user would type it in an option, such as 64MiB or 1.5MiB."""
    for unit, unit_bytes in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        # To avoid rounding, use the largest unit in which the size is 1, 1.5, 2, 2.5 and so on.
        if size_bytes >= unit_bytes and size_bytes % (unit_bytes // 2) == 0:
            return f"{size_bytes / unit_bytes:g}{unit}"
    return str(size_bytes)
