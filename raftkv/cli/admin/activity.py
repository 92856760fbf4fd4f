"""``raftkv top`` and ``raftkv slow``: who makes the load, and which requests were slow."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

import click

from raftkv import Client
from raftkv.cli.options import read_options
from raftkv.cli.output import escape_bytes, print_json, print_rows

_COLUMN_BY_TABLE = {"users": "user", "clients": "client", "prefixes": "prefix", "nodes": "node"}


@click.command()
@read_options
def top(client: Client, output: str) -> None:
    """Show the busiest users, clients and prefixes.

    It counts the requests of the last minute, on all nodes of all groups. On a busy node, the numbers are
    estimates. It also names the nodes that have a slow disk, and needs the permission admin.
    """
    found = client.nodes.activity()
    if output == "json":
        print_json({name: found[name] for name in (*_COLUMN_BY_TABLE, "warnings")})
        return
    total = sum(found["nodes"].values())
    click.echo(f"Requests in the last minute: {total}")
    for name, column in _COLUMN_BY_TABLE.items():
        rows = [
            (str(count), f"{count / (total or 1):.0%}", _escape_controls(each))
            for each, count in found[name].items()
        ]
        if rows:
            click.echo()
            print_rows(("requests", "share", column), rows, numbers=("requests", "share"))
    _print_warnings(found)


@click.command()
@click.option("--limit", type=click.IntRange(min=1), default=20, metavar="N", help="Show the latest N.")
@read_options
def slow(limit: int, client: Client, output: str) -> None:
    """Show recent requests that took over 100 ms, and why.

    It asks all nodes of all groups, names those that have a slow disk, and needs the permission admin.
    Requests that wait by design, such as watches, aren't listed.

    \b
    SPENT ON says what a request waited for, in milliseconds:
      commit      the disks and links of a majority, and earlier writes
      read        the leader's confirmation, and reading the keys
      busy        the node's CPU: see "raftkv top"
      login       the check of its credentials
      upload      the client, which sent the body slowly
      memory      memory for its response
      forwarding  another group
    """
    found = client.nodes.activity()
    latest = found["slow"][-limit:]
    if output == "json":
        print_json({"slow": latest, "warnings": found["warnings"]})
        return
    columns = ("time", "node", "user", "client", "request", "key", "status", "ms", "spent on")
    print_rows(
        columns, [_format_request_row(each) for each in latest], empty="No slow requests", numbers=("ms",)
    )
    _print_warnings(found)


def _format_request_row(request: Mapping[str, Any]) -> list[str]:
    return [
        datetime.fromisoformat(request["time"]).astimezone().strftime("%m-%d %H:%M:%S"),
        *(_escape_controls(request[name] or "") for name in ("node", "user", "client", "request", "key")),
        str(request["status"] or ""),
        str(request["duration_ms"]),
        ", ".join(f"{phase} {spent_ms}" for phase, spent_ms in request["phases_ms"].items()),
    ]


def _escape_controls(name: str) -> str:
    """Escape control characters. Backslashes stay, because nodes have escaped the other bytes of keys."""
    return "\\".join(escape_bytes(part.encode()) for part in name.split("\\"))


def _print_warnings(found: Mapping[str, Any]) -> None:
    for text in found["warnings"]:
        click.secho(_escape_controls(text), fg="yellow", err=True)
