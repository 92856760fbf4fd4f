"""A workload that checks that a write forwarded between a sharded store's groups is applied at most once.

The client writes over REST to random nodes, so most requests are forwarded to another group. It uses neither
retries nor idempotency keys, so the store can't deduplicate a request. Each request increments a new key,
which must never exceed 1, and must not exist if the response reports ``not_applied``.
"""

import asyncio
from collections.abc import Callable, Sequence
from http import HTTPStatus

import msgspec

from raftkv.client.requests import Request, parse_error_response
from raftkv.consensus.types import InvariantViolation
from raftkv.errors import Outcome, RaftkvError
from raftkv.protocol.cluster_id import FORWARDED_HEADER
from raftkv.sim.node.rest import send_http_request
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.world import SimWorld
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.row import unpack_item

_MEAN_PAUSE_S = 0.03
_TIMEOUT_S = 0.6
_JSON_HEADERS = {"Accept": "application/json", "Content-Type": "application/json"}


class ForwardedWriteWorkload:
    """A single client that increments a new key with every request."""

    def __init__(
        self, world: SimWorld, get_servers: Callable[[], Sequence[SimServer]], key_count: int
    ) -> None:
        """Create the workload.

        ``get_servers`` returns the servers to choose from. ``key_count`` is the number of ``CounterWorkload``
        keys, whose shards this client also writes to.
        """
        self._world = world
        self._get_servers = get_servers
        self._key_count = key_count

        # The highest value that each key may have: 1, or 0 if its write was reported as not applied.
        self._max_values: dict[bytes, int] = {}

    async def run(self) -> None:
        """Send writes until cancelled."""
        random = self._world.random
        while True:
            await asyncio.sleep(random.expovariate(1 / _MEAN_PAUSE_S))
            if servers := self._get_servers():
                # For example, "{k2}/17". Only the part in braces determines the shard, so the key is in the
                # same shard as the counter "k2".
                key = f"{{k{random.randrange(self._key_count)}}}/{len(self._max_values)}"
                await self._increment(random.choice(servers), key)

    def check_at_most_once(self, group_name: str, machine: KvMachine) -> None:
        """Raise ``InvariantViolation`` if the group's state machine applied a write too often."""
        for key, max_value in self._max_values.items():
            row = machine.store.get_row(key)
            value = 0 if row is None else int(unpack_item(row).value)
            if value > max_value:
                raise InvariantViolation(
                    f"{group_name} has applied the write of {key!r} {value} times, not {max_value}"
                )

    async def _increment(self, server: SimServer, key: str) -> None:
        self._max_values[key.encode()] = 1
        body = msgspec.json.encode({"then": [{"increment": {"key": key}}]})
        try:
            response = await send_http_request(
                server, Request("POST", "/v1/txn", (), _JSON_HEADERS, body), _TIMEOUT_S
            )
        except RaftkvError:
            return
        self._world.trace(f"{server.name} answers the write of {key} with {response.status}")
        if response.status == HTTPStatus.INTERNAL_SERVER_ERROR:
            raise InvariantViolation(f"{server.name} returned 500 for the write of {key}: {response.body!r}")
        if response.status == HTTPStatus.OK:
            self._world.probes["write forwarded"] += FORWARDED_HEADER.lower() in response.headers
        elif parse_error_response(response).outcome is Outcome.NOT_APPLIED:
            self._max_values[key.encode()] = 0
