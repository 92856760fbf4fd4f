"""Reports of a failed linearizability check, as text or as a self-contained HTML page.

A report shows a timeline of the *culprits* (the operations that can't be explained) and of nearby operations
on the same keys. It doesn't depend on which check produced the verdict.
"""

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
    Increment,
    IncrementResult,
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
# How many operations are shown from the end of ``Verdict.order``, the longest valid order that was found.
MAX_ORDER_OPERATIONS = 8
_MAX_LISTED_KEYS = 4
_MAX_VALUE_CHARS = 24
_BAR_COLUMNS = 60
_REASON_COLUMNS = 110


def render_text(history: Iterable[Operation], verdict: Verdict) -> str:
    """Return the report as newline-terminated text.

    It contains the reason, one line per operation with a bar for its time interval, and the end of the
    longest valid order. ``!`` marks a culprit, and ``~`` an unknown outcome.
    """
    operations = select_relevant_operations(history, verdict)
    layout = _TimelineLayout(operations)
    rows = [(op.client, format_operation(op), format_result(op)) for op in operations]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [*textwrap.wrap(verdict.reason, _REASON_COLUMNS), ""]
    for operation, labels in zip(operations, rows, strict=True):
        marker = "!" if operation in verdict.culprits else " "
        cells = (f"{label:<{width}}" for label, width in zip(labels, widths, strict=True))
        lines.append(f"{marker} {'  '.join(cells)}  {layout.render_bar(operation)}".rstrip())
    if verdict.order:
        lines += ["", "the longest order that fits:"]
        if len(verdict.order) > MAX_ORDER_OPERATIONS:
            lines.append(f"  ... {len(verdict.order) - MAX_ORDER_OPERATIONS:,} before")
        for operation in verdict.order[-MAX_ORDER_OPERATIONS:]:
            lines.append(f"  {operation.client}  {format_operation(operation)}  {format_result(operation)}")
    return "\n".join(lines) + "\n"


def render_html(history: Iterable[Operation], verdict: Verdict) -> str:
    """Return the report as a self-contained HTML page."""
    operations = select_relevant_operations(history, verdict)
    layout = _TimelineLayout(operations)
    rows = []
    for operation in operations:
        left, right = layout.get_column_range(operation)
        css_class = "culprit" if operation in verdict.culprits else operation.outcome.value
        style = f"margin-left:{left / _BAR_COLUMNS:.1%};width:{(right - left + 1) / _BAR_COLUMNS:.1%}"
        cells = (
            html.escape(cell)
            for cell in (operation.client, format_operation(operation), format_result(operation))
        )
        times = f"{operation.call:.6f} to {operation.end:.6f} s"
        bar = f'<td class="t"><div class="{css_class}" title="{times}" style="{style}"></div></td>'
        rows.append("<tr>" + "".join(f"<td>{cell}</td>" for cell in cells) + bar + "</tr>")
    order_lines = [
        f"{op.client}: {format_operation(op)} {format_result(op)}"
        for op in verdict.order[-MAX_ORDER_OPERATIONS:]
    ]
    order_items = "".join(f"<li>{html.escape(line)}</li>" for line in order_lines)
    order_section = (
        f"<p>The longest order that fits (its end):</p><ol>{order_items}</ol>" if order_items else ""
    )
    return (
        '<!doctype html><meta charset="utf-8"><title>history</title><style>'
        "body{font:14px monospace;margin:2em}td{padding:2px 8px;white-space:nowrap}.t{width:60%}"
        "div{height:1em;background:#9bc}div.unknown{background:#ddd}div.culprit{background:#d55}</style>"
        f"<h1>{verdict.result.value}</h1><p>{html.escape(verdict.reason)}</p>"
        f"<table style='width:100%'>{''.join(rows)}</table>{order_section}\n"
    )


def select_relevant_operations(history: Iterable[Operation], verdict: Verdict) -> list[Operation]:
    """Return the operations to show, sorted by call time.

    These are the culprits, and the closest overlapping or earlier operations on the same keys.
    """
    culprits = list(dict.fromkeys(verdict.culprits))[:MAX_SHOWN_OPERATIONS]
    if not culprits:
        return []
    keys = {op.key for op in culprits}
    # ``call`` and ``end`` are the request and response times. ``end`` is infinite without a response.
    window_start = min(op.call for op in culprits)
    window_end = max(op.call if math.isinf(op.end) else op.end for op in culprits)

    def is_nearby(op: Operation) -> bool:
        # A key of None stands for a list operation, which may involve any key.
        may_share_key = op.key in keys or None in keys or op.key is None
        return may_share_key and op.call <= window_end and op.outcome is not RecordedOutcome.FAIL

    nearby = [op for op in history if is_nearby(op) and op not in culprits]
    # Prefer overlapping operations, and then the latest of the earlier operations.
    nearby.sort(key=lambda op: (op.end < window_start, -op.call))
    return sorted(
        [*culprits, *nearby[: MAX_SHOWN_OPERATIONS - len(culprits)]], key=lambda op: (op.call, op.end)
    )


