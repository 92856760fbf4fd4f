"""A backup: the exported state machine, in the format of a snapshot file."""

from __future__ import annotations

from collections.abc import Generator, Iterator

from raftkv.consensus.membership import encode_membership
from raftkv.consensus.types import SnapshotMeta
from raftkv.errors import BadRequest, NoQuorum, TooManyRequests
from raftkv.kv.machine.custom_machine import HostMachine
from raftkv.kv.machine.machine import KvMachine
from raftkv.kv.machine.snapshot import Export
from raftkv.replica.replica import Replica
from raftkv.server.snapshots.throttle import Throttle
from raftkv.storage.segment import FileOwner
from raftkv.storage.snapshot import SnapshotEncoder

_RETRY_AFTER_MS = 1000
_SHARE = 0.2  # of the event loop's time, for each backup


class MachineBackup(Iterator[bytes]):
    """``database.node_interface.Backup`` of the node ``owner``, which had applied the log up to ``meta``."""

    def __init__(self, owner: FileOwner, meta: SnapshotMeta, export: Export, members: bytes = b"") -> None:
        self.name = f"raftkv-{owner.cluster_id}-{export.revision}.snap"
        self.revision = export.revision
        self.keys = export.keys
        self._export = export
        self._pace = Throttle(_SHARE)
        self._pieces = _encoded(SnapshotEncoder(owner, meta), members, export)

    @property
    def kept_bytes(self) -> int:
        return self._export.kept_bytes

    def __next__(self) -> bytes:
        with self._pace.work():
            return next(self._pieces)

    async def rest(self) -> None:
        await self._pace.rest()

    def close(self) -> None:
        self._export.close()
        self._pieces.close()


def backup_of(owner: FileOwner, replica: Replica, machine: KvMachine) -> MachineBackup:
    """``machine``, which is ``replica``'s, as it is now. Raises as ``NodeInterface.backup``."""
    if isinstance(machine, HostMachine):
        raise BadRequest(
            "this cluster has a state machine of its own, and backups only support keys. Let your program "
            "save its state"
        )
    applied = replica.last_applied
    if not applied:
        raise NoQuorum(
            "this node has no data yet: it has not heard from a leader", retry_after_ms=_RETRY_AFTER_MS
        )
    meta = replica.node.log.meta_at(applied)
    try:
        export = machine.export()
    except RuntimeError as error:
        raise TooManyRequests(str(error), retry_after_ms=_RETRY_AFTER_MS) from None
    return MachineBackup(owner, meta, export, encode_membership(replica.node.membership_at(applied)))


def _encoded(encoder: SnapshotEncoder, extra: bytes, export: Export) -> Generator[bytes, None, None]:
    yield encoder.begin(extra)
    for chunk in export:
        yield encoder.chunk(chunk) if chunk else b""
    yield encoder.end()
