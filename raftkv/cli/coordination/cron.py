"""``raftkv cron NAME EXPRESSION -- COMMAND``: run a command on a schedule, on one of several hosts."""

from __future__ import annotations

import shutil
from typing import get_args

import click

from raftkv import Client, RaftkvError, Run
from raftkv.cli.client_log import warn, warnings_shown
from raftkv.cli.coordination.supervision import (
    MIN_TTL_S,
    CommandPrevented,
    Supervision,
    begin_supervising,
    run_job,
    supervision_options,
)
from raftkv.cli.options import ParentCommand, connect, nonempty_name, ttl_option, write_options
from raftkv.cli.output import print_json, print_rows, printable
from raftkv.client.recipes.base import prefix_of
from raftkv.client.recipes.cron import Cron
from raftkv.client.recipes.schedule import MAX_ATTEMPTS, Missed, RunInterrupted

_SHOWN_INSTANTS = 3


@click.command(cls=ParentCommand)
@click.argument("name", callback=nonempty_name)
@click.argument("expression", required=False)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option(
    "--timezone", default="UTC", metavar="ZONE", help="Time zone of EXPRESSION, such as Europe/Berlin."
)
@click.option(
    "--missed",
    type=click.Choice(get_args(Missed)),
    default="once",
    help="What to do about missed runs: make up for the last one, for all, or for none.",
)
@click.option(
    "--retry", is_flag=True, help="Repeat a run that has failed or was interrupted, with growing delays."
)
@click.option(
    "--max-attempts",
    type=click.IntRange(1, MAX_ATTEMPTS),
    default=5,
    metavar="N",
    help="With --retry, give up a run after N attempts.",
)
@click.option("--show", is_flag=True, help="List the last runs.")
@ttl_option("If this process dies, another one takes over after this time.")
@supervision_options
@write_options
def cron(
    *,
    name: str,
    expression: str | None,
    command: tuple[str, ...],
    timezone: str,
    missed: Missed,
    retry: bool,
    max_attempts: int,
    show: bool,
    ttl_s: float,
    supervision: Supervision,
    client: Client,
    output: str,
) -> None:
    """Run COMMAND on a schedule, on one of several hosts.

    Start this on each host, with the same NAME and a cron EXPRESSION such as '*/5 * * * *'. Each run happens
    on one of them, and runs don't overlap. If another host takes over, COMMAND is stopped first.

    COMMAND finds the scheduled time in RAFTKV_DUE, and a fencing token in RAFTKV_FENCING_TOKEN.

    On SIGTERM, a COMMAND that is running may finish within --grace. Then this exits with 0.
    """
    if (expression or command) if show else not command:
        raise click.UsageError("Give an EXPRESSION and a COMMAND after --, or use --show.")
    try:
        prefix_of("schedules", name)
        parsed = None if expression is None else _parsed(expression, timezone)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    if expression is None or parsed is None:
        _show_runs(client, name, output)
        return
    if shutil.which(command[0]) is None:
        click.echo(f"Warning: there is no command {command[0]!r} now. Runs fail until there is.", err=True)
    ttl_s = max(MIN_TTL_S, ttl_s)

    def run_command(run: Run) -> None:
        variables = {"RAFTKV_DUE": run.due.isoformat(), "RAFTKV_FENCING_TOKEN": str(run.fencing_token)}
        try:
            run_job(run, command, variables, supervision, ttl_s=ttl_s, on_stop=retrying.stop)
        except CommandPrevented as prevented:
            why = "this process is stopping" if retrying.stopping else "another host may take over"
            raise RunInterrupted(f"{prevented}, because {why}") from None

    # Without retries, a change of the cluster's leader while a scheduled time is claimed would lose its run.
    with warnings_shown(), connect(client.endpoints, client.timeout_s, idempotent=True) as retrying:
        begin_supervising(retrying.stop)
        warn(f"Next runs: {_next_runs(client, parsed)}")

        # ``run_job`` enforces the grace period, so the schedule needs none.
        retrying.schedule(
            name,
            expression,
            run_command,
            timezone=timezone,
            missed=missed,
            retry=retry,
            max_attempts=max_attempts,
            ttl=ttl_s,
            grace=None,
        )


def _parsed(expression: str, timezone: str) -> Cron:
    """Parse a cron expression. Raises ``ValueError``, also if the expression matches no time."""
    parsed = Cron(expression, timezone)
    parsed.after(0)
    return parsed


def _next_runs(client: Client, cron: Cron) -> str:
    """Return the next scheduled times as text, by the cluster's clock.

    An outage is no error, because the schedule waits for its end.
    """
    try:
        wall_ms = client.status().get("wall_ms")
    except RaftkvError:
        wall_ms = None
    if wall_ms is None:
        return "unknown, because the cluster doesn't tell its time now"
    found, instant = [], wall_ms / 1000
    for _ in range(_SHOWN_INSTANTS):
        instant = cron.after(instant)
        found.append(cron.local(instant).isoformat(" "))
    return ", ".join(found)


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
