"""``save``: downloads a cluster's snapshot, or one snapshot (*part*) per group of a sharded store.

A *group* is a cluster that owns some of the shards. The home cluster has the authoritative table of groups
and shards.

Backups never block shard moves, so a backup can miss a shard if the target group is read before the move and
the source group after it. To make that unlikely, all snapshots are requested concurrently. If a shard is
missed anyway, all parts are downloaded again.

A cluster may have a later feature level than this release. That must not stop its backups, so such a snapshot
is saved if its checksums hold.
"""

import hashlib
import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, cast

from raftkv import Client, ShardTable, SnapshotDownload, Unreachable
from raftkv.backup.errors import BackupError, format_later_release_warning, translate_os_errors
from raftkv.backup.file_systems import sync_directory
from raftkv.backup.group_reader import GroupReader
from raftkv.backup.locations import parse_location
from raftkv.backup.parts import (
    BackupPart,
    IncompleteBackupError,
    compute_file_sha256,
    describe_sharded_backup,
    verify_part,
    verify_snapshot,
    write_tar,
)
from raftkv.backup.progress import Progress
from raftkv.backup.tee_reader import TeeReader
from raftkv.base.fsync import fsync_to_drive
from raftkv.base.signal_waits import SIGNAL_CHECK_INTERVAL_S
from raftkv.base.threads import run_in_daemon_thread
from raftkv.client.requests import Consistency
from raftkv.errors import FatalNodeError, RaftkvError, Unauthenticated
from raftkv.protocol.cluster_id import SNAPSHOT_GROUP_HEADER

# Maximum number of attempts to download a set of parts that covers every shard.
MAX_ATTEMPTS = 10

_CHUNK_BYTES = 1 << 20


def save(
    client: Client,
    file: str | Path | IO[bytes],
    *,
    consistency: Consistency = "linearizable",
    progress: Progress | None = None,
) -> dict[str, Any]:
    """Save an online backup of the whole store, including all groups if it is sharded.

    Args:
        client: A client of any group of the store. Its user needs the ``admin`` permission.
        file: A path, or a URL such as ``s3://BUCKET/NAME``, which is created or replaced atomically. Can also
            be an open binary file, which you must discard after an error.
        consistency: ``linearizable``, or ``stale`` to read one node's data without a quorum.
        progress: A callback for progress updates.

    Returns:
        A summary of the backup, including its ``keys``, ``bytes`` and ``sha256``. For a sharded store,
        ``groups`` describes each part. If the cluster has a later feature level than this release, only the
        checksums are verified. Then ``warning`` says so, and ``keys`` is None.

    Raises:
        BackupError: The download was incomplete, or the backup can't be written.
        RaftkvError: A cluster is unreachable, or rejected the request.
    """
    return save_backup(client, file, consistency, progress, may_replace=True)


def save_backup(
    client: Client,
    file: str | Path | IO[bytes],
    consistency: Consistency,
    progress: Progress | None,
    *,
    may_replace: bool,
) -> dict[str, Any]:
    """Like ``save``. For ``may_replace``, see ``open_destination``."""
    file_name = str(file) if isinstance(file, str | Path) else None
    # The destination without its URL scheme. It is only used in messages.
    display_path = Path((file_name or "the backup").rpartition("://")[2])
    with (
        open_destination(file, may_replace=may_replace) as sink,
        closing(client.snapshots.download(consistency=consistency, history=False)) as download,
    ):
        if download.group is not None:
            # The store is sharded. Discard this snapshot, and request it again together with the other
            # groups' snapshots.
            download.close()
            with closing(
                _ShardedStoreDownloader(client, download.endpoint, download.cluster_id)
            ) as downloader:
                description = downloader.save(consistency, display_path, sink, progress)
        else:
            description = _save_unsharded_snapshot(download, display_path, sink, progress)
    file_summary = {"file": file_name, "bytes": sink.size_bytes, "sha256": sink.hasher.hexdigest()}
    return {**file_summary, **description, "endpoint": download.endpoint}


# -- the destination -----------------------------------------------------------------------------------------


class _BackupSink:
    """A writer for a backup file that tracks the backup's size and hash.

    If ``temp_directory`` is None, temporary files are created in the system's default location.
    """

    def __init__(self, file: IO[bytes], temp_directory: Path | None) -> None:
        self._file = file
        self._temp_directory = temp_directory
        self.hasher = hashlib.sha256()
        self.size_bytes = 0

    def write(self, data: bytes) -> None:
        with translate_os_errors("writing the backup failed"):
            self._file.write(data)
        self.hasher.update(data)
        self.size_bytes += len(data)

    def create_temporary_file(self) -> IO[bytes]:
        """Create an anonymous temporary file, which leaves nothing behind if this process is killed."""
        with translate_os_errors(f"no temporary file can be created in {self._temp_directory or 'TMPDIR'}"):
            return tempfile.TemporaryFile(dir=self._temp_directory)


