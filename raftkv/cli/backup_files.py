"""Saves and checks backups, and fills the data directories of new clusters.

It needs the storage, which is slow to import. So commands import it only when they run.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

import click

from raftkv.cli.cluster import Cluster, DownloadReader
from raftkv.cli.output import Failure, counted, os_errors_reported, show
from raftkv.cli.progress import bar
from raftkv.client.errors import Unreachable
from raftkv.client.requests import Request, query_of
from raftkv.config import Address, Config, parse_cluster
from raftkv.consensus.types import NodeId
from raftkv.errors import StartError
from raftkv.kv.founding import founding_chunks, unused_revision
from raftkv.kv.row import MAX_REVISION
from raftkv.kv.snapshot import SnapshotChecker
from raftkv.storage.backup import BackupSummary, BadBackup, backup_chunks, check_backup, open_backup
from raftkv.storage.datadir import lock_data_dir
from raftkv.storage.disk import OsFiles
from raftkv.storage.founding import begin_log, check_empty, write_starting_data
from raftkv.storage.identity import random_id
from raftkv.storage.segment import FORMAT_VERSION

if TYPE_CHECKING:
    from raftkv.server.survivor import Survivor

STALL_S = 30.0  # how long a node may send nothing in the middle
_EXACT_BELOW = 1 << 53  # for JSON readers that only have floats


def save(cluster: Cluster, path: Path | None, consistency: str, output: str) -> None:
    """Make one backup, and say what it contains. ``path``: None: standard output."""
    request = Request("GET", "/v1/snapshot", query_of(consistency=consistency))
    with closing(DownloadReader(cluster, request, STALL_S)) as download:
        if path is None:
            done = _receive(download, Path("the backup"), sys.stdout.buffer, output)
            sys.stdout.buffer.flush()
        else:
            done = _to_file(download, path, output)
    what = f"{counted(done['keys'], 'key')} at revision {done['revision']}, {done['bytes']:,} bytes"
    if path is None:
        click.echo(f"standard output: {what}, from {download.endpoint}", err=True)
    else:
        show({**done, "endpoint": download.endpoint}, output, f"{path}: {what}, from {download.endpoint}")


def _to_file(download: DownloadReader, path: Path, output: str) -> dict[str, Any]:
    """The file gets its name only after it was read back from the disk and found complete."""
    temporary = path.with_name(f"{path.name}.tmp")
    try:
        with os_errors_reported(temporary), open(temporary, "wb", opener=_private) as file:
            done = _receive(download, path, file, output)
            file.flush()
            os.fsync(file.fileno())
        _check_again(temporary, done["sha256"])
        with os_errors_reported(path):
            temporary.replace(path)
            OsFiles().sync_directory(path.parent)
    finally:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)
    return done


def _private(path: str, flags: int) -> int:
    """Only its owner may read the file, because it contains all values."""
    return os.open(path, flags, 0o600)


def _receive(download: DownloadReader, path: Path, sink: IO[bytes], output: str) -> dict[str, Any]:
    """Copy the backup to ``sink``, and check it on the way. Returns its description."""
    survey = SnapshotChecker()
    announced = download.headers.get("raftkv-keys", "")
    try:
        with bar("keys", int(announced) if announced.isdecimal() else None, output) as advance:

            def feed(chunk: bytes) -> None:
                before = survey.keys
                survey.feed(chunk)
                advance(survey.keys - before)

            summary = check_backup(path, _Copied(download, sink), feed)
        survey.finish()
    except Unreachable as error:
        raise Failure(f"{error}. No backup was made. Try again") from error
    except (StartError, ValueError) as error:
        raise Failure(f"{download.endpoint} sent an incomplete backup: {error}") from error
    return describe(path, summary, survey)


class _Copied:
    """A download whose bytes go to ``sink`` as they are read (``storage.files.ReadFile``)."""

    def __init__(self, download: DownloadReader, sink: IO[bytes]) -> None:
        self._download = download
        self._sink = sink

    def read(self, size_bytes: int) -> bytes:
        data = self._download.read(size_bytes)
        with os_errors_reported("writing the backup failed"):
            self._sink.write(data)
        return data

    def close(self) -> None:
        self._download.close()


def _check_again(path: Path, digest: str) -> None:
    """Raises ``Failure`` unless the disk has what was sent."""
    try:
        summary = check_backup(path, open_backup(OsFiles(), path), lambda _: None)
    except StartError as error:
        raise Failure(f"the backup can't be read back from the disk: {error}") from error
    if summary.digest != digest:
        raise Failure(f"{path}: the disk returned other data than was written")


def checked(file: Path, output: str) -> tuple[BackupSummary, SnapshotChecker]:
    """Read all of a backup or snapshot. Raises ``StartError`` if it is damaged."""
    survey = SnapshotChecker()
    with bar("bytes checked", file.stat().st_size, output) as advance:

        def feed(chunk: bytes) -> None:
            survey.feed(chunk)
            advance(len(chunk))

        summary = check_backup(file, open_backup(OsFiles(), file), feed)
        try:
            survey.finish()
        except ValueError as error:
            raise BadBackup(file, summary.size_bytes, str(error)) from error
    return summary, survey


def describe(file: Path, summary: BackupSummary, survey: SnapshotChecker) -> dict[str, Any]:
    """A checked backup or snapshot, as JSON."""
    return {
        "file": str(file),
        "format": FORMAT_VERSION,  # others can't be read
        "keys": survey.keys,
        "revision": survey.revision,
        "index": summary.meta.index,
        "term": summary.meta.term,
        "time_ms": summary.meta.time_ms,
        "cluster_id": summary.source.cluster_id,
        "previous_cluster_ids": list(summary.cluster_ids[1:]),
        "node": summary.source.node_id,
        "bytes": summary.size_bytes,
        "sha256": summary.digest,
    }


# -- new clusters --------------------------------------------------------------------------------------------


def founder_config(node_id: str, data_dir: Path, cluster: str) -> Config:
    """From ``--id``, ``--data-dir`` and ``--cluster``. Raises ``StartError``."""
    nowhere = Address("127.0.0.1", 1)  # not used here
    return Config(NodeId(node_id), data_dir, nowhere, nowhere, parse_cluster(cluster))


def first_revision(known: int, bump_revision: int | None) -> int:
    """Of a new cluster with the data of revision ``known``. Raises ``Failure``."""
    revision = unused_revision(known, time.time()) if bump_revision is None else known + bump_revision
    if revision > MAX_REVISION:
        raise Failure(f"revision {known} can't be raised by {revision - known}")
    if known < _EXACT_BELOW <= revision:
        raise Failure(
            f"revision {known} can't be raised to {revision}: JavaScript rounds numbers from 2^53 on"
        )
    return revision


@contextmanager
def locked(data_dir: Path) -> Iterator[None]:
    """No node can use it within the block. Raises ``StartError``."""
    lock = lock_data_dir(OsFiles(), data_dir)
    try:
        yield
    finally:
        lock.release()


def prepare_from_backup(
    config: Config, file: Path, summary: BackupSummary, output: str, *, revision: int, by_clock: bool
) -> str:
    """Fill the data directory, which must be empty. Returns the checksum of the data that the node starts
    with. Raises ``StartError``.

    NB: a first ``revision`` that was taken ``by_clock`` differs from member to member, so it isn't part of
    that data. The founders agree on one when they create the cluster.
    """
    files = OsFiles()
    with bar("bytes written", summary.size_bytes, output) as advance, locked(config.data_dir):

        def chunks() -> Iterator[bytes]:
            for chunk in backup_chunks(files, file, summary.digest):
                yield chunk
                advance(len(chunk))

        check_empty(files, config.data_dir)
        identity = write_starting_data(
            files,
            config.data_dir,
            config.node_id,
            last=summary.meta,
            cluster_ids=summary.cluster_ids,
            chunks=founding_chunks(chunks(), 0 if by_clock else revision),
            min_revision=revision if by_clock else 0,
        )
    assert identity.starting_data is not None
    return identity.starting_data.checksum


def create_from(config: Config, survivor: Survivor, revision: int) -> str:
    """Fill the data directory with what ``survivor`` has, and create the cluster there, at ``revision``.
    Returns its id. Raises ``StartError``.
    """
    from raftkv.server.creation import make_beginning, own_founder  # noqa: PLC0415 - needs an extra

    files, directory, previous = OsFiles(), config.data_dir, survivor.cluster_ids
    cluster_id, chunks = random_id(files), founding_chunks(survivor.machine.export(), revision)
    with locked(directory):
        check_empty(files, directory)
        identity = write_starting_data(
            files, directory, config.node_id, last=survivor.last, cluster_ids=previous, chunks=chunks
        )
        beginning = make_beginning([own_founder(config, identity)], cluster_id, previous)
        begin_log(files, directory, identity, beginning)
    return cluster_id
