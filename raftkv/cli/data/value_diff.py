"""Compares two versions of a key line by line, for ``diff`` and the previews of ``rollback`` and ``sync``."""

from collections.abc import Iterator
from difflib import Match, SequenceMatcher
from itertools import accumulate

from raftkv import Item
from raftkv.base.text import format_count
from raftkv.cli.output import escape_bytes

# Larger values aren't compared line by line.
_MAX_DIFF_BYTES = 256 << 10
# Nor are those that need more comparisons of lines. These take about a second.
_MAX_COMPARISONS = 5_000_000


class _TooManyComparisons(Exception):
    pass


class _BoundedMatcher(SequenceMatcher[bytes]):
    """A matcher that gives up after ``_MAX_COMPARISONS``. If lines repeat, its work is otherwise cubic."""

    # The places of each new line.
    b2j: dict[bytes, list[int]]

    def __init__(self, old_lines: list[bytes], new_lines: list[bytes]) -> None:
        super().__init__(None, old_lines, new_lines)
        # A search visits each old line, and each place that it has among the new lines.
        costs = (1 + len(self.b2j.get(line, ())) for line in old_lines)
        self._cost_before_line = list(accumulate(costs, initial=0))
        self._comparison_count = 0

    def find_longest_match(
        self, alo: int = 0, ahi: int | None = None, blo: int = 0, bhi: int | None = None
    ) -> Match:
        self._comparison_count += (
            self._cost_before_line[-1 if ahi is None else ahi] - self._cost_before_line[alo]
        )
        if self._comparison_count > _MAX_COMPARISONS:
            raise _TooManyComparisons
        return super().find_longest_match(alo, ahi, blo, bhi)


def iter_diff_lines(before: Item | None, after: Item | None) -> Iterator[str]:
    """Yield metadata changes, then a unified diff of the values, or only their sizes if binary or large."""
    if before and after:
        for name in ("content_type", "lease"):
            if (old := getattr(before, name)) != (new := getattr(after, name)):
                yield f"{name.replace('_', ' ')}: {old or 'none'} -> {new or 'none'}"
    old_value = None if before is None else before.value
    new_value = None if after is None else after.value
    if old_value == new_value:
        return
    if _is_diffable_text(old_value) and _is_diffable_text(new_value):
        lines = _compare_lines(_split_lines(old_value), _split_lines(new_value))
        if lines is not None:
            yield from lines
            return
    for sign, value in (("-", old_value), ("+", new_value)):
        if value is not None:
            yield f"{sign}({format_count(len(value), 'byte')})"


def _compare_lines(old_lines: list[bytes], new_lines: list[bytes]) -> list[str] | None:
    """Return a unified diff with "..." between its hunks, or None if that would take too long."""
    if set(old_lines).isdisjoint(new_lines):
        return _mark_lines("-", old_lines) + _mark_lines("+", new_lines)
    try:
        hunks = list(_BoundedMatcher(old_lines, new_lines).get_grouped_opcodes())
    except _TooManyComparisons:
        return None
    lines: list[str] = []
    for hunk in hunks:
        if lines:
            lines.append("...")
        for operation, old_start, old_end, new_start, new_end in hunk:
            if operation == "equal":
                lines += _mark_lines(" ", old_lines[old_start:old_end])
            else:
                lines += _mark_lines("-", old_lines[old_start:old_end])
                lines += _mark_lines("+", new_lines[new_start:new_end])
    return lines


def _mark_lines(sign: str, lines: list[bytes]) -> list[str]:
    return [sign + escape_bytes(line) for line in lines]


def _is_diffable_text(value: bytes | None) -> bool:
    return value is None or (len(value) <= _MAX_DIFF_BYTES and b"\0" not in value)


def _split_lines(value: bytes | None) -> list[bytes]:
    return [] if value is None else value.split(b"\n")
