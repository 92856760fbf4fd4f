"""A client of a sharded store that writes over REST at any node, without idempotency keys or retries.

So most of its requests are forwarded to another group, and nothing detects a copy. Each request increments a
new key. That key must never exceed 1, and must not exist if the response says that nothing was applied.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from http import HTTPStatus

import msgspec

from raftkv.base.cluster_id import FORWARDED_HEADER
from raftkv.client.requests import Request, parse_error
from raftkv.consensus.types import InvariantViolation
from raftkv.errors import Outcome, RaftkvError
from raftkv.sim.node.rest import send_http_request
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.world import SimWorld
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.row import unpack_item

_MEAN_PAUSE_S = 0.03
_TIMEOUT_S = 0.6
_JSON_HEADERS = {"Accept": "application/json", "Content-Type": "application/json"}


class ForwardedWriteWorkload:
    def __init__(self, world: SimWorld, servers: Callable[[], Sequence[SimServer]], keys: int) -> None:
        """``servers`` returns the servers to choose from. The client uses the shards of ``keys`` counters."""
        self._world = world
        self._servers = servers
        self._key_count = keys

        # This maps each key to the largest value that it may have.
        self._max_values: dict[bytes, int] = {}

    async def run(self) -> None:
        """Writes until it is cancelled."""
        random = self._world.random
        while True:
            await asyncio.sleep(random.expovariate(1 / _MEAN_PAUSE_S))
            if servers := self._servers():
                key = f"{{k{random.randrange(self._key_count)}}}/{len(self._max_values)}"
                await self._increment(random.choice(servers), key)

    def check_at_most_once(self, name: str, machine: KvMachine) -> None:
        """Checks the keys in the state machine of the group ``name``. Raises ``InvariantViolation``."""
        for key, limit in self._max_values.items():
            row = machine.store.get_row(key)
            value = 0 if row is None else int(unpack_item(row).value)
            if value > limit:
                raise InvariantViolation(
                    f"{name} has applied the write of {key!r} {value} times, not {limit}"
                )

    async def _increment(self, server: SimServer, key: str) -> None:
        self._max_values[key.encode()] = 1
        body = msgspec.json.encode({"then": [{"increment": {"key": key}}]})
        try:
            reply = await send_http_request(
                server, Request("POST", "/v1/txn", (), _JSON_HEADERS, body), _TIMEOUT_S
            )
        except RaftkvError:
            return
        self._world.trace(f"{server.name} answers the write of {key} with {reply.status}")
        if reply.status == HTTPStatus.INTERNAL_SERVER_ERROR:
            raise InvariantViolation(f"{server.name} fails at the write of {key}: {reply.body!r}")
        if reply.status == HTTPStatus.OK:
            self._world.probes["write forwarded"] += FORWARDED_HEADER.lower() in reply.headers
        elif parse_error(reply).outcome is Outcome.NOT_APPLIED:
            self._max_values[key.encode()] = 0
