"""Keeps the archive within its retention and size limit. ``eviction.py`` does the steps on the file."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar

from raftkv.archive import eviction, sqlite
from raftkv.archive.eviction import MIN_RETAINED_VERSIONS
from raftkv.archive.guard import FILE_ERRORS
from raftkv.archive.range_gaps import CLIENT_BOOKKEEPING_PREFIXES
from raftkv.archive.writer import ArchiveWriter
from raftkv.errors import TimedOut

T = TypeVar("T")

# Eviction shrinks the archive to this fraction of its size limit.
EVICTION_TARGET_RATIO = 0.9


_PRUNE_INTERVAL_S = 1.0


class ArchivePruner:
    """Expires and evicts changes. See ``Archive`` for the arguments."""

    def __init__(
        self,
        writer: ArchiveWriter,
        low_priority_prefixes: Sequence[bytes],
        is_log_waiting_for_space: Callable[[], bool],
    ) -> None:
        self._writer = writer
        self._low_priority_prefixes = (*CLIENT_BOOKKEEPING_PREFIXES, *low_priority_prefixes)
        self._is_log_waiting_for_space = is_log_waiting_for_space
        self._prune_lock = asyncio.Lock()

    async def run_prune_loop(self) -> None:
        while True:
            await asyncio.sleep(_PRUNE_INTERVAL_S)
            with suppress(*FILE_ERRORS):
                await self.prune()

    async def prune(self) -> None:
        """Remove expired changes, and evict further changes if the archive exceeds its size limit.

        Eviction first removes the changes of low-priority keys (see ``range_gaps.py``), then the older
        changes of the most frequently changed ("hot") keys, and only then the oldest changes of all keys.
        """
        file = self._writer.file
        async with self._prune_lock:
            try:
                # Each call deletes one batch, and returns False once no expired changes remain.
                while await self._writer.run_in_thread(
                    partial(
                        eviction.delete_expired_changes,
                        file,
                        self._writer.get_cluster_ms() - self._writer.max_age_ms,
                    )
                ):
                    pass
                if file.size_bytes > (limit_bytes := self._writer.size_limit_bytes):
                    await self._evict_to_limit(limit_bytes)
                    self._writer.backfill.record_space_shortage(limit_bytes)
            except TimedOut:
                # Deleting rows needs space for SQLite's journal, so it fails on a completely full disk. If
                # the log is waiting for space, erase the whole file instead.
                cannot_shrink = (
                    self._writer.error_guard.blocked_reason == sqlite.NO_SPACE
                    and file.size_bytes > self._writer.size_limit_bytes
                )
                if not (cannot_shrink and self._is_log_waiting_for_space()):
                    raise
                await self._writer.watchdog.run(self._writer.error_guard.erase_to_free_space)

    async def _evict_to_limit(self, limit_bytes: float) -> None:
        """Evict changes in the order that ``prune`` describes, aiming somewhat below ``limit_bytes``."""
        target_bytes = limit_bytes * EVICTION_TARGET_RATIO
        while (size_bytes := await self._evict_low_priority_changes(target_bytes)) > limit_bytes:
            has_more = await self._evict_hot_then_oldest_changes(size_bytes - target_bytes)
            if self._writer.file.size_bytes > limit_bytes:
                # The space of the evicted changes' index entries is needed now.
                await self._writer.merge_index(force=True)
            if not has_more:
                return

    async def _evict_hot_then_oldest_changes(self, excess_bytes: float) -> bool:
        """Free ``excess_bytes``, and return whether there were enough changes to evict.

        Flushes add changes meanwhile, but these don't raise the amount. The hot keys' counts don't include
        them, so other keys would lose their history instead.
        """
        hot_key_counts = await self._writer.run_in_thread(partial(eviction.find_hot_keys, self._writer.file))
        while excess_bytes > 0:
            if hot_key_counts:
                step = partial(self._trim_hot_keys, hot_key_counts, excess_bytes)
                hot_key_counts, freed_bytes = await self._run_eviction_step(step)
            else:
                has_evicted, freed_bytes = await self._run_eviction_step(
                    partial(eviction.evict_oldest_changes, self._writer.file, excess_bytes)
                )
                if not has_evicted:
                    return False
            excess_bytes -= freed_bytes
        return True

    async def _run_eviction_step(self, step: Callable[[], T]) -> tuple[T, int]:
        """Run ``step`` in the archive's thread, and return its result and the bytes that it has freed."""

        def run_and_measure() -> tuple[T, int]:
            live_bytes = self._writer.file.live_bytes
            return step(), live_bytes - self._writer.file.live_bytes

        return await self._writer.run_in_thread(run_and_measure)

    async def _evict_low_priority_changes(self, target_bytes: float) -> int:
        """Evict changes of low-priority keys down to ``target_bytes``, and return the resulting file size.

        A result above the target means that no low-priority changes remain.
        """
        while (size_bytes := self._writer.file.size_bytes) > target_bytes:
            if not await self._writer.run_in_thread(
                partial(
                    eviction.evict_low_priority_changes,
                    self._writer.file,
                    self._low_priority_prefixes,
                    size_bytes - target_bytes,
                )
            ):
                break
        return size_bytes

    def _trim_hot_keys(self, change_counts: dict[bytes, int], excess_bytes: float) -> dict[bytes, int]:
        """Evict some old changes of the hottest keys, and return the updated ``change_counts``.

        Each key in ``change_counts`` has more than ``MIN_RETAINED_VERSIONS`` changes. An empty result means
        that none of these keys can be trimmed further.
        """
        # Trim every key to half as many changes as the hottest key has, but not below the minimum.
        target_count = max(MIN_RETAINED_VERSIONS, max(change_counts.values()) // 2)
        excess_counts = [
            (key, count - target_count) for key, count in change_counts.items() if count > target_count
        ]
        removed_counts = eviction.evict_hot_key_changes(self._writer.file, excess_counts, excess_bytes)
        if not removed_counts:
            return {}
        remaining = {key: count - removed_counts.get(key, 0) for key, count in change_counts.items()}
        return {key: count for key, count in remaining.items() if count > MIN_RETAINED_VERSIONS}
