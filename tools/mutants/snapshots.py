"""Mutants of taking, installing and starting from snapshots, for ``table.py``."""

from itertools import count
from typing import Any

from raftkv.consensus.core import RaftState
from raftkv.consensus.follower import FollowerHandler
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.ready import Ready
from raftkv.consensus.types import Index, SnapshotMeta
from raftkv.replica.replica import Replica
from raftkv.server.snapshots.policy import SnapshotPolicy
from raftkv.server.snapshots.receiving import _IncomingSnapshot
from raftkv.state_machine.commands.commands import BatchDeduplicator
from raftkv.state_machine.store.store_snapshot import StoreSnapshot
from raftkv.storage.snapshot import SnapshotWriter
from raftkv.storage.snapshot_files import SnapshotStore
from tools.mutants.mutant import edit

Patch = tuple[Any, str, Any]


def install_before_durable() -> Patch:
    """Install a snapshot as soon as all chunks have arrived, before its file is durable."""
    return edit(
        _IncomingSnapshot,
        "finish",
        "size_bytes = await self.writer.finish()",
        "await self.receiver.install(self, self.received_bytes); await self.writer.finish(); return",
    )


def prune_wal_to_newest_snapshot() -> Patch:
    """Prune the WAL up to the newest snapshot, which makes the older snapshot unusable."""
    return edit(SnapshotPolicy, "compute_wal_prune_index", "retained_snapshots[-1]", "retained_snapshots[0]")


def keep_only_newest_snapshot() -> Patch:
    original = SnapshotStore.remove_all_but_newest

    def keep_newest(self: SnapshotStore, number: int) -> int:
        return original(self, 1)

    return SnapshotStore, "remove_all_but_newest", keep_newest


def omit_sessions() -> Patch:
    def export_rows(self: BatchDeduplicator) -> list[list[Any]]:
        return []

    return BatchDeduplicator, "export_rows", export_rows


def disable_copy_on_write() -> Patch:
    """Disable copy-on-write, so that a snapshot includes later writes."""

    def retain_row(self: StoreSnapshot, key: bytes, row: bytes) -> None:
        pass

    return StoreSnapshot, "retain_row", retain_row


def truncate_matching_log() -> Patch:
    """Truncate the entries after a received snapshot even if the log matches the snapshot (L12)."""
    return edit(FollowerHandler, "on_install_snapshot", "state.log.matches(meta.index, meta.term)", "False")


def skip_machine_restore() -> Patch:
    original = Replica.apply

    def apply(self: Replica, ready: Ready) -> Any:
        self._restorers_by_snapshot = dict.fromkeys(self._restorers_by_snapshot, _NoopRestorer())
        return original(self, ready)

    return Replica, "apply", apply


class _NoopRestorer:
    def feed(self, chunk: bytes) -> None:
        pass

    def finish(self) -> Any:
        pass


def reapply_log_at_startup() -> Patch:
    """Reapply the whole log at startup, including the entries that the snapshot covers."""
    original = ConsensusNode.__init__

    def init(self: ConsensusNode, *args: Any, **kwargs: Any) -> None:
        kwargs["last_applied"] = None
        original(self, *args, **kwargs)

    return ConsensusNode, "__init__", init


def compact_beyond_snapshot() -> Patch:
    """Compact all applied entries, instead of only those that the snapshot covers."""

    original = ConsensusNode.compact

    def compact(self: ConsensusNode, index: Index) -> None:
        original(self, self._last_delivered_index)

    return ConsensusNode, "compact", compact


def label_with_commit_index() -> Patch:
    """Label a snapshot with the commit index, although it only covers the applied entries."""
    return edit(Replica, "capture_snapshot", "self.last_applied", "self.node.commit_index")


def install_stale_snapshot() -> Patch:
    """Retain a snapshot that was received but not installed, and install it instead of the next snapshot."""
    original = Replica.apply

    def apply(self: Replica, ready: Ready) -> Any:
        restorers = self._restorers_by_snapshot
        if ready.installed_snapshot is not None and restorers:
            self._restorers_by_snapshot = {ready.installed_snapshot: next(iter(restorers.values()))}
        result = original(self, ready)
        if ready.installed_snapshot is None:
            self._restorers_by_snapshot = restorers
        return result

    return Replica, "apply", apply


def skip_snapshot_verification() -> Patch:
    """Assume at startup that the newest snapshot is intact, without verifying it."""
    return edit(SnapshotStore, "verify_path", "for _ in reader:", "for _ in ():")


def skip_boundary_write() -> Patch:
    """Replace the log only in memory when installing a snapshot."""
    original = RaftState.take_storage_write

    def take_write(self: RaftState) -> Any:
        installed_snapshot = self.ready.installed_snapshot
        self.ready.installed_snapshot = None
        result = original(self)
        self.ready.installed_snapshot = installed_snapshot
        return result

    return RaftState, "take_storage_write", take_write


def share_temp_file() -> Patch:
    """Write two snapshots of the same log position to the same temporary file."""
    original = SnapshotStore.create_writer

    def create_writer(self: SnapshotStore, meta: SnapshotMeta, extra: bytes) -> SnapshotWriter:
        self._temp_file_numbers = count(1)
        return original(self, meta, extra)

    return SnapshotStore, "create_writer", create_writer
