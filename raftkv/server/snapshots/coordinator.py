"""Takes this node's snapshots, and then prunes the in-memory log, the on-disk WAL and older snapshots.

Only one snapshot is taken at a time, and concurrent requests share its result. If it can't be written, the
node keeps running, because the WAL still has all the data.
"""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftkv.base.logs import get_logger
from raftkv.consensus.ready import Ready
from raftkv.consensus.types import Index, NodeId, SnapshotMeta
from raftkv.database.status import LogStatus
from raftkv.errors import FatalNodeError, SnapshotFailed
from raftkv.server.bootstrap.startup import StartupState
from raftkv.server.environment import IoThread, NodeContext
from raftkv.server.snapshots.compaction import LogCompactor
from raftkv.server.snapshots.policy import SnapshotPolicy
from raftkv.server.snapshots.retention import LogRetention
from raftkv.server.snapshots.writing import (
    NO_DURABLE_SNAPSHOT,
    AsyncSnapshotWriter,
    DurableSnapshot,
    SnapshotExporter,
)
from raftkv.storage.snapshot import snapshot_file_name

logger = get_logger(__name__)

# A snapshot that makes no progress for this long is stalled.
_STALL_TIMEOUT_S = 2.0

# A leader resends a rejected snapshot well within this time.
_RESEND_TIMEOUT_S = 10.0


