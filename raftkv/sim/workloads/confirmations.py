"""A simulated client that waits until all members confirm that they have applied an entry, as a write with
``?replicated=all`` does.

It checks that from then on, each of those members has applied the entry whenever it would serve a stale read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from math import inf

from raftkv.consensus.types import InvariantBroken, NodeId
from raftkv.sim.node.context import Context
from raftkv.sim.node.server import SimServer

# Only seeds from ``FIRST_SEED`` on have this client. Its random choices would change the runs of lower seeds,
# which the documentation and tools/mutants refer to.
FIRST_SEED = 1_000_000
_PAUSE_MS = 20.0


class ConfirmingClient:
    def __init__(self, context: Context, servers: Mapping[NodeId, SimServer]) -> None:
        self._context = context
        self._servers = servers
        self._world = context.world
        self._confirmed: dict[NodeId, int] = {}

    def start(self) -> None:
        self._world.after(self._world.random.expovariate(1 / _PAUSE_MS), self._next)

    def _next(self) -> None:
        self.start()
        self._check()
        servers = [server for server in self._servers.values() if server.takes_requests]
        if not servers:
            return
        server = self._world.random.choice(servers)
        assert server.node is not None
        deadline = (server.clock_ms + self._context.plan.timeout_ms) / 1000
        response = server.node.service.unconfirmed_members(deadline)
        response.add_done_callback(partial(self._done, server.node.replica.last_applied))

    def _done(self, index: int, response: asyncio.Future[list[NodeId]]) -> None:
        if response.result():
            return
        for name in self._context.checks.membership.members:
            self._confirmed[name] = max(index, self._confirmed.get(name, 0))
        self._check()

    def _check(self) -> None:
        for name, index in self._confirmed.items():
            server = self._servers[name]
            replica = server.replica

            # A node whose disk was replaced is not the member that has confirmed.
            if replica is None or server.is_replaced:
                continue
            if replica.up_to_date_ms > -inf and replica.last_applied < index:
                raise InvariantBroken(f"all members confirmed entry {index}, but {name} reads without it")
