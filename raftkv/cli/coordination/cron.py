"""``raftkv cron NAME EXPRESSION -- COMMAND``: run a command on a schedule, on one of several hosts."""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import get_args

import click

from raftkv import Client, Run
from raftkv.base.platforms import require_unix
from raftkv.cli.coordination.holding import MIN_TTL_S, CommandPrevented, run_while_valid
from raftkv.cli.options import ParentCommand, connect, nonempty_name, ttl_option, write_options
from raftkv.cli.output import print_json, print_rows, printable
from raftkv.cli.signals import end_on_sigterm
from raftkv.client.recipes.base import prefix_of
from raftkv.client.recipes.cron import Cron
from raftkv.client.recipes.schedule import Missed, RunInterrupted

_SHOWN_INSTANTS = 3


class CommandFailed(Exception):
    """A scheduled command has exited with another code than 0."""

    def __repr__(self) -> str:
        """As the log and the list of runs show it."""
        return str(self)


@click.command(cls=ParentCommand)
@click.argument("name", callback=nonempty_name)
@click.argument("expression", required=False)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option("--timezone", default="UTC", metavar="ZONE", help="Of the expression, such as Europe/Berlin.")
@click.option(
    "--missed",
    type=click.Choice(get_args(Missed)),
    default="once",
    help="For times that have passed: run the last one, run all, or skip them.",
)
@click.option("--retry", is_flag=True, help="Repeat a run whose host has died.")
@click.option("--show", is_flag=True, help="List the last runs.")
@ttl_option("If this process dies, another one takes over after this time.")
@write_options
def cron(
    *,
    name: str,
    expression: str | None,
    command: tuple[str, ...],
    timezone: str,
    missed: Missed,
    retry: bool,
    show: bool,
    ttl_s: float,
    client: Client,
    output: str,
) -> None:
    """Run COMMAND on a schedule, on one of several hosts.

    Start this on each host, with the same NAME and a cron EXPRESSION such as '*/5 * * * *'. Each time is
    claimed by one of them, and runs don't overlap. If another host takes over, COMMAND is stopped first.

    COMMAND finds the scheduled time in RAFTKV_DUE, and a fencing token in RAFTKV_FENCING_TOKEN.
    """
    if (expression or command) if show else not command:
        raise click.UsageError("Give an EXPRESSION and a COMMAND after --, or use --show.")
    try:
        prefix_of("schedules", name)
        instants = [] if expression is None else _next_instants(Cron(expression, timezone))
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    if expression is None:
        _show_runs(client, name, output)
        return
    require_unix("Running a COMMAND")
    end_on_sigterm()
    click.echo(f"Next runs: {', '.join(instants)}", err=True)
    if shutil.which(command[0]) is None:
        click.echo(f"Warning: there is no command {command[0]!r} now. Runs fail until there is.", err=True)
    ttl_s = max(MIN_TTL_S, ttl_s)

    def run_command(run: Run) -> None:
        variables = {"RAFTKV_DUE": run.due.isoformat(), "RAFTKV_FENCING_TOKEN": str(run.fencing_token)}
        try:
            code = run_while_valid(run, command, variables, ttl_s)
        except CommandPrevented as prevented:
            raise RunInterrupted(f"{prevented}, because another host may take over") from None
        if code:
            raise CommandFailed(f"exit code {code}")

    # NB: without retries, a change of the cluster's leader while an instant is claimed would lose its run.
    with _warnings_shown(), connect(client.endpoints, client.timeout_s, idempotent=True) as retrying:
        retrying.schedule(
            name, expression, run_command, timezone=timezone, missed=missed, retry=retry, ttl=ttl_s
        )


class _Warnings(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError):
            click.echo(record.getMessage(), err=True)


@contextmanager
def _warnings_shown() -> Iterator[None]:
    """The client's: failed runs and outages don't end this command."""
    logger, handler = logging.getLogger("raftkv.client"), _Warnings(logging.WARNING)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


def _next_instants(cron: Cron) -> list[str]:
    found, instant = [], time.time()
    for _ in range(_SHOWN_INSTANTS):
        instant = cron.after(instant)
        found.append(cron.local(instant).isoformat(" "))
    return found


def _show_runs(client: Client, name: str, output: str) -> None:
    runs = [
        {"due": run.due.isoformat(), "status": run.status, "process": run.process, "error": run.error}
        for run in client.schedule_runs(name)
    ]
    if output == "json":
        print_json({"runs": runs})
    else:
        rows = [[printable((cell or "").encode()) for cell in run.values()] for run in runs]
        print_rows(("due", "status", "process", "error"), rows)
