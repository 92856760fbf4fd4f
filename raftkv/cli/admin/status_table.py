"""Rendering of the ``raftkv status`` table, with ``rich`` on a terminal and as plain columns in a pipe.

A node's ``report`` is its status document, or None if the node is unreachable. ``now_s`` is always a value of
``time.monotonic()``.
"""

import time
from collections.abc import Mapping, Sequence

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raftkv.base.text import format_age_rounded_down
from raftkv.cli.admin.cluster_observer import (
    ClusterEvent,
    ObservedNode,
    compute_apply_lag,
    diagnose_nodes,
    find_leader,
    parse_reports,
)
from raftkv.cli.output import format_columns
from raftkv.protocol.diagnosis import Diagnosis, Verdict, merge_warnings

COLUMNS = (
    "NODE",
    "ROLE",
    "TERM",
    "LEADER",
    "COMMIT",
    "APPLIED",
    "LAST",
    "LAG",
    "REVISION",
    "CONSENSUS",
    "HISTORY",
    "VERSION",
    "LINKS",
)
NUMERIC_COLUMNS = frozenset({"TERM", "COMMIT", "APPLIED", "LAST", "LAG", "REVISION"})
WIDE_ONLY_COLUMNS = frozenset({"APPLIED", "LAST", "REVISION", "CONSENSUS"})
MIN_WIDE_SCREEN_WIDTH = 120
ROLE_STYLES = {
    "leader": "bold green",
    "old leader": "yellow",
    "follower": "blue",
    "candidate": "bold yellow",
    "pre-candidate": "yellow",
    "looking": "yellow",
    "bootstrapping": "yellow",
    "learner": "cyan",
    "fenced": "bold red",
    "unreachable": "bold red",
}
VERDICT_STYLES = {
    Verdict.HEALTHY: "green",
    Verdict.LEADER_NOT_QUERIED: "",
    Verdict.TOO_FEW_VOTERS: "bold red",
    Verdict.WRITES_BLOCKED: "bold red",
}
EVENT_STYLES = {
    "leader": "green",
    "leaderless": "red",
    "election": "yellow",
    "lost": "red",
    "returned": "cyan",
}

# Nodes are polled at slightly different times, so a smaller lag is just noise.
LAG_WARNING_ENTRIES = 1_000


def format_plain_table(nodes: Sequence[ObservedNode], now_s: float) -> str:
    """Return aligned columns without colors: a header, and a line for each node."""
    return format_columns([COLUMNS, *(_format_node_row(node, nodes, now_s) for node in _sort_by_name(nodes))])


def render_live_view(
    nodes: Sequence[ObservedNode], events: Sequence[ClusterEvent], now_s: float, width: int, max_events: int
) -> RenderableType:
    """Return the screen of ``status --watch``: the table, a summary, and the latest events."""
    recent = list(events)[-max_events:] if max_events > 0 else []
    lines = [_render_event(event, now_s) for event in recent] or [Text("no events yet", style="dim")]
    footer = [render_summary(diagnose_nodes(nodes)), *render_terminal_footer(nodes, now_s)]
    return Group(render_rich_table(nodes, now_s, width), Text(), *footer, Text(), *lines)


def render_rich_table(nodes: Sequence[ObservedNode], now_s: float, width: int) -> Table:
    """Return the table for a screen of ``width`` characters. A narrow screen gets fewer columns."""
    columns = [name for name in COLUMNS if width >= MIN_WIDE_SCREEN_WIDTH or name not in WIDE_ONLY_COLUMNS]
    table = Table(box=None, pad_edge=False, header_style="bold", expand=False)
    for column in columns:
        table.add_column(
            column, justify="right" if column in NUMERIC_COLUMNS else "left", no_wrap=column != "LINKS"
        )
    for node in _sort_by_name(nodes):
        cells = dict(zip(COLUMNS, _format_node_row(node, nodes, now_s), strict=True))
        row = [
            Text(cells[column] or "-", style=_choose_cell_style(column, cells, node)) for column in columns
        ]
        # The last column, LINKS, colors each peer by the state of its connection.
        row[-1] = _render_peer_links(node)
        table.add_row(*row)
    return table


def render_terminal_footer(nodes: Sequence[ObservedNode], now_s: float) -> list[Text]:
    """Return the lines below ``render_rich_table``: unreachable nodes, notes and warnings.

    The reason why a node is unreachable appears here, because it doesn't fit in the table's columns.
    """
    reasons = [
        Text(f"{node.name} is unreachable: {_format_unreachable_reason(node, now_s)}", style="red")
        for node in _sort_by_name(nodes)
        if not node.is_reachable
    ]
    return [*reasons, *render_notes(nodes)]


