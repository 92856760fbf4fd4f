"""The clusters of a simulated sharded store.

A *group* is a named part of the store that serves some of the shards. Restores create new clusters, so
several clusters, each a ``SimGroup``, can have the same group name. For example:

- Cluster 2 starts as the group "g2". It is *live*, which means that clients use it.
- An operator restores "g2" from a backup as cluster 4, which is now live. Cluster 2 may keep running.
- An operator restores all groups as a separate store. Its "g2", cluster 6, is a *clone*, and is never live.

A restored cluster is bootstrapped like any other, but its state machines start from the backup, converted as
``raftkv restore`` would convert it. The files that a restore writes aren't simulated.

Nodes serve the real REST API, and reach other groups through the real ``HttpGroupTransport``, over simulated
sockets.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, fields, replace
from hashlib import blake2b
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

from raftkv.config import Config
from raftkv.consensus.types import InvariantViolation, NodeId, RaftLimits
from raftkv.database import NodeDatabase, large_requests
from raftkv.database.sharding import restore_confirmation
from raftkv.database.sharding.locator import GroupTransport, ShardLocator
from raftkv.database.sharding.shard_admin import ShardAdmin
from raftkv.errors import RaftkvError
from raftkv.replica.pending import ReplicaLimits
from raftkv.server.environment import FrontEnd
from raftkv.server.sharding.group_transport import HttpGroupTransport
from raftkv.sim.checks.reference import ReferenceChecker
from raftkv.sim.faults.swarm import draw_base_plan
from raftkv.sim.node.rest import RestFrontEnd
from raftkv.sim.node.server import SimServer
from raftkv.sim.run import Simulation
from raftkv.sim.world.loop import VirtualLoop
from raftkv.sim.world.network_loop import NetworkLoop
from raftkv.sim.world.plan import FeaturesPlan, SimulationPlan
from raftkv.sim.world.sockets import SocketNetwork
from raftkv.sim.world.world import SimWorld
from raftkv.state_machine.commands.interface import ApplyResult
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.restore import convert_for_new_cluster
from raftkv.state_machine.engine.sharding.owners import ShardOwnerTable
from raftkv.state_machine.store.ring import SHARDS

_FAULT_KINDS = (
    "power_cut",
    "kill",
    "mass_power_cut",
    "leader_churn",
    "fail_on_progress",
    "stop",
    "transfer",
    "pause",
    "pause_all",
    "isolate",
    "split",
    "one_way",
    "slow_disk",
    "snapshot",
)
_REQUEST_TIMEOUT_S = 2.0

# Per-node limit on connections to other groups, as with a low file descriptor limit.
_MAX_CONNECTIONS = 64

# Spacing between the initial revisions of restored clusters. No simulated cluster uses this many revisions.
_RESTORE_REVISION_GAP = 1_000_000

# A *site* is a numbered set of host names: site 4 has "s4-1", "s4-2" and so on. Pass ``NEW_SITE`` instead of
# a site's number to get an unused site.
NEW_SITE = 0


class GroupBackup(NamedTuple):
    """An in-memory backup of one group's state machine."""

    chunks: Sequence[bytes]

    # The ids of the backed-up cluster and of the clusters that it was restored from.
    cluster_ids: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class GroupPlan(SimulationPlan):
    """A ``SimulationPlan`` whose cluster id and node names are unique within the run."""

    # The clusters of a run are numbered from 1.
    cluster_number: int = 1

    @property
    def cluster_id(self) -> str:
        return f"{self.cluster_number:016x}"

    @property
    def server_names(self) -> tuple[NodeId, ...]:
        """The names of all servers. For example, ``n23`` is the third node of the second cluster."""
        return tuple(
            NodeId(f"n{self.cluster_number}{node}") for node in range(1, self.size + self.spare_count + 1)
        )


