"""The network between real clients and the nodes of a simulated store. It delays and loses responses."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncGenerator
from functools import partial
from typing import Any

from raftkv.base.durations import seconds
from raftkv.client.async_client import AsyncClient
from raftkv.client.http.transport import CLOSED, Absent, Closed, Progress, Response, Transport, target_of
from raftkv.client.requests import Request
from raftkv.client.runtime.event_loop import EventLoopRuntime
from raftkv.client.runtime.interface import Runtime
from raftkv.database.sharding.sharding import Forwarded
from raftkv.errors import NoQuorum, TimedOut
from raftkv.sim.history.rest import exchange
from raftkv.sim.node.server import SimServer
from raftkv.sim.sharding.group_calls import GroupNetwork
from tools.shared_client.workload import has_joined_calls

# These are shares of the responses. Responses to joined calls are rarer, so more of them are lost.
_LOST, _LOST_IF_JOINED, _DELAYED = 0.03, 0.25, 0.3

# For this share of the lost responses, the node has crashed before it could send them.
_CRASHES = 0.2
_MEAN_DELAY_S = 0.03
_MAX_DOWN_MS = 1_500.0


class SimClient(AsyncClient):
    """The real client, on the simulated network."""

    def __init__(self, network: GroupNetwork, endpoints: list[str], **options: Any) -> None:
        self._network = network
        super().__init__(endpoints, **options)

    def _io(self) -> tuple[Runtime, Transport]:
        return EventLoopRuntime(), _Transport(self._network)


class _Transport:
    """A ``transport.Transport``. Each request has a connection of its own."""

    def __init__(self, network: GroupNetwork) -> None:
        self._network, self._world = network, network.world

    async def send(
        self, request: Request, endpoint: str, tls: ssl.SSLContext | None, progress: Progress
    ) -> Response:
        server, world = self._network.servers[endpoint], self._world
        if not server.is_open:
            raise Absent("connection refused")
        progress.is_connected = True
        # The timeout is removed from the query, because ``exchange`` adds it again.
        timeout_s = seconds(dict(request.query).get("timeout", "5s"))
        query = tuple(each for each in request.query if each[0] != "timeout")
        path = target_of(request._replace(query=query))
        sent = Forwarded(request.method, path, request.headers, request.body or b"")
        try:
            reply = await exchange(server, sent, timeout_s)
        except (NoQuorum, TimedOut):
            raise Closed(CLOSED) from None
        is_joined = has_joined_calls(request, reply)
        world.probes["calls joined"] += is_joined
        draw = 1.0 if self._network.is_reliable else world.random.random()
        lost = _LOST_IF_JOINED if is_joined else _LOST
        if draw < lost:
            world.note(f"the response of {server.name} to {request.method} {path} is lost")
            world.probes["response to joined calls lost"] += is_joined
            if draw < lost * _CRASHES:
                world.probes["leader crashed with joined calls"] += is_joined and server.leads
                world.after(0.0, partial(self._crash, server))
            raise Closed(CLOSED)
        if draw < lost + _DELAYED:
            await asyncio.sleep(world.random.expovariate(1 / _MEAN_DELAY_S))
        return Response(reply.status, reply.headers, _once(reply.body), lambda: None)

    async def close(self) -> None:
        pass

    def _crash(self, server: SimServer) -> None:
        server.kill()
        self._world.after(self._world.random.uniform(0, _MAX_DOWN_MS), server.start)


async def _once(body: bytes) -> AsyncGenerator[bytes]:
    yield body
