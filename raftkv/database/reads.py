"""Reads of a database, in two steps.

``await refresh(...)`` returns once this node's state is as fresh as required. What the plain methods
(``item``, ``view``, ``lease`` ...) return from then until the next ``await`` is as fresh. ``get`` does both.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from raftkv.database.consistency import (
    LINEARIZABLE,
    Consistency,
    Freshness,
    check_reached,
    check_same_history,
    compacted,
    wait_until_fresh,
)
from raftkv.database.listing import RangeView
from raftkv.database.node_interface import Service
from raftkv.database.sharding.sharding import Sharding
from raftkv.database.watching import Watch
from raftkv.errors import CrossShard, RevisionCompacted, ShuttingDown, TooManyRequests
from raftkv.kv.machine.machine import KvMachine
from raftkv.kv.store.history import Compacted
from raftkv.kv.store.row import Item
from raftkv.kv.store.watch import Hub


class LeaseState(NamedTuple):
    lease: int
    ttl_ms: int
    remaining_ms: int
    is_exact: bool  # else ``remaining_ms`` is as of the leader's last heartbeat


class Statistics(NamedTuple):
    """Of this node's copy."""

    revision: int
    keys: int
    size_bytes: int  # of keys and rows, as the quota counts them
    leases: int
    watchers: int


