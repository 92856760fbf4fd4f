"""``raftkv backup``: save the whole store to a file, while the cluster is in use.

The file gets its name only after it was read back from the disk and found complete.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

import click

from raftkv.cli.cluster import Cluster, DownloadReader
from raftkv.cli.options import cluster_options
from raftkv.cli.output import Failure, counted, reported, show
from raftkv.cli.progress import Advance, bar
from raftkv.client.errors import Unreachable
from raftkv.client.requests import Request
from raftkv.durations import seconds
from raftkv.errors import StartError

STALL_S = 30.0  # how long a node may send nothing in the middle
MIN_INTERVAL_S = 1
_STDOUT = "-"


def _interval(ctx: click.Context, parameter: click.Parameter, value: str | None) -> float | None:
    """In seconds. See ``raftkv.durations``."""
    try:
        found = None if value is None else seconds(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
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
    help="With --every: after each backup, delete all but the newest N.",
)
@click.option(
    "--consistency",
    type=click.Choice(["linearizable", "stale"]),
    default="linearizable",
    help="stale: the data of one node, without a quorum.",
)
@cluster_options
def backup(
    *,
    file: str,
    force: bool,
    every_s: float | None,
    keep: int | None,
    consistency: str,
    cluster: Cluster,
    output: str,
) -> None:
    """Back up all keys to FILE, while the cluster is in use.

    FILE appears only when it is complete. "-" is standard output. Use raftkv restore to create a new cluster
    from it.
    """
    if keep is not None and every_s is None:
        raise click.UsageError("--keep needs --every")
    path = Path(file)
    if every_s is not None:
        if file == _STDOUT or force:
            raise click.UsageError("--every writes to a directory: it can't be used with - or --force")
        if path.is_file():
            raise click.UsageError(f"{path} is a file, but --every needs a directory")
        from raftkv.cli.backup_schedule import repeat  # noqa: PLC0415
        from raftkv.cli.serve import signals_end_it  # noqa: PLC0415

        def save(path: Path) -> None:
            with reported(cluster.endpoints):
                _save(cluster.renewed(), path, consistency, output)

        with signals_end_it() as end_if_told:
            repeat(save, path, every_s, keep, end_if_told)
    if file == _STDOUT:
        if sys.stdout.isatty():
            raise click.UsageError("A backup is binary. Give a FILE, or use a pipe.")
    else:
        _check_free(path, force=force)
    _save(cluster, None if file == _STDOUT else path, consistency, output)


def _save(cluster: Cluster, path: Path | None, consistency: str, output: str) -> None:
    """Make one backup, and say what it contains. ``path``: None: standard output."""
    download = cluster.download(Request("GET", "/v1/snapshot", (("consistency", consistency),)), STALL_S)
    try:
        if path is None:
            done = _receive(download, Path("the backup"), sys.stdout.buffer, output)
            sys.stdout.buffer.flush()
        else:
            done = _to_file(download, path, output)
    finally:
        download.close()
    what = f"{counted(done['keys'], 'key')} at revision {done['revision']}, {done['bytes']:,} bytes"
    if path is None:
        click.echo(f"standard output: {what}, from {download.endpoint}", err=True)
    else:
        show({**done, "endpoint": download.endpoint}, output, f"{path}: {what}, from {download.endpoint}")


def _check_free(path: Path, *, force: bool) -> None:
    if path.is_dir():
        raise Failure(f"{path} is a directory: name a file in it, or use --every for repeated backups")
    if path.exists() and not force:
        raise Failure(f"{path} already exists: choose another name, or use --force to replace it")
    if not path.parent.is_dir():
        raise Failure(f"{path.parent} isn't a directory")


def _to_file(download: DownloadReader, path: Path, output: str) -> dict[str, Any]:
    from raftkv.storage.os_files import OsFiles  # noqa: PLC0415 - no other command needs the storage

    temporary = path.with_name(f"{path.name}.tmp")
    try:
        with _disk_errors(temporary), _private(temporary) as file:
            done = _receive(download, path, file, output)
            file.flush()
            os.fsync(file.fileno())
        _check_again(temporary, done["sha256"])
        with _disk_errors(path):
            temporary.replace(path)
            OsFiles().sync_directory(path.parent)
    finally:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)
    return done


def _receive(download: DownloadReader, path: Path, sink: IO[bytes], output: str) -> dict[str, Any]:
    """Copy the backup to ``sink``, and check it on the way. Returns its description."""
    from raftkv.cli.restore import describe  # noqa: PLC0415 - no other command needs the storage
    from raftkv.kv.snapshot import SnapshotChecker  # noqa: PLC0415
    from raftkv.storage.backup import check_backup  # noqa: PLC0415

    survey = SnapshotChecker()
    announced = download.headers.get("raftkv-keys", "")
    total = int(announced) if announced.isdecimal() else None
    try:
        with bar("keys", total, output) as advance:
            summary = check_backup(path, _Copied(download, sink), _counting(survey, advance))
        survey.finish()
    except Unreachable as error:
        raise Failure(f"{error}. No backup was made. Try again") from error
    except (StartError, ValueError) as error:
        raise Failure(f"{download.endpoint} sent an incomplete backup: {error}") from error
    return describe(path, summary, survey)


def _counting(survey: Any, advance: Advance) -> Callable[[bytes], None]:
    def feed(chunk: bytes) -> None:
        before = survey.keys
        survey.feed(chunk)
        advance(survey.keys - before)

    return feed


class _Copied:
    """A download whose bytes go to ``sink`` as they are read (``storage.files.ReadFile``)."""

    def __init__(self, download: DownloadReader, sink: IO[bytes]) -> None:
        self._download = download
        self._sink = sink

    def read(self, size_bytes: int) -> bytes:
        data = self._download.read(size_bytes)
        try:
            self._sink.write(data)
        except OSError as error:
            raise Failure(f"writing the backup failed: {error.strerror or error}") from error
        return data

    def close(self) -> None:
        self._download.close()


def _check_again(path: Path, digest: str) -> None:
    """Raises ``Failure`` unless the disk has what was sent."""
    from raftkv.storage.backup import check_backup, open_backup  # noqa: PLC0415
    from raftkv.storage.os_files import OsFiles  # noqa: PLC0415

    try:
        summary = check_backup(path, open_backup(OsFiles(), path), lambda _: None)
    except StartError as error:
        raise Failure(f"the backup can't be read back from the disk: {error}") from error
    if summary.digest != digest:
        raise Failure(f"{path}: the disk returned other data than was written")


@contextmanager
def _private(path: Path) -> Iterator[IO[bytes]]:
    """A new file that only its owner may read, because it contains all values."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600), "wb") as file:
        yield file


@contextmanager
def _disk_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise Failure(f"{path}: {error.strerror or error}") from error