@contextmanager
def open_destination(target: str | Path | IO[bytes], *, may_replace: bool = True) -> Iterator[_BackupSink]:
    """Yield a sink for a path, a URL or an open file. A new file appears only if the block succeeds.

    ``may_replace`` applies only to S3, where the caller may be unable to check whether the name is in use.
    """
    if not isinstance(target, str | Path):
        yield _BackupSink(target, temp_directory=None)
        with translate_os_errors("writing the backup failed"):
            target.flush()
    elif isinstance(location := parse_location(target), Path):
        with _write_file_atomically(location) as sink:
            yield sink
    else:
        # Buffer the backup on disk before uploading it, because nodes disconnect slow readers.
        with translate_os_errors("the backup can't be written to TMPDIR"), tempfile.TemporaryFile() as file:
            yield _BackupSink(file, temp_directory=None)
            location.upload(file, may_replace=may_replace)


@contextmanager
def _write_file_atomically(path: Path) -> Iterator[_BackupSink]:
    """Yield a sink for a temporary file, which is then synced, read back and renamed to ``path``."""
    temp_path = path.with_name(f"{path.name}.tmp")
    try:
        with translate_os_errors(temp_path):
            with open(temp_path, "wb", opener=_open_owner_only) as file:
                sink = _BackupSink(file, path.parent)
                yield sink
                file.flush()
                fsync_to_drive(file.fileno())
            with temp_path.open("rb") as written_file:
                if compute_file_sha256(temp_path, written_file) != sink.hasher.hexdigest():
                    raise BackupError(
                        f"{temp_path} can't be read back: the data on disk differs from what was written"
                    )
        with translate_os_errors(path):
            temp_path.replace(path)
            sync_directory(path.parent)
    finally:
        with suppress(OSError):
            temp_path.unlink(missing_ok=True)


def _open_owner_only(path: str, flags: int) -> int:
    """Open a file that only its owner may read, because a backup contains all values."""
    return os.open(path, flags, 0o600)


# -- a single cluster ----------------------------------------------------------------------------------------


def _save_unsharded_snapshot(
    download: SnapshotDownload, display_path: Path, sink: _BackupSink, progress: Progress | None
) -> dict[str, Any]:
    """Copy the snapshot to ``sink`` while verifying it, and return its description."""
    try:
        reader = TeeReader(download, sink.write)
        verified = verify_snapshot(display_path, reader, download.keys, progress, accepts_later=True)
    except Unreachable as error:
        raise BackupError(f"{error}. No backup was made. Try again") from error
    except FatalNodeError as error:
        # The snapshot reader is shared with the server, so it reports invalid data as ``FatalNodeError``.
        raise BackupError(f"{download.endpoint} sent an incomplete backup: {error}") from error
    if verified.later_format:
        return _describe_later_backup(verified.later_format)
    if verified.group is not None:
        raise BackupError(
            f"{download.endpoint} sent only group {verified.group} of a sharded store, without the header "
            f"{SNAPSHOT_GROUP_HEADER}. No backup was made. Check that no proxy removes this header"
        )
    return verified.describe()


def _describe_later_backup(later_format: str) -> dict[str, Any]:
    return {"keys": None, "warning": format_later_release_warning(later_format)}


# -- a sharded store -----------------------------------------------------------------------------------------


