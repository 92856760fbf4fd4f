"""All that a node does with snapshots: take its own, send them to followers, receive the leader's."""

from __future__ import annotations

from typing import Any

from raftkv.consensus.ready import Ready
from raftkv.server.bootstrap.startup import StartupState
from raftkv.server.environment import NodeContext, NodeEnvironment
from raftkv.server.snapshots.coordinator import SnapshotCoordinator
from raftkv.server.snapshots.receiving import SnapshotReceiver
from raftkv.server.snapshots.sending import SnapshotSender


class SnapshotJobs:
    def __init__(self, core: NodeContext, begin: StartupState, environment: NodeEnvironment) -> None:
        writer = environment.create_io_thread("raftkv-snapshots")
        reader = environment.create_io_thread("raftkv-snapshot-reader")
        self._workers = writer, reader
        self.local = SnapshotCoordinator(core, begin, writer)
        self._sender = SnapshotSender(core, self.local, reader)
        self.receiver = SnapshotReceiver(core, self.local)

    def after_turn(self, ready: Ready) -> None:
        self.local.after_turn(ready)
        self._sender.after_turn(ready)

    def status(self) -> dict[str, Any]:
        """Return the state of all snapshot jobs as JSON types."""
        return {
            **self.local.status(),
            "sending": self._sender.status(),
            "receiving": self.receiver.status(),
        }

    def stop(self) -> None:
        for each in (self.local, self._sender, self.receiver):
            each.stop()

    def close(self) -> None:
        """End the worker threads, after they have finished their queued calls."""
        for worker in self._workers:
            worker.close()
