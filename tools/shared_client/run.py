"""Runs one seed in which tasks share real clients, while nodes fail, responses get lost and shards move.

The store is that of a run with history, without archives: checked nodes with the real REST API. Every second
seed is secured, and two seeds in four are sharded.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import TypeVar

from raftkv import verify
from raftkv.client.calls.accounts import Permission
from raftkv.consensus.types import InvariantBroken
from raftkv.database.sharding.shard_admin import HOME, ShardAdmin
from raftkv.errors import PermissionDenied
from raftkv.kv.store.history import Change
from raftkv.kv.store.ring import shard_of
from raftkv.sim.history.groups import HistoryClusters, HistoryGroup
from raftkv.sim.history.operators import SECOND
from raftkv.sim.history.plan import HistoryPlan
from raftkv.sim.history.run import HistoryRun
from raftkv.sim.report import Report, report
from raftkv.sim.sharding.group_clusters import GroupBackup
from raftkv.sim.world.sockets import SocketFaults
from raftkv.verify.history import Get, History, Operation, RecordedOutcome
from tools.shared_client.transport import SimClient
from tools.shared_client.workload import UNAVAILABLE, SharedClient

T = TypeVar("T")

PROBES = (
    "write lost with its WebSocket",
    "call without permission refused on a WebSocket",
    "shard moved under shared clients",
)

_ROOT_TOKEN = "0123456789abcdef" * 4
_PREFIX, _FORBIDDEN_KEY = "app/", b"forbidden"
_KEYS = [f"{_PREFIX}{number}".encode() for number in range(4)]
_FAULTS = ("power_cut", "kill", "mass_power_cut", "stop", "transfer", "pause", "isolate", "snapshot")
# There are this many clients, and each has this many tasks.
_CLIENTS, _TASKS = 2, 10
# Tasks call in bursts, because a run should be long enough for elections, but have few calls.
_BURSTS, _BURST_S, _CALLS = 6, 0.75, 2
_MEAN_PAUSE_S = 0.002
_RETRY_S = 0.25
_SOCKET_FAULTS = SocketFaults(lost=0.01, late=0.01, delayed=0.15)


def play(seed: int) -> Report:
    """Runs one seed. The report's ``outcomes`` count the outcomes of the calls."""
    run = SharedClientRun(seed)
    return replace(report(run), outcomes=sum((each.outcomes for each in run.shared), Counter()))


def _is_secured(seed: int) -> bool:
    return seed % 2 == 1


class _Group(HistoryGroup):
    def _note_changes(self, changes: list[Change]) -> None:
        """Checks that the forbidden key isn't written. The model of the past isn't used here."""
        if any(key == _FORBIDDEN_KEY for _, key, *_ in changes):
            raise InvariantBroken("a key was written without permission")


class _Clusters(HistoryClusters):
    def new_group(self, name: str, backup: GroupBackup | None) -> HistoryGroup:
        group = _Group(self, name, backup)
        group.root_tokens = [_ROOT_TOKEN] if _is_secured(self.seed) else []
        return group


