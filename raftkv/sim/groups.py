"""A store with several groups of nodes, each a simulated cluster with faults of its own. Shards move between
them while clients count (``counters``), operators abort moves, and the leaders that move them die.

After each change of a group's state machine, no shard may be served by two groups, and each copy of the table
must have one owner for each shard. In the end, the groups are repaired. Then all moves must end, and each
shard must be served.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, fields, replace
from functools import partial
from hashlib import blake2b
from random import Random
from typing import Any

from raftkv.consensus.invariants import InvariantBroken
from raftkv.consensus.types import Limits, NodeId
from raftkv.database.shard_admin import ShardAdmin
from raftkv.database.sharding import OtherGroups, Sharding
from raftkv.errors import RaftkvError
from raftkv.kv.interface import Applied
from raftkv.kv.machine import KvMachine
from raftkv.kv.owners import TABLE_KEY, Owner, Table
from raftkv.kv.ring import SHARDS, shard_of
from raftkv.replica.waiting import ReplicaLimits
from raftkv.sim.counters import Counters
from raftkv.sim.group_calls import LATEST_COPY_MS, GroupNetwork, SimOtherGroups
from raftkv.sim.plan import FeaturesPlan, Plan
from raftkv.sim.reference import Reference
from raftkv.sim.run import Simulation
from raftkv.sim.server import SimServer
from raftkv.sim.swarm import draw
from raftkv.sim.world import World

_KEYS = 4
_FAULTS = (
    *("power_cut", "kill", "mass_power_cut", "leader_churn", "fail_on_progress", "stop", "transfer"),
    *("pause", "pause_all", "isolate", "split", "one_way", "slow_disk", "snapshot"),
)
_ADMIN_PAUSE_MS = 150.0  # mean pause between two requests of operators
_SETTLED_WITHIN_MS = 20_000.0
_REQUEST_S = 2.0
_ROUTED = 0.6  # share of the requests that are sent to the right group
_DISTURBED = 0.5  # share of the moves, when their shard is frozen
_DISTURBED_WITHIN_MS = 40.0  # at most so long after that

_AdminRequest = tuple[str, Callable[[float], Awaitable[object]]]
"""What an operator asks for: in words, and as a call that takes a deadline. The node may die before that."""


@dataclass(frozen=True, slots=True)
class GroupPlan(Plan):
    group: int = 1

    @property
    def cluster_id(self) -> str:
        return f"{self.group:016x}"

    @property
    def names(self) -> tuple[NodeId, ...]:
        """``n23`` is the third node of the second group."""
        return tuple(NodeId(f"n{self.group}{number}") for number in range(1, self.size + 1))


def _draw_plan(random: Random, group: int) -> GroupPlan:
    """``Simulation`` tests small limits and damaged disks."""
    drawn = draw(random)
    per_second = random.uniform(0.1, 1.5) / drawn.timing.election_timeout_max_ms * 1000
    chosen = random.sample(_FAULTS, random.randint(1, 4))
    plan = replace(
        drawn,
        size=random.choice((1, 1, 3)),
        limits=Limits(),
        replica_limits=ReplicaLimits(),
        snapshots=replace(drawn.snapshots, log_bytes=random.choice((0, 100_000)), chunk_ms=0.1),
        network=replace(drawn.network, loss=min(drawn.network.loss, 0.01), max_frames=1000),
        segment_bytes=1 << 20,
        fsync_ms=min(drawn.fsync_ms, 1.0),
        faults=tuple((kind, per_second / len(chosen)) for kind in chosen),
        duration_ms=random.uniform(1_500, 3_000),
        features=FeaturesPlan(0.0, (1000,), random.choice((200, 10_000)), 1000.0),
    )
    return GroupPlan(**{each.name: getattr(plan, each.name) for each in fields(plan)}, group=group)


class SharedReference(Reference):
    """The first node that applies a batch decides what the others must have."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        super().__init__()
        self.machine = KvMachine()  # with all that any node has applied
        self._on_change = on_change
        self._applied: list[Applied | None] = []  # by position among the log's batches
        self._states: list[tuple[Any, ...]] = [self._state_of(self.machine)]  # by number of applied batches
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
    def __init__(self, store: SimStore, number: int, only: frozenset[int] | None, consensus: str) -> None:
        self._store = store
        self.name = f"g{number}"  # the first one is the home cluster
        plan, reference = _draw_plan(store.world.random, number), SharedReference(store.check)
        super().__init__(store.seed, only, consensus, world=store.world, plan=plan, reference=reference)
        self.machine = reference.machine
        self._sharding = Sharding(self.machine)

    @property
    def table(self) -> Table | None:
        return self._sharding.table

    def other_groups(self, server: SimServer) -> OtherGroups:
        return SimOtherGroups(self._store.network, server)


