"""Continuously copies one cluster's log to a backup as segments, and takes periodic snapshots.

Log copying continues while a snapshot is uploaded, so that every point in time stays restorable. If the
cluster has already compacted the next entries, or the latest state depends on lost objects, the backup has a
gap and resumes from a new snapshot.
"""

import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, suppress
from math import inf
from pathlib import Path
from typing import Protocol

from raftkv.backup.continuous.bucket import BackupBucket, UnreadableObjectError
from raftkv.backup.continuous.catalog import BackupChain
from raftkv.backup.continuous.compaction import exclude_unusable_objects
from raftkv.backup.continuous.objects import CHUNK_BYTES, read_segments, write_segment, write_snapshot
from raftkv.backup.errors import BackupError, translate_node_errors, translate_os_errors
from raftkv.backup.tee_reader import TeeReader
from raftkv.base.threads import run_in_daemon_thread
from raftkv.consensus.types import SnapshotMeta
from raftkv.errors import RevisionCompacted
from raftkv.replica.excerpt import LogExcerpt
from raftkv.storage.files import ReadableFile
from raftkv.storage.snapshot import SnapshotReader

# While the cluster is idle, an empty segment is stored at this interval to record that nothing changed.
IDLE_SEGMENT_INTERVAL_S = 5.0

SNAPSHOT_RETRY_DELAY_S = 10.0

# Take a snapshot early once the log since the last snapshot exceeds both this size and that snapshot's size.
EARLY_SNAPSHOT_LOG_BYTES = 256 << 20


class ClusterSource(Protocol):
    """The cluster being backed up. All methods may raise ``RaftkvError``."""

    def read_log(self, after: int) -> bytes:
        """Return the entries that follow the log index ``after``, as an encoded ``LogExcerpt``."""
        ...

    def open_snapshot(self) -> AbstractContextManager[ReadableFile]: ...


class BackupDivergedError(BackupError):
    """The backup's log differs from the cluster's, or belongs to another store. Retrying won't help."""


