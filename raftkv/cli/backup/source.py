"""What commands read a backup from: a file, or a moment of a continuous backup."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import IO, Any, NamedTuple

import click

from raftkv.base.moments import parse_moment
from raftkv.cli.options import combined


class OpenBackup(NamedTuple):
    path: Path  # for messages
    file: IO[bytes]
    moment: str | None  # None: it isn't from a continuous backup

    def describe(self, source: str) -> dict[str, Any]:
        """As JSON."""
        return {"file": source} if self.moment is None else {"file": source, "moment": self.moment}


def existing(ctx: click.Context, parameter: click.Parameter, value: str) -> str:
    return value if "://" in value else str(click.Path(exists=True).convert(value, parameter, ctx))


def _moment(ctx: click.Context, parameter: click.Parameter, value: str | None) -> datetime | None:
    try:
        return None if value is None else parse_moment(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


source_options = combined(
    click.argument("source", metavar="BACKUP", type=click.Path(readable=False), callback=existing),
    click.option(
        "--to",
        "moment",
        callback=_moment,
        metavar="TIME",
        help="Of a continuous backup: a time such as '2026-12-27 09:00', or an age such as 10m. Default: its "
        "end.",
    ),
)


@contextmanager
def opened_backup(source: str, moment: datetime | None, output: str) -> Iterator[OpenBackup]:
    """``source``: a file, or the directory or URL of a continuous backup. Raises ``Failure`` and
    ``StartError``.
    """
    if "://" in source or Path(source).is_dir():
        from raftkv.backup.continuous.bucket import Bucket  # noqa: PLC0415 - needs an extra
        from raftkv.backup.continuous.replay import backup_at  # noqa: PLC0415

        with backup_at(Bucket.at(source), moment, output) as (file, restored):
            yield OpenBackup(Path(source.rpartition("://")[2]), file, restored)
    elif moment is not None:
        raise click.UsageError(
            f"--to needs a continuous backup, but {source} is a file, with a single moment"
        )
    else:
        from raftkv.backup.parts import opened  # noqa: PLC0415 - slow

        with opened(Path(source)) as file:
            yield OpenBackup(Path(source), file, None)
