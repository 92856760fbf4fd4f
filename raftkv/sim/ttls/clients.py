"""REST clients that write keys with TTLs, and check by true time that each ends neither early nor late.

They know only when they sent a request and got its response, and how much lateness the guarantees excuse for
the faults so far ("When a key's TTL ends" in ``docs/reference/guarantees.md``).
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Any

import msgspec

from raftkv.client.requests import QueryParams, Request, parse_error_response
from raftkv.consensus.types import InvariantViolation
from raftkv.errors import NotFound, RaftkvError
from raftkv.protocol.ring import shard_of_key
from raftkv.sim.node.rest import send_http_request
from raftkv.sim.sharding.group_clusters import SimGroupRegistry
from raftkv.sim.ttls.clock import TrueClock

# The hash tag puts all keys into one shard.
_PREFIX = "{login}"
SHARD = shard_of_key(_PREFIX.encode())

# The guarantee's 0.1 s, and the time to commit a deletion.
_MAX_LATE_MS = 100 + 100
# Cluster time is rounded to milliseconds.
_MAX_EARLY_MS = 5

_KEYS_PER_WRITE = 8
_TTL_RANGE_MS = (200, 20_000)
_MEAN_THINK_S = 0.5
_REQUEST_TIMEOUT_S = 2.0
_JSON_HEADERS = {"Accept": "application/json", "Content-Type": "application/json"}


@dataclass(frozen=True, slots=True)
class _Lifetime:
    """What an acknowledged put or touch implies for its key."""

    ttl_ms: int
    acknowledged_at_ms: float
    earliest_end_ms: float
    # Add ``TrueClock.excused_ms`` to this. The part of it that predates the key has been subtracted.
    latest_end_ms: float


class TtlClients:
    """Sends requests to random nodes. Raises ``InvariantViolation`` if a key ends at a wrong time."""

    def __init__(self, registry: SimGroupRegistry) -> None:
        self._registry = registry
        self._world = registry.world
        self._random = registry.world.random
        # The number of requests by error code, or "ok".
        self.outcomes = Counter[str]()
        self.clock = TrueClock(registry.world)
        # Includes the keys that have ended, because they must not come back.
        self._lifetimes: dict[str, _Lifetime] = {}
        self._key_numbers = count()
        self._restore_count = 0

    def forget_writes_since(self, backup_at_ms: float) -> None:
        """Stop checking the keys whose last write a restore may lose, including the writes in flight."""
        self._restore_count += 1
        self._lifetimes = {
            key: lifetime
            for key, lifetime in self._lifetimes.items()
            if lifetime.acknowledged_at_ms < backup_at_ms
        }

    async def run(self) -> None:
        """Be one client, until cancelled."""
        requests = (self.put_keys, self.list_keys, self._get_key, self._get_key_in_txn, self._touch_key)
        while True:
            await asyncio.sleep(self._random.expovariate(1 / _MEAN_THINK_S))
            with suppress(RaftkvError):
                await self._random.choice(requests)()

    # -- requests, which raise ``RaftkvError`` if they fail --------------------------------------------------

    async def put_keys(self) -> None:
        """Write new keys. Some start with only a part of their TTL, as in an import."""
        puts = []
        durations_ms = {}
        for _ in range(_KEYS_PER_WRITE):
            key = f"{_PREFIX}{next(self._key_numbers)}"
            remaining_ms = self._random.randint(*_TTL_RANGE_MS)
            ttl_ms = remaining_ms * self._random.choice((1, 1, 2))
            durations_ms[key] = ttl_ms, remaining_ms
            part = {"remaining": f"{remaining_ms}ms"} if remaining_ms < ttl_ms else {}
            puts.append({"put": {"key": key, "value": "", "ttl": f"{ttl_ms}ms", **part}})
        record_lifetime = self._begin_write()
        await self._send("POST", "/v1/txn", body={"then": puts})
        for key, (ttl_ms, remaining_ms) in durations_ms.items():
            record_lifetime(key, ttl_ms, remaining_ms)

    async def list_keys(self) -> None:
        check = self._begin_read(self._lifetimes)
        query = (("prefix", _PREFIX), ("keys_only", "true"), ("limit", "1000"), self._draw_consistency())
        page = await self._send("GET", "/v1/kv", query)
        check({item["key"] for item in page["items"]})

    async def _get_key(self) -> None:
        key = self._pick_key()
        check = self._begin_read([key])
        try:
            await self._send("GET", f"/v1/kv/{key}", (("format", "json"), self._draw_consistency()))
        except NotFound:
            check([])
        else:
            check([key])

    async def _get_key_in_txn(self) -> None:
        key = self._pick_key()
        check = self._begin_read([key])
        response = await self._send("POST", "/v1/txn", body={"then": [{"get": {"key": key}}]})
        check([key] if response["results"][0]["get"]["item"] else [])

    async def _touch_key(self) -> None:
        key = self._pick_key()
        check = self._begin_read([key])
        record_lifetime = self._begin_write()
        # A touch without a response may restart the TTL at any time, so the key isn't checked any more.
        lifetime = self._lifetimes.pop(key, None)
        if lifetime is None:
            return
        restore_count = self._restore_count
        response = await self._send("POST", "/v1/txn", body={"then": [{"touch": {"key": key}}]})
        if self._restore_count == restore_count:
            self._lifetimes[key] = lifetime
            is_found = response["results"][0]["touch"]["item"] is not None
            check([key] if is_found else [])
            if is_found:
                record_lifetime(key, lifetime.ttl_ms, lifetime.ttl_ms)

    def _draw_consistency(self) -> tuple[str, str]:
        return "consistency", self._random.choice(("linearizable", "lease"))

    def _pick_key(self) -> str:
        """Pick a key at random, or the latest that must have ended, because the sweep gets to that last."""
        cutoff_ms = self.clock.now_ms - self.clock.excused_ms
        ended = {
            key: lifetime.latest_end_ms
            for key, lifetime in self._lifetimes.items()
            if lifetime.latest_end_ms < cutoff_ms
        }
        if ended and self._random.random() < 0.7:
            return max(ended, key=ended.__getitem__)
        return self._random.choice(list(self._lifetimes) or [_PREFIX])

    async def _send(self, method: str, path: str, query: QueryParams = (), body: Any = None) -> Any:
        group = self._random.choice(list(self._registry.live_groups.values()))
        server = self._random.choice(list(group.servers.values()))
        content = None if body is None else msgspec.json.encode(body)
        try:
            response = await send_http_request(
                server, Request(method, path, query, _JSON_HEADERS, content), _REQUEST_TIMEOUT_S
            )
            if response.status in (400, 500):
                raise InvariantViolation(f"{server.name} fails at {method} {path}: {response.body!r}")
            if response.status > 400:
                raise parse_error_response(response)
        except RaftkvError as error:
            self.outcomes[error.code] += 1
            self._world.trace(f"{server.name} {method} {path}: {error.code}: {error.detail}")
            raise
        self.outcomes["ok"] += 1
        self._world.trace(f"{server.name} {method} {path}: ok")
        return response.json()

    # -- checks ----------------------------------------------------------------------------------------------

    def _begin_write(self) -> Callable[[str, int, int], None]:
        """Return a function that records a key's TTL and remaining time, once the write has succeeded."""
        sent_at_ms = self.clock.now_ms
        excused_before_ms = self.clock.excused_by_past_faults_ms
        restore_count = self._restore_count

        def record_lifetime(key: str, ttl_ms: int, remaining_ms: int) -> None:
            if self._restore_count == restore_count:
                self._lifetimes[key] = _Lifetime(
                    ttl_ms,
                    acknowledged_at_ms=self.clock.now_ms,
                    earliest_end_ms=sent_at_ms + remaining_ms - _MAX_EARLY_MS,
                    latest_end_ms=self.clock.now_ms + remaining_ms + _MAX_LATE_MS - excused_before_ms,
                )

        return record_lifetime

    def _begin_read(self, keys: Collection[str]) -> Callable[[Collection[str]], None]:
        """Return a function that checks which of ``keys`` the response has found."""
        sent_at_ms = self.clock.now_ms
        lifetimes = {key: self._lifetimes[key] for key in keys if key in self._lifetimes}
        return lambda found_keys: self._check_read(sent_at_ms, lifetimes, found_keys)

    def _check_read(
        self, sent_at_ms: float, lifetimes: Mapping[str, _Lifetime], found_keys: Collection[str]
    ) -> None:
        excused_ms = self.clock.excused_ms
        for key, lifetime in lifetimes.items():
            if self._lifetimes.get(key) is not lifetime:
                continue  # It was touched or forgotten during the read.
            late_ms = sent_at_ms - lifetime.latest_end_ms - excused_ms
            early_ms = lifetime.earliest_end_ms - self.clock.now_ms
            if key in found_keys and late_ms > 0:
                raise InvariantViolation(f"TTL: {key} is found {late_ms:.0f} ms later than guaranteed")
            if key not in found_keys and early_ms > 0:
                raise InvariantViolation(f"TTL: {key} has ended at least {early_ms:.0f} ms early")