class _TimelineLayout:
    """A mapping from times to columns. Events are spaced evenly, because only their order matters."""

    def __init__(self, operations: list[Operation]) -> None:
        ends = {op.end for op in operations if math.isfinite(op.end) and op.outcome is RecordedOutcome.OK}
        times = sorted({op.call for op in operations} | ends)
        columns_per_event = (_BAR_COLUMNS - 1) / max(1, len(times) - 1)
        self._column_by_time = {
            time_s: round(index * columns_per_event) for index, time_s in enumerate(times)
        }

    def get_column_range(self, operation: Operation) -> tuple[int, int]:
        """Return the first and last column of the operation's bar, inclusive."""
        left = self._column_by_time[operation.call]
        if operation.outcome is not RecordedOutcome.OK:
            return left, _BAR_COLUMNS - 1
        return left, self._column_by_time[operation.end]

    def render_bar(self, operation: Operation) -> str:
        left, right = self.get_column_range(operation)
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
            return f"get {_format_bytes(key)}" + (" (stale)" if stale else "")
        case Cas(key, expected, value):
            return f"cas {_format_bytes(key)}: {_format_bytes(expected)} to {_format_bytes(value)}"
        case Increment(key, by, minimum, maximum, if_op, if_value):
            words = [
                f"increment {_format_bytes(key)} by {by}",
                _format_labeled_number("min ", minimum),
                _format_labeled_number("max ", maximum),
                if_op and f"if {if_op} {if_value}",
            ]
            return " ".join(filter(None, words))
        case List(start, end, limit, reverse, stale):
            end_text = "" if end is None else _format_bytes(end)
            text = f"list {_format_bytes(start)}..{end_text} limit {limit}"
            if reverse:
                text += " reverse"
            if stale:
                text += " (stale)"
            return text


def format_result(operation: Operation) -> str:
    """Format an operation's result, such as ``done v2 @7``, or its outcome if it has no result.

    ``v`` is the key's version, ``mod`` the revision of its last change, and ``@`` the store's revision.
    """
    match operation.result:
        case None:
            return f"{operation.outcome.value}"
        case IncrementResult(revision, version, value):
            words = ["done", _format_labeled_number("=", value), _format_labeled_number("v", version)]
        case WriteResult(revision, version):
            words = ["done", _format_labeled_number("v", version)]
        case DeleteResult(deleted, revision):
            words = ["done" if deleted else "nothing to delete"]
        case ConditionNotMet(mod_revision, revision):
            words = ["refused", _format_labeled_number("mod", mod_revision)]
        case ReadResult(item, revision):
            words = ["none"] if item is None else [_format_item(item)]
        case ListResult(items, more, revision):
            first_keys = " ".join(_format_bytes(key) for key, _ in items[:_MAX_LISTED_KEYS])
            words = [f"{len(items)} keys: {first_keys}"]
            if len(items) > _MAX_LISTED_KEYS:
                words.append("...")
            if more:
                words.append("more")
    return " ".join(filter(None, [*words, _format_labeled_number("@", revision)]))


def _format_item(item: Item) -> str:
    # "there" means that the key exists, but its value wasn't observed.
    value = "there" if item.value is None else _format_bytes(item.value)
    mod_revision = _format_labeled_number("mod", item.mod_revision)
    version = _format_labeled_number("v", item.version)
    return " ".join(filter(None, [value, mod_revision, version]))


def _format_labeled_number(label: str, number: int | None) -> str:
    return "" if number is None else f"{label}{number}"


def _format_condition(condition: Condition | None) -> str:
    if condition is None:
        return ""
    return f" if {condition.kind.value} {','.join(map(str, condition.revisions))}".rstrip()


def _format_bytes(raw: bytes) -> str:
    """Format bytes as one line of escaped ASCII, truncated to ``_MAX_VALUE_CHARS``."""
    # The slice removes the quotes that ``ascii`` adds.
    text = ascii(raw.decode("utf-8", "surrogateescape"))[1:-1]
    return text if len(text) <= _MAX_VALUE_CHARS else text[: _MAX_VALUE_CHARS - 3] + "..."
