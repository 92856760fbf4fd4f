"""``raftkv election ...``: run a command while being the leader, show and follow the leader, resign."""

from __future__ import annotations

import sys

import click

from raftkv.cli.cluster import Cluster
from raftkv.cli.coordination.queues import (
    QueueTarget,
    holder_cells,
    holding_options,
    run_while_held,
    show_holder,
    states,
    wait_with_lease,
)
from raftkv.cli.options import ParentCommand, cluster_options, lease_option, limit_option, raw_bytes, raw_key
from raftkv.cli.output import Failure, print_json, printable, show
from raftkv.client.recipes.locks import proclamation
from raftkv.client.requests import Request, query_of

name_argument = click.argument("name", callback=raw_key)
leader_lease_option = lease_option("The leader's lease.", required=True)


def _queue(name: bytes) -> QueueTarget:
    return QueueTarget("/v1/elections", "leadership of", name)


@click.group()
def election() -> None:
    """Elect a leader among several processes."""


@election.command(cls=ParentCommand)
@name_argument
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option("--value", callback=raw_bytes, help="Value that the leader publishes, such as its address.")
@lease_option("Use this lease, without a COMMAND.")
@holding_options
@cluster_options
def campaign(
    *,
    name: bytes,
    command: tuple[str, ...],
    value: bytes | None,
    lease: int | None,
    ttl_s: float,
    wait_s: float,
    cluster: Cluster,
    output: str,
) -> None:
    """Run COMMAND while this process is the leader of NAME.

    Waits to be elected, and resigns when COMMAND ends. COMMAND is stopped if leadership is lost, as with
    raftkv lock. With --lease, it only waits to be elected: renew the lease with raftkv lease keepalive.
    """
    queue, value = _queue(name), value or b""
    if (lease is None) == (not command):
        raise click.UsageError("Give a COMMAND to run, after --, or use --lease.")
    if lease is None:
        sys.exit(run_while_held(cluster, queue, command, ttl_s=ttl_s, wait_s=wait_s, value=value))
    held = wait_with_lease(cluster, queue, lease, wait_s, value)
    show(held, output, f"lease {lease} holds {queue} (fencing token {held.get('fencing_token')})")


@election.command()
@name_argument
@cluster_options
def leader(name: bytes, cluster: Cluster, output: str) -> None:
    """Show the leader of NAME. Exits with 1 if there is none."""
    show_holder(cluster, _queue(name), "leader", output)


@election.command()
@name_argument
@limit_option
@cluster_options
def observe(name: bytes, limit: int | None, cluster: Cluster, output: str) -> None:
    """Print the leader of NAME, now and after each change.

    Each line has "leads", the value, the fencing token and the lease, separated by tabs, or only "no leader".
    If the leader changes quickly, some changes may be skipped. Ctrl-C stops it.
    """
    for event in states(cluster, f"{_queue(name).path}/observe", (), "leader", limit):
        if output == "json":
            print_json(event)
            continue
        holder = event.get("leader")
        word, colour = ("leads", "green") if holder else ("no leader", "yellow")
        cells = holder_cells(holder) if holder else ()
        click.echo("\t".join((click.style(word, fg=colour), *cells)))


@election.command()
@name_argument
@click.argument("value", callback=raw_bytes)
@leader_lease_option
@cluster_options
def proclaim(name: bytes, value: bytes, lease: int, cluster: Cluster, output: str) -> None:
    """Change the value that the leader of NAME publishes."""
    queue = _queue(name)
    done = cluster.call(proclamation(queue.path, lease, value))
    show(done, output, f"lease {lease} holds {queue} with the value {printable(value)}")


@election.command()
@name_argument
@leader_lease_option
@cluster_options
def resign(name: bytes, lease: int, cluster: Cluster, output: str) -> None:
    """Give up leadership of NAME, or stop waiting for it.

    Exits with 1 if the lease neither led nor waited. This doesn't stop a COMMAND of raftkv election campaign:
    use raftkv lease revoke for that.
    """
    queue = _queue(name)
    done = cluster.call(Request("DELETE", queue.path, query_of(lease=lease), is_write=True))
    left = f"lease {lease} has left {queue} (revision {done.get('revision')})"
    show(done, output, left if done.get("deleted") else "")
    if not done.get("deleted"):
        raise Failure(f"lease {lease} neither holds {queue} nor waits for it")
