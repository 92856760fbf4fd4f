"""Watches the free disk space, and makes space when the disk is nearly full.

- A node is short of space if less than ``min_free_disk`` would be left after the next snapshot. It then
  avoids leadership, and keeps as little as possible: the newest snapshot, and the log after it.
- Writes that need space are rejected only if no majority of the members has space, and none is being freed
  (``database/database.py``). Everything else continues; it uses the rest, and the reserve.
- Deletes free disk space with the next snapshot, so a snapshot is taken as soon as it is worthwhile. Without
  a majority that has space, the leader also drops the history (``housekeeping.py``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Final

from raftkv.base.logs import get_logger
from raftkv.consensus.quorum import majority
from raftkv.consensus.types import NodeId
from raftkv.database.status import SpaceReport
from raftkv.errors import SnapshotFailed, StartError
from raftkv.replica.interfaces import PeerView
from raftkv.server.environment import NodeCore, Worker
from raftkv.server.snapshots.snapshots import Snapshots
from raftkv.storage.files import Space

logger = get_logger(__name__)

# These are fields of a node's status report.
_FREE: Final = "disk_free_bytes"

# The reserve is large enough for a snapshot of this size.
_SMALL_BYTES = 1 << 20

# For this long after a node could free space, other nodes may still be freeing theirs.
_FREEING_S = 5.0

# A snapshot that didn't fit is tried again after this time, or earlier if data was deleted since.
_RETRY_S = 5.0

_MAX_MIN_FREE_BYTES = 1 << 30

# By default, 1/20 of the disk is kept free, but at most ``_MAX_MIN_FREE_BYTES``.
_MIN_FREE_SHARE = 20

# Space is kept for this many large values in progress: each node always accepts one, and it is stored twice.
_RESERVED_LARGE_VALUES = 8

# A node is no longer short of space when it has this many times the needed space.
_RECOVERY_FACTOR = 1.25

# A snapshot is taken early if it frees 1/8 of the size of the newest snapshot.
_MIN_GAIN_SHARE = 8


@dataclass(frozen=True, slots=True)
class OwnSpace:
    """The free space on this node's disk."""

    # The space for clients' data. 0 means that the node is short of space.
    free_bytes: float = float("inf")

    is_freeing: bool = False

    @property
    def is_short(self) -> bool:
        return not self.free_bytes

    def report(self) -> SpaceReport:
        """Return the part of the node's status about disk space."""
        if self.free_bytes == float("inf"):
            return {}
        report: SpaceReport = {_FREE: int(self.free_bytes)}
        if self.is_short:
            report["disk_full"] = True
        return report


def majority_free_bytes(
    voters: Collection[NodeId], me: NodeId, own: OwnSpace, views: Sequence[PeerView]
) -> float:
    """Return the free space that a majority of ``voters`` has at least. ``own`` is the space of the node
    ``me``, and ``views`` have the reports of the others.
    """
    frees = sorted(_free_bytes_of(voters, me, own, views).values(), reverse=True)
    needed = majority(len(voters))

    # Without a connected majority, disks aren't the problem, unless all connected members lack space.
    free_bytes = frees[needed - 1] if len(frees) >= needed else max(frees, default=float("inf"))

    # Reports are older than this node's own value, and disks usually fill up together. But this disk may be
    # the only one, so it lowers the result by half at most.
    if 0 < own.free_bytes < free_bytes:
        return own.free_bytes if free_bytes == float("inf") else max(own.free_bytes, free_bytes / 2)
    return free_bytes


def minority_shortage(
    voters: Collection[NodeId], me: NodeId, own: OwnSpace, views: Sequence[PeerView]
) -> str:
    """Describe the shortage if only a minority of ``voters`` is short of space, and others are unreachable.
    Otherwise return "". The arguments are those of ``majority_free_bytes``.
    """
    frees = _free_bytes_of(voters, me, own, views)
    short = [node for node in voters if frees.get(node) == 0]
    away = [node for node in voters if node not in frees]
    if not short or not away or len(voters) - len(short) < majority(len(voters)):
        return ""
    return (
        f"there is no free disk space on {' and '.join(short)}, which the majority needs while this node "
        f"can't reach {' and '.join(away)}"
    )


def _free_bytes_of(
    voters: Collection[NodeId], me: NodeId, own: OwnSpace, views: Sequence[PeerView]
) -> dict[NodeId, float]:
    """Return the free space of each connected voter."""
    frees = {view.node: (view.status or {}).get(_FREE, float("inf")) for view in views if view.connected}
    frees[me] = own.free_bytes
    return {node: free_bytes for node, free_bytes in frees.items() if node in voters}


