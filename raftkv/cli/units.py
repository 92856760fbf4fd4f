"""Sizes and durations as the values of options: how they are parsed, and how their defaults are written."""

from __future__ import annotations

import re

import click

from raftkv.base.durations import Duration, to_seconds

_SIZE_PATTERN = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?) ?([KMGT])(i?)B", re.IGNORECASE)


def parse_size(value: str | int) -> int:
    """Parse a size, and return it in bytes. It is a number of bytes, or has a unit, as in 512MiB or 2GB."""
    if found := _SIZE_PATTERN.fullmatch(str(value)):
        base = 1024 if found[3] else 1000
        return round(float(found[1]) * int(base ** ("KMGT".index(found[2].upper()) + 1)))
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


def lacks_unit(value: object) -> bool:
    """Return whether ``value`` is a plain non-negative number, or the text of one."""
    return re.fullmatch(r"[0-9]+(\.[0-9]+)?", str(value).strip()) is not None


def parse_retention(value: Duration) -> float:
    """Like ``parse_duration``, but require a unit: reading "7" as seconds would delete a week of data."""
    if lacks_unit(value):
        raise click.BadParameter(f"{value} needs a unit, such as {value}d for days or {value}s for seconds")
    try:
        return to_seconds(value)
    except ValueError:
        raise click.BadParameter(
            f"{value!r} is not a retention: use a number with one unit, such as 90m (minutes), 12h or 30d"
        ) from None


def format_exact_size(size_bytes: int) -> str:
    """Return a size as one would type it, such as 64MiB or 1.5MiB. Nothing is rounded."""
    for unit, unit_bytes in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if size_bytes >= unit_bytes and size_bytes % (unit_bytes // 2) == 0:
            return f"{size_bytes / unit_bytes:g}{unit}"
    return str(size_bytes)
