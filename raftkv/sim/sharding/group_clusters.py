"""The clusters of a simulated sharded store: its groups, their former incarnations, and restored copies.

A restored cluster is created like any other, but its state machines begin with what ``raftkv restore`` makes
of the backup. The files of a restore aren't simulated.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, fields, replace
from hashlib import blake2b
from random import Random
from typing import Any, NamedTuple

from raftkv.consensus.types import InvariantBroken, Limits, NodeId
from raftkv.database.sharding.shard_admin import ShardAdmin
from raftkv.database.sharding.sharding import OtherGroups, Sharding
from raftkv.errors import RaftkvError
from raftkv.kv.commands.interface import Applied
from raftkv.kv.machine.machine import KvMachine
from raftkv.kv.machine.restore import initial_chunks
from raftkv.kv.machine.sharding.owners import Table
from raftkv.kv.store.ring import SHARDS
from raftkv.replica.waiting import ReplicaLimits
from raftkv.sim.checks.reference import Reference
from raftkv.sim.faults.swarm import draw
from raftkv.sim.node.server import SimServer
from raftkv.sim.run import Simulation
from raftkv.sim.sharding.group_calls import GroupNetwork, SimOtherGroups
from raftkv.sim.world.plan import FeaturesPlan, Plan
from raftkv.sim.world.world import World

_FAULTS = (
    *("power_cut", "kill", "mass_power_cut", "leader_churn", "fail_on_progress", "stop", "transfer"),
    *("pause", "pause_all", "isolate", "split", "one_way", "slow_disk", "snapshot"),
)
_REQUEST_S = 2.0

# The revisions of restored clusters begin this far apart, which is more than any cluster reaches.
_REVISIONS = 1_000_000


class GroupBackup(NamedTuple):
    chunks: Sequence[bytes]

    # These identify the cluster that the backup is from, and its ancestors.
    cluster_ids: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class GroupPlan(Plan):
    # The clusters of a run are numbered from 1.
    number: int = 1

    @property
    def cluster_id(self) -> str:
        return f"{self.number:016x}"

    @property
    def names(self) -> tuple[NodeId, ...]:
        """The names of all servers. For example, ``n23`` is the third node of the second cluster."""
        return tuple(NodeId(f"n{self.number}{node}") for node in range(1, self.size + self.spares + 1))


def _draw_plan(random: Random, number: int, backup: GroupBackup | None) -> GroupPlan:
    """Draws a group's plan, without small limits and damaged disks, which ``Simulation`` tests."""
    drawn = draw(random)
    per_second = random.uniform(0.1, 1.5) / drawn.timing.election_timeout_max_ms * 1000
    chosen = random.sample(_FAULTS, random.randint(1, 4))
    plan = replace(
        drawn,
        size=random.choice((1, 1, 3)),
        limits=Limits(),
        replica_limits=ReplicaLimits(),
        snapshots=replace(drawn.snapshots, log_bytes=random.choice((0, 100_000))),
        network=replace(drawn.network, loss=min(drawn.network.loss, 0.01), max_frames=1000),
        segment_bytes=1 << 20,
        fsync_ms=min(drawn.fsync_ms, 1.0),
        faults=tuple((kind, per_second / len(chosen)) for kind in chosen),
        duration_ms=random.uniform(1_500, 3_000),
        features=FeaturesPlan(0.0, (1000,), random.choice((200, 10_000)), 1000.0),
    )
    if backup is not None:
        plan = replace(plan, latest_start_ms=0.0, former_ids=backup.cluster_ids)
    return GroupPlan(**{each.name: getattr(plan, each.name) for each in fields(plan)}, number=number)


class SharedReference(Reference):
    """A reference without a model: the first node that applies a batch decides what the others must have."""

    def __init__(self, machine: KvMachine, on_change: Callable[[], None]) -> None:
        super().__init__()

        # This machine has applied every batch that any node has applied.
        self.machine = machine
        self._on_change = on_change

        # This list has the results of each batch of the log.
        self._applied: list[Applied | None] = []

        # Item n is the state after n batches.
        self._states: list[tuple[Any, ...]] = [self._state_of(self.machine)]
        self._snapshots: dict[int, bytes] = {}

    def _state_of(self, machine: KvMachine) -> tuple[Any, ...]:
        return machine.store.revision, machine.checksum, machine.time_ms

    def applied(self, position: int, time_ms: int, data: bytes, applied: Applied | None) -> None:
        if position == len(self._applied):
            self._applied.append(self.machine.apply(time_ms, data))
            self._states.append(self._state_of(self.machine))
            self._on_change()
        if applied != self._applied[position]:
            raise InvariantBroken(f"batch {position} gave {applied}, but {self._applied[position]} elsewhere")

    def check_machine(self, name: str, batches: int, machine: KvMachine) -> None:
        if self._state_of(machine) != self._states[batches]:
            raise InvariantBroken(f"{name} has {self._state_of(machine)}, expected {self._states[batches]}")

    def check_snapshot(self, name: str, batches: int, chunks: Iterable[bytes]) -> None:
        digest = blake2b(b"".join(chunks)).digest()
        if self._snapshots.setdefault(batches, digest) != digest:
            raise InvariantBroken(f"{name} has another state after {batches} batches than other nodes")