def _draw_group_plan(random: Random, cluster_number: int, backup: GroupBackup | None) -> GroupPlan:
    """Draw a random plan for one cluster.

    The plan has no tight limits or disk corruption, because the single-cluster ``Simulation`` covers those.
    """
    base_plan = draw_base_plan(random)
    faults_per_election_timeout = random.uniform(0.1, 1.5)
    faults_per_second = faults_per_election_timeout / base_plan.timing.election_timeout_max_ms * 1000
    fault_kinds = random.sample(_FAULT_KINDS, random.randint(1, 4))
    plan = replace(
        base_plan,
        size=random.choice((1, 1, 3)),
        limits=RaftLimits(),
        replica_limits=ReplicaLimits(),
        snapshots=replace(base_plan.snapshots, trigger_bytes=random.choice((0, 100_000))),
        network=replace(
            base_plan.network, loss_rate=min(base_plan.network.loss_rate, 0.01), max_frames_in_flight=1000
        ),
        segment_bytes=1 << 20,
        fsync_ms=min(base_plan.fsync_ms, 1.0),
        fault_rates=tuple((kind, faults_per_second / len(fault_kinds)) for kind in fault_kinds),
        duration_ms=random.uniform(1_500, 3_000),
        features=FeaturesPlan(
            write_fraction=0.0,
            ttl_choices_ms=(1000,),
            retained_changes=random.choice((200, 10_000)),
            watch_interval_ms=1000.0,
        ),
    )
    if backup is not None:
        plan = replace(plan, bootstrap_window_ms=0.0, former_cluster_ids=backup.cluster_ids)
    return GroupPlan(
        **{field.name: getattr(plan, field.name) for field in fields(plan)}, cluster_number=cluster_number
    )


class ReplicaAgreementChecker(ReferenceChecker):
    """Checks that replicas agree with each other, without using an independent model.

    When the first node applies a *batch* (a log entry with commands), the checker applies it to its own state
    machine. Every node must then produce the same results and state.
    """

    def __init__(self, machine: KvMachine, on_change: Callable[[], None]) -> None:
        super().__init__()

        # This machine has applied every batch that any node has applied.
        self.machine = machine
        self._on_change = on_change

        # The result of each batch, in log order.
        self._batch_results: list[ApplyResult | None] = []

        # Item n summarizes the state after n batches.
        self._state_summaries: list[tuple[Any, ...]] = [self._summarize_state(self.machine)]
        # Batch count -> digest of the first snapshot seen at that count.
        self._snapshot_digests: dict[int, bytes] = {}

    def _summarize_state(self, machine: KvMachine) -> tuple[Any, ...]:
        return machine.store.revision, machine.checksum, machine.time_ms

    def check_batch_results(
        self, position: int, time_ms: int, data: bytes, applied: ApplyResult | None
    ) -> None:
        """Check a node's result, ``applied``, for the batch at ``position`` (counted from 0)."""
        if position == len(self._batch_results):
            self._batch_results.append(self.machine.apply(time_ms, data))
            self._state_summaries.append(self._summarize_state(self.machine))
            self._on_change()
        if applied != self._batch_results[position]:
            raise InvariantViolation(
                f"batch {position} gave {applied}, but {self._batch_results[position]} elsewhere"
            )

    def check_machine(self, name: str, batch_count: int, machine: KvMachine) -> None:
        """Check the state machine of node ``name``, which has applied ``batch_count`` batches."""
        if self._summarize_state(machine) != self._state_summaries[batch_count]:
            raise InvariantViolation(
                f"{name} has {self._summarize_state(machine)}, expected {self._state_summaries[batch_count]}"
            )

    def check_snapshot(self, name: str, batch_count: int, chunks: Iterable[bytes]) -> None:
        digest = blake2b(b"".join(chunks)).digest()
        if self._snapshot_digests.setdefault(batch_count, digest) != digest:
            raise InvariantViolation(
                f"{name}'s snapshot after {batch_count} batches differs from other nodes'"
            )