class SnapshotCoordinator:
    """Runs the snapshot task, and tracks the snapshots on disk.

    Everything except file access runs on the event loop.
    """

    def __init__(self, context: NodeContext, startup_state: StartupState, io_thread: IoThread) -> None:
        """``io_thread`` runs all calls that write snapshot files."""
        self._context = context
        self._replica = context.replica
        self._io_thread = io_thread
        self.snapshot_store = startup_state.snapshot_store
        self.policy = SnapshotPolicy(context.config, context.machine.store, startup_state.snapshot_bytes)
        self.log_retention = LogRetention(asyncio.get_running_loop().time)
        self.exporter = SnapshotExporter(
            context, self.snapshot_store, io_thread, is_urgent=lambda: self.is_log_over_soft_limit
        )
        self._compactor = LogCompactor(context, self.policy, self.log_retention)

        self._task: asyncio.Task[DurableSnapshot | SnapshotFailed] | None = None
        self._is_stopped = False

        # The newest usable snapshot on disk. Its index is 0 if there is none.
        self.newest_snapshot = DurableSnapshot(startup_state.last_applied, startup_state.snapshot_bytes)

        # The approximate size of the older retained snapshot.
        self.older_snapshot_bytes = startup_state.snapshot_bytes

        # The index of the newest snapshot when ``_verify_newest_and_prune`` last succeeded.
        self._verified_index = Index(0)

        # Set while the WAL has been deleted up to this index, but no snapshot covers it yet.
        self.discarded_through_index: Index | None = None

        # Whether a snapshot from the leader is being written.
        self.is_receiving = False

        # When the leader's snapshot was last rejected for lack of disk space. None once one is installed, or
        # the rejection has expired.
        self._disk_full_rejection_at_s: float | None = None

        # The size of the largest entry committed since startup.
        self.largest_entry_bytes = 0

    # -- taking snapshots ----------------------------------------------------------------------------------

    def on_raft_ready(self, ready: Ready) -> None:
        """Count the newly committed entries, and start a snapshot if one is due.

        Must be called with every ``Ready`` (the consensus core's output) that commits entries or installs a
        snapshot.
        """
        if ready.installed_snapshot is not None:
            self._compactor.applied_bytes = 0
            self.policy.reset_log_growth()
            self._disk_full_rejection_at_s = None
        if not ready.committed:
            return
        committed_bytes = 0
        for entry in ready.committed:
            entry_bytes = len(entry.data)
            committed_bytes += entry_bytes
            self.largest_entry_bytes = max(self.largest_entry_bytes, entry_bytes)
        self._compactor.applied_bytes += committed_bytes
        self.policy.add_log_growth(committed_bytes, len(ready.committed))
        if self.policy.should_snapshot(self.newest_snapshot.size_bytes):
            # During a replay, the applied state is far behind. Its snapshot would leave most of the log to be
            # replayed again.
            self._ensure_snapshot_task(min_index=self._replica.node.commit_index)

    async def take_snapshot(self) -> DurableSnapshot:
        """Take a snapshot unless the newest is up to date, or wait for the snapshot in progress.

        Raises ``SnapshotFailed``.
        """
        has_data = self._replica.last_applied > 0
        if self._task is None and has_data and self.newest_snapshot.meta.index == self._replica.last_applied:
            return self.newest_snapshot
        task = self._ensure_snapshot_task(min_index=self._replica.last_applied)
        if task is None:
            raise SnapshotFailed("this node is stopping, or has no data yet")
        # Unlike ``await task``, this doesn't cancel the shared task if the caller is canceled.
        await asyncio.wait({task})
        if task.cancelled():
            raise SnapshotFailed(
                "the snapshot was canceled: this node is stopping, or is receiving a snapshot from the leader"
            )
        result = task.result()
        if isinstance(result, SnapshotFailed):
            raise result
        return result

    def cancel_snapshot(self) -> None:
        """Cancel the snapshot in progress, because the leader's snapshot replaces the state."""
        if self._task is not None:
            self._task.cancel()

    def stop(self) -> None:
        """Cancel the snapshot in progress, and start no more snapshots."""
        self._is_stopped = True
        self.cancel_snapshot()

    def _ensure_snapshot_task(
        self, min_index: Index
    ) -> asyncio.Task[DurableSnapshot | SnapshotFailed] | None:
        """Return the running snapshot task, or start one. None if the node is stopping or has no data.

        A new task first waits until the log is applied up to ``min_index``, which must be committed.
        """
        if self._task is None and not self._is_stopped and self._replica.last_applied > 0:
            self.exporter.reset_progress()
            self._task = asyncio.create_task(self._export_and_prune(min_index), name="snapshot")
            self._task.add_done_callback(self._on_task_done)
        return self._task

    def _on_task_done(self, task: object) -> None:
        self._task = None
        self.exporter.reset_progress()

    async def _export_and_prune(self, min_index: Index) -> DurableSnapshot | SnapshotFailed:
        """Take a snapshot. Errors are returned instead of raised, because the task may never be awaited."""
        try:
            await self._wait_until_applied(min_index)
            if self.policy.is_disk_nearly_full:
                # Free disk space first. Continue after an error: if the newest snapshot is corrupt, a new one
                # is needed anyway.
                with suppress(FatalNodeError):
                    await self._verify_newest_and_prune()
            # Entries that aren't applied yet, or are committed later, count towards the next snapshot.
            covered_growth = self.policy.compute_applied_log_growth(self._replica.unapplied_entries)
            snapshot = await self.exporter.export()
            self.policy.subtract_log_growth(*covered_growth)
            await self.record_snapshot_and_prune(snapshot)
            return snapshot
        except asyncio.CancelledError:
            logger.info("Snapshot canceled")
            raise
        except (FatalNodeError, SnapshotFailed) as error:
            self.policy.set_retry_thresholds()
            logger.error("Snapshot failed: the log grows until the next one", reason=str(error))
            return SnapshotFailed(f"no snapshot could be written: {error}")
        except Exception as error:
            self._context.driver.fail(error)
            return SnapshotFailed("this node has failed and is stopping")

    async def _wait_until_applied(self, index: Index) -> None:
        """Wait until the committed entry at ``index`` is applied, or the driver has stopped."""
        while self._replica.last_applied < index and not self._context.driver.is_stopped:
            # The driver applies entries in every event loop iteration, so the snapshot isn't stalled.
            self.exporter.reset_progress()
            await asyncio.sleep(0)

    # -- snapshots from the leader -------------------------------------------------------------------------

    def create_writer(self, meta: SnapshotMeta, encoded_membership: bytes) -> AsyncSnapshotWriter:
        """Return a writer for a new snapshot file."""
        return AsyncSnapshotWriter(
            self._context, self._io_thread, self.snapshot_store, meta, encoded_membership
        )

    def record_disk_full_rejection(self) -> None:
        """Record that the leader's snapshot didn't fit on the disk."""
        self._disk_full_rejection_at_s = asyncio.get_running_loop().time()

    def refresh_disk_full_status(self) -> bool:
        """Expire an old rejection, and return whether the leader's snapshot still doesn't fit on the disk.

        Call this regularly.
        """
        now_s = asyncio.get_running_loop().time()
        rejected_at_s = self._disk_full_rejection_at_s
        has_expired = rejected_at_s is not None and now_s > rejected_at_s + _RESEND_TIMEOUT_S
        if has_expired and not self.is_receiving:
            self._disk_full_rejection_at_s = None
        return self._disk_full_rejection_at_s is not None

    # -- pruning -------------------------------------------------------------------------------------------

    def record_snapshot(self, snapshot: DurableSnapshot) -> None:
        """Make ``snapshot`` the newest, unless it is outdated. Idempotent."""
        # After ``discard_wal``, only a snapshot that covers the discarded entries is usable.
        min_usable_index = self.discarded_through_index or self.newest_snapshot.meta.index
        if snapshot is not self.newest_snapshot and snapshot.meta.index >= min_usable_index:
            self.older_snapshot_bytes = self.newest_snapshot.size_bytes
            self.newest_snapshot = snapshot
            self.discarded_through_index = None
            self.policy.reset_thresholds(snapshot.size_bytes)

    async def record_snapshot_and_prune(self, snapshot: DurableSnapshot) -> None:
        """Record ``snapshot``, compact the in-memory log, and delete obsolete files.

        Raises ``FatalNodeError`` if the disk fails. No data is lost in that case.
        """
        self.record_snapshot(snapshot)
        compactable_index = await self._compactor.compact(snapshot.meta.index)
        await self._prune_files(compactable_index, retain_count=self.policy.retained_snapshot_count)

    async def prune_to_newest_snapshot(self) -> None:
        """Delete the files that the newest snapshot replaces, unless a snapshot is being taken.

        Raises ``FatalNodeError`` if the newest snapshot is corrupt, or the disk fails.
        """
        if self._task is None:
            await self._verify_newest_and_prune()

    async def prune_files_without_margin(self, index: Index) -> None:
        """Delete the obsolete snapshots, and the WAL up to ``index`` as far as the others cover it.

        The entry at ``index`` must be applied. Raises ``FatalNodeError`` if the disk fails.
        """
        await self._prune_files(index, retain_count=self.policy.retained_snapshot_count)

    async def compact_memory_without_margin(self, index: Index) -> None:
        """Compact the in-memory log up to ``index``, except for the entries that lagging members need."""
        await self._compactor.compact(min(index, self.newest_snapshot.meta.index), keeps_margin=False)

    async def _verify_newest_and_prune(self) -> None:
        """Retain only the newest snapshot. Verify it first, because no fallback will remain."""
        newest_meta = self.newest_snapshot.meta
        if newest_meta.index <= self._verified_index:
            return
        await self._io_thread.run(lambda: self.snapshot_store.verify(newest_meta))
        compactable_index = await self._compactor.compact(newest_meta.index)
        await self._prune_files(compactable_index, retain_count=1)
        self._verified_index = newest_meta.index

    async def _prune_files(self, compactable_index: Index, *, retain_count: int) -> None:
        """Keep the newest ``retain_count`` snapshots, and prune the WAL at most to ``compactable_index``."""
        await self._io_thread.run(lambda: self.snapshot_store.remove_all_but_newest(retain_count))
        if retain_count == 1:
            self.older_snapshot_bytes = 0
        retained_snapshots = await self._io_thread.run(self.snapshot_store.list_metadata)
        # With fewer snapshots than wanted, the WAL itself is the fallback, so it isn't pruned.
        if len(retained_snapshots) >= retain_count:
            prune_index = self.policy.compute_wal_prune_index(retained_snapshots, compactable_index)
            # Nothing waits for the removal, so the completion callback is empty.
            self._context.log_writer.compact_through(prune_index, lambda: None)

    # -- recovery from corruption and full disks -----------------------------------------------------------

    async def replace_wal_with_snapshot(self) -> None:
        """Recover from a corrupt WAL segment: take a snapshot, and delete the segments that it covers.

        Raises ``SnapshotFailed``, or ``FatalNodeError`` if the snapshot is corrupt too.
        """
        meta = (await self.take_snapshot()).meta
        await self._io_thread.run(lambda: self.snapshot_store.verify(meta))
        await self._prune_files(min(meta.index, self._replica.last_applied), retain_count=1)

    async def quarantine_snapshot(self, path: Path) -> None:
        """Rename a corrupt snapshot. If it is the newest, a new snapshot is taken when needed."""
        if path.name == snapshot_file_name(self.newest_snapshot.meta):
            self.newest_snapshot = NO_DURABLE_SNAPSHOT
        try:
            await self._io_thread.run(lambda: self.snapshot_store.quarantine(path))
        except FatalNodeError as error:
            logger.error("Can't rename a corrupt snapshot", reason=str(error))

    @property
    def is_wal_discarded(self) -> bool:
        return self.discarded_through_index is not None

    def discard_wal(self, index: Index) -> None:
        """Delete the WAL up to ``index``, although no snapshot covers it.

        This is a last resort on a full disk. The last segment still records the term, the vote and the end of
        the log. If the node restarts before the next snapshot, it must recover its data from the leader.
        """
        self.discarded_through_index = index
        self.newest_snapshot = NO_DURABLE_SNAPSHOT
        self.older_snapshot_bytes = 0
        self._context.log_writer.force_discard_through(index)

    async def remove_snapshots_if_wal_discarded(self) -> None:
        """Remove the snapshots that ``discard_wal`` has made useless.

        Raises ``FatalNodeError`` if the disk fails.
        """
        if self.is_wal_discarded and not self.is_taking_or_receiving_snapshot:
            await self._io_thread.run(self.snapshot_store.remove_all)

    # -- backpressure --------------------------------------------------------------------------------------

    def set_log_budget(self, max_bytes: float, limiting_member: NodeId) -> None:
        """Set the soft limit for the size of the in-memory log, from the memory of ``limiting_member``."""
        self.policy.set_log_budget(max_bytes, limiting_member, self.newest_snapshot.size_bytes)

    @property
    def is_log_over_soft_limit(self) -> bool:
        """Whether the in-memory log exceeds its soft limit while a snapshot is being taken."""
        return self._task is not None and self._compactor.memory_bytes > self.policy.log_budget_bytes

    @property
    def is_log_over_hard_limit(self) -> bool:
        """Whether the in-memory log is so large during a snapshot that a follower must pause replication."""
        return self._task is not None and self._compactor.memory_bytes > self.policy.log_hard_limit_bytes

    @property
    def is_stalled(self) -> bool:
        """Whether a snapshot is being taken, and has made no progress for ``_STALL_TIMEOUT_S``."""
        if self._task is None:
            return False
        return asyncio.get_running_loop().time() - self.exporter.last_progress_at_s >= _STALL_TIMEOUT_S

    # -- status --------------------------------------------------------------------------------------------

    @property
    def is_taking_snapshot(self) -> bool:
        return self._task is not None

    @property
    def is_taking_or_receiving_snapshot(self) -> bool:
        return self.is_taking_snapshot or self.is_receiving

    def status(self) -> dict[str, Any]:
        """Return the snapshot status as JSON types."""
        meta = self.newest_snapshot.meta
        log = self._replica.node.log
        has_snapshot = meta.index > 0
        # In cluster time, up to the newest log entry.
        age_ms = max(0, log.last_time_ms - meta.time_ms)
        return {
            "index": meta.index if has_snapshot else None,
            "term": meta.term if has_snapshot else None,
            "bytes": self.newest_snapshot.size_bytes,
            "age_ms": age_ms if has_snapshot else None,
            "taking": self._task is not None,
            "longest_step_ms": round(self.exporter.longest_step_ms, 1),
            "log_grown_bytes": self.policy.bytes_since_snapshot,
        }

    def in_memory_log_status(self) -> LogStatus:
        """Return the size of the log in memory."""
        log = self._replica.node.log
        return {
            "begins_after": log.boundary.index,
            "entries": log.last_index - log.boundary.index,
            "applied_bytes": self._compactor.applied_bytes,
        }
