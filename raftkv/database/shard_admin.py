"""What administrators do with groups and shards: changes of the home cluster's table. ``mover`` carries them
out.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from raftkv.database.groups import GroupApi, GroupState, OwnGroup
from raftkv.database.shard_load import NO_LOAD, Load, total
from raftkv.errors import BadRequest, ChangeRefused, NotFound, Outcome, RaftkvError, WrongStep
from raftkv.kv.commands import Compare, Relation, Target, encode_put, encode_txn
from raftkv.kv.lease import MIN_ID
from raftkv.kv.machine import KvMachine
from raftkv.kv.owners import TABLE_KEY, Table, recovered
from raftkv.kv.owners import Group as TableGroup
from raftkv.kv.ring import SHARDS, spread
from raftkv.kv.row import FIRST_KEY
from raftkv.kv.shards import Shards, Stage, Step

if TYPE_CHECKING:
    from raftkv.database.database import Database

HOME = "g1"  # the name of the first group
_LOAD_S = 3.0  # for all nodes to tell their load
_NAME = re.compile(r"[A-Za-z0-9._-]{1,32}")


class ShardAdmin:
    """All methods raise as ``Database.execute``."""

    def __init__(
        self, database: Database, machine: KvMachine, connect: Callable[[Sequence[str], str], GroupApi]
    ) -> None:
        self._database = database
        self._store = machine.store
        self._connect = connect
        self.own = OwnGroup(database, machine)

    def groups(self) -> dict[str, GroupApi]:
        """All groups that this node knows."""
        table, shards = self._database.sharding.table, self._database.sharding.shards
        own = "" if shards is None else shards.group
        known = {} if table is None else table.groups
        return {
            name: self.own if name == own else self._connect(group.urls, group.cluster_id)
            for name, group in known.items()
        }

    def table(self) -> Table | None:
        """This node's copy."""
        return self._database.sharding.table

    async def load(self, deadline: float) -> list[Load]:
        """Of each shard: the requests of all nodes together. Nodes that don't answer are left out."""
        table = self.table()
        groups = [] if table is None else table.groups.values()
        nodes = [self._connect([url], group.cluster_id) for group in groups for url in group.urls]
        deadline = min(deadline, asyncio.get_running_loop().time() + _LOAD_S)
        found = await asyncio.gather(
            *(node.call("load", deadline=deadline) for node in nodes), return_exceptions=True
        )
        answered = [loads for loads in found if not isinstance(loads, BaseException)]
        return [total(loads) for loads in zip([NO_LOAD] * SHARDS, *answered, strict=True)]

    async def change_table(self, change: Callable[[Table], Table], deadline: float) -> Table:
        """Apply ``change`` to the current table, and return the result. Raises what ``change`` raises."""
        while True:
            await self._database.service.barrier(deadline)
            table = self._database.sharding.table
            if table is None:
                raise NotFound("this store has a single group: raftkv shards add NAME URLS adds another")
            after = change(table)
            if after == table:
                return after
            if version := await self._store_table(after, deadline):
                return after._replace(version=version)

    async def _store_table(self, table: Table, deadline: float) -> int:
        """Replace the version that ``table`` has. Returns the new one; 0: there is another already."""
        unchanged = Compare(TABLE_KEY, Target.MOD_REVISION, Relation.EQUAL, table.version)
        command = encode_txn([unchanged], [encode_put(TABLE_KEY, table._replace(version=0).encode())], [])
        result = await self._database.service.propose(command, deadline)
        return result.revision if result.succeeded else 0

    # -- groups ------------------------------------------------------------------------------------------

    async def add(self, name: str, urls: Sequence[str], deadline: float) -> Table:
        """Add an empty cluster as the group ``name``. It owns nothing until ``rebalance``. Raises
        ``ChangeRefused`` if it has keys, or belongs to another store.
        """
        if _NAME.fullmatch(name) is None:
            raise BadRequest("the name of a group has 1 to 32 characters of A-Z a-z 0-9 . _ -")
        group = self._connect(urls, "")
        state = await self._check_new(name, urls, group, deadline)  # NB: ``_begin`` can't be undone
        table = await self._begin(deadline)
        if state.shards() is None:
            join = (Step.JOIN, name, table.groups[table.home].cluster_id, table.first_lease)
            if why := (await group.call("steps", [join], deadline=deadline))[0]:
                raise ChangeRefused(f"group {name} can't be added: {why}")
        added = TableGroup(state.cluster_id, tuple(state.urls) or tuple(urls))
        return await self.change_table(
            lambda current: current._replace(groups={**current.groups, name: added}), deadline
        )

    async def _check_new(
        self, name: str, urls: Sequence[str], group: GroupApi, deadline: float
    ) -> GroupState:
        """The state of a cluster that can be added. Raises as ``add``, and changes nothing."""
        own, where = self._database.service, ", ".join(urls)
        await own.barrier(deadline)
        deadline = (asyncio.get_running_loop().time() + deadline) / 2  # the rest is for adding it
        try:
            state = GroupState(*await group.call("state", deadline=deadline))
            is_used = not state.name and not await _is_empty(group, deadline)
        except RaftkvError as error:
            # NB: it keeps its code, which tells whether to try again: the nodes may be starting.
            error.detail = f"nothing was changed: can't use {where}: {error.detail}"
            error.outcome = Outcome.NOT_APPLIED
            raise
        table, joined = self.table(), state.shards()
        known = (
            {HOME: own.cluster_id} if table is None else {n: g.cluster_id for n, g in table.groups.items()}
        )
        if known.get(name, state.cluster_id) != state.cluster_id:
            raise ChangeRefused(f"there is another group {name} already: choose another name")
        is_known = any(state.cluster_id == each and name != other for other, each in known.items())
        if is_known or state.cluster_id == own.cluster_id:
            raise ChangeRefused("these nodes belong to a group of this store already")
        if joined is not None and joined.home not in (own.cluster_id, *own.previous_cluster_ids):
            raise ChangeRefused(f"these nodes are group {joined.group} of another store")
        if joined is not None and joined.group != name:
            raise ChangeRefused(f"these nodes are group {joined.group} of this store: add them by this name")
        if is_used:
            raise ChangeRefused(f"the cluster at {where} has keys or leases: only an empty one can be added")
        return state

    async def _begin(self, deadline: float) -> Table:
        """The table; a new one if this is the first group."""
        await self._database.service.barrier(deadline)
        while (table := self._database.sharding.table) is None:
            state = await self.own.call("state", deadline=deadline)
            begin = (Step.BEGIN, HOME, state.cluster_id, list(state.urls))
            if why := (await self.own.call("steps", [begin], deadline=deadline))[0]:
                raise ChangeRefused(f"no group can be added to this cluster: {why}")
        return table

    async def remove(self, name: str, deadline: float) -> Table:
        """Move all shards away from a group, and then remove it."""

        def change(table: Table) -> Table:
            if name not in table.groups:
                raise NotFound(f"there is no group {name!r}")
            if name == table.home:
                raise ChangeRefused(f"{name} is the home cluster: it can't be removed")
            groups = {**table.groups, name: table.groups[name]._replace(leaves=True)}
            return _spread(table._replace(groups=groups))

        return await self.change_table(change, deadline)

    # -- shards ------------------------------------------------------------------------------------------

    async def rebalance(self, deadline: float, *, dry_run: bool = False) -> Table:
        """Have all groups own equally many shards, by the fewest moves. ``dry_run``: only plan it."""
        if dry_run and (table := self.table()) is not None:
            return _spread(table)
        return await self.change_table(_spread, deadline)

    async def move(self, shard: int, name: str, deadline: float) -> Table:
        """Move a shard to the group ``name``."""

        def change(table: Table) -> Table:
            if name not in table.groups or table.groups[name].leaves:
                raise NotFound(f"there is no group {name!r}")
            return table.change({shard: table.owners[shard]._replace(wanted=name)})

        return await self.change_table(change, deadline)

    async def abort(self, shard: int, deadline: float) -> Table:
        """Leave a shard where it is. A move that is done already stays so. Raises ``ChangeRefused`` if its
        group is being removed.
        """

        def change(table: Table) -> Table:
            owner = table.owners[shard]
            if table.groups[owner.group].leaves:
                raise ChangeRefused(
                    f"shard {shard} can't stay: group {owner.group} is being removed. To keep the group, add "
                    "it again"
                )
            return table.change({shard: owner._replace(wanted="", gives_up=bool(owner.target))})

        return await self.change_table(change, deadline)

    async def confirm(self, deadline: float) -> Table:
        """After the home cluster was restored: find out what the other groups have, and serve the rest. All
        of them must answer. Raises ``ChangeRefused``.
        """
        own = (await self.own.call("state", deadline=deadline)).shards()
        table = self._database.sharding.table
        if own is None or table is None:
            raise NotFound("this store has a single group")
        if own.is_confirmed:  # NB: a shard that moves now would be left without an owner
            raise ChangeRefused("the home cluster serves its shards: there is nothing to confirm")
        table = await self._latest(table, deadline)
        states = {table.home: own}
        for name, group in table.groups.items():
            if name == table.home:
                continue
            try:
                state = GroupState(
                    *await self._connect(group.urls, group.cluster_id).call("state", deadline=deadline)
                )
                states[name] = Shards.decode(state.held, state.restored_revision)
            except RaftkvError as error:
                raise ChangeRefused(f"group {name} doesn't answer: {error.detail}") from None
        owners = [
            recovered(owner, table.home, {name: each.held[shard] for name, each in states.items()})
            for shard, owner in enumerate(table.owners)
        ]
        after = await self.change_table(
            lambda current: current._replace(groups=table.groups, owners=owners), deadline
        )
        stages = bytes(Stage.SERVING if owner.group == table.home else Stage.REFUSED for owner in owners)
        restored = self._store.restored_revision
        step = (Step.CONFIRM, restored, [owner.epoch for owner in owners], stages)
        if why := (await self.own.call("steps", [step], deadline=deadline))[0]:
            raise WrongStep(why)
        return after

    async def _latest(self, table: Table, deadline: float) -> Table:
        """The latest copy of the table in any group: others may have joined or left since the backup."""
        asked: set[str] = set()
        while left := [name for name in table.groups if name not in (table.home, *asked)]:
            asked.add(left[0])
            group = table.groups[left[0]]
            with suppress(RaftkvError):
                copy = await self._connect(group.urls, group.cluster_id).call("table", deadline=deadline)
                table = max(table, Table.decode(copy) if copy else table, key=lambda each: each.version)
        return table


async def _is_empty(group: GroupApi, deadline: float) -> bool:
    _, keys = await group.call("count", FIRST_KEY, None, deadline=deadline)
    _, leases = await group.call("leases", MIN_ID, 1, deadline=deadline)
    return not (keys or leases)


def _spread(table: Table) -> Table:
    staying = [name for name, group in table.groups.items() if not group.leaves]
    wanted = spread([owner.wanted or owner.target or owner.group for owner in table.owners], staying)
    return table._replace(
        owners=[owner._replace(wanted=group) for owner, group in zip(table.owners, wanted, strict=True)]
    )
