"""Runs one seed in which tasks share real clients, while nodes fail, responses get lost and shards move.

The store is that of a run with history, without archives: checked nodes with the real REST API. Every second
seed is secured, two seeds in four are sharded, and four in five have a proxy.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import TypeVar
from unittest.mock import patch

from raftkv import verify
from raftkv.client import setbacks
from raftkv.client.calls.accounts import AccessToken, Permission
from raftkv.config import Config
from raftkv.consensus.types import InvariantBroken
from raftkv.database import NodeDatabase
from raftkv.database.sharding.shard_admin import HOME, ShardAdmin
from raftkv.errors import PermissionDenied
from raftkv.kv.store.history import Change
from raftkv.kv.store.ring import shard_of
from raftkv.sim.history.groups import HistoryClusters, HistoryGroup
from raftkv.sim.history.operators import SECOND
from raftkv.sim.history.plan import HistoryPlan
from raftkv.sim.history.run import HistoryRun
from raftkv.sim.node.rest import RestFrontEnd
from raftkv.sim.node.server import SimServer
from raftkv.sim.report import Report, report
from raftkv.sim.sharding.group_clusters import GroupBackup
from raftkv.sim.world.sockets import Proxy, SocketFaults
from raftkv.verify.history import Get, History, Operation, RecordedOutcome
from tools.shared_client.examination import check_revocation, check_waits
from tools.shared_client.joined import JoinedIncrements
from tools.shared_client.locks import SharedLock
from tools.shared_client.transport import SimClient
from tools.shared_client.workload import UNAVAILABLE, SharedClient

T = TypeVar("T")

PROBES = (
    *(
        f"{kind} {fate} WebSocket"
        for kind in ("read", "write", "lock wait")
        for fate in ("answered on a", "cancelled on a", "lost with its")
    ),
    "call without permission refused on a WebSocket",
    "revoked token refused on a WebSocket",
    "stopping node answered on a WebSocket",
    "leader crashed with calls on a WebSocket",
    "upgrade removed by a proxy",
    "idle WebSocket ended by a proxy",
    "WebSocket reset by a proxy",
    "shard moved under shared clients",
    "joined call answered twice",
)

_ROOT_TOKEN = "0123456789abcdef" * 4
_UNIX_S = 1_893_456_000.0
_PREFIX, _FORBIDDEN_KEY = "app/", b"forbidden"
_KEYS = [f"{_PREFIX}{number}".encode() for number in range(4)]
_LOCK = f"{_PREFIX}lock"
_FAULTS = ("power_cut", "kill", "mass_power_cut", "stop", "transfer", "pause", "isolate", "snapshot")
# There are this many clients. Each has this many tasks for keys, and this many for the lock.
_CLIENTS, _TASKS, _LOCK_TASKS = 2, 8, 2
# Tasks call in bursts, because a run should be long enough for elections, but have few calls.
_BURSTS, _BURST_S, _CALLS = 6, 0.75, 3
_MEAN_PAUSE_S = 0.002
_RETRY_S = 0.25
_SOCKET_FAULTS = SocketFaults(lost=0.01, late=0.01, delayed=0.15)

# In this share of the bursts, a node with calls in progress is killed or stopped, for at most this long.
_STRIKES, _MAX_DOWN_MS = 0.3, 1_500.0

# That happens within this time after the burst has begun.
_STRIKE_S = 0.02

# After the faults, nodes have caught up and late data has arrived within this time.
_SETTLING_S = 3.0
_SHUTDOWN_S = 1.0

# The seeds take turns with these. Idle connections end between two bursts.
_CLIENT_HOSTS = ("client",)
_PROXIES = (
    None,
    Proxy(_CLIENT_HOSTS, 60_000.0, "closes"),
    Proxy(_CLIENT_HOSTS, 500.0, "closes"),
    Proxy(_CLIENT_HOSTS, 500.0, "resets"),
    Proxy(_CLIENT_HOSTS, 60_000.0, "closes", passes_upgrade=False),
)


def play(seed: int) -> Report:
    """Runs one seed. The report's ``outcomes`` count the outcomes of the calls."""
    run = SharedClientRun(seed)
    return replace(report(run), outcomes=sum((each.outcomes for each in run.shared), Counter()))


