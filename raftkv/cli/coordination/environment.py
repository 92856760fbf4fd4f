"""``raftkv exec --prefix PREFIX -- COMMAND``: run a command with keys as its environment variables."""

from __future__ import annotations

import os
import re
import signal
import sys
from collections.abc import Mapping

import click

from raftkv import Client, Item
from raftkv.base.platforms import require_unix
from raftkv.cli.options import ParentCommand, duration, read_options
from raftkv.cli.output import Failure
from raftkv.cli.signals import end_on_sigterm

_MAX_VARIABLE_BYTES = 128 << 10  # Linux starts no program with a longer one


@click.command("exec", cls=ParentCommand)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--prefix", required=True, help="Of the keys, such as config/.")
@click.option(
    "--grace",
    "grace_s",
    callback=duration,
    default="10s",
    metavar="DURATION",
    help="The time from SIGTERM to SIGKILL.",
)
@read_options
def run_with_keys(command: tuple[str, ...], prefix: str, grace_s: float, client: Client, output: str) -> None:
    """Run COMMAND with keys as environment variables.

    With --prefix config/, the key config/db/host becomes DB_HOST. COMMAND is restarted when the keys change,
    and continues while no node answers. Whoever can write the keys controls it, for example through PATH.

    If two keys give the same name, or a value has a NUL byte or over 128 KiB, COMMAND isn't started. If that
    happens later, it keeps its variables.

    Returns the exit code of COMMAND.
    """
    require_unix("Running a COMMAND")
    from raftkv.cli.coordination.child import (  # noqa: PLC0415 - it needs Unix
        GRACE_SHARE,
        MARGIN_SHARE,
        POLL_S,
        child,
    )

    end_on_sigterm()
    ttl_s = grace_s / (GRACE_SHARE - MARGIN_SHARE)
    reload = {signal.SIGHUP}  # many servers continue after it
    with client.view(prefix) as view, view.changes() as changes:
        wanted = _variables(next(changes), prefix)
        while True:
            with child(command, given := wanted, ttl_s=ttl_s, until_s=float("inf")) as running:
                while wanted == given or running.endings - reload:
                    if (code := running.wait(POLL_S)) is not None:
                        sys.exit(code)
                    if (items := changes.poll(0)) is not None:
                        try:
                            wanted = _variables(items, prefix)
                        except Failure as failure:
                            click.echo(f"The command keeps its variables: {failure.message}", err=True)
                click.echo("The keys have changed: restarting the command", err=True)
            if running.endings - reload:
                sys.exit(1)


def _variables(items: Mapping[str, Item], prefix: str) -> dict[str, str]:
    """Raises ``Failure`` if a key can't be one."""
    keys: dict[str, str] = {}
    for key in sorted(items.keys() - {prefix}):
        name = re.sub("[^A-Za-z0-9]", "_", key.removeprefix(prefix).lstrip("/")).upper()
        if (other := keys.setdefault(name, key)) != key:
            raise Failure(f"the keys {other!r} and {key!r} would both be {name}: delete one")
        if (
            not name
            or b"\0" in items[key].value
            or len(name) + len(items[key].value) + 2 > _MAX_VARIABLE_BYTES
        ):
            raise Failure(
                f"the key {key!r} can't be a variable: that needs a name, no NUL, and at most 128 KiB"
            )
    most_bytes = os.sysconf("SC_ARG_MAX") // 2  # the rest is for the arguments and the other variables
    if (size_bytes := sum(len(name) + len(items[key].value) + 10 for name, key in keys.items())) > most_bytes:
        raise Failure(f"the keys need {size_bytes} bytes as variables, and at most {most_bytes} are possible")
    return {name: os.fsdecode(items[key].value) for name, key in keys.items()}