class DiskSpace:
    """Measures and frees this node's disk space. ``on_measured`` is called with the free space several times
    a second.
    """

    def __init__(
        self, core: NodeCore, snapshots: Snapshots, worker: Worker, on_measured: Callable[[OwnSpace], None]
    ) -> None:
        self._disk = core.disk
        self._store = core.machine.store

        # 0 means the default.
        self._min_free_bytes = core.config.min_free_disk

        self._snapshots = snapshots
        self._files = snapshots.files
        self._worker = worker
        self._on_measured = on_measured
        self.is_short = False

        # A snapshot of about this size didn't fit.
        self._too_large_bytes = float("inf")

        self._retry_s = 0.0
        self._freeing_until_s = 0.0
        self._reserved_bytes = self._min_free_bytes

    async def repeat(self, work: Callable[[], Awaitable[None]], interval_s: float) -> None:
        """Repeat ``measure`` or ``make_room``, until cancelled."""
        while True:
            try:
                await work()
            except (StartError, SnapshotFailed) as error:
                logger.warning("Can't free disk space, retrying", reason=str(error))
            await asyncio.sleep(interval_s)

    async def measure(self) -> None:
        """Measure the free space. Raises ``StartError``."""
        self._judge(await self._worker.do(self._files.space))

    async def make_room(self) -> None:
        """Free disk space if it is short, else create the reserve. Raises ``RaftkvError``."""
        if self._snapshots.is_short_of_space:
            await self._snapshots.keep_only_newest()
        if self.is_short:
            await self._take_smaller()
        elif not self._snapshots.is_short_of_space:
            await self._worker.do(self._files.reserve.hold)

    @property
    def _next_snapshot_bytes(self) -> int:
        """The approximate size of a snapshot taken now."""
        history = self._store.history
        return self._store.size_bytes + history.size_bytes

    def _judge(self, space: Space) -> None:
        snapshots = self._snapshots
        least_bytes = min(_MAX_MIN_FREE_BYTES, space.total_bytes // _MIN_FREE_SHARE)
        large_bytes = min(
            _RESERVED_LARGE_VALUES * snapshots.largest_entry_bytes,
            space.total_bytes // _RESERVED_LARGE_VALUES,
        )
        min_free_bytes = self._reserved_bytes = (self._min_free_bytes or least_bytes) + large_bytes
        needed = min_free_bytes + max(0, self._next_snapshot_bytes - snapshots.written_bytes)

        # If space is short, the older snapshot is removed before the next snapshot is taken.
        snapshots.is_short_of_space = space.free_bytes < needed
        next_bytes, room_bytes = self._next_snapshot_bytes, space.free_bytes + snapshots.older_bytes
        snapshots.has_room = next_bytes < max(_SMALL_BYTES, room_bytes)
        if not snapshots.is_taking:
            needed = max(min_free_bytes, needed - snapshots.older_bytes)
        is_short = self._disk.statistics().is_full or space.free_bytes < needed * (
            _RECOVERY_FACTOR if self.is_short else 1
        )
        if is_short != self.is_short:
            self.is_short = is_short
            log = logger.warning if is_short else logger.info
            log(
                "The disk is nearly full" if is_short else "The disk has enough free space again",
                free_bytes=space.free_bytes,
                needed_bytes=needed,
            )
        now_s = asyncio.get_running_loop().time()
        # Deleted data is freed when the history is dropped and the next snapshot is taken.
        if self._freed_bytes(self._store.size_bytes) >= self._min_gain_bytes:
            self._freeing_until_s = now_s + _FREEING_S
        free_bytes = 0 if is_short else max(1, space.free_bytes - needed)
        self._on_measured(OwnSpace(free_bytes, is_freeing=now_s < self._freeing_until_s))

    def _freed_bytes(self, next_bytes: int) -> int:
        """Return the space that a snapshot of ``next_bytes`` frees."""
        return self._snapshots.newest.size_bytes + self._snapshots.grown_bytes - next_bytes

    @property
    def _min_gain_bytes(self) -> int:
        """The space that a snapshot must free to be taken early."""
        return max(self._snapshots.newest.size_bytes, self._reserved_bytes) // _MIN_GAIN_SHARE

    async def _take_smaller(self) -> None:
        """Take a snapshot if that frees enough space."""
        next_bytes = self._next_snapshot_bytes
        is_worth_it = self._freed_bytes(next_bytes) >= self._min_gain_bytes
        now_s = asyncio.get_running_loop().time()
        has_shrunk = next_bytes < self._too_large_bytes * (1 - 1 / _MIN_GAIN_SHARE)
        if is_worth_it and self._snapshots.has_room and (has_shrunk or now_s >= self._retry_s):
            self._too_large_bytes, self._retry_s = next_bytes, now_s + _RETRY_S
            self._freeing_until_s = now_s + _FREEING_S
            if next_bytes < _SMALL_BYTES:
                await self._worker.do(self._files.reserve.release)
            await self._snapshots.take()

            # The snapshot did fit.
            self._too_large_bytes = float("inf")