class SimGroup(Simulation):
    """One incarnation of the group ``name``."""

    def __init__(self, clusters: Clusters, name: str, backup: GroupBackup | None = None) -> None:
        number = len(clusters.all) + 1
        self.name = name

        # The site determines the addresses of the group's nodes (see ``Clusters.place``).
        self.site = 0
        self._network = clusters.network
        self._chunks = [] if backup is None else list(initial_chunks(backup.chunks, number * _REVISIONS))
        self.machine = self.new_machine()
        self.prepare(self.machine)
        self._sharding = Sharding(self.machine)
        super().__init__(
            clusters.seed,
            clusters.only,
            clusters.consensus,
            world=clusters.world,
            plan=clusters.draw_plan(clusters.world.random, number, backup),
            reference=SharedReference(self.machine, clusters.on_change),
        )

    def new_machine(self) -> KvMachine:
        """Returns the machine that applies each batch when the first node does."""
        return KvMachine()

    @property
    def table(self) -> Table | None:
        return self._sharding.table

    @property
    def cluster_id(self) -> str:
        """The cluster's id, which is empty until the cluster is created."""
        return max(server.durable.cluster_id for server in self.servers.values())

    @property
    def is_member(self) -> bool:
        return self.machine.shards is not None and self.machine.shards.is_member

    @property
    def serving(self) -> bytes:
        return bytes(SHARDS) if self.machine.shards is None else self.machine.shards.serving

    @property
    def urls(self) -> list[str]:
        return [f"http://{self.client_host(name)}:2" for name in self.servers]

    def client_host(self, name: NodeId) -> str:
        return f"s{self.site}-{name[-1]}"

    def prepare(self, machine: KvMachine) -> None:
        if self._chunks:
            restoring = machine.restorer()
            for chunk in self._chunks:
                restoring.feed(chunk)
            restoring.finish()

    def other_groups(self, server: SimServer) -> OtherGroups:
        return SimOtherGroups(self._network, server)

    def backup(self) -> GroupBackup:
        return GroupBackup(list(self.machine.export()), (self.cluster_id, *self.plan.former_ids))

    def start(self) -> None:
        self.world.note(f"{self.name} at {self.urls[0]}: {self.plan}")
        for server in self.servers.values():
            server.start()
        self.faults.start([fault for fault in self.schedule if fault.at_ms >= self.world.now_ms])

    def ask(self, what: str, call: Callable[[ShardAdmin, float], Awaitable[object]]) -> None:
        """Asks any running node for a change, as an operator would. ``call`` also gets the deadline."""
        servers = [server for server in self.servers.values() if server.takes_requests]
        if not servers:
            return
        server = self.world.random.choice(servers)
        assert server.node is not None
        admin, deadline = server.node.database.shard_admin, server.loop.time() + _REQUEST_S
        self.world.note(f"{server.name} is asked to {what}")

        async def request() -> None:
            try:
                await call(admin, deadline)
            except RaftkvError as error:
                self.world.note(f"{what} refused: {error.detail}")

        server.loop.spawn(request)


class Clusters:
    """All clusters of a run.

    ``live`` has the groups that clients use, by name. ``running`` also has copies and former incarnations.
    """

    def __init__(
        self, seed: int, only: frozenset[int] | None, consensus: str, on_change: Callable[[], None]
    ) -> None:
        """``only`` is as in ``Simulation``. ``on_change`` is called after each change of a state machine."""
        self.seed, self.only, self.consensus, self.on_change = seed, only, consensus, on_change
        self.world = World(seed)
        self.network = GroupNetwork(self.world)
        self.all: list[SimGroup] = []
        self.running: list[SimGroup] = []
        self.live: dict[str, SimGroup] = {}
        self._sites = 0

    def create(self, name: str, backup: GroupBackup | None = None, site: int = 0) -> SimGroup:
        """Returns a new cluster that isn't started yet. ``site`` is as in ``place``."""
        group = self.new_group(name, backup)
        self.all.append(group)
        self.running.append(group)
        self.place(group, site)
        return group

    def new_group(self, name: str, backup: GroupBackup | None) -> SimGroup:
        return SimGroup(self, name, backup)

    def draw_plan(self, random: Random, number: int, backup: GroupBackup | None) -> GroupPlan:
        return _draw_plan(random, number, backup)

    def place(self, group: SimGroup, site: int = 0) -> None:
        """Makes the group's next processes listen at the addresses of ``site``, or at new addresses for 0."""
        for url in group.urls:
            self.network.servers.pop(url, None)
        self._sites += 1
        group.site = site or self._sites
        self.network.servers.update(zip(group.urls, group.servers.values(), strict=True))

    def destroy(self, group: SimGroup) -> None:
        self.running.remove(group)
        group.faults.stop()
        for server in group.servers.values():
            server.kill()
