"""The faults of a TTL simulation, each with the lateness that the guarantees excuse for it.

They come one after the other, because little is guaranteed while they overlap. None excuses an early end.
"""

import asyncio
from collections.abc import Sequence
from math import inf
from random import Random

from raftkv.database.sharding.shard_admin import HOME_GROUP_NAME
from raftkv.errors import RaftkvError
from raftkv.sim.node.server import SimServer
from raftkv.sim.sharding.group_clusters import SimGroup, SimGroupRegistry
from raftkv.sim.ttls.clients import SHARD, TtlClients
from raftkv.sim.world.files import TornWriteMode
from raftkv.sim.world.plan import ScheduledFault
from raftkv.sim.world.world import NO_PARTICULAR_NODE
from raftkv.state_machine.engine.sharding.state import ShardStage

# Each has a method ``_inject_<kind>``.
TTL_FAULTS = (
    "stop_all",
    "lose_majority",
    "partition_all",
    "failover",
    "freeze_all",
    "wake_one_by_one",
    "suspend_hosts",
    "stall_disks",
    "jump_all_clocks",
    "wrong_clocks",
    "paused_clocks",
    "restore",
    "move_shard",
)

# The guarantee's "about 2 s" for an outage. A failover that is too short to be counted takes no longer.
_OUTAGE_EXCUSE_MS = 2_500

_OUTAGE_RANGE_S = (1.0, 12.0)
# The times between two nodes that wake.
_WAKE_GAP_RANGE_S = (0.0, 4.0)
_BARELY_NO_OUTAGE_RANGE_S = (1.6, 2.2)
# The mover gives up on a copy if the source is silent for longer.
_MAX_OUTAGE_DURING_COPY_S = 4.8
_CLOCK_ERRORS_MS = (5_000, 60_000, 365 * 86_400_000)
# A leader learns of a jump from the status reports. An outage before that can't be told from the jump.
_JUMP_DETECTION_S = 1.0
# Long enough for a power cut right after a response to lose the next entries.
_SLOW_FSYNC_MS = 50.0
_POLL_INTERVAL_S = 0.005
_RETRY_DELAY_S = 0.3


