"""Rendering of the ``raftkv status`` table, with ``rich`` on a terminal and as plain columns in a pipe.

A node's ``report`` is its status document, or None if the node is unreachable. ``now_s`` is always a value of
``time.monotonic()``.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raftkv.base.text import format_age_rounded_down, format_count
from raftkv.cli.admin.cluster_observer import (
    ClusterEvent,
    ObservedNode,
    compute_apply_lag,
    find_leader,
    find_unpolled_leader_id,
    is_log_stuck,
)
from raftkv.cli.output import format_columns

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

_STUCK_LOG_MESSAGE = "The log is stuck, and writes time out."


def format_plain_table(nodes: Sequence[ObservedNode], now_s: float) -> str:
    """Return aligned columns without colors: a header, and a line for each node."""
    leader = find_leader(nodes)
    return format_columns(
        [COLUMNS, *(_format_node_row(node, leader, now_s) for node in _sort_by_name(nodes))]
    )


def render_live_view(
    nodes: Sequence[ObservedNode], events: Sequence[ClusterEvent], now_s: float, width: int, max_events: int
) -> RenderableType:
    """Return the screen of ``status --watch``: the table, a summary, and the latest events."""
    recent = list(events)[-max_events:] if max_events > 0 else []
    lines = [_render_event(event, now_s) for event in recent] or [Text("no events yet", style="dim")]
    return Group(
        render_rich_table(nodes, now_s, width), Text(), *render_terminal_footer(nodes, now_s), Text(), *lines
    )


def render_rich_table(nodes: Sequence[ObservedNode], now_s: float, width: int) -> Table:
    """Return the table for a screen of ``width`` characters. A narrow screen gets fewer columns."""
    columns = [name for name in COLUMNS if width >= MIN_WIDE_SCREEN_WIDTH or name not in WIDE_ONLY_COLUMNS]
    leader = find_leader(nodes)
    table = Table(box=None, pad_edge=False, header_style="bold", expand=False)
    for column in columns:
        table.add_column(
            column, justify="right" if column in NUMERIC_COLUMNS else "left", no_wrap=column != "LINKS"
        )
    for node in _sort_by_name(nodes):
        cells = dict(zip(COLUMNS, _format_node_row(node, leader, now_s), strict=True))
        row = [
            Text(cells[column] or "-", style=_choose_cell_style(column, cells, node)) for column in columns
        ]
        # The last column, LINKS, colors each peer by the state of its connection.
        row[-1] = _render_peer_links(node)
        table.add_row(*row)
    return table


def render_terminal_footer(nodes: Sequence[ObservedNode], now_s: float) -> list[Text]:
    """Return the lines below ``render_rich_table``: the summary, unreachable nodes and warnings.

    The reason why a node is unreachable appears here, because it doesn't fit in the table's columns.
    """
    reasons = [
        Text(f"{node.name} is unreachable: {_format_unreachable_reason(node, now_s)}", style="red")
        for node in _sort_by_name(nodes)
        if not node.is_reachable
    ]
    return [render_quorum_summary(nodes), *reasons, *render_notes(nodes)]


def render_quorum_summary(nodes: Sequence[ObservedNode]) -> Text:
    """Return a line with the leader, how many nodes are up, and how many more failures are tolerated."""
    leader = find_leader(nodes)
    responding_count = sum(1 for node in nodes if node.is_reachable)
    if leader is None and (leader_id := find_unpolled_leader_id(nodes)):
        text = f"Leader {leader_id}, which was not queried. "
        if is_log_stuck(nodes):
            return Text(text + _STUCK_LOG_MESSAGE, style="bold red")
        return Text(f"{text}To see all nodes, add --discover")
    if leader is None:
        return Text(f"No leader. {responding_count} of {len(nodes)} nodes respond", style="bold red")
    members = {leader.name, *(link.peer_id for link in leader.peer_links)}
    connected = {leader.name, *(link.peer_id for link in leader.peer_links if link.is_connected)}
    disconnected = members - connected

    # During a membership change, there are two voter sets, and each needs a majority.
    voter_sets = leader.voter_sets or [members]
    quorum_margin = min(_count_voters_beyond_majority(voters, connected) for voters in voter_sets)
    text = (
        f"Leader {leader.name}, term {leader.get_reported_int('term')}. "
        f"{len(connected)} of {len(members)} nodes up. "
    )
    advice = f" Start or reconnect {', '.join(sorted(disconnected))}." if disconnected else ""
    if quorum_margin < 0:
        return Text(f"{text}No quorum.{advice}", style="bold red")
    if is_log_stuck(nodes):
        return Text(text + _STUCK_LOG_MESSAGE + advice, style="bold red")
    up_to_date = connected - leader.members_catching_up
    spare_voters = min(_count_voters_beyond_majority(voters, up_to_date) for voters in voter_sets)
    if spare_voters < 0:
        return Text(f"{text}Writes wait until a node has caught up.{advice}", style="bold red")
    if spare_voters:
        noun = "more node" if disconnected else "node"
        tolerated = f"The cluster tolerates the loss of {format_count(spare_voters, noun)}."
    else:
        tolerated = "The cluster has no node to spare."
    style = "green" if spare_voters and up_to_date == members else "yellow"
    return Text(text + tolerated + advice, style=style)


def _count_voters_beyond_majority(voters: set[str], connected: set[str]) -> int:
    """Return how many more voters may fail: 1 if 4 of 5 are connected, and -1 (no quorum) if 2 of 5 are."""
    majority = len(voters) // 2 + 1
    return len(connected & voters) - majority


def render_plain_footer(nodes: Sequence[ObservedNode]) -> list[Text]:
    """Return the lines below ``format_plain_table``.

    They contain the notes, preceded by the summary if the log is stuck, or a member is down or behind.
    """
    leader = find_leader(nodes)
    is_node_down = leader is not None and not all(link.is_connected for link in leader.peer_links)
    is_catching_up = leader is not None and bool(leader.members_catching_up)
    if is_node_down or is_catching_up or is_log_stuck(nodes):
        return [render_quorum_summary(nodes), *render_notes(nodes)]
    return render_notes(nodes)


def render_notes(nodes: Sequence[ObservedNode]) -> list[Text]:
    """Return a line for each node that avoids leadership, followed by the warnings."""
    avoiding = [node for node in _sort_by_name(nodes) if (node.report or {}).get("avoids_leadership")]
    lines = [Text(f"{node.name} avoids leadership (--avoid-leadership)") for node in avoiding]
    return [*lines, *render_warnings(nodes)]


def render_warnings(nodes: Sequence[ObservedNode]) -> list[Text]:
    """Return the nodes' warnings.

    A condition that several nodes report appears only once, with the leader's message if it has one.
    """
    warnings = {name: text for node in _sort_by_name(nodes) for name, text in node.warnings.items()}
    if (leader := find_leader(nodes)) is not None:
        warnings |= leader.warnings
    return [Text(str(text), style="yellow") for text in warnings.values()]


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


def _format_node_row(node: ObservedNode, leader: ObservedNode | None, now_s: float) -> list[str]:
    """Return one cell for each of ``COLUMNS``."""
    if node.report is None:
        # Only NODE and ROLE are known. The plain table shows the reason in the last column.
        blanks = ["" for _ in COLUMNS[2:-1]]
        return [node.name, "unreachable", *blanks, _format_unreachable_reason(node, now_s)]
    log_indexes = [node.get_reported_int(name) for name in ("commit_index", "last_applied", "last_index")]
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
