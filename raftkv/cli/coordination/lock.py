"""``raftkv lock NAME -- COMMAND``: run a command while holding a lock."""

from __future__ import annotations

import sys

import click

from raftkv.cli.cluster import Cluster
from raftkv.cli.coordination.queues import QueueTarget, holding_options, run_while_held, show_holder
from raftkv.cli.options import ParentCommand, cluster_options, raw_key
from raftkv.client.recipes.locks import this_process


@click.command(cls=ParentCommand)
@click.argument("name", callback=raw_key)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option("--show", is_flag=True, help="Show the holder, and how many are waiting.")
@holding_options
@cluster_options
def lock(
    *,
    name: bytes,
    command: tuple[str, ...],
    show: bool,
    ttl_s: float,
    wait_s: float,
    cluster: Cluster,
    output: str,
) -> None:
    """Run COMMAND while holding the lock NAME.

    Waits for the lock, and releases it when COMMAND ends. If the lock is lost or this process dies, COMMAND
    and its child processes are stopped before another process can get the lock.

    COMMAND finds a fencing token in RAFTKV_FENCING_TOKEN. It is larger for each later holder: send it with
    writes, so that late ones can be rejected.

    Returns the exit code of COMMAND, or 1 if the lock wasn't acquired or was lost.
    """
    queue = QueueTarget("/v1/locks", "lock", name)
    if show == bool(command):
        raise click.UsageError("Give a COMMAND to run, after --, or use --show.")
    if show:
        show_holder(cluster, queue, "holder", output)
    else:
        sys.exit(run_while_held(cluster, queue, command, ttl_s=ttl_s, wait_s=wait_s, value=this_process()))