class SimGroup(Simulation):
    """A simulated cluster that acts as the group ``name``."""

    # The root tokens that the nodes accept. If empty, the store requires no authentication.
    root_tokens: Sequence[str] = ()

    def __init__(self, clusters: ClusterRegistry, name: str, backup: GroupBackup | None = None) -> None:
        cluster_number = len(clusters.all_groups) + 1
        self.name = name

        # Set by ``ClusterRegistry.assign_addresses``.
        self.site = NEW_SITE
        self._sockets = clusters.sockets
        self._backup_chunks = (
            []
            if backup is None
            else list(convert_for_new_cluster(backup.chunks, cluster_number * _RESTORE_REVISION_GAP))
        )
        # The reference state machine. It belongs to no node, and is as up to date as the most advanced one.
        self.reference_machine = self.make_reference_machine()
        self.prepare_state_machine(self.reference_machine)
        self._shard_locator = ShardLocator(self.reference_machine)
        super().__init__(
            clusters.seed,
            clusters.selected_faults,
            clusters.consensus,
            world=clusters.world,
            plan=clusters.draw_plan(clusters.world.random, cluster_number, backup),
            reference=ReplicaAgreementChecker(self.reference_machine, clusters.on_change),
        )

    def make_reference_machine(self) -> KvMachine:
        """Create the reference state machine, which applies each batch as soon as the first node does."""
        return KvMachine()

    @property
    def shard_table(self) -> ShardOwnerTable | None:
        return self._shard_locator.table

    @property
    def cluster_id(self) -> str:
        """The cluster's id, or "" until the cluster is bootstrapped."""
        # Servers that don't know the id yet have "", so ``max`` finds the id if any server knows it.
        return max(server.expected_disk.cluster_id for server in self.servers.values())

    @property
    def is_in_sharded_store(self) -> bool:
        """Whether this cluster is part of a sharded store, according to its own state machine."""
        return self.reference_machine.shards is not None and self.reference_machine.shards.is_member

    @property
    def served_shard_flags(self) -> bytes:
        """One byte per shard: 1 if this group serves the shard, otherwise 0."""
        return (
            bytes(SHARDS)
            if self.reference_machine.shards is None
            else self.reference_machine.shards.served_shard_flags
        )

    @property
    def urls(self) -> list[str]:
        """The nodes' client URLs. The port is arbitrary, because simulated sockets ignore it."""
        return [f"http://{self.client_host(name)}:2" for name in self.servers]

    def client_host(self, name: NodeId) -> str:
        """Return a node's host name, such as ``s4-2`` for the second node at site 4."""
        node_number = name[-1]  # See ``GroupPlan.server_names``.
        return f"s{self.site}-{node_number}"

    def prepare_state_machine(self, machine: KvMachine) -> None:
        """Load the backup into ``machine``, if this group was restored from one."""
        if self._backup_chunks:
            restorer = machine.create_restorer()
            for chunk in self._backup_chunks:
                restorer.feed(chunk)
            restorer.finish()

    def make_loop(self, name: str, clock_rate: float, get_disk_wait_s: Callable[[], float]) -> VirtualLoop:
        return NetworkLoop(self._sockets, name, clock_rate, get_disk_wait_s)  # type: ignore[abstract]

    def make_front_end(self, server: SimServer, config: Config, database: NodeDatabase) -> FrontEnd:
        database.accounts.set_root_tokens(self.root_tokens)
        return RestFrontEnd(server, self._sockets, config, database)

    def make_group_transport(self, server: SimServer) -> GroupTransport:
        return HttpGroupTransport(
            get_tls_context=None, get_root_tokens=lambda: self.root_tokens, max_connections=_MAX_CONNECTIONS
        )

    def take_backup(self) -> GroupBackup:
        return GroupBackup(
            list(self.reference_machine.export()), (self.cluster_id, *self.plan.former_cluster_ids)
        )

    def start(self) -> None:
        self.world.trace(f"{self.name} at {self.urls[0]}: {self.plan}")
        for server in self.servers.values():
            server.start()
        self.faults.start([fault for fault in self.schedule if fault.at_ms >= self.world.now_ms])

    def send_admin_request(
        self, description: str, operation: Callable[[ShardAdmin, float], Awaitable[object]]
    ) -> None:
        """Run ``operation(admin, deadline)`` on a random running node, as an operator would.

        The result isn't awaited, and a rejection is only traced.
        """
        servers = [server for server in self.servers.values() if server.accepts_requests]
        if not servers:
            return
        server = self.world.random.choice(servers)
        assert server.node is not None
        admin = server.node.database.shard_admin
        deadline = server.loop.time() + _REQUEST_TIMEOUT_S
        self.world.trace(f"{server.name} is asked to {description}")

        async def request() -> None:
            try:
                await operation(admin, deadline)
            except RaftkvError as error:
                self.world.trace(f"{description} refused: {error.detail}")

        server.loop.spawn(request)


