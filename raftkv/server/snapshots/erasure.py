"""Erases purged values from this node's log and snapshots, by replacing all that precede the purge.

One *round* serves all purges that were applied before it began:

1. Seal the active WAL segment, because only whole segments can be removed.
2. Take two snapshots that cover the sealed segments, so that a corrupt snapshot still has a fallback. Each
   needs its own log index, so an idle cluster gets a ``Tick`` entry.
3. Wait, for a limited time, until a continuous backup has read the sealed entries.
4. Remove their segments, the older snapshots and the quarantined files.
5. Record the round in a marker file. Without it, a restarted node begins again.

Lagging members don't delay a round, because they are served from memory (``purged_log.py``).

The files can't be edited instead, because a replay without the purged write would compute another state.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from math import inf

from raftkv.base.logs import get_logger
from raftkv.consensus.types import Index
from raftkv.errors import FatalNodeError, RaftkvError, SnapshotFailed
from raftkv.server.bootstrap.startup import StartupState
from raftkv.server.environment import IoThread, NodeContext
from raftkv.server.snapshots.coordinator import SnapshotCoordinator
from raftkv.server.snapshots.purged_log import (
    MAX_WAIT_S,
    POLL_INTERVAL_S,
    REQUEST_TIMEOUT_S,
    PurgedLog,
    poll_until,
)
from raftkv.state_machine.commands.commands import Tick, encode
from raftkv.storage.purge_marker import keep_only_purge_marker, mark_purge_erased
from raftkv.storage.repair import remove_quarantined_segments
from raftkv.storage.segment import list_segment_first_indexes

logger = get_logger(__name__)

# A round begins after this long without a purge, but at most ``_MAX_BATCH_S`` after the first purge.
_QUIET_S = 1.0
_MAX_BATCH_S = 5.0

# After a round, the node rests this many times as long as its snapshots took, to protect a large store.
_REST_FACTOR = 4

_MIN_RETRY_DELAY_S = 2.0
_REMOVE_NOTHING = Index(0)


class PurgeEraser:
    """Notices purges, whether applied or part of an installed snapshot, and runs the rounds."""

    def __init__(
        self,
        context: NodeContext,
        startup_state: StartupState,
        snapshots: SnapshotCoordinator,
        purged_log: PurgedLog,
        io_thread: IoThread,
    ) -> None:
        """``io_thread`` must be the thread that writes snapshots. Raises ``FatalNodeError``."""
        self._context = context
        self._replica = context.replica
        self._files = startup_state.files
        self._wal = startup_state.wal
        self._directory = context.config.data_dir
        self._snapshots = snapshots
        self._purged_log = purged_log
        self._io_thread = io_thread
        self._now_s = asyncio.get_running_loop().time

        # The revision of the last purge that the archive's file has, or None without an archive.
        self.get_archived_purge_revision: Callable[[], int | None] = lambda: None

        # The revision of the last purge that was noticed. A marker that is ahead of the state is removed: the
        # node has lost its snapshots, and may get the old log again.
        self._noticed_revision = 0
        is_erased = keep_only_purge_marker(self._files, self._directory, self._purged_revision)
        if is_erased:
            self._noticed_revision = self._purged_revision

        # When the first and the last purge that no round has taken on were noticed.
        self._first_noticed_at_s = inf
        self._last_noticed_at_s = -inf
        self._has_new_purge = asyncio.Event()

    @property
    def _purged_revision(self) -> int:
        """The last purge. A group that was out of its store may miss some, so its history's reset counts."""
        machine = self._context.machine
        timeline = machine.timeline
        return max(timeline.purged_revision, 0 if machine.shards is None else timeline.start_after_revision)

    def check(self) -> None:
        """Request a round if the state has a new purge. Call this regularly."""
        if self._purged_revision != self._noticed_revision:
            self._noticed_revision = self._purged_revision
            self._last_noticed_at_s = self._now_s()
            self._first_noticed_at_s = min(self._first_noticed_at_s, self._last_noticed_at_s)
            self._has_new_purge.set()
            self._purged_log.on_purge()

    async def run(self) -> None:
        """Erase the files after each batch of purges. Runs until cancelled."""
        retry_delay_s = _MIN_RETRY_DELAY_S
        while True:
            await self._has_new_purge.wait()
            await poll_until(self._is_batch_complete)
            await self._wait_for_archive(self._context.machine.timeline.purged_revision)
            await poll_until(self._can_take_snapshot)
            self.check()
            revision = self._noticed_revision
            self._first_noticed_at_s = inf
            try:
                snapshots_took_s = await self._erase(revision)
            except (FatalNodeError, SnapshotFailed) as error:
                logger.warning("The log or a snapshot still has purged values, retrying", reason=str(error))
                await asyncio.sleep(retry_delay_s)
                retry_delay_s = min(2 * retry_delay_s, MAX_WAIT_S)
                continue
            retry_delay_s = _MIN_RETRY_DELAY_S
            if self._noticed_revision == revision:
                self._has_new_purge.clear()
            await asyncio.sleep(_REST_FACTOR * snapshots_took_s)

    def _is_batch_complete(self) -> bool:
        return self._now_s() >= min(
            self._last_noticed_at_s + _QUIET_S, self._first_noticed_at_s + _MAX_BATCH_S
        )

    async def _wait_for_archive(self, revision: int) -> None:
        """Wait for the archive to apply a purge: if a restart skips one, the whole archive is erased."""

        def has_purge() -> bool:
            archived_revision = self.get_archived_purge_revision()
            return archived_revision is None or archived_revision >= revision

        await poll_until(has_purge, timeout_s=MAX_WAIT_S)

    def _can_take_snapshot(self) -> bool:
        snapshots = self._snapshots
        is_recovering = (
            snapshots.is_receiving or snapshots.is_wal_discarded or self._replica.node.is_repairing_log
        )
        return snapshots.policy.next_snapshot_fits and not is_recovering

    async def _erase(self, revision: int) -> float:
        """Run a round for the purges up to ``revision``, and return how long its snapshots took to write."""
        end_index = await self._seal_segment()
        snapshots_took_s = await self._take_snapshots(end_index)
        await self._purged_log.wait_for_backup(end_index)
        await self._remove_files(end_index)
        await self._io_thread.run(lambda: mark_purge_erased(self._files, self._directory, revision))
        logger.info("Erased the log and the snapshots from before a purge", index=end_index)
        return snapshots_took_s

    async def _seal_segment(self) -> Index:
        """Begin a new WAL segment, and return the index that snapshots must reach to replace all others."""
        applied_index = self._replica.last_applied
        # Applied entries may still be queued for the disk.
        await self._wait_for_log_writer()
        self._wal.request_rotation(self._wal.synced_path_and_offset[0])
        await self._wait_for_log_writer()
        # A segment can end later than the next one, if a new leader has replaced its last entries.
        return Index(max(applied_index, max(await self._list_segment_first_indexes()) - 1))

    async def _take_snapshots(self, min_index: Index) -> float:
        """Take snapshots until all that are retained reach ``min_index``, and return how long they took."""
        snapshots = self._snapshots
        took_s = 0.0
        while not await self._do_snapshots_reach(min_index):
            await self._advance_log(Index(max(min_index, snapshots.newest_snapshot.meta.index + 1)))
            await poll_until(self._can_take_snapshot)
            started_at_s = self._now_s()
            await snapshots.take_snapshot()
            took_s += self._now_s() - started_at_s
        return took_s

    async def _do_snapshots_reach(self, index: Index) -> bool:
        metas = await self._io_thread.run(self._snapshots.snapshot_store.list_metadata)
        return sum(meta.index >= index for meta in metas) >= self._snapshots.policy.retained_snapshot_count

    async def _advance_log(self, index: Index) -> None:
        """Propose entries that change nothing, until the entry at ``index`` is applied."""
        while self._replica.last_applied < index:
            with suppress(RaftkvError):
                await self._context.driver.propose(encode(Tick()), self._now_s() + REQUEST_TIMEOUT_S)
                continue
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _remove_files(self, end_index: Index) -> None:
        """Remove the sealed segments, the older snapshots, and the log that a repair has set aside."""
        # During the wait, a snapshot may have turned out to be corrupt, or the disk may have filled up.
        if not (self._can_take_snapshot() and await self._do_snapshots_reach(end_index)):
            raise SnapshotFailed("the snapshots that replace them are no longer usable")
        await self._snapshots.prune_files_without_margin(end_index)
        await self._wait_for_log_writer()
        await self._io_thread.run(lambda: remove_quarantined_segments(self._files, self._directory))
        if min(await self._list_segment_first_indexes()) <= end_index:
            raise SnapshotFailed(f"the log up to entry {end_index} is still needed")

    async def _list_segment_first_indexes(self) -> list[int]:
        return await self._io_thread.run(lambda: list_segment_first_indexes(self._files, self._directory))

    async def _wait_for_log_writer(self) -> None:
        done = asyncio.Event()
        self._context.log_writer.compact_through(_REMOVE_NOTHING, done.set)
        await done.wait()
