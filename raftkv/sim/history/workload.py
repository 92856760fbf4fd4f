"""The users of a run with archives. They write settings and jobs, and ask members about the past."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

from raftkv.errors import RaftkvError
from raftkv.sim.history.clients import Age, HistoryClients, Keys, Time
from raftkv.sim.history.groups import HistoryClusters, HistoryGroup
from raftkv.sim.history.model import AskedMoment, Version
from raftkv.sim.node.server import SimServer
from raftkv.sim.sharding.group_clusters import SimGroup
from raftkv.state_machine.commands.commands import UserCommand
from raftkv.state_machine.commands.operations import Delete, Put, Txn

SETTINGS = Keys("prefix", b"app/")
SETTING_KEYS = (b"app/busy", b"app/{pair}/a", b"app/{pair}/b", b"app/color", b"app/rare")
_WEIGHTS = (10, 2, 2, 3, 1)
JOBS = Keys("prefix", b"queues/{mail}/", give_way=True)
_SESSIONS = Keys("prefix", b"sessions/", give_way=True)
_JOB_BYTES = 3_000
_USER = "ada"
_TIMEOUT_S = 1.0

T = TypeVar("T")


class Workload:
    def __init__(self, clusters: HistoryClusters, clients: HistoryClients) -> None:
        self._clusters = clusters
        self._clients = clients
        self._world = clusters.world
        self._model = clusters.model
        self._plan = clusters.plan
        self._random = clusters.world.random
        self._written = self._jobs = 0
        # Members have pinned these moments.
        self.moments: list[AskedMoment] = []
        # These moments were "now", which needs no clock.
        self.presents: list[AskedMoment] = []
        # The members' clocks have shown these times.
        self.times: list[Time] = []

        # A purge of these keys was requested, and may have happened.
        self.purged: set[bytes] = set()

    def users(self) -> list[Coroutine[Any, Any, None]]:
        """Returns a coroutine for each kind of user, which runs until it is cancelled."""
        pauses_s: dict[Callable[[], Awaitable[None]], float] = {
            self._change_setting: 0.2,
            self._read: 0.25,
            self._roll_back: 2.0,
        }
        if self._plan.has_jobs:
            pauses_s[self.run_job] = 0.2
        if self._plan.purges:
            pauses_s[self._purge] = 5.0
        return [self._repeat(action, pause_s) for action, pause_s in pauses_s.items()]

    async def _repeat(self, action: Callable[[], Awaitable[None]], pause_s: float) -> None:
        while True:
            await asyncio.sleep(self._random.expovariate(1 / pause_s))
            if self._clusters.members():
                with suppress(RaftkvError):
                    await action()

    def _member(self) -> SimServer:
        return self._random.choice(self._clusters.members() or list(self._clusters.all[0].servers.values()))

    # -- writes ----------------------------------------------------------------------------------------------

    def value(self, size_bytes: int = 0) -> bytes:
        """Returns a value that differs from all other values in its first 12 bytes."""
        self._written += 1
        return (b"value-%06d" % self._written).ljust(size_bytes, b".")

    def write(self, key: bytes, command: UserCommand) -> None:
        """Sends a command to the group that has ``key``. The model learns the outcome from the log."""
        for group in self._clusters.live.values():
            if isinstance(group, HistoryGroup) and group.serves(key):
                self.write_in(group, command)

    def write_in(self, group: SimGroup, command: UserCommand) -> None:
        server = group.servers[self._random.choice(group.checks.membership.members)]
        if server.node is None or not server.takes_requests:
            return
        database = server.node.database
        deadline = server.loop.time() + _TIMEOUT_S

        async def execute() -> None:
            with suppress(RaftkvError):
                await database.execute(command, deadline=deadline, user=_USER)

        server.loop.spawn(execute)

    async def _change_setting(self) -> None:
        [key], draw = self._random.choices(SETTING_KEYS, _WEIGHTS), self._random.random()
        command: UserCommand = Put(key, self.value(self._plan.value_bytes))
        if draw < 0.15:
            command = Delete(key)
        elif draw < 0.5 and b"{pair}" in key:
            command = Txn([], [Put(each, self.value()) for each in SETTING_KEYS if b"{pair}" in each], [])
        self.write(key, command)

    async def run_job(self) -> None:
        """Adds a job and finishes an earlier job, or begins a session that soon ends."""
        self._jobs += 1
        if self._random.random() < 0.2:
            key = _SESSIONS.name + b"%03d" % self._jobs
            self.write(key, Put(key, self.value(_JOB_BYTES), ttl_ms=1000))
        else:
            new, old = (JOBS.name + b"%03d" % number for number in (self._jobs, self._jobs - 1))
            self.write(new, Txn([], [Put(new, self.value(_JOB_BYTES)), Delete(old)], []))

    # -- the past --------------------------------------------------------------------------------------------

    def _keys(self) -> Keys:
        return self._random.choice((SETTINGS, Keys("key", self._random.choice(SETTING_KEYS))))

    def _time(self) -> Time:
        """Returns a time that a member's clock has shown.

        It also records the present time, so that there are times from before each jump of a clock.
        """
        self.times.append(Time(int(self._member().wall_clock() * 1000), self._world.now_ms))
        return self._recent(self.times)

    def _recent(self, items: list[T]) -> T:
        return self._random.choice(self._random.choice((items, items[-10:])))

    def _when(self, keys: Keys) -> AskedMoment | Time:
        draw = self._random.random()
        time = self._time()
        written = self._written_to(
            self._random.choice(list(filter(keys.covers, self._model.keys)) or [keys.name])
        )
        if draw < 0.25 and written:
            return self._model.after(self._recent(written))
        return self._recent(self.moments) if draw < 0.65 and self.moments else time

    def _written_to(self, key: bytes) -> list[Version]:
        return [each for each in self._model.keys.get(key, [])[1:] if not each.is_restored]

    def _age(self) -> Age:
        return Age(self._random.choice((200, 2_000, 8_000)))

    async def _read(self) -> None:
        clients = self._clients
        draw = self._random.random()
        keys = self._keys()
        if self._plan.has_jobs and self._random.random() < 0.1:
            keys = self._random.choice((JOBS, _SESSIONS))
        if draw < 0.05:
            await clients.list_deleted(self._member(), SETTINGS if keys.kind == "key" else keys)
        elif draw < 0.12:
            await self._watch()
        elif draw < 0.33:
            await clients.read(self._member(), keys, self._when(keys))
        elif draw < 0.45:
            await clients.list_versions(self._member(), self._random.choice(SETTING_KEYS))
        elif draw < 0.55:
            await clients.compare(self._clusters.members(), keys, self._time())
        else:
            preview = await clients.preview(
                self._member(), keys, self._age() if draw < 0.7 else self._when(keys)
            )
            self.moments.append(preview.until)
            self.presents.append(preview.until)
            if preview.since not in self.moments and not preview.since.text.isdigit():
                self.moments.append(preview.since)

    async def _watch(self) -> None:
        key = self._random.choice(SETTING_KEYS)
        server = self._member()
        if written := self._written_to(key):
            await self._clients.watch(server, key, self._recent(written))

    async def _roll_back(self) -> None:
        """Rolls keys back. Most rollbacks follow a preview, which may come from another member."""
        keys = self._keys()
        draw = self._random.random()
        if draw < 0.3:
            await self._clients.roll_back(self._member(), keys, self._when(keys))
            return
        preview = await self._clients.preview(
            self._member(), keys, self._age() if draw < 0.6 else self._when(keys)
        )
        await asyncio.sleep(self._random.choice((0.0, 0.5)))
        await self._clients.roll_back(self._member(), keys, preview)

    async def _purge(self) -> None:
        self.purged.add(key := self._random.choice(SETTING_KEYS[:2]))
        await self._clients.purge(self._member(), key)
