"""``raftkv backup``: save the whole store to a file, while the cluster is in use."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from raftkv import Client
from raftkv.base.platforms import require_unix
from raftkv.cli.options import parse_duration, read_options
from raftkv.cli.output import Failure, reported
from raftkv.cli.signals import signals_end_it

MIN_INTERVAL_S = 1
_STDOUT = "-"


def _interval(ctx: click.Context, parameter: click.Parameter, value: str | None) -> float | None:
    """In seconds. See ``raftkv.base.durations``."""
    found = None if value is None else parse_duration(value)
    if found is not None and found < MIN_INTERVAL_S:
        raise click.BadParameter(f"{value!r} must be at least {MIN_INTERVAL_S} seconds")
    return found


@click.command()
@click.argument("file", type=click.Path(allow_dash=True))
@click.option("--force", is_flag=True, help="Replace an existing FILE.")
@click.option(
    "--every",
    "every_s",
    callback=_interval,
    metavar="DURATION",
    help="Back up at this interval, such as 6h, until Ctrl-C or SIGTERM. FILE is then a directory.",
)
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    metavar="N",
    help="With --every: after each backup, delete all but the newest N of the same cluster.",
)
@click.option(
    "--consistency",
    type=click.Choice(["linearizable", "stale"]),
    default="linearizable",
    help="stale: the data of one node, without a quorum.",
)
@read_options
def backup(
    *,
    file: str,
    force: bool,
    every_s: float | None,
    keep: int | None,
    consistency: str,
    client: Client,
    output: str,
) -> None:
    """Back up all keys to FILE, while the cluster is in use.

    FILE appears only when it is complete. "-" is standard output. Use raftkv restore to create a new cluster
    from it.

    Of a sharded store, FILE contains all groups, whichever of them you ask. All must answer.
    """
    from raftkv.cli.backup import download, schedule  # noqa: PLC0415 - slow

    if keep is not None and every_s is None:
        raise click.UsageError("--keep needs --every")
    path = Path(file)
    if every_s is not None:
        if file == _STDOUT or force:
            raise click.UsageError("--every writes to a directory: it can't be used with - or --force")
        require_unix("--every")
        if path.is_file():
            raise click.UsageError(f"{path} is a file, but --every needs a directory")

        def save(path: Path) -> None:
            # NB: a new client each time, because the cluster may have been created anew.
            with reported(client.endpoints), client.with_endpoints(client.endpoints) as renewed:
                download.save(renewed, path, consistency, output)

        with signals_end_it() as end_if_told:
            schedule.repeat(save, path, every_s, keep, end_if_told)
    if file == _STDOUT:
        if sys.stdout.isatty():
            raise click.UsageError("A backup is binary. Give a FILE, or use a pipe.")
    else:
        _check_free(path, force=force)
    download.save(client, None if file == _STDOUT else path, consistency, output)


def _check_free(path: Path, *, force: bool) -> None:
    if path.is_dir():
        raise Failure(f"{path} is a directory: name a file in it, or use --every for repeated backups")
    if path.exists() and not force:
        raise Failure(f"{path} already exists: choose another name, or use --force to replace it")
    if not path.parent.is_dir():
        raise Failure(f"{path.parent} isn't a directory")
