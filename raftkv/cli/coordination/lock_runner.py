"""Code shared by ``raftkv lock`` and ``raftkv election``: acquire a lock and run a command under it.

Locks and elections work the same way: clients wait in a FIFO queue, and the first is the holder or leader.
Each client's queue entry is attached to a lease, and has a ``value`` that others can read.

``wait_s`` limits the wait for the lock: 0 means don't wait, and ``inf`` means no limit.
"""

import sys
import time
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import dataclass
from math import inf

import click

from raftkv import Client, LockHeld, LockLost, NoSuchLease, RaftkvError
from raftkv.base.threads import run_in_daemon_thread
from raftkv.cli.client_log import print_to_stderr, show_client_warnings, warn_on_stderr
from raftkv.cli.coordination.supervision import (
    MIN_TTL_S,
    CommandAborted,
    CommandAbortedBeforeStart,
    CommandSpawnFailed,
    SupervisionLimits,
    init_supervisor,
    run_under_lease,
    supervision_options,
)
from raftkv.cli.options import combine_options, parse_duration_or_infinity, ttl_option
from raftkv.cli.output import CliError, escape_bytes, escape_text, print_json, print_message, print_table
from raftkv.cli.signals import exit_on_sigterm
from raftkv.client.results import Holder, LockInfo
from raftkv.client.retry_state import RetryState
from raftkv.client.sync.locks import Elections, KeptLease, Locks

# How often a waiting process checks its lease.
_POLL_S = 0.05

_LATE_RENEWAL_MESSAGE = (
    "the lease was not renewed in time. Check the cluster with 'raftkv status'. If it was only slow, "
    "use a longer --ttl"
)


@dataclass(frozen=True, slots=True)
class LockTarget:
    """The lock or election to acquire."""

    api: Locks | Elections
    label: str  # precedes the name in messages: "lock" or "leadership of"
    name: str
    max_holders: int | None = None  # only for a semaphore

    def acquire(self, lease_id: int, value: bytes, wait_s: float) -> Holder:
        timeout_s = None if wait_s == inf else wait_s
        return self.api.acquire(self.name, lease_id, value=value, wait=timeout_s, limit=self.max_holders)

    def __str__(self) -> str:
        return f"the {self.label} {escape_text(self.name)}"


def show_holder_or_fail(target: LockTarget, info: LockInfo, title: str, output: str) -> None:
    """Show the holder in a column named ``title``. Raises ``CliError`` if there is no holder."""
    if output == "json":
        print_json(info.document)
    elif info.holder is not None:
        row = (*format_holder_cells(info.holder), str(info.waiters))
        print_table((title, "fencing token", "lease", "waiting"), [row], styles={title: "green"})
        if info.holders > 1:
            click.echo(f"There are {info.holders} holders. Only the first is shown.")
    if info.holder is None:
        raise CliError(f"{target} is not held")


def format_holder_cells(holder: Holder) -> tuple[str, str, str]:
    """Return the holder's value, fencing token and lease as text."""
    return escape_bytes(holder.value), str(holder.fencing_token), str(holder.lease)


# -- running a command under a lock -------------------------------------------------------------------------


lock_options = combine_options(
    ttl_option(
        "If this process dies, another one can take over after this time. COMMAND keeps running through "
        "outages of up to a quarter of this time."
    ),
    click.option(
        "--wait",
        "wait_s",
        callback=parse_duration_or_infinity,
        metavar="DURATION",
        help="How long to wait for the lock or leadership. 0s: don't wait. Default: no limit.",
    ),
    supervision_options,
)


