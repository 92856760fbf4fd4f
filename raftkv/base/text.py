"""Human-readable formatting of counts, sizes, durations and ranges, and a check for UTF-8."""

from collections.abc import Sequence


def is_utf8(data: bytes) -> bool:
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True


def format_count(number: int, noun: str, plural: str = "") -> str:
    """Return text such as "1 key" or "2,000 keys". Pass ``plural`` if the plural is irregular."""
    return f"{number:,} {noun if number == 1 else plural or noun + 's'}"


def format_size(size_bytes: float) -> str:
    """Return a size such as "571 bytes", "1.5 KiB" or "300.0 MiB"."""
    for unit, unit_bytes in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if size_bytes >= unit_bytes:
            return f"{size_bytes / unit_bytes:,.1f} {unit}"
    return format_count(round(size_bytes), "byte")


def format_size_over_limit(size_bytes: int, limit_bytes: int) -> str:
    """Return text such as "1 byte over the limit of 4.0 KiB".

    The excess is shown instead of the size, because the rounded size and limit might look equal.
    """
    return f"{format_size(size_bytes - limit_bytes)} over the limit of {format_size(limit_bytes)}"


def format_duration(duration_ms: float) -> str:
    """Return a rounded duration such as "250ms", "1.5s", "90s" or "7d", in the form that commands accept."""
    for unit, unit_ms in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000)):
        # Between one and two units, prefer the next smaller unit: "90s" instead of "1.5m".
        if duration_ms >= 2 * unit_ms or duration_ms == unit_ms:
            return f"{round(duration_ms / unit_ms, 1):g}{unit}"
    return f"{duration_ms:.0f}ms" if 0 < duration_ms < 1000 else f"{round(duration_ms / 1000, 1):g}s"


def format_exact_duration(duration_ms: float) -> str:
    """Return an unrounded duration such as "50ms" or "7d", as a user would type it."""
    for unit, unit_ms in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000)):
        if duration_ms >= unit_ms and duration_ms % unit_ms == 0:
            return f"{duration_ms / unit_ms:.15g}{unit}"
    return f"{duration_ms:.15g}ms" if duration_ms else "0s"


def format_duration_in_words(duration_ms: int) -> str:
    """Return an exact duration such as "1 day" or "90 minutes"."""
    for unit, unit_ms in (("day", 86_400_000), ("hour", 3_600_000), ("minute", 60_000), ("second", 1000)):
        if duration_ms % unit_ms == 0:
            return format_count(duration_ms // unit_ms, unit)
    return format_count(duration_ms, "millisecond")


def format_age_rounded_down(age_ms: float) -> str:
    """Return an age such as "45s", "90m", "30h" or "7d".

    The age is rounded down, so that using it as a point in time never goes too far back.
    """
    for unit, unit_ms in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000)):
        if age_ms >= 2 * unit_ms:
            return f"{age_ms // unit_ms:.0f}{unit}"
    return f"{age_ms // 1000:.0f}s"


def format_ranges(numbers: Sequence[int]) -> str:
    """Format ascending numbers as ranges, such as "0-3, 7"."""
    # Each range is [first] or [first, last].
    ranges: list[list[int]] = []
    for number in numbers:
        if ranges and ranges[-1][-1] == number - 1:
            first = ranges[-1][0]
            ranges[-1] = [first, number]
        else:
            ranges.append([number])
    return ", ".join("-".join(map(str, bounds)) for bounds in ranges)
