"""All that a node does with snapshots: take its own, send them to followers, receive the leader's."""

from __future__ import annotations

from typing import Any

from raftkv.consensus.ready import Ready
from raftkv.server.bootstrap.start import Start
from raftkv.server.environment import Environment, NodeCore
from raftkv.server.snapshots.receiving import SnapshotReceiver
from raftkv.server.snapshots.sending import SnapshotSender
from raftkv.server.snapshots.snapshots import Snapshots


class SnapshotJobs:
    def __init__(self, core: NodeCore, begin: Start, environment: Environment) -> None:
        writer = environment.worker("raftkv-snapshots")
        reader = environment.worker("raftkv-snapshot-reader")
        self._workers = writer, reader
        self.own = Snapshots(core, begin, writer)
        self._sender = SnapshotSender(core, self.own, reader)
        self.receiver = SnapshotReceiver(core, self.own)

    def after_turn(self, ready: Ready) -> None:
        self.own.after_turn(ready)
        self._sender.after_turn(ready)

    def status(self) -> dict[str, Any]:
        """Return the state of all snapshot jobs as JSON types."""
        return {
            **self.own.status(),
            "sending": self._sender.status(),
            "receiving": self.receiver.status(),
        }

    def stop(self) -> None:
        for each in (self.own, self._sender, self.receiver):
            each.stop()

    def close(self) -> None:
        """End the worker threads, after they have finished their queued calls."""
        for worker in self._workers:
            worker.close()
