"""Runs one seed of the simulation in which keys with TTLs live through outages, restores and wrong clocks."""

import asyncio
from collections.abc import Sequence
from random import Random

from raftkv.consensus.types import RaftTiming
from raftkv.database.sharding.shard_admin import HOME_GROUP_NAME
from raftkv.server.environment import TaskIntervals
from raftkv.sim.run import LivenessViolation
from raftkv.sim.sharding.group_clusters import GroupBackup, GroupPlan, SimGroup, SimGroupRegistry
from raftkv.sim.ttls.clients import TtlClients
from raftkv.sim.ttls.faults import TTL_FAULTS, TtlFaults
from raftkv.sim.world.plan import FeaturesPlan, ScheduledFault, SnapshotPlan
from raftkv.state_machine.commands.cost import DEFAULT_WORK_LIMIT
from raftkv.state_machine.engine.snapshot import decode_state_header

# Outages take seconds, so the nodes do less per second than usual.
_HEARTBEAT_MS = 200.0
_LEASE_MS = 500.0
# With the longer ones, a leader without a majority stays in office for a part of an outage.
_ELECTION_TIMEOUTS_MS = ((600.0, 900.0), (600.0, 900.0), (1_500.0, 2_500.0), (4_000.0, 6_000.0))
_INTERVALS = TaskIntervals(disk_space_s=5.0, commit_index_s=5.0)
# With this limit, an entry deletes only 15 overdue keys, so the sweep falls behind after an outage.
_SMALL_WORK_LIMIT = 500

_SECOND_GROUP = "g2"
_CLIENT_COUNT = 4
_FAULT_COUNT = 5
# The time between faults. Some are shorter than it takes a node to be in touch again.
_CALM_RANGE_S = (0.0, 5.0)
_RETRY_DELAY_S = 0.3
_TIMEOUT_MS = 240_000.0


class _TtlGroupRegistry(SimGroupRegistry):
    node_count = 3
    timing = RaftTiming()

    def make_group(self, name: str, backup: GroupBackup | None) -> SimGroup:
        group = super().make_group(name, backup)
        # Otherwise, it would restart the nodes that ``TtlFaults`` has stopped.
        group.faults.stop()
        return group

    def draw_plan(self, random: Random, number: int, backup: GroupBackup | None) -> GroupPlan:
        return GroupPlan(
            size=self.node_count,
            timing=self.timing,
            intervals=_INTERVALS,
            snapshots=SnapshotPlan(trigger_entries=random.choice((0, 50))),
            fsync_ms=random.choice((0.5, 5.0)),
            features=FeaturesPlan(
                write_fraction=0.0,
                ttl_choices_ms=(1000,),
                retained_changes=1000,
                watch_interval_ms=1000.0,
                work_limits=(random.choice((_SMALL_WORK_LIMIT, _SMALL_WORK_LIMIT, DEFAULT_WORK_LIMIT)),),
            ),
            # The nodes have wall clocks, but no archives.
            archive_limits_bytes=(0,) * self.node_count,
            former_cluster_ids=() if backup is None else backup.cluster_ids,
            initial_cluster_time_ms=0 if backup is None else decode_state_header(backup.chunks[0]).time_ms,
            cluster_number=number,
        )


class TtlSimulation:
    """A store of one or two groups, with clients that check when their keys end."""

    def __init__(
        self,
        seed: int,
        only: frozenset[int] | None = None,
        consensus: str = "raft",
        *,
        fault_kinds: Sequence[str] = (),
        node_count: int | None = None,
    ) -> None:
        """Build the store. If ``only`` is given, only the faults with these numbers are injected.

        ``fault_kinds``, in their order, and ``node_count`` replace what the seed would draw.
        """
        self.seed = seed
        self._only = only
        self._registry = registry = _TtlGroupRegistry(seed, only, consensus, self._on_state_machine_change)
        self.world = registry.world
        self.groups = registry.all_groups
        self.clients = TtlClients(registry)
        self._faults = TtlFaults(registry, self.clients)

        random = Random(f"TTLs of {seed}")
        is_sharded = "move_shard" in fault_kinds if fault_kinds else random.random() < 0.3
        registry.node_count = node_count or random.choice((1, 1, 3) if is_sharded else (1, 3, 3, 5, 5))
        registry.timing = RaftTiming(_HEARTBEAT_MS, *random.choice(_ELECTION_TIMEOUTS_MS), lease_ms=_LEASE_MS)
        for name in [HOME_GROUP_NAME, _SECOND_GROUP] if is_sharded else [HOME_GROUP_NAME]:
            registry.live_groups[name] = registry.add_group(name)
        weights = dict.fromkeys(TTL_FAULTS, 1) | {"wake_one_by_one": 3, "move_shard": 0}
        if is_sharded:
            # Half of its faults are moves.
            weights["move_shard"] = sum(weights.values())
        # (seconds of calm before it, kind, seed)
        self._schedule = [
            (random.uniform(*_CALM_RANGE_S), kind, random.getrandbits(32))
            for kind in fault_kinds or random.choices(TTL_FAULTS, list(weights.values()), k=_FAULT_COUNT)
        ]

    def _on_state_machine_change(self) -> None:
        self._faults.excuse_shard_freeze()

    def play(self) -> None:
        """Run the scenario to completion, and raise any error that occurs."""
        world = self.world
        world.trace(f"seed {self.seed}")
        with self._registry.simulation_context():
            for group in self.groups:
                group.start()
            scenario = self._registry.start_client_task(self._run_scenario())
            while not scenario.done():
                if world.now_ms > _TIMEOUT_MS:
                    raise LivenessViolation("the store didn't recover from a fault in time")
                world.run(world.now_ms + 100.0)
            scenario.result()

    async def _run_scenario(self) -> None:
        home, *others = self.groups
        for group in others:
            await self._add_to_store(home, group)
            await self._faults.move_shard(group)
        await self._faults.wait_until_writable()
        for _ in range(_CLIENT_COUNT):
            self._registry.start_client_task(self.clients.run())
        for number, (calm_s, kind, seed) in enumerate(self._schedule, start=1):
            await asyncio.sleep(calm_s)
            if self._only is None or number in self._only:
                fault = ScheduledFault(number, self.world.now_ms, kind, seed)
                home.faults.attempted_faults += (fault,)
                await self._faults.inject(fault)
        await asyncio.sleep(max(_CALM_RANGE_S) / 2)

    async def _add_to_store(self, home: SimGroup, group: SimGroup) -> None:
        while not group.is_in_sharded_store:
            home.send_admin_request(
                f"add {group.name}", lambda admin, deadline: admin.add_group(group.name, group.urls, deadline)
            )
            await asyncio.sleep(_RETRY_DELAY_S)
