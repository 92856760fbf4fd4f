"""The server of the client port: makes connections, and ends them when the node stops.

It uses aiohttp's low-level ``web.Server`` instead of its ``Application``: this takes a fifth less time per
request, and errors of any origin, also those of aiohttp's parser, have the same form. See docs/decisions.
"""

from __future__ import annotations

import asyncio
from functools import cache
from importlib.util import find_spec
from typing import Any

from aiohttp import web

from raftkv.api.app import Dispatcher
from raftkv.api.http.audit import AuditLog
from raftkv.api.http.connection import Connection
from raftkv.api.http.connection_limits import Clients, Refusal
from raftkv.api.http.limits import ApiLimits
from raftkv.base.logs import get_logger
from raftkv.database import Database

logger = get_logger(__name__)

_LINGER_S = 10.0  # how long to read a body that isn't wanted: closed at once, the client would see a reset
_QUIET_S = 0.25  # while draining, connections that were idle for so long may be closed
_POLL_S = 0.01
_PASSES = 10  # of the event loop, in which errors reach the requests that wait


@cache
def _has_grpc() -> bool:
    if find_spec("ngh2") is None:
        logger.warning("Rejected a gRPC client. To serve it, run: pip install 'raftkv[etcd]', and restart")
        return False
    return True


class RestServer(web.Server):
    """Called for each new connection, it returns the protocol; see ``transport.acceptor``."""

    def __init__(self, database: Database, limits: ApiLimits, audit: AuditLog | None = None) -> None:
        self._settings: dict[str, Any] = {
            "access_log": None,
            "auto_decompress": False,  # values are stored as they were sent
            "lingering_time": _LINGER_S,
            "keepalive_timeout": limits.keep_alive_s,
        }
        self._database = database
        self.clients = Clients(limits)
        self._dispatcher = Dispatcher(database, limits, self.clients.budget, audit)
        super().__init__(self._dispatcher.handle)

    def __call__(self) -> Any:
        """The protocol of a new connection."""
        if not self.clients.has_room():
            return Refusal(self.clients, self._dispatcher.fast_path.common_lines)
        return Connection(self, self._loop, self._dispatcher.fast_path, self.clients, **self._settings)

    def load_grpc(self) -> asyncio.Future[None]:
        """Done once ``grpc`` can be called."""
        return self._dispatcher.load_gateway()

    def grpc(self, client: str) -> asyncio.Protocol | None:
        """The protocol of a connection that has begun like HTTP/2. None: it isn't installed."""
        if not _has_grpc():
            return None
        from raftkv.etcd.api.grpc import GrpcConnection  # noqa: PLC0415 - optional

        return GrpcConnection(self._dispatcher.gateway().server, self.clients, client)

    def connection_made(self, handler: Any, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        self.clients.opened(handler, transport)

    def connection_lost(self, handler: Any, exc: BaseException | None = None) -> None:
        super().connection_lost(handler, exc)
        self.clients.closed(handler)

    async def drain(self, within_s: float) -> None:
        """Answer requests with ``Connection: close``, until no connection is left, or the others have been
        idle for a while. A request that is on its way when its connection is closed would be lost.
        """
        traffic, loop = self._dispatcher.traffic, asyncio.get_running_loop()
        traffic.is_draining = True
        self._database.close_watches()
        self._dispatcher.forwarding.drain()
        if (gateway := self._dispatcher.fast_path.gateway) is not None:
            gateway.server.drain()
        for client in self.clients.all():
            client.drain()
        seen, quiet_since = -1, loop.time()
        deadline = loop.time() + within_s
        while self.clients and loop.time() < deadline:
            if traffic.begun != traffic.ended or traffic.begun != seen:
                seen, quiet_since = traffic.begun, loop.time()
            elif loop.time() - quiet_since >= _QUIET_S:
                return
            await asyncio.sleep(_POLL_S)

    async def close(self, within_s: float) -> None:
        """Answer the requests that have arrived, and close all connections. Call ``Driver.stop`` before: it
        ends the requests that wait for the cluster.
        """
        self._dispatcher.traffic.is_draining = True
        for _ in range(_PASSES):
            await asyncio.sleep(0)
        for connection in self.clients.all():
            connection.cut_short()
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + within_s
        while (left := self.clients.all()) and loop.time() < deadline_s:
            for connection in left:
                connection.close_idle()
            await asyncio.sleep(_POLL_S)
        await self.shutdown(_POLL_S)
