"""Rendering of the ``raftkv status`` table, with ``rich`` on a terminal and as plain columns in a pipe.

A *view* (``ObservedNode``) is the latest known state of one node. Its ``report`` is the node's status
document, or None if the node is unreachable, and its ``links`` are its connections to peers. ``now_s`` is
always a value of ``time.monotonic()``.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raftkv.base.text import format_count, format_rough_age
from raftkv.cli.admin.cluster_observer import (
    ClusterEvent,
    ObservedNode,
    compute_apply_lag,
    find_leader,
    find_unpolled_leader,
)
from raftkv.cli.output import format_columns

COLUMNS = (
    *("NODE", "ROLE", "TERM", "LEADER", "COMMIT", "APPLIED", "LAST", "LAG", "REVISION"),
    *("CONSENSUS", "UNDO", "VERSION", "LINKS"),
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
    "bootstrapping": "yellow",
    "unreachable": "bold red",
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


def format_plain_table(views: Sequence[ObservedNode], now_s: float) -> str:
    """Return aligned columns without colours: a header, and a line for each node."""
    leader = find_leader(views)
    return format_columns(
        [COLUMNS, *(_format_node_row(view, leader, now_s) for view in _sort_by_name(views))]
    )


def render_live_view(
    views: Sequence[ObservedNode], events: Sequence[ClusterEvent], now_s: float, width: int, max_events: int
) -> RenderableType:
    """Return the screen of ``status --watch``: the table, a summary, and the latest events."""
    recent = list(events)[-max_events:] if max_events > 0 else []
    lines = [_render_event(event, now_s) for event in recent] or [Text("no events yet", style="dim")]
    return Group(render_rich_table(views, now_s, width), Text(), *render_footer(views, now_s), Text(), *lines)


def render_rich_table(views: Sequence[ObservedNode], now_s: float, width: int) -> Table:
    """Return the table for a screen of ``width`` characters. A narrow screen gets fewer columns."""
    columns = [name for name in COLUMNS if width >= MIN_WIDE_SCREEN_WIDTH or name not in WIDE_ONLY_COLUMNS]
    leader = find_leader(views)
    table = Table(box=None, pad_edge=False, header_style="bold", expand=False)
    for column in columns:
        table.add_column(
            column, justify="right" if column in NUMERIC_COLUMNS else "left", no_wrap=column != "LINKS"
        )
    for view in _sort_by_name(views):
        cells = dict(zip(COLUMNS, _format_node_row(view, leader, now_s), strict=True))
        row = [
            Text(cells[column] or "-", style=_choose_cell_style(column, cells, view)) for column in columns
        ]
        # The last column, LINKS, has a separate color for each peer.
        row[-1] = _render_links(view)
        table.add_row(*row)
    return table


def render_footer(views: Sequence[ObservedNode], now_s: float) -> list[Text]:
    """Return the lines below ``render_rich_table``: the summary, unreachable nodes and warnings.

    The reason why a node is unreachable appears here, because it doesn't fit in the table's columns.
    """
    unreachable = (view for view in _sort_by_name(views) if view.report is None)
    reasons = [
        Text(f"{view.name} is unreachable: {_format_unreachable_reason(view, now_s)}", style="red")
        for view in unreachable
    ]
    return [render_summary(views), *reasons, *render_warnings(views)]


def render_summary(views: Sequence[ObservedNode]) -> Text:
    """Return a line with the leader, how many nodes are up, and how many more failures are tolerated."""
    leader = find_leader(views)
    responding_count = sum(1 for view in views if view.report is not None)
    if leader is None and (name := find_unpolled_leader(views)):
        return Text(f"Leader {name}, which was not queried. To see all nodes, add --discover")
    if leader is None:
        return Text(f"No leader. {responding_count} of {len(views)} nodes respond", style="bold red")
    members = {leader.name, *(node for node, _ in leader.links)}
    connected = {leader.name, *(node for node, is_up in leader.links if is_up)}
    # The number of connected voters beyond a majority. It is negative if there is no quorum. During a
    # membership change, there are two voter sets, and each needs a majority.
    spare_voters = min(
        len(connected & voters) - (len(voters) // 2 + 1) for voters in leader.voter_sets or [members]
    )
    text = (
        f"Leader {leader.name}, term {leader.get_int('term')}. {len(connected)} of {len(members)} nodes up. "
    )
    advice = f" Start or reconnect {', '.join(sorted(members - connected))}." if members - connected else ""
    if spare_voters < 0:
        return Text(f"{text}No quorum.{advice}", style="bold red")
    if leader.report is not None and leader.report.get("log_stuck"):
        return Text(f"{text}The log is stuck, and writes time out.{advice}", style="bold red")
    tolerated = (
        f"{format_count(spare_voters, 'more node')} may fail." if spare_voters else "No more nodes may fail."
    )
    return Text(text + tolerated + advice, style="green" if spare_voters and not advice else "yellow")


def render_plain_footer(views: Sequence[ObservedNode]) -> list[Text]:
    """Return the lines below ``format_plain_table``.

    They contain the warnings, preceded by the summary if the leader is disconnected from a peer.
    """
    leader = find_leader(views)
    is_node_down = leader is not None and not all(is_up for _, is_up in leader.links)
    return [render_summary(views), *render_warnings(views)] if is_node_down else render_warnings(views)


def render_warnings(views: Sequence[ObservedNode]) -> list[Text]:
    """Return the nodes' warnings.

    A condition that several nodes report appears only once, with the leader's message if it has one.
    """
    warnings = {name: text for view in _sort_by_name(views) for name, text in view.warnings.items()}
    if (leader := find_leader(views)) is not None:
        warnings |= leader.warnings
    return [Text(str(text), style="yellow") for text in warnings.values()]


def format_event(event: ClusterEvent, now_s: float) -> str:
    """Format an event with its local time, such as ``14:03:22.1  n2 is the leader, term 4``."""
    wall_s = time.time() - (now_s - event.at_s)
    clock = time.strftime("%H:%M:%S", time.localtime(wall_s))
    return f"{clock}.{int(wall_s * 10) % 10}  {event.text}"


def _render_event(event: ClusterEvent, now_s: float) -> Text:
    return Text(format_event(event, now_s), style=EVENT_STYLES[event.kind], overflow="ellipsis", no_wrap=True)


def _sort_by_name(views: Sequence[ObservedNode]) -> list[ObservedNode]:
    return sorted(views, key=lambda view: (view.node is None, view.name))


def _format_node_row(view: ObservedNode, leader: ObservedNode | None, now_s: float) -> list[str]:
    """Return one cell for each of ``COLUMNS``."""
    if view.report is None:
        # Only NODE and ROLE are known. The reason goes in the last column.
        blanks = ["" for _ in COLUMNS[2:-1]]
        return [view.name, "unreachable", *blanks, _format_unreachable_reason(view, now_s)]
    log_indexes = [view.get_int(name) for name in ("commit_index", "last_applied", "last_index")]
    lag = compute_apply_lag(view, leader)
    return [
        view.name,
        _format_role(view, leader),
        _format_number(view.get_int("term")),
        str(view.report.get("leader") or ""),
        *map(_format_number, log_indexes),
        _format_number(lag),
        _format_number(view.get_int("revision")),
        str(view.report.get("consensus") or ""),
        _format_history_age(view.report.get("archive")),
        str(view.report.get("version") or ""),
        ", ".join(f"{node} {'up' if is_up else 'DOWN'}" for node, is_up in view.links),
    ]


def _format_history_age(archive: object) -> str:
    """Format the UNDO column: how far back the node's archive (its on-disk history of keys) reaches."""
    reach_ms = archive.get("reach_ms") if isinstance(archive, Mapping) else None
    return format_rough_age(reach_ms) if isinstance(reach_ms, int) else ""


