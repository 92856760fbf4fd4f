"""Withdraws the in-memory log from before a purge: first from clients, and later from the other members.

Clients lose access even if no snapshot can be written. Members keep it for longer, because one that skips a
purge by installing a snapshot may have to erase its whole archive. ``erasure.py`` removes the files.
"""

import asyncio
from collections.abc import Callable
from math import inf

from raftkv.consensus.types import Index
from raftkv.errors import RaftkvError
from raftkv.server.environment import NodeContext
from raftkv.server.snapshots.backup_position import BackupPositions
from raftkv.server.snapshots.coordinator import SnapshotCoordinator

# The longest wait for a continuous backup or for the archive, and the time that a member has to return.
MAX_WAIT_S = 60.0

POLL_INTERVAL_S = 0.25
REQUEST_TIMEOUT_S = 2.0

# Entries stay this long in any case: a backup polls every second, but may not have come to this node yet.
_GRACE_S = 3.0


class PurgedLog:
    """The entries that precede the last purge, and may hold purged values."""

    def __init__(self, context: NodeContext, snapshots: SnapshotCoordinator) -> None:
        self._context = context
        self._snapshots = snapshots
        self._now_s = asyncio.get_running_loop().time
        self.backup_positions = BackupPositions(self._now_s, context.network.get_peer_views)

        # An index at or soon after the last purge.
        self._purged_through_index = Index(0)
        self._has_entries_to_hide = asyncio.Event()

        # Clients can no longer read the entries up to this index.
        self.hidden_through_index = Index(0)
        self._has_entries_to_drop = asyncio.Event()

    def on_purge(self) -> None:
        """Withdraw the entries that have been applied so far."""
        self._purged_through_index = self._context.replica.last_applied
        self._has_entries_to_hide.set()

    def record_excerpt(self, backup_id: str, after_index: Index, last_index: Index) -> None:
        """Record that a client has read the entries after ``after_index``, up to ``last_index``."""
        # A client that was refused the hidden entries starts over at their end, even if it is no backup.
        if backup_id or after_index > self.hidden_through_index:
            self.backup_positions.record_excerpt(backup_id, after_index, last_index)

    async def run_hiding(self) -> None:
        """Hide the entries from clients, once the continuous backups have them. Runs until cancelled."""
        while True:
            await self._has_entries_to_hide.wait()
            index = self._purged_through_index
            await self.wait_for_backup(index)
            self.hidden_through_index = index
            self._has_entries_to_drop.set()
            if index == self._purged_through_index:
                self._has_entries_to_hide.clear()

    async def run_dropping(self) -> None:
        """Drop the hidden entries, once absent members have had time to return. Runs until cancelled."""
        while True:
            await self._has_entries_to_drop.wait()
            index = self.hidden_through_index
            await asyncio.sleep(MAX_WAIT_S)
            # Members that are making progress keep their entries, so this may need several attempts.
            await self._snapshots.compact_memory_without_margin(index)
            if self._context.replica.node.log.boundary.index >= self.hidden_through_index:
                self._has_entries_to_drop.clear()

    async def wait_for_backup(self, index: Index) -> None:
        """Give the continuous backups a limited time to store the entries up to ``index``."""
        # Nobody can read the log without a quorum, for example after a restart, so that time doesn't count.
        while not await self._has_quorum():  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(POLL_INTERVAL_S)
        await asyncio.sleep(_GRACE_S)
        await poll_until(
            lambda: not self.backup_positions.needs_entry(index), timeout_s=MAX_WAIT_S - _GRACE_S
        )

    async def _has_quorum(self) -> bool:
        try:
            await self._context.driver.read_barrier(self._now_s() + REQUEST_TIMEOUT_S)
        except RaftkvError:
            return False
        return True


async def poll_until(condition: Callable[[], bool], timeout_s: float = inf) -> None:
    """Return once ``condition`` holds, or ``timeout_s`` has passed."""
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + timeout_s
    while not condition() and now_s() < deadline_s:  # noqa: ASYNC110 - no event to wait for
        await asyncio.sleep(POLL_INTERVAL_S)