class ClusterRegistry:
    """All clusters of a run, and the world and sockets that they share.

    ``live_groups`` maps group names to the clusters that clients use. ``running_groups`` also includes clones
    and replaced clusters that are still running, and ``all_groups`` even includes destroyed clusters.
    """

    def __init__(
        self, seed: int, selected_faults: frozenset[int] | None, consensus: str, on_change: Callable[[], None]
    ) -> None:
        """Create an empty registry.

        ``selected_faults`` holds the numbers of the scheduled faults to inject, or is None for all.
        ``on_change`` is called after every state machine change.
        """
        self.seed = seed
        self.selected_faults = selected_faults
        self.consensus = consensus
        self.on_change = on_change
        self.world = SimWorld(seed)
        self.sockets = SocketNetwork(self.world)

        # Clients and operators run on this loop.
        self.loop = NetworkLoop(self.sockets, "client")  # type: ignore[abstract]
        self.all_groups: list[SimGroup] = []
        self.running_groups: list[SimGroup] = []
        self.live_groups: dict[str, SimGroup] = {}
        self._last_site = 0

    def start_client_task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run ``coroutine`` on the clients' loop. An exception in it fails the run."""

        def fail_on_error(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self.world.fail(error)

        task = self.loop.create_task(coroutine)
        task.add_done_callback(fail_on_error)
        return task

    @contextmanager
    def simulation_context(self) -> Iterator[None]:
        """Patch out real clocks for the duration of the block, and close the clients' loop on exit."""
        # Two places depend on real clocks: large requests, to share CPU time, and restore confirmation, to
        # choose a revision.
        with (
            patch.object(large_requests, "perf_counter", lambda: 0.0),
            patch.object(
                restore_confirmation,
                "choose_unused_revision",
                lambda known_revision, now_s: known_revision + _RESTORE_REVISION_GAP,
            ),
            closing(self.loop),
        ):
            yield

    def add_group(self, name: str, backup: GroupBackup | None = None, site: int = NEW_SITE) -> SimGroup:
        """Create and register a cluster without starting it."""
        group = self.make_group(name, backup)
        self.all_groups.append(group)
        self.running_groups.append(group)
        self.assign_addresses(group, site)
        return group

    def make_group(self, name: str, backup: GroupBackup | None) -> SimGroup:
        """Construct the object that ``add_group`` registers. Subclasses override this."""
        return SimGroup(self, name, backup)

    def draw_plan(self, random: Random, number: int, backup: GroupBackup | None) -> GroupPlan:
        """Draw the plan for the cluster with this ``number``. Subclasses can override this."""
        return _draw_group_plan(random, number, backup)

    def assign_addresses(self, group: SimGroup, site: int = NEW_SITE) -> None:
        """Give the group the addresses of ``site``. Its nodes listen on them from their next start."""
        self._last_site += 1
        group.site = self._last_site if site == NEW_SITE else site

    def destroy_group(self, group: SimGroup) -> None:
        self.running_groups.remove(group)
        group.faults.stop()
        for server in group.servers.values():
            server.kill()