class _ShardedStoreDownloader:
    """A downloader for the snapshots of all groups in a sharded store. Call ``close`` when done.

    The groups are discovered through the *initial* cluster, whose node at ``initial_endpoint`` answered the
    first request for a snapshot.
    """

    def __init__(self, client: Client, initial_endpoint: str, initial_cluster_id: str) -> None:
        self._client = client
        self._initial_endpoint = initial_endpoint
        self._initial_cluster_id = initial_cluster_id

        # Readers are reused across attempts, because they remember which node is reachable.
        self._readers_by_cluster_id: dict[str, GroupReader] = {}

    def save(
        self, consistency: Consistency, display_path: Path, sink: _BackupSink, progress: Progress | None
    ) -> dict[str, Any]:
        """Download until the parts cover every shard, write the tar file, and return its description."""
        for _ in range(MAX_ATTEMPTS):
            table = self._fetch_home_table()
            readers_by_group = self._get_group_readers(table)
            with ExitStack() as stack:
                files = {name: stack.enter_context(sink.create_temporary_file()) for name in readers_by_group}
                try:
                    _download_all_groups(readers_by_group, consistency, files)
                except (RaftkvError, BackupError) as error:
                    if self._get_group_readers(self._fetch_home_table()) == readers_by_group:
                        raise

                    # The groups have changed, so the error may be from a group that was just removed.
                    last_error = str(error)
                    continue
                parts = [
                    BackupPart(display_path / name, group=name, file=file, offset=0, size_bytes=file.tell())
                    for name, file in files.items()
                ]
                try:
                    description = self._verify_parts(parts, table, progress)
                except FatalNodeError as error:
                    raise BackupError(f"a group sent an incomplete backup: {error}") from error
                except IncompleteBackupError as error:
                    last_error = str(error)
                    continue
                write_tar(parts, cast(IO[bytes], sink))
                return description
        raise BackupError(
            f"the groups' snapshots didn't cover the store in {MAX_ATTEMPTS} attempts: {last_error}. "
            "No backup was made. Check the groups with raftkv shards, and try again"
        )

    def _verify_parts(
        self, parts: Sequence[BackupPart], earlier_table: ShardTable, progress: Progress | None
    ) -> dict[str, Any]:
        """Return the backup's description. Raises ``FatalNodeError`` and ``IncompleteBackupError``."""
        verified = [verify_part(part, progress, accepts_later=True) for part in parts]
        later_format = next((part.later_format for part in verified if part.later_format), None)
        if later_format is None:
            return describe_sharded_backup(verified)
        # The parts don't reveal their shards, but a group drops a shard only after the table has changed.
        if self._fetch_home_table().version != earlier_table.version:
            raise IncompleteBackupError(
                f"shards moved meanwhile, and only a later release can find them in parts with {later_format}"
            )
        return _describe_later_backup(later_format)

    def _fetch_home_table(self) -> ShardTable:
        # Ask the initial cluster where the home cluster is, and then fetch the current table from there.
        initial_table = self._get_or_create_reader(self._initial_cluster_id, urls=()).fetch_shard_table()
        home = initial_table.group(initial_table.home)
        with _annotate_errors_with_group(home.name):
            return self._get_or_create_reader(home.cluster_id, home.urls).fetch_shard_table()

    def _get_group_readers(self, home_table: ShardTable) -> dict[str, GroupReader]:
        """Return a reader for each group that the home cluster lists. The initial cluster comes first."""
        # False sorts before True, so the initial cluster comes first.
        groups = sorted(home_table.groups, key=lambda group: group.cluster_id != self._initial_cluster_id)
        if groups[0].cluster_id != self._initial_cluster_id:
            raise BackupError(
                f"no backup was made, because the cluster at {self._initial_endpoint} isn't a group of its "
                "store: it was removed or replaced, or was restored and is waiting for raftkv shards confirm"
            )
        return {group.name: self._get_or_create_reader(group.cluster_id, group.urls) for group in groups}

    def _get_or_create_reader(self, cluster_id: str, urls: Sequence[str]) -> GroupReader:
        if cluster_id not in self._readers_by_cluster_id:
            preferred_urls = [self._initial_endpoint] if cluster_id == self._initial_cluster_id else []
            self._readers_by_cluster_id[cluster_id] = GroupReader(
                self._client, cluster_id, [*preferred_urls, *urls]
            )
        return self._readers_by_cluster_id[cluster_id]

    def close(self) -> None:
        for reader in self._readers_by_cluster_id.values():
            reader.close()


def _download_all_groups(
    readers_by_group: Mapping[str, GroupReader],
    consistency: Consistency,
    files_by_group: Mapping[str, IO[bytes]],
) -> None:
    """Download the snapshots of all groups concurrently.

    The first error is raised only after all downloads have finished, so that the caller can retry safely.
    """

    def download_group(group_name: str) -> None:
        with _annotate_errors_with_group(group_name), translate_os_errors("writing the backup failed"):
            reader = readers_by_group[group_name]
            with closing(reader.download_snapshot(consistency, history=False)) as download:
                while chunk := download.read(_CHUNK_BYTES):
                    files_by_group[group_name].write(chunk)
            files_by_group[group_name].flush()

    futures = [run_in_daemon_thread(download_group, name) for name in readers_by_group]
    # Wait for every download, and then raise the earliest error, if any.
    finished: list[Future[None]] = []
    for future in futures:
        future.add_done_callback(finished.append)
    while len(finished) < len(futures):
        wait(futures, SIGNAL_CHECK_INTERVAL_S)
    for future in finished:
        future.result()


@contextmanager
def _annotate_errors_with_group(group: str) -> Iterator[None]:
    """Add the group's name and "no backup was made" to any ``RaftkvError`` raised in the block."""
    try:
        yield
    except RaftkvError as error:
        error.detail = f"no backup was made, because group {group} can't be read: {error.detail}"

        # The initial cluster accepted this token, so the groups must have different tokens.
        if isinstance(error, Unauthenticated):
            error.detail += ". Give all groups the same root token, or use an administrator's token"
        raise