def has_websockets(seed: int) -> bool:
    """Whether the clients of this seed can open WebSockets."""
    proxy = _proxy_of(seed)
    return proxy is None or proxy.passes_upgrade


def _proxy_of(seed: int) -> Proxy | None:
    return _PROXIES[seed % len(_PROXIES)]


def _is_secured(seed: int) -> bool:
    return seed % 2 == 1


class _FrontEnd(RestFrontEnd):
    """A front end that ends its connections as a real node does."""

    @property
    def calls(self) -> int:
        """The number of calls in progress on all WebSockets."""
        dispatcher = self._rest._dispatcher
        return dispatcher._context.limits.max_connections - dispatcher._sockets.free_calls

    async def drain(self, within_s: float) -> None:
        await self._rest.drain(within_s)

    async def shutdown(self) -> None:
        await self._rest.close(_SHUTDOWN_S)


class _Group(HistoryGroup):
    def __init__(self, clusters: HistoryClusters, name: str, backup: GroupBackup | None) -> None:
        super().__init__(clusters, name, backup)
        self._front_ends: dict[SimServer, _FrontEnd] = {}

    def front_end(self, server: SimServer, config: Config, database: NodeDatabase) -> _FrontEnd:
        database.accounts.set_root_tokens(self.root_tokens)
        self._front_ends[server] = _FrontEnd(server, self._sockets, config, database)
        return self._front_ends[server]

    def calls(self) -> dict[SimServer, int]:
        """Returns how many calls on WebSockets each open node has in progress."""
        return {server: each.calls for server, each in self._front_ends.items() if server.takes_requests}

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

    def play(self) -> None:
        # A run must only depend on its seed. But clients draw ids and pauses at random, number their writes
        # by the wall clock, and open no WebSocket through a proxy that the environment names.
        random = Random(f"entropy of {self.seed}")
        with (
            patch.multiple(secrets, token_bytes=random.randbytes, randbits=random.getrandbits),
            patch.object(setbacks, "random", random),
            patch("time.time", lambda: _UNIX_S + self._loop.time()),
            patch.dict(os.environ, no_proxy="*"),
        ):
            super().play()

    async def story(self) -> None:
        if self.plan.joins:
            await self.operators.join()
        token = str((await self._until_served(self._create_token)).token) if self.is_secured else ""
        self.clusters.sockets.proxy = _proxy_of(self.seed)
        for number in range(_CLIENTS):
            self.shared.append(shared := self._share(f"c{number}", token))
            await self._until_served(shared.prepare)
        await self._work_with_faults()
        self._heal()
        for shared in self.shared:
            await self._until_served(shared.check_counter)
        for key in _KEYS:
            await self._until_served(partial(self._read_at_the_end, key))
        for shared in self.shared:
            await shared.client.close()
        self._check()
        await self._examine(token)

    async def _work_with_faults(self) -> None:
        self.clusters.sockets.faults = _SOCKET_FAULTS
        first, lock = self.shared[0], SharedLock(_LOCK, self.world.random)
        joined = JoinedIncrements(first.client, f"{first.read_key}-joined", first.read_key)
        steps: list[Callable[[], Awaitable[None]]] = [joined.step, self._strike]
        for each in self.shared:
            steps += [partial(self._call_keys, each)] * _TASKS + [
                partial(lock.step, each.client)
            ] * _LOCK_TASKS
        mover = self.clusters.start_task(self._move_shards())
        began_s = self._loop.time()
        for task in [self.clusters.start_task(self._in_bursts(step, began_s)) for step in steps]:
            await task
        mover.cancel()
        self.world.probes["joined call answered twice"] += joined.repeated

    async def _examine(self, token: str) -> None:
        await asyncio.sleep(_SETTLING_S)

        # Idle connections stay open now, because a wait on a closed socket would go on over REST.
        if uses_socket := has_websockets(self.seed):
            self.clusters.sockets.proxy = None
        async with self._connect(token) as client:
            await check_waits(client, f"{_PREFIX}held", self._count_calls, uses_socket=uses_socket)
        if self.is_secured:
            revoked = await self._create_token()
            async with self._connect(_ROOT_TOKEN) as admin, self._connect(str(revoked.token)) as user:
                await check_revocation(admin, user, revoked.id, _KEYS[0], is_sharded=self.plan.joins)

    def _connect(self, token: str, *, learn: bool = False) -> SimClient:
        urls = [url for group in self.groups for url in group.urls]
        self.world.random.shuffle(urls)
        return SimClient(self.world.probes, urls, token=token, learn=learn)

    def _share(self, name: str, token: str) -> SharedClient:
        return SharedClient(
            name,
            self._connect(token, learn=self.world.random.random() < 0.5),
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

    async def _create_token(self) -> AccessToken:
        """Creates a user for the keys of the workload, and returns a new token of it."""
        async with self._connect(_ROOT_TOKEN) as admin:
            await admin.roles.set("app", [Permission(("read", "write"), prefix=_PREFIX)])
            await admin.users.set("app", roles=["app"])
            return await admin.tokens.create("app")

    async def _in_bursts(self, step: Callable[[], Awaitable[None]], began_s: float) -> None:
        for burst in range(_BURSTS):
            await asyncio.sleep(began_s + burst * _BURST_S - self._loop.time())
            await step()

    async def _call_keys(self, shared: SharedClient) -> None:
        random = self.world.random
        for _ in range(_CALLS):
            if self.is_secured and random.random() < 0.05:
                await self._intrude(shared)
            await shared.step(random.choice(_KEYS))
            await asyncio.sleep(random.expovariate(1 / _MEAN_PAUSE_S))

    def _calls_at_nodes(self) -> dict[SimServer, int]:
        groups = [each for each in self.groups if isinstance(each, _Group)]
        return {server: calls for group in groups for server, calls in group.calls().items()}

    def _count_calls(self) -> int:
        return sum(self._calls_at_nodes().values())

    async def _strike(self) -> None:
        """Sometimes kills or stops a node with calls in progress. Random faults would rarely meet any."""
        random, world = self.world.random, self.world
        await asyncio.sleep(random.uniform(0, _STRIKE_S))
        busy = [
            server for server, calls in self._calls_at_nodes().items() if calls and not server.is_stopping
        ]
        if not busy or random.random() >= _STRIKES:
            return
        server = random.choice(busy)
        if random.random() < 0.5:
            world.probes["leader crashed with calls on a WebSocket"] += server.leads
            world.after(0.0, server.kill)
        else:
            server.stop()
        world.after(random.uniform(0, _MAX_DOWN_MS), partial(self._restart, server))

    def _restart(self, server: SimServer) -> None:
        if server.is_up and server.is_stopping:
            self.world.after(_RETRY_S * 1000, partial(self._restart, server))
        else:
            server.start()

    async def _intrude(self, shared: SharedClient) -> None:
        """Makes a call without permission. It must fail, and the calls that travel with it must not."""
        client = shared.client
        call = self.world.random.choice((client.get, partial(client.put, value="")))
        try:
            await call(_FORBIDDEN_KEY, timeout=1.0)
        except (PermissionDenied, *UNAVAILABLE):
            return
        raise InvariantBroken(f"{shared.name} has used a key without permission")

    async def _move_shards(self) -> None:
        """Moves the shards of the keys, the counters and the lock back and forth, just before each burst."""
        counters = [f"{{{each.name}}}".encode() for each in self.shared]
        shards = [shard_of(key) for key in (*_KEYS, *counters, _LOCK.encode())]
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
