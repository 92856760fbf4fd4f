"""How the leader helps peers whose logs are waiting for disk space (see ``disk_space.py``)."""

import asyncio
from typing import NamedTuple

from raftkv.replica.interfaces import PeerView
from raftkv.server.environment import NodeContext
from raftkv.server.monitors.disk_reports import (
    SNAPSHOT_CAPACITY_FIELD,
    estimate_snapshot_bytes,
    get_status_report,
)
from raftkv.server.snapshots.coordinator import SnapshotCoordinator

# The minimum interval between the snapshots that the leader takes for blocked peers.
_SNAPSHOT_INTERVAL_S = 5.0

# The history is trimmed once it has prevented a snapshot from fitting for this long. With this delay, a brief
# shortage loses no history, and watches and archives have time to read the changes.
TRIM_AFTER_S = 10.0


class _PendingTrim(NamedTuple):
    """A history trim that is waiting for ``TRIM_AFTER_S`` to pass."""

    needed_since_s: float

    # The store's revision at that time. Only the changes up to this revision will be trimmed.
    revision: int


class BlockedPeerHelper:
    """Sends snapshots to blocked peers, and has the history trimmed if they only fit without it."""

    def __init__(self, context: NodeContext, snapshots: SnapshotCoordinator) -> None:
        self._context = context
        self._node = context.replica.node
        self._store = context.machine.store
        self._snapshots = snapshots

        # The earliest time for sending another snapshot to blocked peers.
        self._next_snapshot_send_at_s = 0.0

        # Set while the history prevents a snapshot from fitting on a peer.
        self._pending_trim: _PendingTrim | None = None

        # See ``LocalDiskSpace.min_trim_revision``.
        self.min_trim_revision = 0

    def maybe_request_history_trim(self) -> None:
        """On the leader, request a history trim if the history keeps a snapshot from fitting on a peer."""
        now_s = asyncio.get_running_loop().time()

        # The estimate omits the previous values of old changes, so also consider the last actual size.
        with_history_bytes = max(
            estimate_snapshot_bytes(self._store), self._snapshots.newest_snapshot.size_bytes
        )
        without_history_bytes = self._store.size_bytes
        fits_only_without_history = any(
            without_history_bytes < capacity_bytes <= with_history_bytes
            for capacity_bytes in self.get_blocked_peer_capacities()
        )
        if not fits_only_without_history:
            self._pending_trim = None
            self.min_trim_revision = 0
            return
        if self._pending_trim is None:
            self._pending_trim = _PendingTrim(now_s, self._store.revision)
        if now_s - self._pending_trim.needed_since_s >= TRIM_AFTER_S:
            # Trim only the changes from before the delay, and start another delay for the newer ones.
            self.min_trim_revision = self._pending_trim.revision
            self._pending_trim = _PendingTrim(now_s, self._store.revision)

    def get_blocked_peer_capacities(self) -> list[int]:
        """Return each blocked peer's space for a snapshot. Empty unless this node is the leader."""
        if self._node.leader != self._node.node_id:
            return []
        capacities = [
            get_status_report(view).get(SNAPSHOT_CAPACITY_FIELD)
            for view in self._context.network.get_peer_views()
            if view.connected
        ]
        return [capacity for capacity in capacities if type(capacity) is int]

    async def send_snapshots_to_blocked_peers(self) -> None:
        """On the leader, send a new snapshot to each blocked peer that lacks entries and has space for it.

        Raises ``SnapshotFailed``.
        """
        now_s = asyncio.get_running_loop().time()
        if self._node.leader != self._node.node_id or now_s < self._next_snapshot_send_at_s:
            return
        peers = [
            view.node for view in self._context.network.get_peer_views() if self._would_snapshot_unblock(view)
        ]
        if peers:
            self._next_snapshot_send_at_s = now_s + _SNAPSHOT_INTERVAL_S
            await self._snapshots.take_snapshot()
            for peer in peers:
                self._context.driver.send_snapshot(peer)

    def _would_snapshot_unblock(self, view: PeerView) -> bool:
        """Return whether a blocked peer has space for a snapshot, but lacks the entries to take its own."""
        status = get_status_report(view)
        capacity_bytes = status.get(SNAPSHOT_CAPACITY_FIELD)
        last_index = status.get("last_index")
        if not view.connected or type(capacity_bytes) is not int or type(last_index) is not int:
            return False
        return estimate_snapshot_bytes(self._store) < capacity_bytes and last_index < self._node.commit_index