def _format_unreachable_reason(view: ObservedNode, now_s: float) -> str:
    return f"{view.error}, {_format_age(now_s - view.since_s)}" if view.error else ""


def _format_role(view: ObservedNode, leader: ObservedNode | None) -> str:
    if view.role == "leader" and view is not leader:
        # This node doesn't know yet that it was replaced.
        return "old leader"
    return view.role.replace("_", "-")


def _choose_cell_style(column: str, cells: dict[str, str], view: ObservedNode) -> str:
    role_style = ROLE_STYLES.get(cells["ROLE"], "")
    if column in ("NODE", "ROLE"):
        return role_style
    if view.report is None:
        return "red"
    if column == "LAG" and cells["LAG"].isdigit() and int(cells["LAG"]) >= LAG_WARNING_ENTRIES:
        return "yellow"
    return "bold" if cells["ROLE"] == "leader" else ""


def _render_links(view: ObservedNode) -> Text:
    parts = [
        Text(f"{node} {'up' if is_up else 'DOWN'}", style="green" if is_up else "bold red")
        for node, is_up in view.links
    ]
    return Text(", ").join(parts) if parts else Text("-")


def _format_number(number: int | None) -> str:
    return "" if number is None else str(number)


def _format_age(seconds: float) -> str:
    if seconds < 1:
        return "just now"
    return f"{seconds:.0f} s ago" if seconds < 120 else f"{seconds / 60:.0f} min ago"
