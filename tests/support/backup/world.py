"""An in-memory environment for continuous backup tests: fake clusters, their copiers, and a bucket."""

import io
import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from obstore.store import MemoryStore

from raftkv.backup import BackupError
from raftkv.backup.continuous.bucket import BackupBucket
from raftkv.backup.continuous.catalog import BackupChain, group_into_chains
from raftkv.backup.continuous.copier import ClusterCopier
from raftkv.backup.continuous.replay import open_backup_at
from raftkv.backup.parts import iter_backup_parts
from raftkv.consensus.log import Log
from raftkv.consensus.types import Entry, EntryKind, Index, NodeId, Term
from raftkv.server.snapshots.backup import BackupStream, read_log_excerpt
from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.commands.interface import ApplyResult
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.slices import Sliced
from raftkv.storage.backup import check_backup
from raftkv.storage.segment import OwningNode
from tools.harness.encoded import encode_put
from tools.harness.waiting import block_until

START_MS = 1_800_000_000_000
HOUR_MS = 3_600_000
HOME_ID = "1" * 16


class FakeClusterSource(KvMachine):
    """A state machine that logs the batches it applies. Implements ``copier.ClusterSource``."""

    def __init__(self, world: BackupWorld, cluster_id: str) -> None:
        super().__init__()
        self.id = cluster_id
        self.log = Log()
        self.term = Term(1)
        self.skew_ms = 0  # wall clock skew
        self.wall_clock = lambda: world.now_ms + self.skew_ms
        self._world = world
        self._append(EntryKind.NOOP, 0, b"")

    def apply_in_slices(self, time_ms: int, data: bytes) -> Sliced[ApplyResult | None]:
        self._append(EntryKind.BATCH, time_ms, data)
        self._world.now_ms += 1
        return super().apply_in_slices(time_ms, data)

    def _append(self, kind: EntryKind, time_ms: int, data: bytes) -> None:
        self.log.append(Entry(Index(self.log.last_index + 1), self.term, kind, time_ms, data))

    def execute(self, command: bytes) -> None:
        seq = self.log.last_index
        self.apply(self._world.now_ms - START_MS, self.encode_batch(BatchId("test", 1, seq, seq), [command]))

    def read_log(self, after: int) -> bytes:
        replica: Any = SimpleNamespace(node=self, last_applied=self.log.last_index)
        excerpt = read_log_excerpt(replica, self, Index(after), self.wall_clock())
        self._world.now_ms += 1
        return excerpt.encode()

    @contextmanager
    def open_snapshot(self) -> Iterator[io.BytesIO]:
        meta = self.log.snapshot_meta_at(self.log.last_index)
        yield io.BytesIO(b"".join(BackupStream(OwningNode(self.id, NodeId("n1")), meta, self.export())))


class BackupWorld:
    def __init__(self) -> None:
        self.now_ms = START_MS
        self.store = MemoryStore()
        self.bucket = BackupBucket("there", self.store)
        self.home = FakeClusterSource(self, HOME_ID)
        self.warnings: list[str] = []

    def load_chain(self, cluster_id: str = HOME_ID) -> BackupChain:
        return group_into_chains(self.bucket.list_object_sizes()).get(
            cluster_id, BackupChain(HOME_ID, cluster_id)
        )

    def create_copier(
        self, cluster: FakeClusterSource | None = None, every_s: float = 1e9, *, copies: bool = True
    ) -> ClusterCopier:
        """Create a copier. If ``copies`` is true, run it until it has caught up."""
        cluster = cluster or self.home
        copier = ClusterCopier(
            self.bucket,
            self.load_chain(cluster.id),
            cluster,
            snapshot_interval_s=every_s,
            warn=self.warnings.append,
            clock=lambda: self.now_ms / 1000,
        )
        if copies:
            copy_pending(copier)
        return copier

    def write(self, value: int, after_ms: int = 100) -> int:
        """Advance the clock, set the key ``k``, and return the time of the write in milliseconds."""
        self.now_ms += after_ms
        self.home.execute(encode_put(b"k", b"%d" % value))
        return self.now_ms - 1

    def restore_machines(self, moment_ms: int | None) -> dict[str, KvMachine]:
        """Restore to a point in time, and return the state machines by group name."""
        target_time = (
            None if moment_ms is None else datetime.fromtimestamp(0, UTC) + timedelta(0, 0, 0, moment_ms)
        )
        machines = {}
        with open_backup_at(self.bucket, target_time, None) as (file, _):
            for part in iter_backup_parts(Path("backup"), file):
                restorer = KvMachine().create_restorer()
                check_backup(part.display_path, part.open(), restorer.feed)
                machines[part.group] = restorer.finish()
        return machines

    def value_at(self, moment_ms: int | None) -> int | None:
        item = self.restore_machines(moment_ms)[""].store.get(b"k")
        return None if item is None else int(item.value)


def copy_pending(*copiers: ClusterCopier) -> None:
    """Copy all new entries, and take any snapshots that are due."""
    for copier in copiers:
        for _ in range(2):  # the second pass detects that a snapshot has finished
            while copier.copy_new_entries():
                pass
            block_until(lambda: not copier.is_taking_snapshot)  # noqa: B023


def expect_restore_error(world: BackupWorld, moment_ms: int | None) -> str:
    with pytest.raises(BackupError) as raised:
        world.restore_machines(moment_ms)
    return str(raised.value)


def parse_suggested_time_ms(message: str) -> int:
    (text,) = re.findall(r"The last moment before it that can be restored is (\S+Z)", message)
    return round(datetime.fromisoformat(text).timestamp() * 1000)


def write_segments(
    world: BackupWorld, count: int, *, apart_ms: int = 1000, every_s: float = 1e9
) -> list[int]:
    """Write the values ``range(count)``, one per segment, and return the time of each write."""
    copier = world.create_copier(every_s=every_s)
    times = []
    for value in range(count):
        times.append(world.write(value, apart_ms))
        copy_pending(copier)
    return times
