"""The client workload of a history simulation: random writes, history reads, rollbacks and purges.

It writes a few long-lived keys, whose history should be retained, and many large, short-lived keys (queue
jobs and sessions), whose history a full archive evicts first.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any

from raftkv.errors import RaftkvError
from raftkv.sim.history.clients import HistoryCheckingClient, KeySelector, RelativeTime, WallClockReading
from raftkv.sim.history.groups import HistoryGroupRegistry, HistorySimGroup
from raftkv.sim.history.model import KeyVersionRecord, QueriedPointInTime
from raftkv.sim.node.server import SimServer
from raftkv.sim.sharding.group_clusters import SimGroup
from raftkv.state_machine.commands.commands import RequestCommand
from raftkv.state_machine.commands.operations import Delete, Put, Txn

LONG_LIVED_SELECTOR = KeySelector("prefix", b"app/")
# The tag "{pair}" puts both keys in the same shard, so that one transaction can write them.
_PAIRED_KEYS = (b"app/{pair}/a", b"app/{pair}/b")
LONG_LIVED_KEYS = (b"app/busy", *_PAIRED_KEYS, b"app/color", b"app/rare")
_LONG_LIVED_KEY_WRITE_WEIGHTS = (10, 2, 2, 3, 1)
_PURGEABLE_KEYS = (b"app/busy", b"app/{pair}/a")
JOBS_SELECTOR = KeySelector("prefix", b"queues/{mail}/", is_evictable=True)
_SESSIONS_SELECTOR = KeySelector("prefix", b"sessions/", is_evictable=True)
_SESSION_WRITE_PROBABILITY = 0.2
_SHORT_LIVED_READ_PROBABILITY = 0.1
_SHORT_LIVED_VALUE_BYTES = 3_000
# Written three times, at the start. No load may cost it its history.
QUIET_KEY = b"quiet"
FLOOD_KEYS = (b"flood/a", b"flood/b")
_FLOOD_VALUE_BYTES = 8_000
_FLOOD_WRITES = 40
_USER = "ada"
_WRITE_TIMEOUT_S = 1.0


class HistoryWorkload:
    """Generates the users' requests, and collects points in time for later requests to query."""

    def __init__(self, registry: HistoryGroupRegistry, clients: HistoryCheckingClient) -> None:
        self._registry = registry
        self._clients = clients
        self._world = registry.world
        self._model = registry.model
        self._plan = registry.plan
        self._random = registry.world.random
        self._value_count = self._short_lived_key_count = 0
        # The start and end points from earlier diff responses. Each always refers to the same state.
        self.pinned_points: list[QueriedPointInTime] = []
        # Only the end points: they were requested as "now", not as a time on some clock.
        self.clock_independent_points: list[QueriedPointInTime] = []
        self.clock_readings: list[WallClockReading] = []

        # Keys for which a purge was requested, whether or not it succeeded.
        self.possibly_purged_keys: set[bytes] = set()
        # The keys of ``CustomerWorkload``.
        self.possibly_erased_keys: set[bytes] = set()

    def create_request_loops(self) -> list[Coroutine[Any, Any, None]]:
        """Return one coroutine per action, which repeats that action until it is cancelled."""
        mean_delays_s: dict[Callable[[], Awaitable[None]], float] = {
            self._write_long_lived_key: 0.2,
            self._read_history: 0.25,
            self._roll_back: 2.0,
        }
        if self._plan.has_jobs:
            mean_delays_s[self.write_short_lived_key] = 0.2
        if self._plan.has_purges:
            mean_delays_s[self._purge_random_key] = 5.0
        if self._plan.has_floods:
            mean_delays_s[self._flood_random_key] = 4.0
        loops = [self._repeat_action(action, delay_s) for action, delay_s in mean_delays_s.items()]
        return [*loops, self.write_quiet_key()]

    async def _repeat_action(self, action: Callable[[], Awaitable[None]], mean_delay_s: float) -> None:
        while True:
            await asyncio.sleep(self._random.expovariate(1 / mean_delay_s))
            if self._registry.list_member_servers():
                with suppress(RaftkvError):
                    await action()

    def pick_member(self) -> SimServer:
        """Pick a member of the store or, while it has none, any server of the first group."""
        servers = self._registry.list_member_servers() or list(self._registry.all_groups[0].servers.values())
        return self._random.choice(servers)

    def _pick_weighted(self, **percent_by_kind: int) -> str:
        """Return the name of one keyword argument. Its value is its probability in percent."""
        [kind] = self._random.choices(list(percent_by_kind), list(percent_by_kind.values()))
        return kind

    # -- writes ----------------------------------------------------------------------------------------------

    def next_unique_value(self, size_bytes: int = 0) -> bytes:
        """Return a value that differs from all other values in its first 12 bytes."""
        self._value_count += 1
        return (b"value-%06d" % self._value_count).ljust(size_bytes, b".")

    def submit_write(self, key: bytes, command: RequestCommand) -> None:
        """Send a command to the group that serves ``key``, without waiting for the result.

        The reference model learns the outcome from the log.
        """
        for group in self._registry.live_groups.values():
            if isinstance(group, HistorySimGroup) and group.serves_key(key):
                self.submit_write_to_group(group, command)

    def submit_write_to_group(self, group: SimGroup, command: RequestCommand) -> None:
        """Submit a command to a random member in the background. Do nothing if that member is unavailable."""
        server = group.servers[self._random.choice(group.safety_checker.committed_membership.members)]
        if server.node is None or not server.accepts_requests:
            return
        database = server.node.database
        deadline = server.loop.time() + _WRITE_TIMEOUT_S

        async def execute() -> None:
            with suppress(RaftkvError):
                await database.execute(command, deadline=deadline, user=_USER)

        server.loop.spawn(execute)

    async def _write_long_lived_key(self) -> None:
        [key] = self._random.choices(LONG_LIVED_KEYS, _LONG_LIVED_KEY_WRITE_WEIGHTS)
        kind = self._pick_weighted(delete=15, put_pair=35, put=50)
        command: RequestCommand = Put(key, self.next_unique_value(self._plan.value_bytes))
        if kind == "delete":
            command = Delete(key)
        elif kind == "put_pair" and key in _PAIRED_KEYS:
            puts = [Put(paired_key, self.next_unique_value()) for paired_key in _PAIRED_KEYS]
            command = Txn(compares=[], then=puts, otherwise=[])
        self.submit_write(key, command)

    async def write_quiet_key(self) -> None:
        for _ in range(3):
            await asyncio.sleep(1.0)
            self.submit_write(QUIET_KEY, Put(QUIET_KEY, self.next_unique_value()))

    def flood(self, key: bytes) -> None:
        """Overwrite ``key`` many times at once."""
        for _ in range(_FLOOD_WRITES):
            self.submit_write(key, Put(key, self.next_unique_value(_FLOOD_VALUE_BYTES)))

    async def _flood_random_key(self) -> None:
        self.flood(self._random.choice((*FLOOD_KEYS, b"queues/{flood}/job")))

    async def write_short_lived_key(self) -> None:
        """Create a session key that expires soon, or add job N and delete job N - 1 if it exists."""
        self._short_lived_key_count += 1
        if self._random.random() < _SESSION_WRITE_PROBABILITY:
            key = _SESSIONS_SELECTOR.key_or_prefix + b"%03d" % self._short_lived_key_count
            self.submit_write(key, Put(key, self.next_unique_value(_SHORT_LIVED_VALUE_BYTES), ttl_ms=1000))
        else:
            new_key = JOBS_SELECTOR.key_or_prefix + b"%03d" % self._short_lived_key_count
            old_key = JOBS_SELECTOR.key_or_prefix + b"%03d" % (self._short_lived_key_count - 1)
            put = Put(new_key, self.next_unique_value(_SHORT_LIVED_VALUE_BYTES))
            self.submit_write(new_key, Txn(compares=[], then=[put, Delete(old_key)], otherwise=[]))

    # -- history requests ------------------------------------------------------------------------------------

    def _pick_key_selector(self) -> KeySelector:
        return self._random.choice(
            (LONG_LIVED_SELECTOR, KeySelector("key", self._random.choice(LONG_LIVED_KEYS)))
        )

    def _record_clock_reading(self) -> None:
        """Record a random member's wall clock, so that the time can still be queried after a clock jump."""
        wall_ms = int(self.pick_member().wall_clock() * 1000)
        self.clock_readings.append(WallClockReading(wall_ms=wall_ms, at_ms=self._world.now_ms))

    def _pick_favoring_recent[T](self, items: list[T]) -> T:
        """Pick a random item, with a bias towards the last ten."""
        candidates = self._random.choice((items, items[-10:]))
        return self._random.choice(candidates)

    def _pick_point_in_time(self, selector: KeySelector) -> QueriedPointInTime | WallClockReading:
        """Pick a revision of a selected key, a point from an earlier diff, or a wall-clock reading."""
        kind = self._pick_weighted(revision=25, pinned=40, clock_reading=35)
        self._record_clock_reading()
        reading = self._pick_favoring_recent(self.clock_readings)
        known_keys = list(filter(selector.covers, self._model.versions_by_key))
        versions = self._list_written_versions(self._random.choice(known_keys or [selector.key_or_prefix]))
        # If there is no point of the chosen kind yet, fall back to the next kind.
        if kind == "revision" and versions:
            return self._model.make_point_at_revision(self._pick_favoring_recent(versions))
        if kind in ("revision", "pinned") and self.pinned_points:
            return self._pick_favoring_recent(self.pinned_points)
        return reading

    def _list_written_versions(self, key: bytes) -> list[KeyVersionRecord]:
        # The model's version 0 is a placeholder for the time before the first write.
        return [
            version for version in self._model.versions_by_key.get(key, [])[1:] if not version.is_restored
        ]

    def _pick_relative_time(self) -> RelativeTime:
        return RelativeTime(age_ms=self._random.choice((200, 2_000, 8_000)))

    async def _read_history(self) -> None:
        """Send a random kind of history read. ``HistoryCheckingClient`` checks the response."""
        clients = self._clients
        kind = self._pick_weighted(
            list_deleted=5,
            watch=7,
            read_at=21,
            list_versions=12,
            compare_members=10,
            relative_diff=15,
            absolute_diff=30,
        )
        selector = self._pick_key_selector()
        if self._plan.has_jobs and self._random.random() < _SHORT_LIVED_READ_PROBABILITY:
            selector = self._random.choice((JOBS_SELECTOR, _SESSIONS_SELECTOR))
        if kind == "list_deleted":
            prefix_selector = LONG_LIVED_SELECTOR if selector.kind == "key" else selector
            await clients.check_deleted_keys(self.pick_member(), prefix_selector)
        elif kind == "watch":
            await self._watch_random_key()
        elif kind == "read_at":
            await clients.check_read_at(self.pick_member(), selector, self._pick_point_in_time(selector))
        elif kind == "list_versions":
            await clients.check_version_list(self.pick_member(), self._random.choice(LONG_LIVED_KEYS))
        elif kind == "compare_members":
            self._record_clock_reading()
            reading = self._pick_favoring_recent(self.clock_readings)
            await clients.compare_member_diffs(self._registry.list_member_servers(), selector, reading)
        else:
            diff = await clients.fetch_and_check_diff(
                self.pick_member(),
                selector,
                self._pick_relative_time() if kind == "relative_diff" else self._pick_point_in_time(selector),
            )
            self.pinned_points.append(diff.until)
            self.clock_independent_points.append(diff.until)
            if diff.since not in self.pinned_points and not diff.since.is_revision:
                self.pinned_points.append(diff.since)

    async def _watch_random_key(self) -> None:
        key = self._random.choice(LONG_LIVED_KEYS)
        server = self.pick_member()
        if versions := self._list_written_versions(key):
            await self._clients.check_watch(server, key, self._pick_favoring_recent(versions))

    async def _roll_back(self) -> None:
        """Roll keys back. Most rollbacks are previewed with a diff, possibly on a different member."""
        selector = self._pick_key_selector()
        kind = self._pick_weighted(no_preview=30, relative_preview=30, absolute_preview=40)
        if kind == "no_preview":
            await self._clients.roll_back(self.pick_member(), selector, self._pick_point_in_time(selector))
            return
        preview = await self._clients.fetch_and_check_diff(
            self.pick_member(),
            selector,
            self._pick_relative_time() if kind == "relative_preview" else self._pick_point_in_time(selector),
        )
        await asyncio.sleep(self._random.choice((0.0, 0.5)))
        await self._clients.roll_back(self.pick_member(), selector, preview)

    async def _purge_random_key(self) -> None:
        key = self._random.choice(_PURGEABLE_KEYS)
        self.possibly_purged_keys.add(key)
        await self._clients.purge(self.pick_member(), key)
