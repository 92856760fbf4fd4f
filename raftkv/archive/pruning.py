"""Keeps the archive within its retention and size limit. ``size_limit.py`` has the order of eviction."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from raftkv.archive import erasure, eviction, sqlite
from raftkv.archive.guard import FILE_ERRORS
from raftkv.archive.size_limit import EVICTION_TARGET_RATIO
from raftkv.archive.writer import ArchiveWriter
from raftkv.errors import TimedOut

# Evicted changes are refetched only below this fraction of the limit, so that they aren't evicted again.
_REFETCH_RATIO = 0.8

_PRUNE_INTERVAL_S = 1.0


class ArchivePruner:
    """Expires and evicts changes in the background, and knows how much space is left for a backfill."""

    def __init__(self, writer: ArchiveWriter, is_log_waiting_for_space: Callable[[], bool]) -> None:
        self._writer = writer
        self._is_log_waiting_for_space = is_log_waiting_for_space
        self._prune_lock = asyncio.Lock()
        # The value of ``backfill_capacity_bytes`` the last time that changes didn't fit, by the file's
        # ``missing_changes_version`` then. Changes that go missing later may fit, if they are smaller.
        self._capacity_at_shortage_bytes: dict[int, float] = {}

    async def run_prune_loop(self) -> None:
        while True:
            await asyncio.sleep(_PRUNE_INTERVAL_S)
            with suppress(*FILE_ERRORS):
                await self.prune()

    async def prune(self) -> None:
        """Remove erased and expired changes, and evict others if the archive exceeds its size limit."""
        writer, file, evictor = self._writer, self._writer.file, self._writer.evictor
        async with self._prune_lock:
            try:
                await self._finish_erasures()
                # Each call deletes one batch, and returns False once no expired changes remain.
                while await writer.run_in_thread(
                    eviction.delete_expired_changes, file, writer.get_cluster_ms() - writer.max_age_ms
                ):
                    pass
                limit_bytes = writer.size_limit_bytes
                is_due = file.size_bytes > limit_bytes or evictor.is_evicting
                # An interrupted eviction may have nothing left to do, if the disk has space again. That is no
                # shortage: recording one would prevent the backfill.
                if is_due and await writer.run_in_thread(evictor.step, limit_bytes):
                    while await writer.run_in_thread(evictor.step, limit_bytes):
                        pass
                    self.record_space_shortage(limit_bytes)
            except TimedOut:
                # Deleting rows needs space for SQLite's journal, so it fails on a completely full disk. A
                # later release's file can't shrink either. If the log is waiting for space, erase the file.
                cannot_shrink = (
                    self._writer.error_guard.blocked_reason in (sqlite.NO_SPACE, sqlite.LATER_VERSION)
                    and file.size_bytes > self._writer.size_limit_bytes
                )
                if not (cannot_shrink and self._is_log_waiting_for_space()):
                    raise
                await self._writer.watchdog.run(self._writer.error_guard.erase_to_free_space)

    async def _finish_erasures(self) -> None:
        writer, now_s = self._writer, asyncio.get_running_loop().time
        while writer.file.pending_erasures:
            started_at_s = now_s()
            await writer.run_in_thread(erasure.continue_erasure, writer.file)
            # A request makes many short calls to the thread. Without a pause, each would wait for a step.
            await asyncio.sleep(now_s() - started_at_s)

    @property
    def backfill_capacity_bytes(self) -> float:
        """The number of bytes that can be backfilled without causing eviction."""
        return self._compute_backfill_capacity(self._writer.size_limit_bytes)

    def _compute_backfill_capacity(self, limit_bytes: float) -> float:
        return max(0.0, limit_bytes * EVICTION_TARGET_RATIO - self._writer.file.size_bytes)

    @property
    def has_space_to_refetch(self) -> bool:
        """Whether significantly more space is available than at the last ``record_space_shortage``."""
        margin_bytes = self._writer.size_limit_bytes * (EVICTION_TARGET_RATIO - _REFETCH_RATIO)
        short_bytes = self._capacity_at_shortage_bytes.get(self._writer.file.missing_changes_version, 0)
        return self._writer.free_disk_bytes > 0 and self.backfill_capacity_bytes > short_bytes + margin_bytes

    def record_space_shortage(self, limit_bytes: float) -> None:
        """Record that some changes didn't fit, so that they aren't refetched until more space is available.

        ``limit_bytes`` is the size limit at the time of the failed attempt, so that any space that has been
        freed since then counts as new capacity.
        """
        capacity_bytes = self._compute_backfill_capacity(min(limit_bytes, self._writer.size_limit_bytes))
        self._capacity_at_shortage_bytes = {self._writer.file.missing_changes_version: capacity_bytes}
