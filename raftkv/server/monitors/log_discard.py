"""The last resort of a member whose disk is full: discarding its own log (see ``disk_space.py``)."""

import asyncio
from collections.abc import Callable

from raftkv.base.logs import get_logger
from raftkv.server.environment import IoThread, NodeContext
from raftkv.server.monitors.blocked_peers import TRIM_AFTER_S
from raftkv.server.monitors.disk_reports import MIN_SNAPSHOT_BYTES_FIELD, LocalDiskSpace, get_status_report
from raftkv.server.snapshots.coordinator import SnapshotCoordinator

logger = get_logger(__name__)

# A member discards its files once they have prevented a snapshot from fitting for this long. The delay is
# longer than for trimming, so that trimming is tried first.
_DISCARD_AFTER_S = 2 * TRIM_AFTER_S

# A member's disk must fit this many snapshots, because the newest is retained while the next is written.
_COEXISTING_SNAPSHOTS = 2


class LogDiscarder:
    """Discards a blocked member's log and snapshots, once the others have all that it has acknowledged."""

    def __init__(
        self,
        context: NodeContext,
        snapshots: SnapshotCoordinator,
        io_thread: IoThread,
        get_local_space: Callable[[], LocalDiskSpace],
        can_others_form_quorum: Callable[[], bool],
    ) -> None:
        self._context = context
        self._node = context.replica.node
        self._log_writer = context.log_writer
        self._snapshots = snapshots
        self._snapshot_store = snapshots.snapshot_store
        self._io_thread = io_thread
        self._get_local_space = get_local_space
        self._can_others_form_quorum = can_others_form_quorum

        # When this node's own files began to prevent a snapshot from fitting, or None if they don't.
        self._discard_needed_since_s: float | None = None

        # Whether the marker file exists that tells the next startup that the log was discarded on purpose.
        self._has_discard_marker = False

        # An upper bound on the index that this node has acknowledged, and the WAL's count of written bytes
        # when the bound was computed. The bound is valid until that count changes.
        self._acknowledged_index_bound = 0
        self._wal_bytes_when_bound_cached: int | None = None

    async def maybe_discard_log(self) -> None:
        """Discard the log and the snapshots if that is the only way to fit a new snapshot.

        The condition must hold for ``_DISCARD_AFTER_S``. The node then acknowledges nothing until it has a
        new snapshot. Raises ``FatalNodeError``.
        """
        now_s = asyncio.get_running_loop().time()
        if not await self._should_discard_log():
            await self._cancel_discard_countdown()
        elif self._discard_needed_since_s is None:
            await self._start_discard_countdown(now_s)
        else:
            is_due = now_s - self._discard_needed_since_s >= _DISCARD_AFTER_S
            if is_due and not self._snapshots.is_taking_or_receiving_snapshot:
                self._discard_log()

    async def _start_discard_countdown(self, now_s: float) -> None:
        self._has_discard_marker = True
        await self._io_thread.run(self._snapshot_store.log_discard_marker.create)
        self._discard_needed_since_s = now_s

    async def _cancel_discard_countdown(self) -> None:
        self._discard_needed_since_s = None
        if self._has_discard_marker and not self._snapshots.is_wal_discarded:
            await self._io_thread.run(self._snapshot_store.log_discard_marker.remove)
            self._has_discard_marker = False

    def _discard_log(self) -> None:
        logger.warning(
            "Discarding the log to free space for a snapshot: a majority has all its entries",
            last_index=self._node.log.last_index,
        )
        are_writes_waiting = self._log_writer.statistics().is_full
        if are_writes_waiting:
            # This node still receives entries, so it keeps those that it hasn't applied yet.
            self._snapshots.discard_wal(self._context.replica.last_applied)
        else:
            # This node is waiting for a snapshot. It may never learn that its last entries are committed, and
            # so never apply them.
            self._snapshots.discard_wal(self._node.log.last_index)

    async def _should_discard_log(self) -> bool:
        """Return whether discarding the log and the snapshots is safe, and needed to fit the leader's data.

        The result is False if the data wouldn't fit even then. Raises ``FatalNodeError``.
        """
        if (
            self._snapshots.is_wal_discarded
            or not self._can_repair_from_peers
            or self._find_replacement_snapshot_size() is None
        ):
            return False
        discardable_bytes = await self._io_thread.run(self._snapshot_store.discardable_bytes)
        # Read the sizes only now, because they may have changed during the await.
        capacity_bytes = self._get_local_space().snapshot_capacity_bytes
        snapshot_bytes = self._find_replacement_snapshot_size()
        if capacity_bytes is None or snapshot_bytes is None:
            return False
        needed_bytes = _COEXISTING_SNAPSHOTS * snapshot_bytes
        fits_now = needed_bytes < capacity_bytes
        fits_after_discard = needed_bytes < capacity_bytes + discardable_bytes
        return fits_after_discard and not fits_now

    @property
    def _can_repair_from_peers(self) -> bool:
        """Whether the node could recover from peers if it restarted without a log (``storage/repair.py``)."""
        knows_others = any(node != self._node.node_id for node in self._context.identity.contacts)
        return self._context.config.repair and knows_others

    def _find_replacement_snapshot_size(self) -> int | None:
        """Return the size, without history, of the leader's snapshot that could replace the blocked log.

        Return None if the log isn't blocked, or if the cluster still needs it. The log is needed unless the
        other members form a quorum and have every entry that this node has acknowledged.
        """
        views = self._context.network.get_peer_views()
        leader = next((view for view in views if view.node == self._node.leader and view.connected), None)
        if not self._get_local_space().is_log_blocked or leader is None or not self._can_others_form_quorum():
            return None
        leader_status = get_status_report(leader)
        snapshot_bytes = leader_status.get(MIN_SNAPSHOT_BYTES_FIELD)
        commit_index = leader_status.get("commit_index")
        if type(snapshot_bytes) is not int or type(commit_index) is not int:
            return None
        return snapshot_bytes if self._was_committed_by_others(commit_index) else None

    def _was_committed_by_others(self, commit_index: int) -> bool:
        """Return whether the entry at ``commit_index`` was committed without this node's acknowledgement.

        For example, this node has acknowledged at most entry 40, and the leader has committed entry 41. A
        majority that excludes this node must then have entry 41, and all earlier ones.
        """
        statistics = self._log_writer.statistics()

        # The bound is cached until the next disk write. Recomputing it each time would follow the in-memory
        # log, which keeps growing, and may stay ahead of every commit index that the leader reports.
        if self._wal_bytes_when_bound_cached != statistics.appended_bytes:
            self._wal_bytes_when_bound_cached = statistics.appended_bytes
            self._acknowledged_index_bound = self._node.max_possibly_acked_index
            if statistics.blocked_batch_bytes:
                # The last entry is in the blocked WAL batch or queued behind it, so it isn't acknowledged.
                self._acknowledged_index_bound -= 1
        return commit_index > self._acknowledged_index_bound

    async def prepare_replacement(self) -> bool:
        """Finish discarding files, and return whether to take a local snapshot now.

        None is needed if the leader is going to send one. Raises ``FatalNodeError``.
        """
        await self._snapshots.remove_snapshots_if_wal_discarded()
        leader_views = [
            view for view in self._context.network.get_peer_views() if view.node == self._node.leader
        ]
        is_behind = any(
            get_status_report(view).get("commit_index", 0) > self._node.log.last_index
            for view in leader_views
        )
        snapshot_bytes = self._find_replacement_snapshot_size()
        capacity_bytes = self._get_local_space().snapshot_capacity_bytes or 0
        leader_will_send = is_behind and snapshot_bytes is not None and snapshot_bytes < capacity_bytes
        last_discarded_index = self._snapshots.discarded_through_index or 0
        has_applied_discarded_entries = self._context.replica.last_applied >= last_discarded_index
        return (
            has_applied_discarded_entries
            and not leader_will_send
            and not self._snapshots.is_taking_or_receiving_snapshot
        )
