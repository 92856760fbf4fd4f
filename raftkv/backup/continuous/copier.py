"""Copies one cluster to a continuous backup: its log all the time, and now and then a snapshot.

The log is also copied while a snapshot is being stored, so no moment is missing in between. The backup has a
gap only if the cluster no longer has the next entries. Then it continues from a new snapshot.
"""

from __future__ import annotations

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
from raftkv.backup.continuous.compaction import exclude_corrupt
from raftkv.backup.continuous.objects import CHUNK_BYTES, read_segments, write_segment, write_snapshot
from raftkv.backup.errors import BackupError, translate_node_errors, translate_os_errors
from raftkv.backup.tee_reader import TeeReader
from raftkv.base.threads import run_in_daemon_thread
from raftkv.consensus.types import SnapshotMeta
from raftkv.errors import RevisionCompacted
from raftkv.replica.excerpt import LogExcerpt
from raftkv.storage.files import ReadableFile
from raftkv.storage.snapshot import SnapshotReader

# While there are no writes, an empty segment is stored at this interval to record that.
IDLE_SEGMENT_INTERVAL_S = 5.0

RETRY_SNAPSHOT_S = 10.0

# A snapshot is due early when the log since the last snapshot is larger than both this and that snapshot.
MIN_LOG_BYTES = 256 << 20


class ClusterSource(Protocol):
    """The cluster that is copied. All methods raise ``RaftkvError``."""

    def read_log(self, after: int) -> bytes: ...

    def open_snapshot(self) -> AbstractContextManager[ReadableFile]: ...


class BackupDivergedError(BackupError):
    """The cluster's log differs from the log in the backup. Trying again won't help."""


