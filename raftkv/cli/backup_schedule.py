"""Repeated backups in a directory: when the next one is due, its name, and which ones are deleted.

- A backup is named after the time (UTC) when it began, so that names sort by time. If the clock was set back,
  the name still follows the newest one.
- The next backup is due an interval after the newest one began, also after a restart.
- After a failure, it is tried again after a minute, then after two, and so on up to the interval. Nothing is
  deleted until a newer backup is complete.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NoReturn

import click

from raftkv.cli.output import Failure, os_errors_reported
from raftkv.storage.disk import OsFiles
from raftkv.storage.files import LockHeldError

FIRST_RETRY_S = 60.0
_NAME = "raftkv-%Y%m%dT%H%M%SZ.snap"
_TEMPORARY = "raftkv-*.snap.tmp"  # left by a process that was killed


def repeat(
    save: Callable[[Path], None],
    directory: Path,
    every_s: float,
    keep: int | None,
    end_if_told: Callable[[], None],
) -> NoReturn:
    """Call ``save`` with the path of each new backup. It raises ``Failure`` if there is none.

    ``keep``: how many backups to keep; None: all. ``end_if_told``: called before each pause, to exit if this
    process was told to. Raises ``Failure`` if ``directory`` can't be used.
    """
    try:
        with os_errors_reported(directory):
            directory.mkdir(mode=0o700, exist_ok=True)
            _lock = OsFiles().lock(directory / ".lock")  # until this process ends
            for path in directory.glob(_TEMPORARY):
                path.unlink()
    except LockHeldError as error:
        raise Failure(f"{directory} is in use by another raftkv backup, process {error.owner}") from error
    retry_s = FIRST_RETRY_S
    while True:
        try:
            due_s = due_in_s(directory, _now(), every_s)
            end_if_told()
            time.sleep(due_s)
            save(next_path(directory, _now()))
            delete_oldest(directory, keep)
            retry_s = FIRST_RETRY_S
        except Failure as error:
            retry_s = min(retry_s, every_s)
            click.echo(f"Backup failed: {error}. Next attempt in {timedelta(seconds=retry_s)}", err=True)
            end_if_told()
            time.sleep(retry_s)
            retry_s *= 2


def due_in_s(directory: Path, now: datetime, every_s: float) -> float:
    """Seconds until the next backup is due: from 0 to ``every_s``."""
    backups = _backups(directory)
    if not backups:
        return 0.0
    return min(max(every_s - (now - _begun(backups[-1])).total_seconds(), 0.0), every_s)


def next_path(directory: Path, now: datetime) -> Path:
    backups = _backups(directory)
    begun = max(now, _begun(backups[-1]) + timedelta(seconds=1)) if backups else now
    return directory / begun.strftime(_NAME)


def delete_oldest(directory: Path, keep: int | None) -> None:
    """Delete all backups but the newest ``keep``. Other files stay. Raises ``Failure``."""
    for path in [] if keep is None else _backups(directory)[:-keep]:
        with os_errors_reported(f"{path} can't be deleted"):
            path.unlink(missing_ok=True)


def _backups(directory: Path) -> list[Path]:
    """The complete ones, oldest first. Raises ``Failure``."""
    with os_errors_reported(directory):
        return sorted(path for path in directory.iterdir() if _is_backup(path))


def _is_backup(path: Path) -> bool:
    try:
        return _begun(path).strftime(_NAME) == path.name
    except ValueError:
        return False


def _begun(path: Path) -> datetime:
    return datetime.strptime(path.name, _NAME).replace(tzinfo=UTC)


def _now() -> datetime:
    return datetime.now(UTC)
