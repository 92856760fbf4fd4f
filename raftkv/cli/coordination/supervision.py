"""What the commands that run a COMMAND share: their options, and how the COMMAND depends on a lease."""

from __future__ import annotations

import functools
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from math import inf
from typing import IO, TYPE_CHECKING, Any, Protocol

import click

from raftkv.base.gc_threshold import restore_gc_threshold
from raftkv.base.platforms import require_unix
from raftkv.cli.coordination.orphans import reap_orphans
from raftkv.cli.options import combine_options, parse_time_limit
from raftkv.cli.signals import SigtermHandler, exit_on_sigterm, has_seen_sigterm

if TYPE_CHECKING:
    from raftkv.cli.coordination.child import ChildProcess

# The shortest TTL that a lease may have.
MIN_TTL_S = 0.1


@dataclass(frozen=True, slots=True)
class SupervisionLimits:
    """How long a command may take to stop, and how long it may run."""

    grace_s: float
    time_limit_s: float = inf


def supervision_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add ``--grace`` and ``--time-limit`` to a command, which gets them as ``supervision``."""

    @functools.wraps(command)
    def run(*, grace_s: float, time_limit_s: float, **rest: Any) -> None:
        command(supervision=SupervisionLimits(grace_s, time_limit_s), **rest)

    return combine_options(
        click.option(
            "--grace",
            "grace_s",
            callback=parse_time_limit,
            default="10s",
            metavar="DURATION",
            help="How long COMMAND may take to stop, before it is killed.",
        ),
        click.option(
            "--time-limit",
            "time_limit_s",
            callback=parse_time_limit,
            metavar="DURATION",
            help="Stop COMMAND when it has run for so long. Default: no limit.",
        ),
    )(run)


def init_supervisor(stop: Callable[[], object] | None = None) -> None:
    """Prepare this process for running commands. While none runs, SIGTERM calls ``stop``, or else exits."""
    require_unix("Running a COMMAND")
    if stop is None:
        exit_on_sigterm()
    else:
        signal.signal(signal.SIGTERM, SigtermHandler(stop))
    reap_orphans()
    restore_gc_threshold()


# -- a command that needs a lease ---------------------------------------------------------------------------


class LeasedResource(Protocol):
    """A lease, or something that depends on one."""

    @property
    def lost(self) -> bool: ...

    @property
    def valid_until(self) -> float: ...


class CommandAborted(Exception):
    """A command couldn't run to its end, through no fault of its own."""


class CommandNotStarted(CommandAborted):
    """A command wasn't started: its lease had ended, or was in doubt when this process was told to stop."""


class CommandFailed(Exception):
    """A job's command has exited with another code than 0, or has exceeded its time limit."""

    def __repr__(self) -> str:
        """Return only the message, because the log and the records of jobs show the ``repr``."""
        return str(self)


class CommandSpawnFailed(CommandFailed):
    """The system couldn't start a command, as for a missing file or a lack of memory."""

    def __init__(self, command: tuple[str, ...], why: object) -> None:
        super().__init__(f"can't start {command[0]}: {why}")


def run_under_lease(
    lease: LeasedResource,
    command: tuple[str, ...],
    variables: Mapping[str, str],
    supervision: SupervisionLimits,
    *,
    ttl_s: float,
    on_stop: Callable[[], object] | None = None,
    stdin: IO[bytes] | None = None,
) -> ChildProcess:
    """Run ``command`` until its process group is gone.

    See ``supervise_command`` for the arguments. Raises ``CommandAborted`` if the lease has ended, or was about to,
    and ``CommandSpawnFailed`` if no process can be created.
    """
    from raftkv.cli.coordination.child import POLL_S, SIGTERM_TTL_FRACTION, supervise_command  # noqa: PLC0415 - it needs Unix

    # With so little left of the lease, the command would be stopped at once. Wait for a renewal.
    while lease.valid_until - time.monotonic() <= ttl_s * SIGTERM_TTL_FRACTION:
        if lease.lost or (on_stop is not None and has_seen_sigterm(signal.getsignal(signal.SIGTERM))):
            raise CommandNotStarted("the command was not started")
        time.sleep(POLL_S)
    starting = supervise_command(
        command,
        variables,
        grace_s=supervision.grace_s,
        time_limit_s=supervision.time_limit_s,
        lease=(ttl_s, lease.valid_until),
        on_stop=on_stop,
        stdin=stdin,
    )
    with ExitStack() as stack:
        try:
            running = stack.enter_context(starting)
        except OSError as error:
            raise CommandSpawnFailed(command, error) from None
        while running.wait(POLL_S) is None:
            running.set_deadline(lease.valid_until)
        if running.has_lost_lease or lease.lost:
            raise CommandAborted("the command was stopped")
        return running


def run_job(
    lease: LeasedResource,
    command: tuple[str, ...],
    variables: Mapping[str, str],
    supervision: SupervisionLimits,
    *,
    ttl_s: float,
    on_stop: Callable[[], object],
    stdin: IO[bytes] | None = None,
) -> None:
    """Run ``command`` as one of many jobs.

    If this process is told to stop, ``on_stop`` is called, and the command may finish within the grace
    period. Raises ``CommandFailed``, or ``CommandAborted`` if the lease or the stop has ended the command.
    """
    ended = run_under_lease(lease, command, variables, supervision, ttl_s=ttl_s, on_stop=on_stop, stdin=stdin)
    if ended.start_error is not None:
        raise CommandSpawnFailed(command, ended.start_error)
    if ended.timed_out:
        raise CommandFailed(f"time limit of {supervision.time_limit_s:g} s exceeded")

    # By default, systemd sends its SIGTERM to the command, too.
    if ended.was_interrupted or (ended.stop_requested and ended.exit_code == 128 + signal.SIGTERM):
        raise CommandAborted("the command was stopped")
    if ended.exit_code:
        raise CommandFailed(f"exit code {ended.exit_code}")
