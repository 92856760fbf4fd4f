"""Shows where a history fails: the operations that don't fit, and nearby operations with the same keys.

The report is text, or a self-contained HTML page. This module doesn't know how the verdict was found.
"""

from __future__ import annotations

import html
import math
import textwrap
from collections.abc import Iterable

from raftkv.verify.history import (
    Cas,
    Condition,
    ConditionNotMet,
    Delete,
    DeleteResult,
    Get,
    Item,
    List,
    ListResult,
    Operation,
    Put,
    ReadResult,
    RecordedOutcome,
    WriteResult,
)
from raftkv.verify.verdict import Verdict

MAX_SHOWN_OPERATIONS = 24
MAX_ORDER_OPERATIONS = 8
_MAX_VALUE_CHARS = 24
_BAR_COLUMNS = 60
_REASON_COLUMNS = 110


def render_text(history: Iterable[Operation], verdict: Verdict) -> str:
    """Returns the report as text, which ends with a newline.

    It has the reason, one line per operation with its interval as a bar, and the end of the longest order
    that fits. ``!`` marks operations that don't fit, and ``~`` a missing response.
    """
    shown = select_relevant_operations(history, verdict)
    place = _TimelineLayout(shown)
    rows = [
        ((o.client, format_operation(o), format_result(o)), place.render_bar(o), o in verdict.culprits)
        for o in shown
    ]
    widths = [max(map(len, column)) for column in zip(*(words for words, *_ in rows), strict=True)]
    lines = [*textwrap.wrap(verdict.reason, _REASON_COLUMNS), ""]
    for words, bar, culprit in rows:
        cells = (f"{word:<{width}}" for word, width in zip(words, widths, strict=True))
        lines.append(f"{'!' if culprit else ' '} {'  '.join(cells)}  {bar}".rstrip())
    if verdict.order:
        lines += ["", "the longest order that fits:"]
        if len(verdict.order) > MAX_ORDER_OPERATIONS:
            lines.append(f"  ... {len(verdict.order) - MAX_ORDER_OPERATIONS:,} before")
        for operation in verdict.order[-MAX_ORDER_OPERATIONS:]:
            lines.append(f"  {operation.client}  {format_operation(operation)}  {format_result(operation)}")
    return "\n".join(lines) + "\n"


def render_html(history: Iterable[Operation], verdict: Verdict) -> str:
    """Returns the report as one HTML page."""
    shown = select_relevant_operations(history, verdict)
    place = _TimelineLayout(shown)
    rows = []
    for operation in shown:
        left, right = place.column_range(operation)
        kind = "culprit" if operation in verdict.culprits else operation.outcome.value
        style = f"margin-left:{left / _BAR_COLUMNS:.1%};width:{(right - left + 1) / _BAR_COLUMNS:.1%}"
        cells = (
            html.escape(cell)
            for cell in (operation.client, format_operation(operation), format_result(operation))
        )
        times = f"{operation.call:.6f} to {operation.end:.6f} s"
        bar = f'<td class="t"><div class="{kind}" title="{times}" style="{style}"></div></td>'
        rows.append("<tr>" + "".join(f"<td>{cell}</td>" for cell in cells) + bar + "</tr>")
    last = [
        f"{o.client}: {format_operation(o)} {format_result(o)}" for o in verdict.order[-MAX_ORDER_OPERATIONS:]
    ]
    order = "".join(f"<li>{html.escape(line)}</li>" for line in last)
    after = f"<p>The longest order that fits (its end):</p><ol>{order}</ol>" if order else ""
    return (
        '<!doctype html><meta charset="utf-8"><title>history</title><style>'
        "body{font:14px monospace;margin:2em}td{padding:2px 8px;white-space:nowrap}.t{width:60%}"
        "div{height:1em;background:#9bc}div.unknown{background:#ddd}div.culprit{background:#d55}</style>"
        f"<h1>{verdict.result.value}</h1><p>{html.escape(verdict.reason)}</p>"
        f"<table style='width:100%'>{''.join(rows)}</table>{after}\n"
    )


