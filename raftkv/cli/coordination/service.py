"""``raftkv service ...``: register an instance while a command runs, list and follow instances."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Mapping
from secrets import token_hex
from typing import Any

import click

from raftkv.cli.cluster import Cluster
from raftkv.cli.coordination.child import POLL_S, child, end_on_sigterm
from raftkv.cli.coordination.queues import MIN_TTL_S, states
from raftkv.cli.options import (
    ParentCommand,
    cluster_options,
    lease_option,
    limit_option,
    raw_bytes,
    raw_key,
    ttl_option,
)
from raftkv.cli.output import (
    Failure,
    print_json,
    printable,
    reported,
    show,
    show_rows,
)
from raftkv.client.calls.leases import KeptLease, LeaseCalls, starting
from raftkv.client.encoding import name_path, read_field
from raftkv.client.recipes.services import registration
from raftkv.client.requests import Request
from raftkv.errors import RaftkvError

SERVICES = "/v1/services"
COLUMNS = ("id", "address", "lease", "meta")
STYLES = {"id": "cyan", "address": "green"}
COLOURS = {"added": "green", "removed": "red", "changed": "yellow"}
AGAIN_S = 1.0  # between attempts to register again

name_argument = click.argument("name", callback=raw_key)


@click.group()
def service() -> None:
    """Register services, and find their instances."""


def json_value(ctx: click.Context, parameter: click.Parameter, value: str | None) -> Any:
    try:
        return None if value is None else json.loads(value)
    except ValueError as error:
        raise click.BadParameter(f"{value!r} isn't valid JSON: {error}") from None


@service.command(cls=ParentCommand)
@name_argument
@click.argument("address")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option("--id", "instance", help="Id of the instance. Default: random.")
@click.option("--meta", callback=json_value, metavar="JSON", help="Additional data about the instance.")
@ttl_option("If this process dies, the instance is removed after this time.")
@lease_option("Attach the instance to this lease, without a COMMAND.")
@click.option(
    "--relist", is_flag=True, help="If the lease is lost, register again instead of stopping COMMAND."
)
@cluster_options
def register(
    *,
    name: bytes,
    address: str,
    command: tuple[str, ...],
    instance: str | None,
    meta: Any,
    ttl_s: float,
    lease: int | None,
    relist: bool,
    cluster: Cluster,
    output: str,
) -> None:
    """Register an instance of the service NAME at ADDRESS while COMMAND runs.

    If the cluster revokes the lease or it expires, COMMAND is stopped, unless you use --relist. COMMAND
    continues while no node answers. Without a COMMAND, the instance is registered for --ttl: renew its lease
    with raftkv lease keepalive.
    """
    if command and lease is not None:
        raise click.UsageError("Use either --lease or a COMMAND.")
    entry = {"id": instance or token_hex(8), "address": address, "meta": meta}
    if command:
        sys.exit(_while_running(command, cluster, name, entry, relist=relist, ttl_s=ttl_s))
    lifetime = {"ttl": f"{round(ttl_s * 1000)}ms"} if lease is None else {"lease": lease}
    unknown = "The instance may be registered. It is safe to run this again with the same --id"
    with reported(cluster.endpoints, unknown):
        done = cluster.call(registration(name, {**entry, **lifetime}))
    show(done, output, f"{entry['id']} is registered with lease {done.get('lease')}")


def _while_running(
    command: tuple[str, ...],
    cluster: Cluster,
    name: bytes,
    entry: Mapping[str, Any],
    *,
    relist: bool,
    ttl_s: float,
) -> int:
    """The command's exit code. Raises ``RaftkvError`` if the instance can't be registered, and ``Failure`` if
    its lease ends.
    """
    end_on_sigterm()
    lease = cluster.run(_registered(cluster, name, entry, ttl_s))
    try:
        with child(command, {}, ttl_s=ttl_s, until_s=float("inf")) as running:
            tried_s = 0.0
            while True:
                code = running.wait(POLL_S)
                if code is not None:
                    return code
                if not lease.lost or time.monotonic() < tried_s + AGAIN_S:
                    continue
                if not relist:
                    break
                tried_s = time.monotonic()
                try:
                    lease = cluster.run(_registered(cluster, name, entry, ttl_s))
                except RaftkvError as error:
                    click.echo(f"currently not registered: {error}", err=True)
        raise Failure(f"lease {lease.id} has ended, so the command was stopped")
    finally:
        try:
            cluster.run(lease.end(cluster.timeout_s))
        except RaftkvError as error:
            click.echo(f"the instance remains registered for up to {ttl_s:g} s: {error}", err=True)


async def _registered(cluster: Cluster, name: bytes, entry: Mapping[str, Any], ttl_s: float) -> KeptLease:
    """Register it. Returns its lease. Raises ``RaftkvError``."""
    lease = KeptLease(LeaseCalls(cluster.caller), max(MIN_TTL_S, ttl_s), name, survives_outages=True)
    async with starting(lease):
        await cluster.caller.call(registration(name, {**entry, "lease": lease.id}))
    return lease


@service.command("list")
@click.argument("name", callback=raw_bytes, required=False)
@cluster_options
def list_services(name: bytes | None, cluster: Cluster, output: str) -> None:
    """List the instances of NAME. Without NAME, list all services."""
    found = cluster.get(name_path(SERVICES, name) if name else SERVICES)
    if name:
        rows = [_cells(each) for each in found.get("instances", ())]
        show_rows(found, output, COLUMNS, rows, empty=f"no instances of {printable(name)}", styles=STYLES)
    else:
        rows = [(printable(read_field(each, "name")),) for each in found.get("services", ())]
        show_rows(found, output, ("service",), rows, empty="no services", styles={"service": "cyan"})


@service.command("watch")
@name_argument
@limit_option
@cluster_options
def watch_service(name: bytes, limit: int | None, cluster: Cluster, output: str) -> None:
    """Print the instances of NAME, now and after each change.

    Each line has "added", "changed" or "removed", the id, address, lease and meta, separated by tabs.
    --output json prints all instances after each change. Ctrl-C stops it.
    """
    before: dict[str, tuple[str, ...]] = {}
    for event in states(cluster, name_path(SERVICES, name), (("watch", "true"),), "instances", limit):
        if output == "json":
            print_json(event)
            continue
        now = {str(each["id"]): _cells(each) for each in event["instances"]}
        for word, cells in _differences(before, now):
            click.echo("\t".join((click.style(word, fg=COLOURS[word]), *cells)))
        before = now


@service.command()
@name_argument
@click.argument("instance", metavar="ID", callback=raw_key)
@cluster_options
def remove(name: bytes, instance: bytes, cluster: Cluster, output: str) -> None:
    """Remove the instance ID of NAME. Exits with 1 if it doesn't exist."""
    done = cluster.call(Request("DELETE", name_path(SERVICES, name, instance), is_write=True))
    what = f"instance {printable(instance)} of {printable(name)}"
    show(done, output, f"removed {what} (revision {done.get('revision')})" if done.get("deleted") else "")
    if not done.get("deleted"):
        raise Failure(f"there is no {what}")


def _differences(
    before: Mapping[str, tuple[str, ...]], now: Mapping[str, tuple[str, ...]]
) -> list[tuple[str, tuple[str, ...]]]:
    """("added", "changed" or "removed", cells), the removed ones first."""
    return [
        *(("removed", cells) for id_, cells in before.items() if id_ not in now),
        *(("changed" if id_ in before else "added", now[id_]) for id_ in now if before.get(id_) != now[id_]),
    ]


def _cells(instance: Mapping[str, Any]) -> tuple[str, ...]:
    meta = instance.get("meta")
    shown = "" if meta is None else json.dumps(meta, ensure_ascii=False)
    texts = (str(instance["id"]), str(instance["address"]), str(instance.get("lease") or ""), shown)
    return tuple(printable(text.encode("utf-8", "surrogateescape")) for text in texts)