class TtlFaults:
    """Injects faults into the group that serves the clients' keys."""

    def __init__(self, registry: SimGroupRegistry, clients: TtlClients) -> None:
        self._registry = registry
        self._clients = clients
        self._clock = clients.clock
        self._world = registry.world
        self._live_groups = registry.live_groups
        self._random = Random(0)
        # Once a clock was wrong or was set back, an outage may not be counted at all.
        self._have_clocks_disagreed = False
        # The cluster time at which the source of the current move was paused, before it had frozen the shard.
        self._source_paused_at_ms = -inf

    async def inject(self, fault: ScheduledFault) -> None:
        """Inject ``fault``, heal it, and wait until the store takes writes again."""
        self._random = Random(fault.seed)
        self._world.record_timeline_event(NO_PARTICULAR_NODE, f"fault {fault.number} {fault.kind}")
        self._world.probes[f"fault {fault.kind}"] += 1
        await getattr(self, f"_inject_{fault.kind}")()
        await self.wait_until_writable()
        self._clock.set_paused("clocks", False)
        self._clock.excused_by_past_faults_ms = self._clock.excused_ms

    async def wait_until_writable(self) -> None:
        while True:
            try:
                return await self._clients.put_keys()
            except RaftkvError:
                await asyncio.sleep(_RETRY_DELAY_S)

    def excuse_shard_freeze(self) -> None:
        """Excuse the time for which a move has frozen the keys. Call this whenever a group changes."""
        shard_by_stage = {
            shards.local_shards[SHARD].stage: shards.local_shards[SHARD]
            for group in self._registry.running_groups
            if (shards := group.reference_machine.shards) is not None and shards.is_member
        }
        frozen = None if ShardStage.SERVING in shard_by_stage else shard_by_stage.get(ShardStage.FROZEN)
        self._clock.set_paused("freeze", frozen is not None)
        # A freeze begins when its entry is appended, even if that commits only after an outage.
        if frozen is not None and frozen.frozen_at_ms <= self._source_paused_at_ms:
            self._source_paused_at_ms = -inf
            self._clock.excuse(_MAX_OUTAGE_DURING_COPY_S * 1000)

    @property
    def _group(self) -> SimGroup:
        groups = self._live_groups
        return next(
            (each for each in groups.values() if each.served_shard_flags[SHARD]), groups[HOME_GROUP_NAME]
        )

    def _shuffle_servers(self) -> list[SimServer]:
        servers = list(self._group.servers.values())
        return self._random.sample(servers, len(servers))

    def _excuse_outage(self) -> None:
        self._clock.excuse(_OUTAGE_EXCUSE_MS)
        self._clock.set_paused("clocks", self._have_clocks_disagreed)

    async def _sleep_for_outage(self) -> None:
        await asyncio.sleep(self._random.uniform(*_OUTAGE_RANGE_S))

    async def _stagger(self) -> None:
        await asyncio.sleep(self._random.choice((0.0, 0.0, 0.3)) * self._random.random())

    async def _take_down(self, servers: Sequence[SimServer]) -> None:
        self._excuse_outage()
        for server in servers:
            self._random.choice((SimServer.kill, SimServer.stop, _cut_power))(server)
        await self._sleep_for_outage()

    async def _heal(self, servers: Sequence[SimServer]) -> None:
        group = self._group
        for server in servers:
            group.heal_servers([server])
            await self._stagger()

    # -- outages ---------------------------------------------------------------------------------------------

    async def _inject_stop_all(self) -> None:
        servers = self._shuffle_servers()
        await self._take_down(servers)
        await self._heal(servers)

    async def _inject_lose_majority(self) -> None:
        servers = self._shuffle_servers()
        majority = servers[: len(servers) // 2 + 1]
        await self._take_down(majority)
        await self._heal(majority)

    async def _inject_partition_all(self) -> None:
        network = self._group.network
        self._excuse_outage()
        network.cut_links(list(network.links))
        await self._sleep_for_outage()
        network.heal_all()

    async def _inject_failover(self) -> None:
        leaders = [server for server in self._shuffle_servers() if server.is_leader]
        await self._take_down(leaders)
        await self._heal(leaders)

    async def _inject_freeze_all(self) -> None:
        """Those that freeze first wake to outdated heartbeats. The leader may not wake at all."""
        servers = self._shuffle_servers()
        self._excuse_outage()
        for server in sorted(servers, key=lambda server: server.is_leader):
            server.pause()
            await self._stagger()
        await self._sleep_for_outage()
        if len(servers) > 1 and self._random.random() < 0.5:
            for leader in [server for server in servers if server.is_leader]:
                leader.kill()
            await self._heal([server for server in servers if server.is_up])
            await self.wait_until_writable()
        await self._heal(servers)

    async def _inject_wake_one_by_one(self) -> None:
        """The leader wakes before it has a majority, or never freezes. A minority dies after waking."""
        random = self._random
        servers = sorted(self._shuffle_servers(), key=lambda server: server.is_leader)
        *followers, leader = servers
        self._excuse_outage()
        for server in followers if followers and random.random() < 0.2 else servers:
            server.pause()
            await asyncio.sleep(random.uniform(0.0, 0.3))
        # Longer than what is excused, even with kills.
        await asyncio.sleep(_OUTAGE_EXCUSE_MS / 1000)
        await self._sleep_for_outage()
        waking = followers.copy()
        waking.insert(random.choice((0, 1, 1, 1)), leader)
        kills_left = len(followers) // 2
        # The leader's successor may be elected soon after the leader's last heartbeat, or much later.
        gap_range_s = random.choice((_BARELY_NO_OUTAGE_RANGE_S, _BARELY_NO_OUTAGE_RANGE_S, _WAKE_GAP_RANGE_S))
        for server in waking:
            server.resume()
            if server is leader:
                gap_range_s = random.choice(((0.0, 0.1), (0.0, 0.1), _WAKE_GAP_RANGE_S))
                await asyncio.sleep(random.uniform(0.0, 1.0))
            await asyncio.sleep(random.uniform(*gap_range_s))
            if kills_left and random.random() < (0.7 if server is leader else 0.1):
                kills_left -= 1
                # If a majority was awake, this begins another outage.
                self._excuse_outage()
                server.kill()
        await self.wait_until_writable()
        await self._heal(servers)

    async def _inject_suspend_hosts(self) -> None:
        self._suspend_hosts(paused_clocks=())

    def _suspend_hosts(self, paused_clocks: Sequence[SimServer]) -> None:
        """Let time pass that no event loop notices."""
        self._excuse_outage()
        duration_ms = self._random.uniform(*_OUTAGE_RANGE_S) * 1000
        self._clock.suspended_ms += duration_ms
        for group in self._live_groups.values():
            for server in group.servers.values():
                server.suspended_ms += duration_ms
                if server not in paused_clocks:
                    server.clock_skew_ms += duration_ms

    async def _inject_stall_disks(self) -> None:
        """Cluster time stands still. The next outage must not take the stall from the keys written in it."""
        servers = self._shuffle_servers()
        self._clock.set_paused("stall", True)
        for server in servers:
            server.fsync_gate.hang()
        await self._sleep_for_outage()
        write = self._registry.start_client_task(self.wait_until_writable())
        await asyncio.sleep(_RETRY_DELAY_S)
        for server in servers:
            server.extra_fsync_delay_ms = _SLOW_FSYNC_MS
            server.fsync_gate.resume()
        await write
        for server in servers:
            _cut_power(server)
            server.extra_fsync_delay_ms = 0.0
        self._clock.set_paused("stall", False)
        self._excuse_outage()
        await self._sleep_for_outage()
        await self._heal(servers)

    # -- clocks ----------------------------------------------------------------------------------------------

    def _jump_clocks(self, servers: Sequence[SimServer]) -> int:
        jump_ms = self._random.choice(_CLOCK_ERRORS_MS) * self._random.choice((1, 1, -1))
        for server in servers:
            self._world.record_timeline_event(server.name, f"has its clock set by {jump_ms:+} ms")
            server.clock_skew_ms += jump_ms
        return jump_ms

    async def _inject_jump_all_clocks(self) -> None:
        self._have_clocks_disagreed |= self._jump_clocks(self._shuffle_servers()) < 0
        await asyncio.sleep(_JUMP_DETECTION_S)

    async def _inject_wrong_clocks(self) -> None:
        """A minority's clocks jump in an outage. At first, they return with only as many others as needed."""
        servers = list(self._group.servers.values())
        minority_size = len(servers) // 2
        self._have_clocks_disagreed |= minority_size > 0
        await self._take_down(servers)
        self._jump_clocks(servers[:minority_size])
        await self._heal(servers[: minority_size + 1])
        await self.wait_until_writable()
        await self._heal(servers)

    async def _inject_paused_clocks(self) -> None:
        """A minority's clocks miss a suspension, and so does the last report of a node that is down."""
        servers = list(self._group.servers.values())
        minority = servers[: len(servers) // 2]
        if minority:
            self._have_clocks_disagreed = True
            servers[-1].kill()
        self._suspend_hosts(paused_clocks=minority)
        await self._sleep_for_outage()
        await self._inject_stop_all()

    # -- restores and moves ----------------------------------------------------------------------------------

    async def _inject_restore(self) -> None:
        await self._restore([self._group], backup_age_s=self._random.uniform(0, 2))

    async def _restore(self, groups: Sequence[SimGroup], backup_age_s: float) -> None:
        registry = self._registry
        self._excuse_outage()
        backups = [group.take_backup() for group in groups]
        backup_at_ms = self._clock.now_ms
        await asyncio.sleep(backup_age_s)
        for group in groups:
            registry.destroy_group(group)
        self.excuse_shard_freeze()
        self._clients.forget_writes_since(backup_at_ms)
        await self._sleep_for_outage()
        for old_group, backup in zip(groups, backups, strict=True):
            new_group = self._live_groups[old_group.name] = registry.add_group(old_group.name, backup)
            for old, new in zip(old_group.servers.values(), new_group.servers.values(), strict=True):
                new.clock_skew_ms = old.clock_skew_ms
            new_group.start()
        urls = {name: group.urls for name, group in self._live_groups.items() if name != HOME_GROUP_NAME}
        while urls and not all(group.is_in_sharded_store for group in self._live_groups.values()):
            self._live_groups[HOME_GROUP_NAME].send_admin_request(
                "confirm",
                lambda admin, deadline: admin.confirm_restore(deadline, replace=True, addresses=urls),
            )
            await asyncio.sleep(_RETRY_DELAY_S)

    async def move_shard(self, target: SimGroup) -> None:
        while not target.served_shard_flags[SHARD]:
            self._live_groups[HOME_GROUP_NAME].send_admin_request(
                f"move {SHARD} to {target.name}",
                lambda admin, deadline: admin.move_shard(SHARD, target.name, deadline),
            )
            await asyncio.sleep(_RETRY_DELAY_S)

    async def _inject_move_shard(self) -> None:
        """Move the keys to the other group. During the copy, freeze a group, or back up and lose both."""
        source = self._group
        [target] = (group for group in self._live_groups.values() if group is not source)
        move = self._registry.start_client_task(self.move_shard(target))
        while not move.done() and not len(target.reference_machine.leases):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)
        await asyncio.sleep(self._random.choice((0.0, 0.1)) * self._random.random())
        if self._random.random() < 0.25:
            move.cancel()
            await self._restore([source, target], backup_age_s=0.0)
            return
        self._excuse_outage()
        group = self._random.choice((source, source, target))
        servers = group.servers.values()
        for server in servers:
            server.pause()
            if group is source and source.served_shard_flags[SHARD] and server.consensus and server.is_leader:
                self._source_paused_at_ms = server.consensus.cluster_time_ms or 0
        await asyncio.sleep(_MAX_OUTAGE_DURING_COPY_S)
        for server in servers:
            server.resume()
        await move
        self._source_paused_at_ms = -inf


def _cut_power(server: SimServer) -> None:
    server.cut_power(TornWriteMode.LOST)
