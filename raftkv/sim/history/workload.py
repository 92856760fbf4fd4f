"""The users of a run with archives. They write settings and jobs, and ask members about the past."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

from raftkv.errors import RaftkvError
from raftkv.sim.history.clients import HistoryClients, KeySelector, RelativeTime, WallClockReading
from raftkv.sim.history.groups import HistoryClusterRegistry, HistorySimGroup
from raftkv.sim.history.model import ModelVersion, QueriedPointInTime
from raftkv.sim.node.server import SimServer
from raftkv.sim.sharding.group_clusters import SimGroup
from raftkv.state_machine.commands.commands import UserCommand
from raftkv.state_machine.commands.operations import Delete, Put, Txn

SETTINGS = KeySelector("prefix", b"app/")
SETTING_KEYS = (b"app/busy", b"app/{pair}/a", b"app/{pair}/b", b"app/color", b"app/rare")
_WEIGHTS = (10, 2, 2, 3, 1)
JOBS = KeySelector("prefix", b"queues/{mail}/", is_evictable=True)
_SESSIONS = KeySelector("prefix", b"sessions/", is_evictable=True)
_JOB_BYTES = 3_000
_USER = "ada"
_TIMEOUT_S = 1.0

T = TypeVar("T")


class HistoryWorkload:
    def __init__(self, clusters: HistoryClusterRegistry, clients: HistoryClients) -> None:
        self._clusters = clusters
        self._clients = clients
        self._world = clusters.world
        self._model = clusters.model
        self._plan = clusters.plan
        self._random = clusters.world.random
        self._value_count = self._job_count = 0
        # Members have pinned these moments.
        self.pinned_points: list[QueriedPointInTime] = []
        # These moments were "now", which needs no clock.
        self.diff_end_points: list[QueriedPointInTime] = []
        # The members' clocks have shown these times.
        self.clock_readings: list[WallClockReading] = []

        # A purge of these keys was requested, and may have happened.
        self.purged_keys: set[bytes] = set()

    def create_user_loops(self) -> list[Coroutine[Any, Any, None]]:
        """Returns a coroutine for each kind of user, which runs until it is cancelled."""
        pauses_s: dict[Callable[[], Awaitable[None]], float] = {
            self._change_setting: 0.2,
            self._read_history: 0.25,
            self._roll_back: 2.0,
        }
        if self._plan.has_jobs:
            pauses_s[self.run_job] = 0.2
        if self._plan.purges:
            pauses_s[self._purge] = 5.0
        return [self._repeat_action(action, pause_s) for action, pause_s in pauses_s.items()]

    async def _repeat_action(self, action: Callable[[], Awaitable[None]], pause_s: float) -> None:
        while True:
            await asyncio.sleep(self._random.expovariate(1 / pause_s))
            if self._clusters.member_servers():
                with suppress(RaftkvError):
                    await action()

    def _pick_member(self) -> SimServer:
        return self._random.choice(
            self._clusters.member_servers() or list(self._clusters.all_groups[0].servers.values())
        )

    # -- writes ----------------------------------------------------------------------------------------------

    def next_unique_value(self, size_bytes: int = 0) -> bytes:
        """Returns a value that differs from all other values in its first 12 bytes."""
        self._value_count += 1
        return (b"value-%06d" % self._value_count).ljust(size_bytes, b".")

    def write(self, key: bytes, command: UserCommand) -> None:
        """Sends a command to the group that has ``key``. The model learns the outcome from the log."""
        for group in self._clusters.live_groups.values():
            if isinstance(group, HistorySimGroup) and group.serves_key(key):
                self.write_to_group(group, command)

    def write_to_group(self, group: SimGroup, command: UserCommand) -> None:
        server = group.servers[self._random.choice(group.checks.membership.members)]
        if server.node is None or not server.accepts_requests:
            return
        database = server.node.database
        deadline = server.loop.time() + _TIMEOUT_S

        async def execute() -> None:
            with suppress(RaftkvError):
                await database.execute(command, deadline=deadline, user=_USER)

        server.loop.spawn(execute)

    async def _change_setting(self) -> None:
        [key], draw = self._random.choices(SETTING_KEYS, _WEIGHTS), self._random.random()
        command: UserCommand = Put(key, self.next_unique_value(self._plan.value_bytes))
        if draw < 0.15:
            command = Delete(key)
        elif draw < 0.5 and b"{pair}" in key:
            command = Txn(
                [], [Put(each, self.next_unique_value()) for each in SETTING_KEYS if b"{pair}" in each], []
            )
        self.write(key, command)

    async def run_job(self) -> None:
        """Adds a job and finishes an earlier job, or begins a session that soon ends."""
        self._job_count += 1
        if self._random.random() < 0.2:
            key = _SESSIONS.name + b"%03d" % self._job_count
            self.write(key, Put(key, self.next_unique_value(_JOB_BYTES), ttl_ms=1000))
        else:
            new, old = (JOBS.name + b"%03d" % number for number in (self._job_count, self._job_count - 1))
            self.write(new, Txn([], [Put(new, self.next_unique_value(_JOB_BYTES)), Delete(old)], []))

    # -- the past --------------------------------------------------------------------------------------------

    def _pick_key_selector(self) -> KeySelector:
        return self._random.choice((SETTINGS, KeySelector("key", self._random.choice(SETTING_KEYS))))

    def _pick_clock_reading(self) -> WallClockReading:
        """Returns a time that a member's clock has shown.

        It also records the present time, so that there are times from before each jump of a clock.
        """
        self.clock_readings.append(
            WallClockReading(int(self._pick_member().wall_clock() * 1000), self._world.now_ms)
        )
        return self._pick_recent(self.clock_readings)

    def _pick_recent(self, items: list[T]) -> T:
        return self._random.choice(self._random.choice((items, items[-10:])))

    def _pick_point_in_time(self, keys: KeySelector) -> QueriedPointInTime | WallClockReading:
        draw = self._random.random()
        time = self._pick_clock_reading()
        written = self._list_written_versions(
            self._random.choice(list(filter(keys.covers, self._model.keys)) or [keys.name])
        )
        if draw < 0.25 and written:
            return self._model.resolve_revision(self._pick_recent(written))
        return self._pick_recent(self.pinned_points) if draw < 0.65 and self.pinned_points else time

    def _list_written_versions(self, key: bytes) -> list[ModelVersion]:
        return [each for each in self._model.keys.get(key, [])[1:] if not each.is_restored]

    def _pick_age(self) -> RelativeTime:
        return RelativeTime(self._random.choice((200, 2_000, 8_000)))

    async def _read_history(self) -> None:
        clients = self._clients
        draw = self._random.random()
        keys = self._pick_key_selector()
        if self._plan.has_jobs and self._random.random() < 0.1:
            keys = self._random.choice((JOBS, _SESSIONS))
        if draw < 0.05:
            await clients.list_deleted(self._pick_member(), SETTINGS if keys.kind == "key" else keys)
        elif draw < 0.12:
            await self._watch()
        elif draw < 0.33:
            await clients.read_at(self._pick_member(), keys, self._pick_point_in_time(keys))
        elif draw < 0.45:
            await clients.list_versions(self._pick_member(), self._random.choice(SETTING_KEYS))
        elif draw < 0.55:
            await clients.compare_members(self._clusters.member_servers(), keys, self._pick_clock_reading())
        else:
            preview = await clients.preview_diff(
                self._pick_member(), keys, self._pick_age() if draw < 0.7 else self._pick_point_in_time(keys)
            )
            self.pinned_points.append(preview.until)
            self.diff_end_points.append(preview.until)
            if preview.since not in self.pinned_points and not preview.since.text.isdigit():
                self.pinned_points.append(preview.since)

    async def _watch(self) -> None:
        key = self._random.choice(SETTING_KEYS)
        server = self._pick_member()
        if written := self._list_written_versions(key):
            await self._clients.watch(server, key, self._pick_recent(written))

    async def _roll_back(self) -> None:
        """Rolls keys back. Most rollbacks follow a preview, which may come from another member."""
        keys = self._pick_key_selector()
        draw = self._random.random()
        if draw < 0.3:
            await self._clients.roll_back(self._pick_member(), keys, self._pick_point_in_time(keys))
            return
        preview = await self._clients.preview_diff(
            self._pick_member(), keys, self._pick_age() if draw < 0.6 else self._pick_point_in_time(keys)
        )
        await asyncio.sleep(self._random.choice((0.0, 0.5)))
        await self._clients.roll_back(self._pick_member(), keys, preview)

    async def _purge(self) -> None:
        self.purged_keys.add(key := self._random.choice(SETTING_KEYS[:2]))
        await self._clients.purge(self._pick_member(), key)
