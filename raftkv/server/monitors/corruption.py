"""Scrubbing: periodically checks a running node's files for corruption, and replaces corrupt files.

A running node has all its data in memory, so it can replace a corrupt file without its peers: it takes a
snapshot, and removes the files that the snapshot supersedes. Corruption that is only detected at startup is
repaired from other nodes instead (``storage/repair.py``). This module waits for such a repair to finish, and
then deletes the old log, which the repair has quarantined.

Messages for operators call corrupt files "damaged", as the metrics and alerts do.
"""

import asyncio
from pathlib import Path

from raftkv.base.logs import get_logger
from raftkv.consensus.types import Index
from raftkv.database.status import ScrubStatus
from raftkv.errors import FatalNodeError, SnapshotFailed
from raftkv.server.bootstrap.startup import StartupState
from raftkv.server.environment import IoThread, NodeContext
from raftkv.server.snapshots.coordinator import SnapshotCoordinator
from raftkv.server.snapshots.throttle import TokenBucket
from raftkv.storage.identity import IDENTITY_NAME, write_identity
from raftkv.storage.manifest import MANIFEST_NAME
from raftkv.storage.repair import remove_quarantined_segments
from raftkv.storage.scrub import CorruptFileReport, scrub
from raftkv.storage.segment import translate_disk_errors

logger = get_logger(__name__)

SCRUB_BYTES_PER_S = 4 << 20
_POLL_INTERVAL_S = 0.25

# The maximum delay before the next scrub while a corrupt file remains.
_MAX_RETRY_DELAY_S = 60.0

_DROP_NO_ENTRIES = Index(0)


