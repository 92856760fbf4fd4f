"""Common parts of ``raftkv lock`` and ``raftkv election``: queues of clients, of which the first one
holds the lock or is the leader.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any

import click

from raftkv.cli.cluster import Cluster
from raftkv.cli.coordination.child import POLL_S, child, end_on_sigterm
from raftkv.cli.data.watch import following
from raftkv.cli.options import combined, ttl_option, wait_time
from raftkv.cli.output import Failure, print_json, print_rows, printable
from raftkv.client.calls.leases import KeptLease, LeaseCalls
from raftkv.client.encoding import name_path, read_field
from raftkv.client.recipes.locks import acquired, acquired_while_kept
from raftkv.client.requests import Query, Request, query_of
from raftkv.errors import LockHeld, RaftkvError

MIN_TTL_S = 0.1  # of a lease


@dataclass(frozen=True, slots=True)
class QueueTarget:
    """A lock or an election. As text, it is what its holder holds."""

    at: str  # "/v1/locks" or "/v1/elections"
    what: str  # "lock" or "leadership of"
    name: bytes

    @property
    def path(self) -> str:
        return name_path(self.at, self.name)

    def __str__(self) -> str:
        return f"the {self.what} {printable(self.name)}"


def show_holder(cluster: Cluster, queue: QueueTarget, field: str, output: str) -> None:
    """``field``: of the response, with the holder. Raises ``Failure`` if there is none."""
    found = cluster.get(queue.path)
    holder = found.get(field)
    if output == "json":
        print_json(found)
    elif holder:
        row = (*holder_cells(holder), str(found.get("waiters", 0)))
        print_rows((field, "fencing token", "lease", "waiting"), [row], styles={field: "green"})
    if not holder:
        raise Failure(f"{queue} is not held")


def holder_cells(holder: Mapping[str, Any]) -> tuple[str, str, str]:
    """Its value, fencing token and lease."""
    return printable(read_field(holder, "value")), str(holder["fencing_token"]), str(holder["lease"])


def states(
    cluster: Cluster, path: str, query: Query, kind: str, limit: int | None
) -> Iterator[dict[str, Any]]:
    """Events of ``kind`` in the stream at ``path``: the state now, and after each change, up to ``limit``.
    Ctrl-C ends it.
    """
    with following(cluster, path, query, has_ids=False) as events:
        yield from islice((event for event in events if event["event"] == kind), limit)


# -- a command that runs while its process is the first in the queue ----------------------------------------


holding_options = combined(
    ttl_option("If this process dies, another one can take over after this time."),
    click.option(
        "--wait",
        "wait_s",
        callback=wait_time,
        default="1h",
        metavar="DURATION",
        help="How long to wait for the lock or leadership. 0s: don't wait.",
    ),
)


def run_while_held(
    cluster: Cluster,
    queue: QueueTarget,
    command: tuple[str, ...],
    *,
    ttl_s: float,
    wait_s: float,
    value: bytes,
) -> int:
    """Wait for ``queue``, run ``command``, and release it. Returns the exit code. Raises ``RaftkvError``, and
    ``Failure`` if it was lost.
    """
    end_on_sigterm()
    lease = KeptLease(LeaseCalls(cluster.caller), max(MIN_TTL_S, ttl_s), queue.name)
    was_lost = False
    try:
        cluster.run(lease.start())
        held = _acquire(cluster, queue, lease, wait_s, value)
        code = _run(lease, command, int(held["fencing_token"]))
        if code is None:
            was_lost = True
            why = lease.why_lost if lease.lost else "the lease could not be renewed in time"
            raise Failure(f"{queue} was lost, so the command was stopped: {why}")
        return code
    finally:
        try:
            cluster.run(lease.end(cluster.timeout_s))
        except RaftkvError as error:
            if not was_lost:
                click.echo(f"Can't release {queue} ({error}). It expires within {ttl_s:g} s", err=True)


def wait_with_lease(
    cluster: Cluster, queue: QueueTarget, lease: int, wait_s: float, value: bytes
) -> dict[str, Any]:
    """See ``acquired``. ``lease`` outlives this process, so giving up includes leaving the queue."""
    end_on_sigterm()
    try:
        return cluster.run(acquired(cluster.caller, queue.path, lease, wait_s, value))
    except (LockHeld, KeyboardInterrupt, SystemExit):
        try:
            if wait_s:
                cluster.call(Request("DELETE", queue.path, query_of(lease=lease)))
        except RaftkvError as error:
            click.echo(f"Can't leave the queue ({error}). Lease {lease} may still get {queue}", err=True)
        raise


def _acquire(
    cluster: Cluster, queue: QueueTarget, lease: KeptLease, wait_s: float, value: bytes
) -> dict[str, Any]:
    """See ``acquired_while_kept``. On a terminal, it says that it waits."""
    if wait_s and sys.stderr.isatty():
        with suppress(LockHeld):
            return cluster.run(acquired(cluster.caller, queue.path, lease.id, 0.0, value))
        click.echo(f"Waiting for {queue}, for up to {wait_s:g} s", err=True)
    return cluster.run(acquired_while_kept(cluster.caller, queue.path, lease, wait_s, value, what=queue))


def _run(lease: KeptLease, command: tuple[str, ...], token: int) -> int | None:
    """The command's exit code; None if it was stopped because the lease ended."""
    variables = {
        "RAFTKV_FENCING_TOKEN": str(token),
        "RAFTKV_HELD_LEASE": str(lease.id),  # NB: RAFTKV_LEASE would be --lease of every put within it
    }
    with child(command, variables, ttl_s=lease.ttl_s, until_s=lease.valid_until) as running:
        code = None
        while code is None:
            running.may_run_until(lease.valid_until)
            code = running.wait(POLL_S)
        return None if running.finish() or lease.lost else code