class DatabaseReads:
    """The reading side of ``Database``."""

    def __init__(self, service: Service, machine: KvMachine, hub: Hub) -> None:
        self.service = service
        self._hub = hub
        self._machine = machine
        self._store = machine.store  # the same one for as long as the machine lives
        self.sharding = Sharding(machine, service.cluster_id)

    async def get(
        self, key: bytes, *, deadline: float, consistency: Consistency = LINEARIZABLE, revision: int = 0
    ) -> Item | None:
        """The key's value and revisions; None: it doesn't exist. Raises as ``refresh`` and ``item`` do."""
        self.sharding.require_range(key, key + b"\0")  # NB: this group needn't have a quorum then
        await self.refresh(consistency, deadline)
        return self.item(key, revision)

    def refresh(self, consistency: Consistency, deadline: float) -> Awaitable[Freshness]:
        """Return once this node's state is as fresh as ``consistency`` requires.

        Raises ``NoQuorum``, ``TooStale``, ``NotReached`` or ``RevisionCompacted``.
        """
        return wait_until_fresh(self.service, self._store, consistency, deadline)

    @property
    def revision(self) -> int:
        """The last one that this node has applied."""
        return self._store.revision

    def item(self, key: bytes, revision: int = 0) -> Item | None:
        """``key`` on this node, now or as it was at ``revision``. Raises ``FutureRevision``,
        ``RevisionCompacted`` and ``ShardMoved``.
        """
        if self._machine.shards is not None:
            self.sharding.take(key)
            revision = revision and self.sharding.revision(key, key + b"\0", revision)
        if not revision:
            return self._store.get(key)
        check_reached(self._store, revision)
        try:
            return self._store.get_at(key, revision)
        except Compacted as error:
            raise compacted(self._store, revision, error.oldest) from None

    def view(self, start: bytes, end: bytes | None, revision: int = 0, *, partial: bool = False) -> RangeView:
        """The keys from ``start`` to before ``end`` (None: to the last) on this node, now or as they were at
        ``revision``. ``partial``: if several groups may have them, only this group's; see
        ``Sharding.layout``. Raises ``FutureRevision``, ``ShardMoved`` and ``CrossShard``.
        """
        if self.sharding.spans_groups(start, end):
            if revision:
                raise CrossShard(
                    "an earlier revision of keys in different shards can't be read: it isn't the same"
                )
            if not partial:
                raise CrossShard(
                    "these keys are in different shards, and a node has only those of its group. Use a "
                    "prefix with a tag, such as {user:7}/, or list them with a client"
                )
            return RangeView(self._store, self._store.revision, start, end, self.sharding.hides())
        revision = self.sharding.revision(start, end, revision)
        check_reached(self._store, revision)
        check = self.sharding.stay_check(start, end)
        return RangeView(self._store, revision or self._store.revision, start, end, check=check)

    def lease(self, lease: int) -> LeaseState | None:
        """None: there is no such lease. Raises ``ShardMoved``."""
        self.sharding.require_lease(lease)
        known = self._machine.leases.get(lease)
        return None if known is None else self._states([(lease, known)])[0]

    def leases(self, after: int, limit: int) -> list[LeaseState]:
        """The first ``limit`` leases of this group with an id above ``after``, sorted by id."""
        shards, leases = self._machine.shards, self._machine.leases
        found: list[tuple[int, Any]] = []
        while len(found) < limit and (page := leases.page(after, limit)):
            after = page[-1][0]
            for lease, known in page:  # those of a shard that moves are in two groups
                if shards is None or (shard := shards.shard_of_lease(lease)) is None or shards.serving[shard]:
                    found.append((lease, known))
        return self._states(found[:limit])

    def leased_keys(self, lease: int) -> list[bytes]:
        """The keys that are deleted with ``lease``, sorted."""
        return self._store.leased(lease)

    def _states(self, leases: Iterable[tuple[int, Any]]) -> list[LeaseState]:
        now_ms, is_exact = self.service.cluster_time()
        return [
            LeaseState(lease, each.ttl_ms, min(each.ttl_ms, max(0, each.expires_ms - now_ms)), is_exact)
            for lease, each in leases
        ]

    # -- watches -------------------------------------------------------------------------------------------

    def watch(self, start: bytes, end: bytes | None, after: int | None = None) -> Watch:
        """Watch the keys from ``start`` to before ``end`` (None: to the last) for changes after the revision
        ``after`` (None: from now on). Raises ``ShardMoved`` and ``CrossShard``.
        """
        if self._machine.shards is not None:
            self.sharding.require_range(start, end)
        return Watch(self._hub, start, end, after)

    def check_watches(self, most: int) -> None:
        """Raises ``ShuttingDown`` if the node is stopping, and ``TooManyRequests`` if there are ``most``
        watches.
        """
        if self._hub.is_closed:
            raise ShuttingDown("this node is stopping; watch on another", retry_after_ms=100)
        if len(self._hub) - self._hub.for_queues >= most:
            raise TooManyRequests(f"this node has {most} watches; ask another", retry_after_ms=1000)

    def close_watches(self) -> None:
        """End all current and future watches: they must continue on another node."""
        self._hub.close()

    async def require_history(self, after: int, deadline: float) -> None:
        """Return if the changes after the revision ``after`` are kept. Raises ``RevisionCompacted``."""
        await self.service.require("history", deadline)
        history = self._store.history
        if history is not None and after < history.compacted:
            raise compacted(self._store, after + 1, history.compacted + 1)

    async def wait_for_change(self, key: bytes, since: int, *, until: float) -> bool:
        """Whether ``key`` is put or deleted after the revision ``since``, and before the time ``until``.
        False, too, if the node stops meanwhile. False means that it is unchanged up to the current revision.
        Raises ``RevisionCompacted`` if ``since`` is of the cluster that this one was restored from, and
        as ``Sharding.require_watched``.
        """
        self.sharding.require_range(key, key + b"\0")
        check_same_history(self._store, since)
        await self.service.require("history", until)
        changed_at = self._store.mod_revision(key)  # NB: a move doesn't change it
        if changed_at > since:
            return True
        try:
            since = since if changed_at else self.sharding.revision(key, key + b"\0", since)
        except RevisionCompacted:
            return True  # it may have been deleted in the former group: the client should read again
        if changed_at and since < self._store.revision:
            since = self._store.revision  # NB: it hasn't changed since: no need to search the history
        try:
            with Watch(self._hub, key, key + b"\0", since) as watch:
                while True:
                    left_at = self.sharding.left_at(watch.start, watch.end)
                    pulled = watch.pull() if left_at is None else watch.pull(left_at)
                    if pulled.changes:
                        return True
                    if pulled.more and (left_at is None or watch.position < left_at):
                        await asyncio.sleep(0)
                        continue
                    self.sharding.require_watched(key, left_at or since)
                    if watch.has_ended or asyncio.get_running_loop().time() >= until:
                        return False
                    with suppress(TimeoutError):
                        async with asyncio.timeout_at(until):
                            await watch.wait()
        except Compacted:  # it can't be known any more: the client should read again
            return True

    def statistics(self) -> Statistics:
        store = self._store
        leases = len(self._machine.leases)
        return Statistics(store.revision, len(store), store.size_bytes, leases, len(self._hub))
