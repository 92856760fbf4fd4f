"""``raftkv top`` and ``raftkv slow``: the main sources of load, and recent slow requests."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any

import click

from raftkv import Client
from raftkv.cli.options import pass_read_client
from raftkv.cli.output import print_json, print_message, print_table

# Maps each table of request counts in the activity report to the heading of its name column.
_COLUMN_BY_TABLE = {"users": "user", "clients": "client", "prefixes": "prefix", "nodes": "node"}


@click.command()
@pass_read_client
def top(client: Client, output: str) -> None:
    """Show the busiest users, clients and prefixes.

    Counts the last minute's requests on all nodes of all groups. On a busy node, the numbers are estimates.
    Also reports nodes with a slow disk. Requires the admin permission.
    """
    activity = client.nodes.activity()
    if output == "json":
        print_json({name: activity[name] for name in (*_COLUMN_BY_TABLE, "warnings")})
        return
    total = sum(activity["nodes"].values())
    click.echo(f"Requests in the last minute: {total}")
    for table_name, column in _COLUMN_BY_TABLE.items():
        rows = [
            (str(count), f"{count / (total or 1):.0%}", label)
            for label, count in activity[table_name].items()
        ]
        if rows:
            click.echo()
            print_table(("requests", "share", column), rows, numbers=("requests", "share"))
    _print_warnings(activity)


@click.command()
@click.option("--limit", type=click.IntRange(min=1), default=20, metavar="N", help="Show the latest N.")
@pass_read_client
def slow(limit: int, client: Client, output: str) -> None:
    """Show recent requests that took over 100 ms, and why.

    Queries all nodes of all groups, and reports nodes with a slow disk. Requires the admin permission.
    Requests that wait by design, such as watches, aren't listed.

    \b
    SPENT ON says what a request waited for, in milliseconds:
      commit      the disks and links of a majority, and earlier writes
      read        the leader's confirmation, and reading the keys
      busy        the node's CPU: see "raftkv top"
      login       authentication
      upload      the client, which sent the body slowly
      memory      memory for its response
      forwarding  another group
    """
    activity = client.nodes.activity()
    latest = activity["slow"][-limit:]
    if output == "json":
        print_json({"slow": latest, "warnings": activity["warnings"]})
        return
    columns = ("time", "node", "user", "client", "request", "key", "status", "ms", "spent on")
    print_table(
        columns,
        [_format_slow_request_row(request) for request in latest],
        empty="No slow requests",
        numbers=("ms",),
    )
    _print_warnings(activity)


def _format_slow_request_row(request: Mapping[str, Any]) -> list[str]:
    return [
        datetime.fromisoformat(request["time"]).astimezone().strftime("%m-%d %H:%M:%S"),
        *(request[name] or "" for name in ("node", "user", "client", "request", "key")),
        str(request["status"] or ""),
        str(request["duration_ms"]),
        ", ".join(f"{phase} {spent_ms}" for phase, spent_ms in request["phases_ms"].items()),
    ]


def _print_warnings(activity: Mapping[str, Any]) -> None:
    for text in activity["warnings"]:
        print_message(text, fg="yellow", err=True)
