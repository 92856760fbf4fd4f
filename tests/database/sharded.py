"""A sharded store in memory: groups with a real state machine and database, and movers between them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from raftkv.database.groups import GroupApi
from raftkv.database.mover import Mover
from raftkv.database.shard_admin import HOME, ShardAdmin
from raftkv.errors import NoQuorum, ShardMoved
from raftkv.kv.founding import founding_chunks
from raftkv.kv.machine import KvMachine
from raftkv.kv.owners import Table
from raftkv.kv.snapshot import read_head
from tests.api.node import FakeService

_MAX_ROUNDS = 2_000


class Link:
    """A connection to a group. ``fails`` decides before and after each call whether it is lost."""

    def __init__(self, store: ShardedStore, name: str) -> None:
        self._store = store
        self._name = name

    async def call(self, method: str, *arguments: Any, deadline: float) -> Any:
        if self._store.fails():
            raise NoQuorum("no connection")
        result = await self._store.admins[self._name].own.call(method, *arguments, deadline=deadline)
        await asyncio.sleep(0)
        if self._store.fails():
            raise NoQuorum("the connection is lost")
        return result


class ShardedStore:
    def __init__(self, names: Sequence[str] = (HOME, "g2", "g3")) -> None:
        self.services = {name: FakeService(cluster_id=f"cluster of {name}") for name in names}
        self.admins = {
            name: ShardAdmin(service.database, service.machine, self.connect)
            for name, service in self.services.items()
        }
        self.fails = lambda: False

    def restore(self, name: str, backup: Sequence[bytes]) -> None:
        """Replace a group by a new cluster with this snapshot of it."""
        machine = KvMachine()
        restoring = machine.restorer()
        for chunk in founding_chunks(backup, read_head(backup[0]).revision + 1_000):
            restoring.feed(chunk)
        restoring.finish()
        former = self.services[name].cluster_id
        service = self.services[name] = FakeService(
            machine=machine,
            cluster_id=f"restored {former}",
            previous_cluster_ids=[former],
        )
        self.admins[name] = ShardAdmin(service.database, machine, self.connect)

    def connect(self, urls: Sequence[str], cluster_id: str) -> GroupApi:
        return Link(self, urls[0])

    @property
    def deadline(self) -> float:
        return asyncio.get_running_loop().time() + 60

    async def begin(self) -> None:
        """All groups join, and the home cluster owns all shards."""
        for service in self.services.values():
            await service.require("shards")
        for name in list(self.services)[1:]:
            await self.admins[HOME].add(name, [name], self.deadline)

    def mover(self) -> Mover:
        admin = self.admins[HOME]
        return Mover(
            lambda: {name: Link(self, name) for name in self.table.groups}, admin.table, admin.change_table
        )

    @property
    def table(self) -> Table:
        table = self.admins[HOME].table()
        assert table is not None
        return table

    async def settle(self) -> None:
        """Have a mover move what shall move."""
        mover = self.mover()
        for _ in range(_MAX_ROUNDS):
            if not await mover.round():
                return
        raise AssertionError(f"shards still move: {[each for each in self.table.owners if each.target]}")

    def owners(self, shard: int) -> list[str]:
        """The groups that serve ``shard``: never more than one."""
        return [
            name
            for name, service in self.services.items()
            if service.machine.shards is not None and service.machine.shards.serving[shard]
        ]

    def check(self) -> None:
        serving = [
            service.machine.shards.serving for service in self.services.values() if service.machine.shards
        ]
        assert not any(sum(each) > 1 for each in zip(*serving, strict=True))

    async def call(self, method: str, *arguments: Any, **options: Any) -> Any:
        """A call of the ``Database`` that serves it. Raises ``ShardMoved`` if none does now."""
        for service in self.services.values():
            try:
                return await getattr(service.database, method)(*arguments, deadline=self.deadline, **options)
            except ShardMoved:
                continue
        raise ShardMoved("no group serves it")
