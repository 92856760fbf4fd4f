"""Mutants of taking, installing and starting from snapshots, for ``table.py``."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from typing import Any

from raftkv.consensus.core import RaftState
from raftkv.consensus.follower import FollowerHandler
from raftkv.consensus.messages import AppendEntriesReply, InstallSnapshot
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.ready import Ready
from raftkv.consensus.types import Index, NodeId, SnapshotMeta
from raftkv.replica.replica import Replica
from raftkv.server.snapshots.policy import SnapshotPolicy
from raftkv.server.snapshots.receiving import _IncomingSnapshot
from raftkv.state_machine.commands.commands import BatchDeduplicator
from raftkv.state_machine.commands.interface import SnapshotChunkStream
from raftkv.state_machine.store.store_snapshot import StoreSnapshot
from raftkv.storage.snapshot import SnapshotWriter
from raftkv.storage.snapshot_files import SnapshotStore

Patch = tuple[Any, str, Any]


def installed_before_durable() -> Patch:
    """The node is told when all pieces are here; the file gets durable later."""

    async def finish(self: _IncomingSnapshot) -> None:
        self._reject_if_aborted_or_stale()
        await self.receiver.install(self, self.received_bytes)
        await self.writer.finish()

    return _IncomingSnapshot, "finish", finish


def older_one_cannot_be_used() -> Patch:
    """Segments go that only the newest snapshot covers."""

    def compute_wal_prune_index(
        self: SnapshotPolicy, retained: Sequence[SnapshotMeta], compactable: Index
    ) -> Index:
        return min(retained[0].index, compactable)

    return SnapshotPolicy, "compute_wal_prune_index", compute_wal_prune_index


def only_the_newest_kept() -> Patch:
    original = SnapshotStore.remove_all_but_newest

    def keep_newest(self: SnapshotStore, number: int) -> int:
        return original(self, 1)

    return SnapshotStore, "remove_all_but_newest", keep_newest


def sessions_left_out() -> Patch:
    def rows(self: BatchDeduplicator) -> list[list[Any]]:
        return []

    return BatchDeduplicator, "export_rows", rows


def later_writes_exported() -> Patch:
    """No copy on write."""

    def keep(self: StoreSnapshot, key: bytes, row: bytes) -> None:
        pass

    return StoreSnapshot, "retain_row", keep


def suffix_truncated() -> Patch:
    """A snapshot that the log agrees with cuts what follows it (L12)."""

    def on_install(self: FollowerHandler, sender: NodeId, message: InstallSnapshot) -> None:
        core = self._state
        meta = message.meta
        if meta.index > core.commit_index:
            core.install_snapshot(meta, message.membership)
        core.send_when_durable(sender, AppendEntriesReply(meta.index))

    return FollowerHandler, "on_install_snapshot", on_install


def machine_not_swapped() -> Patch:
    original = Replica.apply

    def apply(self: Replica, ready: Ready) -> Any:
        self._restorers_by_snapshot = dict.fromkeys(self._restorers_by_snapshot, _Nothing())
        return original(self, ready)

    return Replica, "apply", apply


class _Nothing:
    def feed(self, chunk: bytes) -> None:
        pass

    def finish(self) -> Any:
        pass


def applied_ignored() -> Patch:
    """A start applies what the log holds, whatever the snapshot had of it."""
    original = ConsensusNode.__init__

    def init(self: ConsensusNode, *positional: Any, **named: Any) -> None:
        named["last_applied"] = None
        original(self, *positional, **named)

    return ConsensusNode, "__init__", init


def compacted_beyond() -> Patch:
    """All that is applied is forgotten, not only what the snapshot covers."""

    original = ConsensusNode.compact

    def compact(self: ConsensusNode, index: Index) -> None:
        original(self, self._last_delivered_index)

    return ConsensusNode, "compact", compact


def named_too_late() -> Patch:
    """A snapshot is said to cover what is committed, and holds what is applied."""

    def capture(self: Replica) -> tuple[SnapshotMeta, SnapshotChunkStream]:
        return self.node.log.snapshot_meta_at(self.node.commit_index), self._machine.export()

    return Replica, "capture_snapshot", capture


def stale_one_used() -> Patch:
    """What came and wasn't installed is kept, and used for the next that is."""
    original = Replica.apply

    def apply(self: Replica, ready: Ready) -> Any:
        came = self._restorers_by_snapshot
        if ready.installed_snapshot is not None and came:
            self._restorers_by_snapshot = {ready.installed_snapshot: next(iter(came.values()))}
        answers = original(self, ready)
        if ready.installed_snapshot is None:
            self._restorers_by_snapshot = came
        return answers

    return Replica, "apply", apply


def damage_not_noticed() -> Patch:
    """A start takes the newest snapshot for whole without having read it."""

    def check_path(self: SnapshotStore, path: Any) -> SnapshotMeta:
        with self.open_path(path) as reader:
            return reader.meta

    return SnapshotStore, "verify_path", check_path


def boundary_not_written() -> Patch:
    """An installed snapshot replaces the log in memory only."""
    original = RaftState.take_storage_write

    def take_write(self: RaftState) -> Any:
        kept, self.ready.installed_snapshot = self.ready.installed_snapshot, None
        taken = original(self)
        self.ready.installed_snapshot = kept
        return taken

    return RaftState, "take_storage_write", take_write


def pieces_of_two() -> Patch:
    """Two snapshots of one position are written to one temporary file."""
    original = SnapshotStore.create_writer

    def begin(self: SnapshotStore, meta: SnapshotMeta, extra: bytes) -> SnapshotWriter:
        self._temp_file_numbers = count(1)
        return original(self, meta, extra)

    return SnapshotStore, "create_writer", begin
