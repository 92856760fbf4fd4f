"""Operators of a run with archives. They add a cluster that has a past of its own, move settings there,
remove it and add it again. They restore a group from a backup, and replace a member.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf

from raftkv.database.sharding.shard_admin import HOME_GROUP_NAME, ShardAdmin
from raftkv.errors import RaftkvError
from raftkv.sim.history.clients import HistoryClients
from raftkv.sim.history.groups import HistoryClusterRegistry
from raftkv.sim.history.workload import SETTING_KEYS, HistoryWorkload
from raftkv.state_machine.commands.operations import Delete, Put, Txn
from raftkv.state_machine.store.ring import shard_of_key

SECOND_GROUP = "g2"
_RETRY_S = 0.5


class OperatorWorkload:
    """Runs the operators' tasks one after the other, and finishes them even if the faults have ended."""

    def __init__(
        self, clusters: HistoryClusterRegistry, clients: HistoryClients, workload: HistoryWorkload
    ) -> None:
        self._clusters = clusters
        self._clients = clients
        self._workload = workload
        self._world = clusters.world
        self._plan = clusters.plan
        self._live_groups = clusters.live_groups
        self._random = clusters.world.random

        # The history before this time was given up.
        self.history_start_ms = -inf

    async def run(self) -> None:
        plan = self._plan
        steps: list[Callable[[], Awaitable[None]]] = [self.replace_member] * plan.replaces
        steps += [self.add_second_group, self.move_settings] * plan.joins + [
            self.remove_second_group,
            self.add_second_group,
            self.move_settings,
        ] * plan.removes
        if plan.restores:
            # A restored cluster has no spare server, so a member is replaced before the restore.
            steps.insert(self._random.randint(plan.replaces, len(steps)), self.restore_group)
        for step in steps:
            await self._sleep_randomly(1.2 / (len(steps) + 1))
            await step()

    async def _sleep_randomly(self, share: float) -> None:
        await asyncio.sleep(self._random.uniform(0.3, 1) * share * self._plan.duration_ms / 1000)

    async def _request_until_done(
        self, is_done: Callable[[], object], what: str, call: Callable[[ShardAdmin, float], Awaitable[object]]
    ) -> None:
        while not is_done():
            self._live_groups[HOME_GROUP_NAME].send_admin_request(what, call)
            await asyncio.sleep(_RETRY_S)

    def _is_in_shard_table(self, name: str) -> bool:
        return (table := self._live_groups[HOME_GROUP_NAME].shard_table) is not None and name in table.groups

    async def add_second_group(self) -> None:
        """Writes keys to the second cluster that the store has, too.

        Then deletes them, and adds the cluster.
        """
        group = self._live_groups[SECOND_GROUP]
        workload = self._workload
        for key in SETTING_KEYS:
            workload.write_to_group(group, Put(key, workload.next_unique_value()))
            await asyncio.sleep(0.2)
        while not (group.is_member and self._is_in_shard_table(SECOND_GROUP)):
            if any(group.machine.store.get_row(key) for key in SETTING_KEYS):
                workload.write_to_group(group, Txn([], [Delete(key) for key in SETTING_KEYS], []))
            else:
                self._live_groups[HOME_GROUP_NAME].send_admin_request(
                    "add g2", lambda admin, deadline: admin.add_group(SECOND_GROUP, group.urls, deadline)
                )
            await asyncio.sleep(_RETRY_S)
        self._world.probes["cluster with a past joined"] += 1

    async def move_settings(self) -> None:
        for key in self._random.sample(SETTING_KEYS, 3):
            await self.move_shard(shard_of_key(key))

    async def move_shard(self, shard: int) -> None:
        await self._request_until_done(
            lambda: self._live_groups[SECOND_GROUP].served_shards[shard],
            f"move {shard}",
            lambda admin, deadline: admin.move_shard(shard, SECOND_GROUP, deadline),
        )

    async def remove_second_group(self) -> None:
        await self._request_until_done(
            lambda: (
                not self._is_in_shard_table(SECOND_GROUP) and not self._live_groups[SECOND_GROUP].is_member
            ),
            "remove g2",
            lambda admin, deadline: admin.remove_group(SECOND_GROUP, deadline),
        )
        self.history_start_ms = self._world.now_ms
        self._world.probes["group with history removed"] += 1

    async def restore_group(self) -> None:
        """Replaces a group by a backup that is a few seconds old."""
        clusters = self._clusters
        name = self._random.choice(
            [HOME_GROUP_NAME, SECOND_GROUP] if self._is_in_shard_table(SECOND_GROUP) else [HOME_GROUP_NAME]
        )
        old = self._live_groups[name]
        backup = old.take_backup()
        await self._sleep_randomly(0.15)
        self._world.record_step("", f"{name} is restored")
        clusters.destroy_group(old)
        new = self._live_groups[name] = clusters.create_group(name, backup)
        new.start()
        if new.machine.shards is not None:
            urls = {
                each: group.urls
                for each, group in self._live_groups.items()
                if each != HOME_GROUP_NAME and self._is_in_shard_table(each)
            }
            await self._request_until_done(
                lambda: new.is_member,
                "confirm",
                lambda admin, deadline: admin.confirm_restore(deadline, replace=True, addresses=urls),
            )
        while not all(server.is_open for server in new.servers.values()):  # noqa: ASYNC110
            await asyncio.sleep(_RETRY_S)
        self.history_start_ms = self._world.now_ms
        self._world.probes["group with history restored"] += 1

    async def replace_member(self) -> None:
        """Replaces a member of the first cluster by its spare server, and deletes the old archive."""
        group = self._live_groups[HOME_GROUP_NAME]
        *voters, new = group.servers.values()
        old = self._random.choice(voters)
        sizes = group.plan.archives
        # Without force, a member is only replaced if another one has room for its history.
        force = sizes[-1] < sizes[voters.index(old)]
        change = {"id": new.name, "address": f"{new.name}:1", "replaces": old.name, "force": force}
        while old.name in group.checks.membership.members:
            if new.name not in group.checks.membership.members:
                with suppress(RaftkvError):
                    await self._clients.send_request(
                        self._random.choice(voters), "POST /v1/cluster/members", {}, change
                    )
            await asyncio.sleep(_RETRY_S / 10)
        old.kill()
        old.archive.delete()
        if force:
            self.history_start_ms = self._world.now_ms
        self._world.probes["member with history replaced"] += 1