class ClusterCopier:
    """The copier for one cluster's log and snapshots. Call ``copy_new_entries`` repeatedly."""

    def __init__(
        self,
        bucket: BackupBucket,
        chain: BackupChain,
        source: ClusterSource,
        *,
        snapshot_interval_s: float,
        warn: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Prepare to resume copying after the last readable entry in ``chain``. Raises ``BackupError``."""
        self._bucket = bucket
        self._source = source
        self._snapshot_interval_s = snapshot_interval_s
        self._warn = warn
        self._clock = clock
        # Used only to build object names. ``chain`` itself isn't kept, because its listing may be large.
        self._chain_for_object_names = BackupChain(chain.home_cluster_id, chain.cluster_id)

        # The index, term and time of the last copied entry, or None if the copy must begin with a snapshot.
        self._last_copied_position: SnapshotMeta | None = None
        self._segment_written_at_s = -inf
        # Whether to store the next segment even if it is empty and the idle interval hasn't passed.
        self._is_segment_forced = False
        # The cluster's feature level, once its log has been read.
        self.feature_level = 0

        # Whether the backup has the snapshot and segments needed to restore the last copied entry.
        self.is_restorable = False
        # The latest restore point: when, by ``clock``, the backup was last both caught up and restorable.
        self.restorable_until_s: float | None = None
        # The log index of the latest restore point. Reset to None after lost objects or a gap in the log.
        self.restorable_index: int | None = None
        # Keeps the restore point from advancing while another thread runs ``on_objects_lost``.
        self._restore_point_lock = threading.Lock()

        # The snapshot that is being stored in the background. The result is its size in bytes.
        self._snapshot_future: Future[int] | None = None
        self._snapshot_due_at_s = -inf
        # The earliest time to retry a snapshot that failed in the background. Reset to None on success.
        self._snapshot_retry_at_s: float | None = None
        self._last_snapshot_bytes = 0
        self._last_snapshot_index = 0
        self._log_bytes_since_snapshot = 0

        self._load_progress(chain)

    def _load_progress(self, chain: BackupChain) -> None:
        """Set the log position and the snapshot schedule from what earlier runs have stored in ``chain``."""
        # No corruption is known yet, so this only removes incomplete snapshots.
        chain = exclude_unusable_objects(chain, corrupt_names=set())
        self._last_copied_position = _recover_last_copied_position(self._bucket, chain)
        if self._last_copied_position is None:
            return
        restore_plan = chain.plan_restore(self._last_copied_position.index)
        if restore_plan is None:
            return
        snapshot, segments = restore_plan
        self.is_restorable = True
        # The snapshot's time can be in the future if the wall clock was set back.
        snapshot_age_s = max(0.0, time.time() - snapshot.taken_at_ms / 1000)
        self._snapshot_due_at_s = self._clock() + self._snapshot_interval_s - snapshot_age_s
        self._log_bytes_since_snapshot = sum(segment.size_bytes for segment in segments)
        self._last_snapshot_bytes = snapshot.chunk_count * CHUNK_BYTES
        self._last_snapshot_index = snapshot.last_index

    @property
    def is_taking_snapshot(self) -> bool:
        return self._snapshot_future is not None and not self._snapshot_future.done()

    @property
    def is_snapshot_failing(self) -> bool:
        return self._snapshot_retry_at_s is not None

    def on_objects_lost(self, intact_chain: BackupChain) -> None:
        """Request a snapshot after objects were lost, leaving only ``intact_chain``. Thread-safe.

        This moves the latest restore point back to the last time that is still restorable, and clears
        ``is_restorable``, which makes a snapshot due.
        """
        windows = intact_chain.list_restore_windows()
        with self._restore_point_lock:
            if windows and self.restorable_until_s is not None:
                age_s = time.time() - windows[-1].until_ms / 1000
                self.restorable_until_s = min(self.restorable_until_s, self._clock() - age_s)
            else:
                self.restorable_until_s = None
            self.is_restorable = False
            self.restorable_index = None
        self._warn(
            "the newest changes can't be restored, because objects are lost or archived. "
            "Storing a new snapshot"
        )

    def copy_new_entries(self, *, force_segment: bool = False) -> bool:
        """Copy new log entries, and start a snapshot if due. Return whether to call again immediately.

        With ``force_segment``, a restorable backup gets an empty segment if there are no new entries, without
        waiting for ``IDLE_SEGMENT_INTERVAL_S``. Raises ``BackupError`` and ``RaftkvError``.
        """
        self._collect_finished_snapshot()
        if self._last_copied_position is None:
            # A snapshot from before the gap is still being stored, and must finish first.
            if self._snapshot_future is not None:
                return False
            self._last_copied_position = self._start_from_new_snapshot()
        if force_segment and self.is_restorable:
            self._is_segment_forced = True
        has_more = self._copy_next_segment(self._last_copied_position)
        if self._snapshot_future is None and self._is_snapshot_due():
            self._start_background_snapshot()
        return has_more

    def _start_from_new_snapshot(self) -> SnapshotMeta:
        """Start copying a snapshot in the background, and return the log position to continue from.

        This waits only for the snapshot's header. New entries aren't restorable until the snapshot is stored.
        """
        self.is_restorable = False
        self.restorable_index = None
        meta_future = self._start_background_snapshot()
        try:
            return meta_future.result()
        except Exception:
            self._snapshot_future = None
            raise

    def _start_background_snapshot(self) -> Future[SnapshotMeta]:
        meta_future = Future[SnapshotMeta]()
        self._snapshot_future = run_in_daemon_thread(self._copy_snapshot, meta_future)
        return meta_future

    def _collect_finished_snapshot(self) -> None:
        """If the background snapshot has finished, record its success or raise its error."""
        future = self._snapshot_future
        if future is None or not future.done():
            return
        self._snapshot_future = None

        # Set the retry time first, because ``result`` raises if the snapshot failed.
        self._snapshot_retry_at_s = self._clock() + SNAPSHOT_RETRY_DELAY_S
        self._last_snapshot_bytes = future.result()
        self.is_restorable = True
        self._log_bytes_since_snapshot = 0
        self._snapshot_due_at_s = self._clock() + self._snapshot_interval_s
        self._snapshot_retry_at_s = None

    def _is_snapshot_due(self) -> bool:
        if self._last_copied_position is None:
            return False
        if self._snapshot_retry_at_s is not None and self._clock() < self._snapshot_retry_at_s:
            return False
        has_interval_passed = self._clock() >= self._snapshot_due_at_s
        has_new_entries = self._last_copied_position.index > self._last_snapshot_index
        is_log_too_large = self._log_bytes_since_snapshot > max(
            EARLY_SNAPSHOT_LOG_BYTES, self._last_snapshot_bytes
        )
        return (has_interval_passed and has_new_entries) or not self.is_restorable or is_log_too_large

    def _copy_next_segment(self, last_copied: SnapshotMeta) -> bool:
        """Store the entries after ``last_copied`` as a segment. Return whether there is more to copy."""
        requested_at_s = self._clock()
        try:
            data = self._source.read_log(last_copied.index)
            excerpt = LogExcerpt.decode(data)
        except RevisionCompacted:
            self._warn(
                f"the cluster no longer has the entries after {last_copied.index}, so the period since then "
                "can't be restored. The backup continues from a new snapshot"
            )
            self._last_copied_position = None
            return True
        except ValueError as error:
            raise BackupError(f"the node's response can't be decoded: {error}") from error
        if excerpt.previous_position != last_copied:
            raise BackupDivergedError(
                f"entry {last_copied.index} of cluster {self._chain_for_object_names.cluster_id} differs "
                f"from the one in {self._bucket.url}. Were its disks rolled back? Keep this backup, and "
                "start a new one at another path"
            )
        self.feature_level = excerpt.feature_level
        idle_s = requested_at_s - self._segment_written_at_s
        if excerpt.entries or self._is_segment_forced or idle_s >= IDLE_SEGMENT_INTERVAL_S:
            # ``since_ms`` must be a time by which all earlier entries were committed. The excerpt's end time
            # qualifies, so a new segment starts and ends at the same time.
            write_segment(self._bucket, self._chain_for_object_names, data, since_ms=excerpt.until_ms)
            self._last_copied_position = excerpt.last_position
            self._segment_written_at_s = requested_at_s
            self._is_segment_forced = False
            if excerpt.entries:
                self._log_bytes_since_snapshot += len(data)
            with self._restore_point_lock:
                if self.is_restorable and not excerpt.has_more:
                    last_index = excerpt.last_position.index
                    # Other threads read these without the lock, so keep the two assignments adjacent.
                    self.restorable_until_s, self.restorable_index = requested_at_s, last_index
        return excerpt.has_more

    def _copy_snapshot(self, meta_future: Future[SnapshotMeta]) -> int:
        """Copy a snapshot from the cluster to the bucket, and return its size in bytes.

        ``meta_future`` is resolved with the snapshot's last entry as soon as the header is read. The snapshot
        is buffered in a temporary file, because nodes disconnect slow readers.
        """
        try:
            with ExitStack() as stack:
                stack.enter_context(translate_node_errors())
                stack.enter_context(translate_os_errors("a snapshot can't be written to TMPDIR"))
                file = stack.enter_context(tempfile.TemporaryFile())
                with self._source.open_snapshot() as download:
                    reader = SnapshotReader(TeeReader(download, file.write), Path("the node's snapshot"))
                    meta_future.set_result(reader.meta)

                    # Iterating verifies each chunk and copies it to the temporary file.
                    for _ in reader:
                        pass
                write_snapshot(
                    self._bucket,
                    self._chain_for_object_names,
                    file,
                    reader.meta.index,
                    int(time.time() * 1000),
                )
                self._last_snapshot_index = reader.meta.index
                return reader.offset
        except BaseException as error:
            if not meta_future.done():
                meta_future.set_exception(error)
            raise


def _recover_last_copied_position(bucket: BackupBucket, chain: BackupChain) -> SnapshotMeta | None:
    """Return the position of the last readable entry in ``chain``, or None if no segment is readable.

    Unreadable trailing segments, which a power loss may leave behind, are removed from ``chain``.
    """
    while (newest_segment := chain.newest_segment) is not None:
        with suppress(UnreadableObjectError):
            (excerpt,) = read_segments(bucket, chain, [newest_segment])
            return excerpt.last_position
        chain.forget_unreadable_object(chain.segment_name(newest_segment))
    return None