class ClusterCopier:
    """Copies the log and the snapshots of one cluster to a bucket. Call ``copy_new_entries`` repeatedly."""

    def __init__(
        self,
        bucket: BackupBucket,
        chain: BackupChain,
        source: ClusterSource,
        *,
        every_s: float,
        warn: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Continue after the last entry in ``chain``.

        ``every_s`` is the interval between two snapshots. Raises ``BackupError``.
        """
        self._bucket = bucket
        self._source = source
        self._snapshot_interval_s = every_s

        # This chain only makes names. It keeps no objects, because a listing may be large.
        self._chain = BackupChain(chain.home_id, chain.cluster_id)

        self._warn = warn
        self._clock = clock
        chain = exclude_corrupt(chain, set())

        # The last entry that was copied, or None if the copy must begin with a snapshot.
        self._last_copied = _find_last_readable_entry(bucket, chain)

        route = None if self._last_copied is None else chain.plan_restore(self._last_copied.index)

        # Whether the newest moment can be restored.
        self.is_restorable = route is not None

        # The time of the newest moment that can be restored, by ``clock``.
        self.confirmed_s: float | None = None

        # The index of that moment's last entry. It is reset to None when objects are lost.
        self.confirmed_index: int | None = None

        self._confirmed_lock = threading.Lock()
        self._written_s = -inf

        # The snapshot that is being stored in the background. The result is its size in bytes.
        self._snapshot_future: Future[int] | None = None

        # When the next snapshot is due, and the earliest time to retry a snapshot that has failed.
        self._snapshot_due_s = self._snapshot_retry_at_s = -inf

        self._log_bytes = self._snapshot_bytes = self._snapshot_index = 0
        if route is not None:
            snapshot, segments = route
            self._snapshot_due_s = clock() + min(every_s, every_s + snapshot.taken_ms / 1000 - time.time())
            self._log_bytes = sum(each.size_bytes for each in segments)
            self._snapshot_bytes = snapshot.chunk_count * CHUNK_BYTES
            self._snapshot_index = snapshot.last_index

    @property
    def is_taking_snapshot(self) -> bool:
        return self._snapshot_future is not None and not self._snapshot_future.done()

    @property
    def has_failed_snapshot(self) -> bool:
        """Whether the last attempt to store a snapshot has failed."""
        return self._snapshot_retry_at_s > -inf

    def request_new_snapshot(self, left: BackupChain) -> None:
        """Take a new snapshot, because only the objects in ``left`` are intact. Any thread may call this."""
        periods = left.list_restore_windows()
        with self._confirmed_lock:
            if periods and self.confirmed_s is not None:
                age_s = time.time() - periods[-1].last_ms / 1000
                self.confirmed_s = min(self.confirmed_s, self._clock() - age_s)
            else:
                self.confirmed_s = None
            self.is_restorable, self.confirmed_index = False, None
        self._warn("the newest changes can't be restored, because objects are lost. Storing a new snapshot")

    def copy_new_entries(self, *, force_segment: bool = False) -> bool:
        """Copy the new entries, and start a snapshot if one is due. Returns whether to continue at once.

        With ``confirms``, an empty segment is stored if nothing is new, even if that isn't due yet. Raises
        ``BackupError`` and ``RaftkvError``.
        """
        if self._snapshot_future is not None and self._snapshot_future.done():
            ended, self._snapshot_future = self._snapshot_future, None
            self._snapshot_retry_at_s = self._clock() + RETRY_SNAPSHOT_S
            self._snapshot_bytes = ended.result()
            self.is_restorable, self._log_bytes = True, 0
            self._snapshot_due_s, self._snapshot_retry_at_s = self._clock() + self._snapshot_interval_s, -inf
        if self._last_copied is None:
            # A snapshot from before the gap is still being stored, and must end first.
            if self._snapshot_future is not None:
                return False
            self.is_restorable, self.confirmed_index = False, None
            begun = Future[SnapshotMeta]()
            self._snapshot_future = run_in_daemon_thread(self._copy_snapshot, begun)
            try:
                self._last_copied = begun.result()
            except Exception:
                self._snapshot_future = None
                raise
        if force_segment and self.is_restorable:
            self._written_s = -inf
        is_busy = self._copy_log(self._last_copied)
        if self._snapshot_future is None and self._is_snapshot_due():
            self._snapshot_future = run_in_daemon_thread(self._copy_snapshot, Future())
        return is_busy

    def _is_snapshot_due(self) -> bool:
        if self._last_copied is None or self._clock() < self._snapshot_retry_at_s:
            return False
        is_old = self._clock() >= self._snapshot_due_s and self._last_copied.index > self._snapshot_index
        return is_old or not self.is_restorable or self._log_bytes > max(MIN_LOG_BYTES, self._snapshot_bytes)

    def _copy_log(self, last: SnapshotMeta) -> bool:
        asked_s = self._clock()
        try:
            data = self._source.read_log(last.index)
            excerpt = LogExcerpt.decode(data)
        except RevisionCompacted:
            self._warn(
                f"the cluster no longer has the entries after {last.index}, so the moments since then can't "
                "be restored. The backup continues from a new snapshot"
            )
            self._last_copied = None
            return True
        except ValueError as error:
            raise BackupError(f"the node's response is {error}") from error
        if excerpt.previous != last:
            raise BackupDivergedError(
                f"entry {last.index} of cluster {self._chain.cluster_id} differs from the one in "
                f"{self._bucket.url}. Were its disks set back? Keep this backup, and follow to another path"
            )
        if excerpt.entries or asked_s - self._written_s >= IDLE_SEGMENT_INTERVAL_S:
            write_segment(self._bucket, self._chain, excerpt, excerpt.until_ms)
            self._last_copied, self._written_s = excerpt.last, asked_s
            self._log_bytes += len(data) if excerpt.entries else 0
            with self._confirmed_lock:
                if self.is_restorable and not excerpt.has_more:
                    self.confirmed_s, self.confirmed_index = asked_s, excerpt.last.index
        return excerpt.has_more

    def _copy_snapshot(self, begun: Future[SnapshotMeta]) -> int:
        """Store a snapshot, and return its size in bytes.

        ``begun`` gets the snapshot's last entry as soon as that is known. The snapshot goes to a temporary
        file first, because nodes don't wait for slow readers.
        """
        try:
            with ExitStack() as stack:
                stack.enter_context(translate_node_errors())
                stack.enter_context(translate_os_errors("a snapshot can't be written to TMPDIR"))
                file = stack.enter_context(tempfile.TemporaryFile())
                with self._source.open_snapshot() as download:
                    reader = SnapshotReader(TeeReader(download, file.write), Path("the node's snapshot"))
                    begun.set_result(reader.meta)

                    # Reading a chunk checks it.
                    for _ in reader:
                        pass
                write_snapshot(self._bucket, self._chain, file, reader.meta.index, int(time.time() * 1000))
                self._snapshot_index = reader.meta.index
                return reader.offset
        except BaseException as error:
            if not begun.done():
                begun.set_exception(error)
            raise


def _find_last_readable_entry(bucket: BackupBucket, chain: BackupChain) -> SnapshotMeta | None:
    """Return the last entry of ``chain`` that can be read, or None.

    Damaged segments at the end, which a power loss may leave, are removed from ``chain``.
    """
    while (newest := chain.newest_segment) is not None:
        with suppress(UnreadableObjectError):
            (excerpt,) = read_segments(bucket, chain, [newest])
            return excerpt.last
        chain.discard_object(chain.segment_name(newest))
    return None