class CorruptionMonitor:
    """Scrubs the data directory, and cleans up after a repair."""

    def __init__(
        self,
        context: NodeContext,
        startup_state: StartupState,
        snapshots: SnapshotCoordinator,
        io_thread: IoThread,
    ) -> None:
        self._context = context
        self._node = context.replica.node
        self._files = startup_state.files
        self._wal = startup_state.wal
        self._directory = context.config.data_dir
        self._snapshots = snapshots
        self._io_thread = io_thread

        # The corrupt files that haven't been replaced yet.
        self._corrupt_paths: set[Path] = set()

        # A finding is a description of corruption: the file, the offset and the problem.
        self._finding_count = len(startup_state.corruption_findings)
        self._last_finding = (
            startup_state.corruption_findings[-1] if startup_state.corruption_findings else None
        )
        self._scrub_count = 0

        self._quarantined_log_may_exist = True

        self._scrubbed_bytes = 0

    @property
    def should_run(self) -> bool:
        """Whether ``run`` is needed: scrubbing or repairs are enabled, or a repair is in progress."""
        config = self._context.config
        return config.repair or config.scrub_interval_s > 0 or self._node.is_repairing_log

    def status(self) -> ScrubStatus:
        """Return the scrubbing section of the node's status."""
        return {
            "found": self._finding_count,
            "last_found": self._last_finding,
            "files": sorted(path.name for path in self._corrupt_paths),
            "scrubs": self._scrub_count,
            "scrubbed_bytes": self._scrubbed_bytes,
        }

    async def run(self) -> None:
        """Wait for a repair in progress, and then scrub periodically, unless the scrub interval is 0."""
        await self._wait_for_repair_and_clean_up()
        while interval_s := self._context.config.scrub_interval_s:
            await asyncio.sleep(min(interval_s, _MAX_RETRY_DELAY_S) if self._corrupt_paths else interval_s)
            if self._quarantined_log_may_exist:
                await self._remove_quarantined_log()
            try:
                await self._scrub()
                if self._corrupt_paths:
                    await self._replace_corrupt_files()
            except (FatalNodeError, SnapshotFailed) as error:
                logger.error("Scrubbing failed, retrying", reason=str(error))

    async def _wait_for_repair_and_clean_up(self) -> None:
        """Wait until the node has recovered any entries that it lost, then remove the quarantined log."""
        if self._node.is_repairing_log:
            logger.warning(
                "This node lacks entries because of corruption or a full disk, "
                "and waits for a leader that has them. "
                "Until then it can't lead, and votes only for nodes that have them",
                last_index=self._node.log.last_index,
            )
            while self._node.is_repairing_log:  # noqa: ASYNC110 - no event to wait for
                await asyncio.sleep(_POLL_INTERVAL_S)
            logger.info("Repair complete", last_index=self._node.log.last_index)
        await self._remove_quarantined_log()

    async def _remove_quarantined_log(self) -> None:
        """Remove the log segments that a repair has quarantined. A failure is retried before each scrub."""
        try:
            await self._io_thread.run(lambda: remove_quarantined_segments(self._files, self._directory))
            self._quarantined_log_may_exist = False
        except FatalNodeError as error:
            logger.error("Can't remove the corrupt log", reason=str(error))

    async def _scrub(self) -> None:
        """Check all files once, at a limited rate, and update the set of corrupt files."""
        results = scrub(self._files, self._snapshots.snapshot_store, self._wal.synced_path_and_offset)
        rate_limiter = TokenBucket(SCRUB_BYTES_PER_S)
        corrupt_paths = set()
        while (result := await self._io_thread.run(lambda: next(results, None))) is not None:
            match result:
                case CorruptFileReport():
                    corrupt_paths.add(result.path)
                    self._record_corruption(result)
                case scrubbed_bytes:
                    # Any other result reports progress, as a number of bytes.
                    self._scrubbed_bytes += scrubbed_bytes
                    await rate_limiter.acquire(scrubbed_bytes)
        self._corrupt_paths = corrupt_paths
        self._scrub_count += 1

    def _record_corruption(self, corrupt_file: CorruptFileReport) -> None:
        if corrupt_file.path not in self._corrupt_paths:
            self._corrupt_paths.add(corrupt_file.path)
            self._finding_count += 1
            self._last_finding = corrupt_file.problem
            logger.error("A file is corrupt, replacing it. Check the disk", where=corrupt_file.problem)

    async def _replace_corrupt_files(self) -> None:
        """Replace the corrupt files. Raises ``FatalNodeError`` or ``SnapshotFailed``."""
        files = self._files
        directory = self._directory
        paths = sorted(self._corrupt_paths)
        corrupt_segments = [path for path in paths if path.suffix == ".log"]
        for path in paths:
            if path.name == IDENTITY_NAME:
                await self._io_thread.run(lambda: write_identity(files, directory, self._context.identity))
            elif path.name == MANIFEST_NAME:
                # Only the WAL writer thread writes the manifest. Force a new segment, which makes it do so.
                active_segment, _ = self._wal.synced_path_and_offset
                self._wal.request_rotation(active_segment)
                await self._wait_for_log_writer()
            elif path not in corrupt_segments:
                # Any other file that isn't a log segment is a snapshot. Rename it, so that it isn't used.
                await self._snapshots.quarantine_snapshot(path)
        if corrupt_segments:
            await self._replace_segments_with_snapshot(corrupt_segments[-1])
        elif any(path.suffix == ".snap" for path in paths):
            await self._snapshots.take_snapshot()
        # Only log segments can remain, if the snapshot hasn't allowed their removal yet.
        remaining_names = await self._io_thread.run(self._list_data_dir)
        self._corrupt_paths = {path for path in corrupt_segments if path.name in remaining_names}
        if not self._corrupt_paths:
            logger.info("Corrupt files replaced", files=[path.name for path in paths])

    async def _replace_segments_with_snapshot(self, last_segment: Path) -> None:
        """Replace the log up to the end of ``last_segment`` with a snapshot."""
        replica = self._context.replica
        log = self._node.log
        self._wal.request_rotation(last_segment)

        # Wait until the current term and vote have been written to a new segment.
        await self._wait_for_log_writer()
        # The snapshot must cover every entry of the segment, so wait until the current log is applied. A new
        # leader may truncate the log meanwhile, hence the ``min``.
        end_index = log.last_index
        while replica.last_applied < min(end_index, log.last_index):  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(_POLL_INTERVAL_S)
        await self._snapshots.replace_wal_with_snapshot()
        await self._wait_for_log_writer()

    async def _wait_for_log_writer(self) -> None:
        """Wait until the WAL writer thread has finished all operations queued so far."""
        done = asyncio.Event()
        # This call only serves as a barrier.
        self._context.log_writer.compact_through(_DROP_NO_ENTRIES, done.set)
        await done.wait()

    def _list_data_dir(self) -> list[str]:
        with translate_disk_errors(self._directory, "listing the directory"):
            return self._files.list_directory(self._directory)
