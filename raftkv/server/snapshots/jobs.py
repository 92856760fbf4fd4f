"""``SnapshotSubsystem``, the node's entry point for taking, sending and receiving snapshots."""

from __future__ import annotations

from typing import Any

from raftkv.consensus.ready import Ready
from raftkv.consensus.types import NodeId
from raftkv.server.bootstrap.startup import StartupState
from raftkv.server.environment import NodeContext, NodeEnvironment
from raftkv.server.snapshots.coordinator import SnapshotCoordinator
from raftkv.server.snapshots.receiving import SnapshotReceiver
from raftkv.server.snapshots.sending import SnapshotSender


class SnapshotSubsystem:
    """Owns the snapshot coordinator, sender and receiver, and their I/O threads."""

    def __init__(
        self, context: NodeContext, startup_state: StartupState, environment: NodeEnvironment
    ) -> None:
        write_thread = environment.create_io_thread("raftkv-snapshots")
        read_thread = environment.create_io_thread("raftkv-snapshot-reader")
        self._io_threads = write_thread, read_thread
        # Takes this node's own snapshots.
        self.coordinator = SnapshotCoordinator(context, startup_state, write_thread)
        self._sender = SnapshotSender(context, self.coordinator, read_thread)
        self.receiver = SnapshotReceiver(context, self.coordinator)

    def on_raft_ready(self, ready: Ready) -> None:
        """Start the snapshots and transfers that are due. Call this after each driver turn with changes."""
        self.coordinator.on_raft_ready(ready)
        self._sender.start_requested_transfers(ready)

    def on_peer_connected(self, peer: NodeId) -> None:
        self._sender.on_peer_connected(peer)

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
