"""Reads the clients' keys from a backup file, with the times at which their TTLs end."""

from collections.abc import Callable, Collection
from pathlib import Path
from typing import IO, NamedTuple

from raftkv.backup.errors import BackupError
from raftkv.backup.parts import (
    IncompleteBackupError,
    SnapshotInspector,
    assign_shards,
    iter_backup_parts,
    verify_part,
)
from raftkv.backup.progress import Progress
from raftkv.protocol.ring import SHARDS
from raftkv.state_machine.engine.restore import estimate_wall_offset_ms
from raftkv.state_machine.engine.snapshot import SnapshotChecker
from raftkv.state_machine.store.lease import (
    MAX_UNPAUSED_TIME_MS,
    PAUSE_OFFSET_MS,
    PAUSED_UNSHARDED_EXPIRY_MS,
    Lease,
)
from raftkv.state_machine.store.locks import shard_of_stored_key
from raftkv.state_machine.store.row import FIRST_CLIENT_KEY, Item, to_client_key, unpack_item, unpack_lease_id
from raftkv.storage.backup import read_backup_chunks


class KeyTtl(NamedTuple):
    """A key's own TTL, as opposed to a lease that was granted, or that has other keys too."""

    ttl_ms: int
    # A Unix time. None if the backup is too old to have the time of day.
    expires_at_ms: int | None


KeyCallback = Callable[[bytes, Item, KeyTtl | None], None]


def verify_and_visit_keys(
    path: Path, file: IO[bytes], on_key: KeyCallback, progress: Progress | None
) -> None:
    """Verify a whole backup, then call ``on_key`` for each client key, group by group.

    Raises ``FatalNodeError`` and ``BackupError``.
    """
    parts = list(iter_backup_parts(path, file))
    inspectors = [_TtlInspector() for _ in parts]
    verified_parts = [
        verify_part(part, progress, inspector=inspector)
        for part, inspector in zip(parts, inspectors, strict=True)
    ]
    is_sharded = verified_parts[0].group is not None
    try:
        shards_by_part = assign_shards(verified_parts) if is_sharded else [set(range(SHARDS))]
    except IncompleteBackupError as error:
        raise BackupError(f"{path} is incomplete: {error}. Take another backup") from error
    for part, verified, inspector, shards in zip(
        parts, verified_parts, inspectors, shards_by_part, strict=True
    ):
        visitor = _KeyVisitor(shards, inspector, on_key)
        for chunk in read_backup_chunks(part.display_path, part.open(), verified.summary.digest):
            visitor.feed(chunk)


class _TtlInspector(SnapshotInspector):
    """An inspector that can tell the TTL of each key, once it has read the whole snapshot."""

    def __init__(self) -> None:
        super().__init__()
        self._is_shared_by_lease: dict[int, bool] = {}

    def _visit_row(self, key: bytes, row: bytes) -> None:
        super()._visit_row(key, row)
        if lease_id := unpack_lease_id(row):
            self._is_shared_by_lease[lease_id] = lease_id in self._is_shared_by_lease

    def finish(self) -> None:
        super().finish()
        if self.group_state is not None:
            # The table needs this to tell which leases are paused.
            self._state.leases.first_sharded_id = self.group_state.first_sharded_lease_id

    def find_ttl(self, lease_id: int, shard: int) -> KeyTtl | None:
        """Return the TTL of the key in ``shard`` that has this lease, or None if the lease isn't its own."""
        state = self._state
        lease = state.leases.get(lease_id)
        if lease is None or not lease.is_implicit or self._is_shared_by_lease[lease_id]:
            return None
        wall_offset_ms = state.wall_offset_ms or estimate_wall_offset_ms(state.timeline)
        if not wall_offset_ms:
            return KeyTtl(lease.ttl_ms, None)
        return KeyTtl(lease.ttl_ms, wall_offset_ms + self._compute_expiry_ms(lease, shard))

    def _compute_expiry_ms(self, lease: Lease, shard: int) -> int:
        """Return the cluster time at which ``lease`` ends. As in a restore, a pause doesn't extend it."""
        if lease.expires_at_ms <= MAX_UNPAUSED_TIME_MS:
            return lease.expires_at_ms
        if self.group_state is None or lease.expires_at_ms == PAUSED_UNSHARDED_EXPIRY_MS:
            return self._state.time_ms + lease.ttl_ms
        paused_at_ms = self.group_state.local_shards[shard].frozen_at_ms or self._state.time_ms
        return paused_at_ms + lease.expires_at_ms - PAUSE_OFFSET_MS


class _KeyVisitor(SnapshotChecker):
    """A snapshot parser that calls ``on_key`` for each client key in ``shards``."""

    def __init__(self, shards: Collection[int], inspector: _TtlInspector, on_key: KeyCallback) -> None:
        super().__init__()
        self._shards = shards
        self._inspector = inspector
        self._on_key = on_key

    def _visit_row(self, key: bytes, row: bytes) -> None:
        shard = shard_of_stored_key(key) if key >= FIRST_CLIENT_KEY else None
        if shard is not None and shard in self._shards:
            item = unpack_item(row)
            ttl = self._inspector.find_ttl(item.lease, shard) if item.lease else None
            self._on_key(to_client_key(key), item, ttl)
