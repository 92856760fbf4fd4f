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
from raftkv.sim.history.groups import HistoryClusters
from raftkv.sim.history.workload import SETTING_KEYS, Workload
from raftkv.state_machine.commands.operations import Delete, Put, Txn
from raftkv.state_machine.store.ring import shard_of_key

SECOND = "g2"
_RETRY_S = 0.5


class Operators:
    """Runs the operators' tasks one after the other, and finishes them even if the faults have ended."""

    def __init__(self, clusters: HistoryClusters, clients: HistoryClients, workload: Workload) -> None:
        self._clusters = clusters
        self._clients = clients
        self._workload = workload
        self._world = clusters.world
        self._plan = clusters.plan
        self._live = clusters.live
        self._random = clusters.world.random

        # The history before this time was given up.
        self.begins_ms = -inf

    async def run(self) -> None:
        plan = self._plan
        steps: list[Callable[[], Awaitable[None]]] = [self.replace_member] * plan.replaces
        steps += [self.join, self.move] * plan.joins + [self.remove, self.join, self.move] * plan.removes
        if plan.restores:
            # A restored cluster has no spare server, so a member is replaced before the restore.
            steps.insert(self._random.randint(plan.replaces, len(steps)), self.restore)
        for step in steps:
            await self._pause(1.2 / (len(steps) + 1))
            await step()

    async def _pause(self, share: float) -> None:
        await asyncio.sleep(self._random.uniform(0.3, 1) * share * self._plan.duration_ms / 1000)

    async def _ask_until(
        self, is_done: Callable[[], object], what: str, call: Callable[[ShardAdmin, float], Awaitable[object]]
    ) -> None:
        while not is_done():
            self._live[HOME_GROUP_NAME].ask(what, call)
            await asyncio.sleep(_RETRY_S)

    def _is_in_table(self, name: str) -> bool:
        return (table := self._live[HOME_GROUP_NAME].table) is not None and name in table.groups

    async def join(self) -> None:
        """Writes keys to the second cluster that the store has, too.

        Then deletes them, and adds the cluster.
        """
        group = self._live[SECOND]
        workload = self._workload
        for key in SETTING_KEYS:
            workload.write_in(group, Put(key, workload.value()))
            await asyncio.sleep(0.2)
        while not (group.is_member and self._is_in_table(SECOND)):
            if any(group.machine.store.get_row(key) for key in SETTING_KEYS):
                workload.write_in(group, Txn([], [Delete(key) for key in SETTING_KEYS], []))
            else:
                self._live[HOME_GROUP_NAME].ask(
                    "add g2", lambda admin, deadline: admin.add_group(SECOND, group.urls, deadline)
                )
            await asyncio.sleep(_RETRY_S)
        self._world.probes["cluster with a past joined"] += 1

    async def move(self) -> None:
        for key in self._random.sample(SETTING_KEYS, 3):
            await self.move_shard(shard_of_key(key))

    async def move_shard(self, shard: int) -> None:
        await self._ask_until(
            lambda: self._live[SECOND].serving[shard],
            f"move {shard}",
            lambda admin, deadline: admin.move_shard(shard, SECOND, deadline),
        )

    async def remove(self) -> None:
        await self._ask_until(
            lambda: not self._is_in_table(SECOND) and not self._live[SECOND].is_member,
            "remove g2",
            lambda admin, deadline: admin.remove_group(SECOND, deadline),
        )
        self.begins_ms = self._world.now_ms
        self._world.probes["group with history removed"] += 1

    async def restore(self) -> None:
        """Replaces a group by a backup that is a few seconds old."""
        clusters = self._clusters
        name = self._random.choice(
            [HOME_GROUP_NAME, SECOND] if self._is_in_table(SECOND) else [HOME_GROUP_NAME]
        )
        old = self._live[name]
        backup = old.backup()
        await self._pause(0.15)
        self._world.tell("", f"{name} is restored")
        clusters.destroy(old)
        new = self._live[name] = clusters.create(name, backup)
        new.start()
        if new.machine.shards is not None:
            urls = {
                each: group.urls
                for each, group in self._live.items()
                if each != HOME_GROUP_NAME and self._is_in_table(each)
            }
            await self._ask_until(
                lambda: new.is_member,
                "confirm",
                lambda admin, deadline: admin.confirm_restore(deadline, replace=True, addresses=urls),
            )
        while not all(server.is_open for server in new.servers.values()):  # noqa: ASYNC110
            await asyncio.sleep(_RETRY_S)
        self.begins_ms = self._world.now_ms
        self._world.probes["group with history restored"] += 1

    async def replace_member(self) -> None:
        """Replaces a member of the first cluster by its spare server, and deletes the old archive."""
        group = self._live[HOME_GROUP_NAME]
        *voters, new = group.servers.values()
        old = self._random.choice(voters)
        sizes = group.plan.archives
        # Without force, a member is only replaced if another one has room for its history.
        force = sizes[-1] < sizes[voters.index(old)]
        change = {"id": new.name, "address": f"{new.name}:1", "replaces": old.name, "force": force}
        while old.name in group.checks.membership.members:
            if new.name not in group.checks.membership.members:
                with suppress(RaftkvError):
                    await self._clients.call(
                        self._random.choice(voters), "POST /v1/cluster/members", {}, change
                    )
            await asyncio.sleep(_RETRY_S / 10)
        old.kill()
        old.archive.delete()
        if force:
            self.begins_ms = self._world.now_ms
        self._world.probes["member with history replaced"] += 1
