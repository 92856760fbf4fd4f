"""``SnapshotSubsystem``, the node's entry point for taking, sending and receiving snapshots."""

from collections.abc import Awaitable, Callable
from typing import Any

from raftkv.consensus.ready import Ready
from raftkv.consensus.types import Index, NodeId
from raftkv.server.bootstrap.startup import StartupState
from raftkv.server.environment import NodeContext, NodeEnvironment
from raftkv.server.snapshots.backup import read_log_excerpt
from raftkv.server.snapshots.coordinator import SnapshotCoordinator
from raftkv.server.snapshots.erasure import PurgeEraser
from raftkv.server.snapshots.purged_log import PurgedLog
from raftkv.server.snapshots.receiving import SnapshotReceiver
from raftkv.server.snapshots.sending import SnapshotSender


class SnapshotSubsystem:
    """Owns the snapshot coordinator, sender and receiver, the work after a purge, and their I/O threads."""

    def __init__(
        self, context: NodeContext, startup_state: StartupState, environment: NodeEnvironment
    ) -> None:
        self._context = context
        write_thread = environment.create_io_thread("raftkv-snapshots")
        read_thread = environment.create_io_thread("raftkv-snapshot-reader")
        self._io_threads = write_thread, read_thread
        # Takes this node's own snapshots.
        self.coordinator = SnapshotCoordinator(context, startup_state, write_thread)
        self._sender = SnapshotSender(context, self.coordinator, read_thread)
        self.receiver = SnapshotReceiver(context, self.coordinator)
        self._purged_log = PurgedLog(context, self.coordinator)
        self.eraser = PurgeEraser(context, startup_state, self.coordinator, self._purged_log, write_thread)

    def background_tasks(self) -> dict[str, Callable[[], Awaitable[object]]]:
        """Return the loops that erase purged values, by task name, for the caller to run."""
        return {
            "erase_purged_files": self.eraser.run,
            "hide_purged_log": self._purged_log.run_hiding,
            "drop_purged_log": self._purged_log.run_dropping,
        }

    def on_raft_ready(self, ready: Ready) -> None:
        """Start the snapshots and transfers that are due. Call this after each driver turn with changes."""
        self.coordinator.on_raft_ready(ready)
        self._sender.start_requested_transfers(ready)

    def on_peer_connected(self, peer: NodeId) -> None:
        self._sender.on_peer_connected(peer)

    def read_log(self, backup_id: str, after_index: Index, confirmed_at_ms: int) -> bytes:
        """Return the encoded result of ``read_log_excerpt``, and record how far the backup has read."""
        context = self._context
        excerpt = read_log_excerpt(
            context.replica,
            context.machine,
            after_index,
            confirmed_at_ms,
            self._purged_log.hidden_through_index,
        )
        self.coordinator.log_retention.record_backup_progress(backup_id, after_index)
        self._purged_log.record_excerpt(backup_id, after_index, excerpt.last_position.index)
        return excerpt.encode()

    def status_fields(self) -> dict[str, Any]:
        """Return the fields for the status report to peers."""
        return self._purged_log.backup_positions.status_fields()

    def status(self) -> dict[str, Any]:
        """Return the state of all snapshot jobs as JSON types."""
        return {
            **self.coordinator.status(),
            "sending": self._sender.status(),
            "receiving": self.receiver.status(),
        }

    def stop(self) -> None:
        for component in (self.coordinator, self._sender, self.receiver):
            component.stop()

    def close(self) -> None:
        """Shut down the I/O threads once they have finished their queued calls."""
        for io_thread in self._io_threads:
            io_thread.close()
