"""A node's background work for a sharded store. It is idle until the store is sharded."""

import asyncio
from collections.abc import Awaitable, Callable

from raftkv.database import NodeDatabase
from raftkv.database.sharding.group_status import ANNOUNCE_INTERVAL_S
from raftkv.server.environment import NodeContext
from raftkv.server.revisions import RevisionWaiters
from raftkv.state_machine.store.watch import WatchHub


class ShardingServices:
    """Moves shards, announces this group's addresses, and wakes the readers of shards that have moved."""

    def __init__(
        self,
        context: NodeContext,
        database: NodeDatabase,
        watch_hub: WatchHub,
        revision_waiters: RevisionWaiters,
    ) -> None:
        self._machine = context.machine
        self._driver = context.driver
        self._database = database
        self._node = database.node_interface
        self._group_transport = database.group_transport
        self._watch_hub = watch_hub
        self._revision_waiters = revision_waiters

        # The last seen ``shards.served_shard_flags``: one byte per shard, nonzero if this group serves it.
        # None until the store is sharded.
        self._served_shard_flags: bytes | None = None

    def background_tasks(self) -> dict[str, Callable[[], Awaitable[object]]]:
        """Return the loops by task name, for the caller to run. Any store may become sharded as it runs."""
        return {"mover": self._run_shard_mover, "cluster_reports": self._run_group_report_loop}

    def after_turn(self) -> None:
        """React if the driver's turn has changed the state of a shard."""
        shards = self._machine.shards

        # Setting a shard's state creates a new ``served_shard_flags`` object, even if no flag changes.
        if shards is not None and shards.served_shard_flags is not self._served_shard_flags:
            self._on_shard_state_updated(shards.served_shard_flags)

    async def close(self) -> None:
        if self._group_transport is not None:
            await self._group_transport.close()

    def _on_shard_state_updated(self, served_shard_flags: bytes) -> None:
        """Make watches and waiting requests check whether their keys are still in this group."""
        if served_shard_flags != self._served_shard_flags:
            self._revision_waiters.on_shards_changed()
            self._driver.wake_followers()
        self._served_shard_flags = served_shard_flags
        self._watch_hub.wake_all_with_heartbeat()

    async def _run_shard_mover(self) -> None:
        """Move shards between groups while this node leads the home cluster of a sharded store."""
        if self._group_transport is None:
            return
        sharding = self._database.sharding
        mover = self._database.shard_admin.mover
        await mover.run(lambda: sharding.is_home_cluster and self._node.leader == self._node.node_id)

    async def _run_group_report_loop(self) -> None:
        """Announce this group's addresses periodically while this node leads a group of a sharded store."""
        if self._group_transport is None:
            return
        while True:
            await asyncio.sleep(ANNOUNCE_INTERVAL_S)
            if self._node.leader == self._node.node_id:
                await self._database.shard_admin.report_to_home_cluster()