class SimStore:
    """A simulated store."""

    def __init__(
        self, seed: int, groups: int, only: frozenset[int] | None = None, consensus: str = "raft"
    ) -> None:
        """``only``: see ``Simulation``."""
        self.seed = seed
        self.world = World(seed)
        self._served: list[bytes] = []
        self._tables: list[bytes | None] = []
        self.groups = [SimGroup(self, number, only, consensus) for number in range(1, groups + 1)]
        self.servers = [server for group in self.groups for server in group.servers.values()]
        self.network = GroupNetwork(self.world, {_url(server): server for server in self.servers})
        self.clients = Counters(self.world, self._choose, clients=6, keys=_KEYS)
        self._is_repaired = False

    def play(self) -> None:
        """Raises whatever went wrong."""
        world = self.world
        for group in self.groups:
            world.note(f"seed {self.seed} {group.plan}")
            for server in group.servers.values():
                server.start()
            group.faults.start(group.schedule)
        self.clients.start()
        self._next_request()
        world.run(max(group.plan.duration_ms for group in self.groups))
        self.clients.stop()
        self.network.is_reliable = self._is_repaired = True
        for group in self.groups:
            group.end_faults()
            group.network.heal_all()
            group.heal(group.servers.values())
        world.run(world.now_ms + LATEST_COPY_MS)
        home = self.groups[0]
        home.until(_SETTLED_WITHIN_MS, self._is_settled, self.servers, "shards move, or requests are pending")
        self.clients.read_all()
        home.until(_SETTLED_WITHIN_MS, lambda: not self.clients.pending, self.servers)

    def _choose(self, key: bytes) -> SimServer:
        """Where a client sends a request for ``key``. Most go to the group that serves it."""
        random, shard = self.world.random, shard_of(key)
        sharded = [(group, group.machine.shards) for group in self.groups if group.machine.shards is not None]
        joined = [group for group, _ in sharded] or self.groups[:1]
        serving = [group for group, shards in sharded if shards.serving[shard]]
        group = random.choice(serving if serving and random.random() < _ROUTED else joined)
        return random.choice(list(group.servers.values()))

    # -- checks ----------------------------------------------------------------------------------------------

    def check(self) -> None:
        """After each change of a state machine."""
        machines = [group.machine for group in self.groups]
        served = [machine.shards.serving for machine in machines if machine.shards is not None]
        if served != self._served:
            before, now = sum(map(sum, self._served)), sum(map(sum, served))
            if now < before:  # a shard is frozen
                self.world.probes["shards moved"] += before - now
                self._disturb_move()
            self._served = served
            self.world.note(f"shards served: {[sum(each) for each in served]}")
            if twice := [shard for shard, each in enumerate(zip(*served, strict=True)) if sum(each) > 1]:
                raise InvariantBroken(f"two groups serve the shards {twice}")
        tables = [machine.store.row(TABLE_KEY) for machine in machines]
        if tables != self._tables:
            self._tables = tables
            for group in self.groups:
                table = group.table
                if table is not None and (
                    len(table.owners) != SHARDS or {owner.group for owner in table.owners} - set(table.groups)
                ):
                    raise InvariantBroken(f"a shard has no owner: {table}")

    def _is_settled(self) -> bool:
        """Whether no shard moves, all are served by their owners, and no request is pending."""
        table = self.groups[0].table
        if self.clients.pending or (table is None and self.groups[0].machine.shards is not None):
            return False
        if table is None:
            return True
        serving = {
            group.machine.shards.group: group.machine.shards.serving
            for group in self.groups
            if group.machine.shards is not None
        }
        return all(
            owner == Owner(owner.group, owner.epoch, wanted=owner.wanted, refusal=owner.refusal)
            and owner.wanted in ("", owner.group)
            and serving[owner.group][shard]
            for shard, owner in enumerate(table.owners)
        )

    def _disturb_move(self) -> None:
        """Sometimes, the mover dies while no group serves a shard, or an operator wants the shard to stay."""
        random = self.world.random
        if random.random() < _DISTURBED and not self._is_repaired:
            self.world.after(
                random.uniform(0, _DISTURBED_WITHIN_MS), random.choice((self._kill_mover, self._abort))
            )

    def _kill_mover(self) -> None:
        for server in self.groups[0].servers.values():
            if server.leads and not self._is_repaired:
                self.world.probes["mover killed"] += 1
                server.kill()

    # -- operators -------------------------------------------------------------------------------------------

    def _next_request(self) -> None:
        if not self._is_repaired:
            self.world.after(self.world.random.expovariate(1 / _ADMIN_PAUSE_MS), self._next_request)
            self._ask(self._draw_request)

    def _abort(self) -> None:
        """Leave a shard that moves where it is."""
        table = self.groups[0].table
        moving = [] if table is None else [shard for shard, owner in enumerate(table.owners) if owner.target]
        if moving:
            self._ask(lambda admin: (f"abort {moving[0]}", partial(admin.abort, moving[0])))

    def _ask(self, draw: Callable[[ShardAdmin], _AdminRequest]) -> None:
        """Ask any node of the home cluster for a change."""
        servers = [server for server in self.groups[0].servers.values() if server.takes_requests]
        if not servers:
            return
        server = self.world.random.choice(servers)
        assert server.node is not None
        what, call = draw(server.node.database.shard_admin)
        deadline = server.loop.time() + _REQUEST_S
        self.world.note(f"{server.name} is asked to {what}")

        async def request() -> None:
            try:
                await call(deadline)
            except RaftkvError as error:
                self.world.note(f"{what} refused: {error.detail}")

        server.loop.spawn(request)

    def _draw_request(self, admin: ShardAdmin) -> _AdminRequest:
        random, table = self.world.random, self.groups[0].table
        missing = [group for group in self.groups[1:] if table is None or group.name not in table.groups]
        if missing and random.random() < 0.7:
            name, first = missing[0].name, next(iter(missing[0].servers.values()))
            return f"add {name}", partial(admin.add, name, [_url(first)])
        shard, name = shard_of(b"k%d" % random.randrange(_KEYS)), random.choice(self.groups).name
        draw = random.random()
        if draw < 0.1:
            return "rebalance", admin.rebalance
        if draw < 0.2:
            return f"remove {name}", partial(admin.remove, name)
        if draw < 0.3:
            return f"abort {shard}", partial(admin.abort, shard)
        return f"move {shard} to {name}", partial(admin.move, shard, name)


def _url(server: SimServer) -> str:
    return f"http://{server.name}:2"
