"""Common parts of ``raftkv lock`` and ``raftkv election``: clients wait in order, and the first one
holds the lock or is the leader.
"""

from __future__ import annotations

import sys
import time
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import dataclass

import click

from raftkv import Client, LockHeld, LockLost, RaftkvError, Run
from raftkv.base.platforms import require_unix
from raftkv.base.threads import in_background
from raftkv.cli.options import combined, ttl_option, wait_time
from raftkv.cli.output import Failure, print_json, print_rows, printable
from raftkv.cli.signals import end_on_sigterm
from raftkv.client.encoding import key_bytes
from raftkv.client.results import Holder, LockInfo
from raftkv.client.sync.calls import Elections, Locks
from raftkv.client.sync.locks import KeptLease

MIN_TTL_S = 0.1  # of a lease
_CHECK_S = 0.05  # how often a process that waits checks its lease
_RENEWED_LATE = (
    "the lease was not renewed in time. Check the cluster with 'raftkv status'. If it was only slow, "
    "use a longer --ttl"
)


@dataclass(frozen=True, slots=True)
class LockTarget:
    """A lock or an election. As text, it is what its holder holds."""

    calls: Locks | Elections
    what: str  # "lock" or "leadership of"
    name: str
    limit: int | None = None  # of a semaphore

    def acquire(self, lease: int, value: bytes, wait_s: float) -> Holder:
        return self.calls.acquire(self.name, lease, value=value, wait=wait_s, limit=self.limit)

    def __str__(self) -> str:
        return f"the {self.what} {printable(key_bytes(self.name))}"


def show_holder(target: LockTarget, found: LockInfo, title: str, output: str) -> None:
    """``title``: of the column with the holder. Raises ``Failure`` if there is none."""
    if output == "json":
        print_json(found.document)
    elif found.holder is not None:
        row = (*holder_cells(found.holder), str(found.waiters))
        print_rows((title, "fencing token", "lease", "waiting"), [row], styles={title: "green"})
        if found.holders > 1:
            click.echo(f"{found.holders} hold it together. This is the first of them.")
    if found.holder is None:
        raise Failure(f"{target} is not held")


def holder_cells(holder: Holder) -> tuple[str, str, str]:
    """Its value, fencing token and lease."""
    return printable(holder.value), str(holder.fencing_token), str(holder.lease)


# -- a command that runs while its process holds the lock ---------------------------------------------------


class CommandPrevented(Exception):
    """A lease has ended, or is about to. The text says whether the command had started."""


holding_options = combined(
    ttl_option(
        "If this process dies, another one can take over after this time. The command outlasts outages of "
        "a quarter of it."
    ),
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
    client: Client,
    target: LockTarget,
    command: tuple[str, ...],
    *,
    ttl_s: float,
    wait_s: float,
    value: bytes,
) -> int:
    """Wait for ``target``, run ``command``, and release it. Returns the exit code. Raises ``RaftkvError``,
    and ``Failure`` if it was lost.
    """
    require_unix("Running a COMMAND")
    end_on_sigterm()
    lease = client.kept_lease(max(MIN_TTL_S, ttl_s), key=target.name)
    was_lost = False
    try:
        lease.start()
        held = _acquire(target, lease, wait_s, value)
        variables = {
            "RAFTKV_FENCING_TOKEN": str(held.fencing_token),
            "RAFTKV_HELD_LEASE": str(lease.id),  # NB: RAFTKV_LEASE would be --lease of every put within it
        }
        return run_while_valid(lease, command, variables, lease.ttl_s)
    except CommandPrevented as prevented:
        was_lost = True
        why = lease.why_lost if lease.lost else _RENEWED_LATE
        raise Failure(f"{target} was lost, so {prevented}: {why}") from None
    finally:
        try:
            lease.end(client.timeout_s)
        except RaftkvError as error:
            if not was_lost:
                click.echo(f"Can't release {target} ({error}). It expires within {ttl_s:g} s", err=True)


def wait_with_lease(target: LockTarget, lease: int, wait_s: float, value: bytes) -> Holder:
    """Wait for ``target``. ``lease`` outlives this process, so giving up includes leaving the queue."""
    end_on_sigterm()
    try:
        return target.acquire(lease, value, wait_s)
    except (LockHeld, KeyboardInterrupt, SystemExit):
        try:
            if wait_s:
                target.calls.release(target.name, lease)
        except RaftkvError as error:
            click.echo(f"Can't leave the queue ({error}). Lease {lease} may still get {target}", err=True)
        raise


def _acquire(target: LockTarget, lease: KeptLease, wait_s: float, value: bytes) -> Holder:
    """Raises ``LockLost`` as soon as the lease is lost. On a terminal, it says that it waits."""
    if wait_s and sys.stderr.isatty():
        with suppress(LockHeld):
            return target.acquire(lease.id, value, 0)
        click.echo(f"Waiting for {target}, for up to {wait_s:g} s", err=True)
    waiting = in_background(target.acquire, lease.id, value, wait_s)
    while not (waiting.done() or lease.lost):
        wait([waiting], _CHECK_S)
    if lease.lost and not (waiting.done() and waiting.exception()):  # a response may be old
        raise LockLost(f"the place in the queue for {target} was lost: {lease.why_lost}")
    return waiting.result()


def run_while_valid(
    lease: KeptLease | Run, command: tuple[str, ...], variables: dict[str, str], ttl_s: float
) -> int:
    """The command's exit code. If this process is told to end meanwhile, it exits with that code. Raises
    ``CommandPrevented``.
    """
    from raftkv.cli.coordination.child import GRACE_SHARE, POLL_S, child  # noqa: PLC0415 - it needs Unix

    while lease.valid_until - time.monotonic() <= ttl_s * GRACE_SHARE:  # it would be stopped at once
        if lease.lost:
            raise CommandPrevented("the command was not started")
        time.sleep(POLL_S)
    with child(command, variables, ttl_s=ttl_s, until_s=lease.valid_until) as running:
        code = None
        while code is None:
            running.may_run_until(lease.valid_until)
            code = running.wait(POLL_S)
        if running.finish() or lease.lost:
            raise CommandPrevented("the command was stopped")
        if running.endings:
            sys.exit(code)
        return code
