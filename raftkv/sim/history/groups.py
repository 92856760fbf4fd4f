"""The clusters of a run with archives. Each serves the REST API, and tells the model what it applies."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from raftkv.api import RestServer
from raftkv.config import Config
from raftkv.consensus.types import InvariantBroken, NodeId, Timing
from raftkv.database import Database
from raftkv.database.sharding.shard_admin import HOME
from raftkv.database.sharding.sharding import OtherGroups
from raftkv.kv.commands.commands import decode_batch
from raftkv.kv.commands.interface import Applied
from raftkv.kv.machine.machine import KvMachine
from raftkv.kv.store.history import Change
from raftkv.kv.store.ring import shard_of
from raftkv.kv.store.row import FIRST_KEY, item_of
from raftkv.server.environment import FrontEnd, Intervals
from raftkv.server.os_environment import limits_of
from raftkv.sim.history.model import HistoryModel, Log, Version
from raftkv.sim.history.plan import HistoryPlan
from raftkv.sim.history.rest import RestFrontEnd, RestGroups
from raftkv.sim.node.checked_node import CheckedMachine
from raftkv.sim.node.server import EPOCH_MS, SimServer
from raftkv.sim.sharding.group_clusters import Clusters, GroupBackup, GroupPlan, SimGroup
from raftkv.sim.world.plan import FeaturesPlan, NetworkPlan, SnapshotPlan

# NB: these runs are long, because clocks and archives work in seconds. So their nodes do less in a second.
_TIMING = Timing(heartbeat_ms=300.0, election_timeout_min_ms=900.0, election_timeout_max_ms=1_400.0)
_INTERVALS = Intervals(status_s=0.5, housekeeping_s=0.5, disk_space_s=5.0)


class HistoryClusters(Clusters):
    def __init__(self, seed: int, only: frozenset[int] | None, consensus: str, plan: HistoryPlan) -> None:
        super().__init__(seed, only, consensus, lambda: None)
        self.plan = plan
        self.model = HistoryModel(self.world)
        self.was_restored = False

    def new_group(self, name: str, backup: GroupBackup | None) -> HistoryGroup:
        self.was_restored |= backup is not None
        return HistoryGroup(self, name, backup)

    def draw_plan(self, random: Random, number: int, backup: GroupBackup | None) -> GroupPlan:
        plan = self.plan
        size = plan.size if number == 1 else random.choice((1, 1, plan.size))
        spares = int(plan.replaces and number == 1)
        drawn = GroupPlan(
            size=size,
            spares=spares,
            timing=_TIMING,
            intervals=_INTERVALS,
            network=NetworkPlan(loss=random.choice((0.0, 0.01))),
            snapshots=SnapshotPlan(log_bytes=random.choice(plan.snapshot_bytes), timeout_ms=1_000.0),
            fsync_ms=random.choice((0.2, 2.0, 10.0)),
            faults=plan.faults,
            outage_ms=random.choice((300.0, 2_000.0)),
            duration_ms=plan.duration_ms,
            timeout_ms=2_000.0,
            features=FeaturesPlan(0.0, (1000,), random.choice((3, 1000)), 1000.0),
            archives=tuple(random.choice(plan.archives) for _ in range(size + spares)),
            archive_ms=plan.archive_ms,
            number=number,
        )
        return drawn if backup is None else replace(drawn, former_ids=backup.cluster_ids)

    def members(self) -> list[SimServer]:
        """Of the groups that are part of the store."""
        return [
            group.servers[name]
            for group in self.live.values()
            if group.is_member or (group.name == HOME and group.machine.shards is None)
            for name in group.checks.membership.members
        ]


class HistoryGroup(SimGroup):
    def __init__(self, clusters: HistoryClusters, name: str, backup: GroupBackup | None) -> None:
        self._clusters, self._model, self._log = clusters, clusters.model, Log()
        self._served: bytes | None = None
        super().__init__(clusters, name, backup)
        self.machine.store.on_changes = self._note_changes
        self._model.logs.append(self._log)
        for server in self.servers.values():
            server.files.total_bytes = 1 << 40

    def start(self) -> None:
        self._end_batch(int(EPOCH_MS + self.world.now_ms))
        super().start()

    def new_machine(self) -> KvMachine:
        return CheckedMachine(self._note_batch)

    def front_end(self, server: SimServer, config: Config, database: Database) -> FrontEnd:
        return RestFrontEnd(server, RestServer(database, limits_of(config)))

    def other_groups(self, server: SimServer) -> OtherGroups:
        return RestGroups(self._network, server)

    def serves(self, key: bytes) -> bool:
        """Whether the key is one of the store's. Any other cluster may have one of the same name."""
        if self.machine.shards is None:
            return self.name == HOME
        return self.is_member and bool(self.serving[shard_of(key)])

    @property
    def members(self) -> tuple[NodeId, ...]:
        return self.checks.membership.members

    def _note_changes(self, changes: list[Change]) -> None:
        for revision, key, _, row in changes:
            if key >= FIRST_KEY and self.serves(key):
                self._model.add(key, self._log, replace(_version(revision, row), user=self.machine.user))

    def _note_batch(self, time_ms: int, data: bytes, applied: Applied | None) -> None:
        self._end_batch(decode_batch(data).wall_ms)

    def _end_batch(self, stamp: int) -> None:
        if self._served != (served := self.serving * self.is_member):
            self._served = served
            self._note_restored_keys()
        self._log.stamps.append(stamp)
        self._log.applied_ms.append(self.world.now_ms)

    def _note_restored_keys(self) -> None:
        """Only a restore changes keys without a write."""
        store = self.machine.store
        for key, versions in self._model.keys.items():
            version = _version(store.revision, store.row(key))
            if self.serves(key) and version.shown != versions[-1].shown:
                if not self._clusters.was_restored:
                    raise InvariantBroken(
                        f"{self.name} has {version.shown} for {key!r}: {versions[-1].shown}"
                    )
                self._model.add(key, self._log, replace(version, is_restored=True))


def _version(revision: int, row: bytes | None) -> Version:
    if row is None:
        return Version(revision)
    item = item_of(row)
    return Version(item.mod_revision, item.value, is_leased=bool(item.lease))