def select_relevant_operations(history: Iterable[Operation], verdict: Verdict) -> list[Operation]:
    """Returns the operations to show, ordered by their calls.

    These are the operations that don't fit, and the closest overlapping or earlier operations on their keys.
    """
    culprits = list(dict.fromkeys(verdict.culprits))[:MAX_SHOWN_OPERATIONS]
    if not culprits:
        return []
    keys = {o.key for o in culprits}
    first = min(o.call for o in culprits)
    last = max(o.call if math.isinf(o.end) else o.end for o in culprits)
    near = [
        o
        for o in history
        if o.call <= last and o.outcome is not RecordedOutcome.FAIL and o not in culprits
        and (o.key in keys or None in keys or o.key is None)
    ]  # fmt: skip
    # Prefer overlapping operations, and then the latest of the earlier operations.
    near.sort(key=lambda o: (o.end < first, -o.call))
    return sorted([*culprits, *near[: MAX_SHOWN_OPERATIONS - len(culprits)]], key=lambda o: (o.call, o.end))


class _TimelineLayout:
    """Converts times to columns. Only the order of events matters, so the distances are not to scale."""

    def __init__(self, operations: list[Operation]) -> None:
        ends = {o.end for o in operations if math.isfinite(o.end) and o.outcome is RecordedOutcome.OK}
        times = sorted({o.call for o in operations} | ends)
        step = (_BAR_COLUMNS - 1) / max(1, len(times) - 1)
        self._column = {moment: round(place * step) for place, moment in enumerate(times)}

    def column_range(self, operation: Operation) -> tuple[int, int]:
        """The first and last column, both included."""
        left = self._column[operation.call]
        if operation.outcome is not RecordedOutcome.OK:
            return left, _BAR_COLUMNS - 1
        return left, self._column[operation.end]

    def render_bar(self, operation: Operation) -> str:
        left, right = self.column_range(operation)
        width = right - left + 1
        if operation.outcome is not RecordedOutcome.OK:
            return " " * left + "|" + "~" * (width - 1)
        return " " * left + ("|" if width == 1 else "|" + "-" * (width - 2) + "|")


def format_operation(operation: Operation) -> str:
    match operation.action:
        case Put(key, value, condition):
            return f"put {_format_bytes(key)}={_format_bytes(value)}{_format_condition(condition)}"
        case Delete(key, condition):
            return f"delete {_format_bytes(key)}{_format_condition(condition)}"
        case Get(key, stale):
            return f"get {_format_bytes(key)}" + " (stale)" * stale
        case Cas(key, expected, value):
            return f"cas {_format_bytes(key)}: {_format_bytes(expected)} to {_format_bytes(value)}"
        case List(start, end, limit, reverse, stale):
            to = "" if end is None else _format_bytes(end)
            return (
                f"list {_format_bytes(start)}..{to} limit {limit}" + " reverse" * reverse + " (stale)" * stale
            )


def format_result(operation: Operation) -> str:
    match operation.result:
        case None:
            return f"{operation.outcome.value}"
        case WriteResult(revision, version):
            words = ["done", _format_labeled_number("v", version)]
        case DeleteResult(deleted, revision):
            words = ["done" if deleted else "nothing to delete"]
        case ConditionNotMet(mod, revision):
            words = ["refused", _format_labeled_number("mod", mod)]
        case ReadResult(item, revision):
            words = ["none"] if item is None else [_format_item(item)]
        case ListResult(items, more, revision):
            shown = " ".join(_format_bytes(key) for key, _ in items[:4])
            words = [f"{len(items)} keys: {shown}", "..." * (len(items) > 4), "more" * bool(more)]
    return " ".join(filter(None, [*words, _format_labeled_number("@", revision)]))


def _format_item(item: Item) -> str:
    value = "there" if item.value is None else _format_bytes(item.value)
    return " ".join(
        filter(
            None,
            [
                value,
                _format_labeled_number("mod", item.mod_revision),
                _format_labeled_number("v", item.version),
            ],
        )
    )


def _format_labeled_number(name: str, number: int | None) -> str:
    return "" if number is None else f"{name}{number}"


def _format_condition(condition: Condition | None) -> str:
    if condition is None:
        return ""
    return f" if {condition.kind.value} {','.join(map(str, condition.revisions))}".rstrip()


def _format_bytes(raw: bytes) -> str:
    """Returns bytes as shortened ASCII on one line."""
    shown = ascii(raw.decode("utf-8", "surrogateescape"))[1:-1]
    return shown if len(shown) <= _MAX_VALUE_CHARS else shown[: _MAX_VALUE_CHARS - 3] + "..."