def run_under_lock(
    client: Client,
    target: LockTarget,
    command: tuple[str, ...],
    supervision: SupervisionLimits,
    *,
    ttl_s: float,
    wait_s: float,
    value: bytes,
) -> int:
    """Acquire ``target``, run ``command`` once, release ``target``, and return the command's exit code.

    If the lease is lost before the command starts, acquisition is retried with a new lease within ``wait_s``.
    Raises ``RaftkvError`` if acquisition fails, and ``CliError`` if no process can be created or ``target``
    is lost while the command runs.
    """
    init_supervisor()
    acquirer = _RetryingLockAcquirer(target, value, wait_s)
    while True:
        # This lease is renewed in the background. In a sharded store, ``key`` puts it in the lock's shard.
        lease = client.kept_lease(max(MIN_TTL_S, ttl_s), key=target.name)
        lost_while_running = False
        try:
            lease.start()
            with show_client_warnings():
                holder = acquirer.acquire(lease)

            # From now on, a forced release of the lock also counts as a loss of the lease.
            lease.track_lock(holder.fencing_token)

            env_vars = {
                "RAFTKV_FENCING_TOKEN": str(holder.fencing_token),
                "RAFTKV_HELD_LEASE": str(lease.id),
            }
            child = run_under_lease(lease, command, env_vars, supervision, ttl_s=lease.ttl_s)

            if child.has_received_stop_signal:
                client.stop()  # shortens the timeout, so that the release can't hold up the exit
            # The command has exited, so ``or 0`` is only for the type checker.
            return child.exit_code or 0
        except KeyboardInterrupt, SystemExit:
            client.stop()
            raise
        except CommandSpawnFailed as error:
            raise CliError(str(error)) from None
        except CommandAbortedBeforeStart as consequence:
            retry_error: RaftkvError = LockLost(f"{target} was lost, so {consequence}: {lease.why_lost}")
        except CommandAborted as consequence:
            lost_while_running = True
            client.stop()
            reason = lease.why_lost if lease.lost else _LATE_RENEWAL_MESSAGE
            raise CliError(f"{target} was lost, so {consequence}: {reason}") from None
        except RaftkvError as error:
            retry_error = error
        finally:
            _release_by_revoking_lease(client, target, lease, ttl_s, warn_on_failure=not lost_while_running)
        # Only a failure before the command started gets here, so a retry can't run it twice.
        acquirer.sleep_before_retry_or_raise(retry_error)


def _release_by_revoking_lease(
    client: Client, target: LockTarget, lease: KeptLease, ttl_s: float, *, warn_on_failure: bool
) -> None:
    """Release ``target``, or leave its wait queue."""
    try:
        lease.end(client.timeout_s)
    except RaftkvError as error:
        if warn_on_failure:
            warn_on_stderr(f"Can't release {target} ({error}). It expires within {ttl_s:g} s")


def acquire_with_existing_lease(target: LockTarget, lease_id: int, wait_s: float, value: bytes) -> Holder:
    """Acquire ``target`` with an existing lease.

    The lease outlives this process, so on a timeout or interrupt it must leave the wait queue explicitly.
    """
    exit_on_sigterm()
    try:
        with show_client_warnings():
            return target.acquire(lease_id, value, wait_s)
    except LockHeld, KeyboardInterrupt, SystemExit:
        try:
            # A request that doesn't wait never joins the queue.
            if wait_s:
                target.api.release(target.name, lease_id)
        except RaftkvError as error:
            print_message(
                f"Can't leave the queue ({error}). Lease {lease_id} may still get {target}", err=True
            )
        raise


class _RetryingLockAcquirer:
    """Acquires a lock in several attempts, each with a new lease, within a total time of ``max_wait_s``.

    Until the first lease is granted, no error is retried, because it usually means a misconfiguration.
    """

    def __init__(self, target: LockTarget, holder_value: bytes, max_wait_s: float) -> None:
        self._target = target
        self._holder_value = holder_value
        self._max_wait_s = max_wait_s
        self._retry_state = RetryState(str(target), time.monotonic, background_errors={})
        self._retry_state.deadline = time.monotonic() + max_wait_s

    def acquire(self, lease: KeptLease) -> Holder:
        """Wait for the lock, with a notice if on a terminal. Raises ``LockLost`` once the lease is lost."""
        # The cluster has granted a lease, so retry transient errors from now on.
        self._retry_state.retries_transient_errors_at_startup = True
        if self._max_wait_s and sys.stderr.isatty():
            # Try without waiting first, so that the notice appears only if the lock is held.
            with suppress(LockHeld):
                return self._target.acquire(lease.id, self._holder_value, wait_s=0)
            limit_text = "" if self._max_wait_s == inf else f", for up to {self._max_wait_s:g} s"
            print_to_stderr(f"Waiting for {self._target}{limit_text}")
        remaining_s = max(0.0, self._retry_state.deadline - time.monotonic())
        # The request blocks, so it runs in another thread while this one checks the lease.
        future = run_in_daemon_thread(self._target.acquire, lease.id, self._holder_value, remaining_s)
        while not (future.done() or lease.lost):
            wait([future], _POLL_S)

        if lease.lost:
            # A successful response may be stale by now. A failed request raises its own error below.
            request_failed = future.done() and future.exception() is not None
            if not request_failed:
                raise LockLost(f"the place in the queue for {self._target} was lost: {lease.why_lost}")
        return future.result()

    def sleep_before_retry_or_raise(self, error: RaftkvError) -> None:
        """Sleep before the next attempt, or raise ``error`` if it shouldn't be retried."""
        # Only a waiter that the cluster has accepted can lose its place. So the configuration works, and all
        # but permanent errors are retried from now on.
        if isinstance(error, LockLost | NoSuchLease):
            self._retry_state.has_started = True
        with show_client_warnings():
            backoff_s = self._retry_state.next_delay_or_raise(error)
        time.sleep(backoff_s)