def render_summary(diagnosis: Diagnosis) -> Text:
    style = VERDICT_STYLES.get(diagnosis.verdict, "yellow") if diagnosis.is_available else "bold red"
    return Text(diagnosis.text, style=style)


def render_notes(nodes: Sequence[ObservedNode]) -> list[Text]:
    """Return a line for each node that avoids leadership, followed by the warnings."""
    avoiding = [node for node in _sort_by_name(nodes) if (node.report or {}).get("avoids_leadership")]
    lines = [Text(f"{node.name} avoids leadership (--avoid-leadership)") for node in avoiding]
    warnings = merge_warnings(parse_reports(_sort_by_name(nodes)))
    return [*lines, *(Text(warning, style="yellow") for warning in warnings)]


def format_event(event: ClusterEvent, now_s: float) -> str:
    """Format an event with its local time, such as ``14:03:22.1  n2 is the leader, term 4``."""
    unix_time_s = time.time() - (now_s - event.at_s)
    clock = time.strftime("%H:%M:%S", time.localtime(unix_time_s))
    tenths = int(unix_time_s * 10) % 10
    return f"{clock}.{tenths}  {event.text}"


def _render_event(event: ClusterEvent, now_s: float) -> Text:
    return Text(format_event(event, now_s), style=EVENT_STYLES[event.kind], overflow="ellipsis", no_wrap=True)


def _sort_by_name(nodes: Sequence[ObservedNode]) -> list[ObservedNode]:
    """Sort by name, with unidentified nodes last."""
    return sorted(nodes, key=lambda node: (node.node_id is None, node.name))


def _format_node_row(node: ObservedNode, nodes: Sequence[ObservedNode], now_s: float) -> list[str]:
    """Return one cell for each of ``COLUMNS``."""
    if node.report is None:
        # Only NODE and ROLE are known. The plain table shows the reason in the last column.
        blanks = ["" for _ in COLUMNS[2:-1]]
        return [node.name, "unreachable", *blanks, _format_unreachable_reason(node, now_s)]
    log_indexes = [node.get_reported_int(name) for name in ("commit_index", "last_applied", "last_index")]
    # Terms and indexes of different clusters can't be compared.
    leader = find_leader([other for other in nodes if other.cluster_id == node.cluster_id])
    lag = compute_apply_lag(node, leader)
    return [
        node.name,
        _format_role(node, leader),
        _format_optional_int(node.get_reported_int("term")),
        str(node.report.get("leader") or ""),
        *map(_format_optional_int, log_indexes),
        _format_optional_int(lag),
        _format_optional_int(node.get_reported_int("revision")),
        str(node.report.get("consensus") or ""),
        _format_history_age(node.report.get("archive")),
        str(node.report.get("version") or ""),
        ", ".join(f"{peer_id} {'up' if is_up else 'DOWN'}" for peer_id, is_up in node.peer_links),
    ]


def _format_history_age(archive: object) -> str:
    """Format the HISTORY column: how far back the node's archive (its on-disk history of keys) reaches."""
    reach_ms = archive.get("reach_ms") if isinstance(archive, Mapping) else None
    return format_age_rounded_down(reach_ms) if isinstance(reach_ms, int) else ""


def _format_unreachable_reason(node: ObservedNode, now_s: float) -> str:
    return f"{node.error}, {_format_age(now_s - node.reachability_changed_at_s)}" if node.error else ""


def _format_role(node: ObservedNode, leader: ObservedNode | None) -> str:
    if node.role == "leader" and node is not leader:
        # Another node has seen a higher term, which this node doesn't know yet.
        return "old leader"
    report = node.report or {}
    if node.role == "follower" and node.name in report.get("learners", ()):
        return "learner"
    return node.role.replace("_", "-")


def _choose_cell_style(column: str, cells: dict[str, str], node: ObservedNode) -> str:
    role_style = ROLE_STYLES.get(cells["ROLE"], "")
    if column in ("NODE", "ROLE"):
        return role_style
    if node.report is None:
        return "red"
    if column == "LAG" and cells["LAG"].isdigit() and int(cells["LAG"]) >= LAG_WARNING_ENTRIES:
        return "yellow"
    return "bold" if cells["ROLE"] == "leader" else ""


def _render_peer_links(node: ObservedNode) -> Text:
    parts = [
        Text(f"{peer_id} {'up' if is_up else 'DOWN'}", style="green" if is_up else "bold red")
        for peer_id, is_up in node.peer_links
    ]
    return Text(", ").join(parts) if parts else Text("-")


def _format_optional_int(number: int | None) -> str:
    return "" if number is None else str(number)


def _format_age(age_s: float) -> str:
    if age_s < 1:
        return "just now"
    return f"{age_s:.0f} s ago" if age_s < 120 else f"{age_s / 60:.0f} min ago"