class SharedClientRun(HistoryRun):
    clusters_class = _Clusters

    def __init__(self, seed: int) -> None:
        random = Random(f"shared clients of {seed}")
        self.is_secured = _is_secured(seed)
        plan = HistoryPlan(
            duration_ms=(_BURSTS * _BURST_S + 4) * 1000,
            archives=(0,),
            snapshot_bytes=(0, 30_000),
            faults=tuple((kind, 0.1) for kind in random.sample(_FAULTS, random.randint(0, 2))),
            joins=seed % 4 >= 2,
        )
        super().__init__(seed, plan=plan)
        self._loop = self.clusters.loop
        self.shared: list[SharedClient] = []
        self._history: History = []

    async def story(self) -> None:
        if self.plan.joins:
            await self.operators.join()
        token = await self._until_served(self._create_user) if self.is_secured else ""
        for number in range(_CLIENTS):
            self.shared.append(shared := self._share(f"c{number}", token))
            await self._until_served(shared.prepare)

        self.clusters.sockets.faults = _SOCKET_FAULTS
        mover = self.clusters.start_task(self._move_shards())
        began_s = self._loop.time()
        work = [self._work(each, began_s) for each in self.shared for _ in range(_TASKS)]
        for task in [self.clusters.start_task(each) for each in work]:
            await task
        mover.cancel()

        self._heal()
        for shared in self.shared:
            await self._until_served(shared.check_counter)
        for key in _KEYS:
            await self._until_served(partial(self._read_at_the_end, key))
        for shared in self.shared:
            await shared.client.close()
        self._check()

    def _connect(self, token: str) -> SimClient:
        random = self.world.random
        urls = [url for group in self.groups for url in group.urls]
        return SimClient(
            self.world.probes, random.sample(urls, len(urls)), token=token, learn=random.random() < 0.5
        )

    def _share(self, name: str, token: str) -> SharedClient:
        return SharedClient(
            name,
            self._connect(token),
            self.world.random,
            self._history.append,
            prefix=f"{_PREFIX}{{{name}}}/",
            now=self._loop.time,
        )

    async def _until_served(self, call: Callable[[], Awaitable[T]]) -> T:
        while True:
            with suppress(*UNAVAILABLE):
                return await call()
            await asyncio.sleep(_RETRY_S)

    async def _create_user(self) -> str:
        """Creates a user for the keys of the workload, and returns its token."""
        async with self._connect(_ROOT_TOKEN) as admin:
            await admin.roles.set("app", [Permission(("read", "write"), prefix=_PREFIX)])
            await admin.users.set("app", roles=["app"])
            return str((await admin.tokens.create("app")).token)

    async def _work(self, shared: SharedClient, began_s: float) -> None:
        random = self.world.random
        for burst in range(_BURSTS):
            await asyncio.sleep(began_s + burst * _BURST_S - self._loop.time())
            for _ in range(_CALLS):
                if self.is_secured and random.random() < 0.05:
                    await self._intrude(shared)
                await shared.step(random.choice(_KEYS))
                await asyncio.sleep(random.expovariate(1 / _MEAN_PAUSE_S))

    async def _intrude(self, shared: SharedClient) -> None:
        """Makes a call without permission. It must fail, and the calls that travel with it must not."""
        client = shared.client
        call = self.world.random.choice((client.get, partial(client.put, value="")))
        try:
            await call(_FORBIDDEN_KEY, timeout=1.0)
        except PermissionDenied:
            self.world.probes["call without permission refused"] += 1
        except UNAVAILABLE:
            pass
        else:
            raise InvariantBroken(f"{shared.name} has used a key without permission")

    async def _move_shards(self) -> None:
        """Moves the shards of the keys and counters back and forth. Each move begins just before a burst."""
        shards = [shard_of(key) for key in (*_KEYS, *(f"{{{each.name}}}".encode() for each in self.shared))]
        live, moving = self.clusters.live, dict[int, str]()
        await asyncio.sleep(_BURST_S - 0.02)
        while self.plan.joins:
            for shard, target in list(moving.items()):
                if live[target].serving[shard]:
                    self.world.probes["shard moved under shared clients"] += 1
                    del moving[shard]
            shard = self.world.random.choice(shards)
            target = moving[shard] = SECOND if live[HOME].serving[shard] else HOME
            live[HOME].ask(f"move {shard}", partial(_move, shard, target))
            await asyncio.sleep(_BURST_S)

    async def _read_at_the_end(self, key: bytes) -> None:
        """Reads a key for the history. Its version shows whether its last write was applied twice."""
        began_s, read = self._loop.time(), Get(key)
        result = await self.shared[0].send(read, timeout_s=5.0)
        self._history.append(Operation("end", read, began_s, self._loop.time(), RecordedOutcome.OK, result))

    def _check(self) -> None:
        verdict = verify.check(self._history, verify.KeyValue())
        if not verdict:
            raise InvariantBroken(f"{verdict.result.value}: {verdict.reason}: {verdict.culprits}")


async def _move(shard: int, target: str, admin: ShardAdmin, deadline: float) -> None:
    await admin.move(shard, target, deadline)
