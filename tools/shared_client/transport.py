"""Real clients that lose many responses to joined calls. The sockets alone would lose too few of them."""

from __future__ import annotations

import ssl
from collections.abc import AsyncGenerator
from contextlib import closing
from functools import partial
from typing import Any

from raftkv.client.async_client import AsyncClient
from raftkv.client.http.transport import CLOSED, Closed, Response, SendProgress, Transport
from raftkv.client.requests import Reply, Request
from raftkv.client.runtime.event_loop import EventLoopRuntime
from raftkv.client.runtime.interface import Runtime
from raftkv.sim.node.server import SimServer
from raftkv.sim.sharding.group_clusters import Clusters
from raftkv.sim.world.transport import SimulatedTransport
from tools.shared_client.workload import has_joined_calls

# This share of the responses to joined calls is lost, as long as the sockets have faults.
_LOST = 0.25

# For this share of the lost responses, the node has crashed before it could send them.
_CRASHES = 0.2
_MAX_DOWN_MS = 1_500.0


class SimClient(AsyncClient):
    """The real client, on the simulated sockets."""

    def __init__(self, clusters: Clusters, endpoints: list[str], **options: Any) -> None:
        self._clusters = clusters
        super().__init__(endpoints, **options)

    def _io(self) -> tuple[Runtime, Transport]:
        return EventLoopRuntime(), _LosingTransport(self._clusters)


class _LosingTransport(SimulatedTransport):
    def __init__(self, clusters: Clusters) -> None:
        super().__init__()
        self._clusters = clusters
        self._world = clusters.world

    async def send(
        self, request: Request, endpoint: str, tls: ssl.SSLContext | None, progress: SendProgress
    ) -> Response:
        with closing(await super().send(request, endpoint, tls, progress)) as response:
            body = await response.read()
        if has_joined_calls(request, Reply(endpoint, response.status, response.headers, body)):
            self._world.probes["calls joined"] += 1
            if self._clusters.sockets.faults is not None and self._world.random.random() < _LOST:
                self._note_loss(self._server_at(endpoint))
                raise Closed(CLOSED)
        return Response(response.status, response.headers, _once(body), lambda: None)

    def _server_at(self, url: str) -> SimServer:
        group = next(each for each in self._clusters.running if url in each.urls)
        return list(group.servers.values())[group.urls.index(url)]

    def _note_loss(self, server: SimServer) -> None:
        """Records that a response of ``server`` is lost. Sometimes a crash is the reason."""
        world = self._world
        world.note(f"a response of {server.name} to joined calls is lost")
        world.probes["response to joined calls lost"] += 1
        if world.random.random() < _CRASHES:
            world.probes["leader crashed with joined calls"] += server.leads
            world.after(0.0, partial(self._crash, server))

    def _crash(self, server: SimServer) -> None:
        server.kill()
        self._world.after(self._world.random.uniform(0, _MAX_DOWN_MS), server.start)


async def _once(body: bytes) -> AsyncGenerator[bytes]:
    yield body
