"""Requests to the real REST API of simulated nodes, from clients and from nodes of other groups.

Each request has a connection of its own. It uses HTTP/1.0, so the response ends when the node closes that.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from raftkv.api import RestServer
from raftkv.base.cluster_id import RECEIVER, SENDER
from raftkv.client.requests import Reply, read_error
from raftkv.database.sharding.sharding import Answer, Forwarded
from raftkv.errors import NoQuorum, Outcome, TimedOut
from raftkv.kv.machine.sharding.owners import GroupIdentity
from raftkv.sim.node.server import SimFrontEnd, SimServer
from raftkv.sim.sharding.group_calls import SimOtherGroups
from raftkv.sim.world.loop import VirtualLoop, settle

_MEAN_DELAY_MS = 1.0

# A node that can't answer in time says so at the deadline, so clients wait this much longer.
_LATE_S = 0.1


class RestFrontEnd(SimFrontEnd):
    def __init__(self, server: SimServer, rest: RestServer) -> None:
        super().__init__(server)
        self.rest = rest


async def exchange(server: SimServer, request: Forwarded, timeout_s: float) -> Reply:
    """Returns the response of ``server`` to a request. Raises ``NoQuorum`` if it is down, or ``TimedOut``."""
    world, loop = server.context.world, asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    front_end = _front_end_of(server)
    path = f"{request.path}{'&' if '?' in request.path else '?'}timeout={max(1, int(timeout_s * 1000))}ms"
    response: asyncio.Future[bytes] = loop.create_future()

    def send(to: VirtualLoop, *call: Any) -> None:
        world.after(world.random.expovariate(1 / _MEAN_DELAY_MS), partial(to.post, *call))

    def arrive() -> None:
        sent = _encoded(request._replace(path=path))
        _Socket(front_end.rest(), sent, lambda data: send(loop, settle, response, data, None))

    send(server.loop, arrive)
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s + _LATE_S):
            if data := await response:
                return _decoded(server.name, data)
    raise TimedOut(f"{server.name} doesn't answer", outcome=Outcome.UNKNOWN)


async def listen(server: SimServer, request: Forwarded, for_s: float) -> Reply:
    """Returns the part of a stream that ``server`` sends within ``for_s``.

    Raises the same errors as ``exchange``.
    """
    front_end, sockets = _front_end_of(server), []

    def arrive() -> None:
        sockets.append(_Socket(front_end.rest(), _encoded(request), lambda data: None))

    process = server.loop
    process.post(arrive)
    await asyncio.sleep(for_s)
    for socket in sockets:
        process.post(socket.close)
        if socket.written:
            return _decoded(server.name, bytes(socket.written))
    raise TimedOut(f"{server.name} doesn't answer")


class RestGroups(SimOtherGroups):
    """Calls to other groups that can also forward users' requests, to any running node of the group."""

    async def send(
        self, urls: Sequence[str], identity: GroupIdentity | None, request: Forwarded, deadline: float
    ) -> Answer:
        servers = [
            server
            for url in urls
            if (server := self._network.servers.get(url)) and server.node and server.takes_requests
            if identity is None or identity.means(server.node.database.sharding.identity)
        ]
        if not servers:
            raise NoQuorum("no node of the group answers")
        names = {SENDER: str(self.own_identity())} | ({RECEIVER: str(identity)} if identity else {})
        reply = await exchange(
            self._network.world.random.choice(servers),
            request._replace(headers={**request.headers, **names}),
            deadline - self._server.loop.time(),
        )
        error = read_error(reply) if reply.status >= 400 else None
        return Answer(reply.status, reply.headers, _once(reply.body), lambda: None, error)


class _Socket(asyncio.Transport):
    """The node's end of a new connection. ``on_close`` gets all that the node has written."""

    def __init__(self, protocol: asyncio.Protocol, request: bytes, on_close: Callable[[bytes], None]) -> None:
        super().__init__({"peername": ("client", 0)})
        self._protocol = protocol
        self._on_close = on_close
        self._loop = asyncio.get_running_loop()
        self.written = bytearray()
        self._is_closing = False
        protocol.connection_made(self)
        protocol.data_received(request)

    def get_protocol(self) -> asyncio.Protocol:
        return self._protocol

    def write(self, data: Any) -> None:
        self.written += data

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing and not self._loop.is_closed():
            self._is_closing = True
            self._on_close(bytes(self.written))
            self._loop.call_soon(self._protocol.connection_lost, None)

    abort = close


def _front_end_of(server: SimServer) -> RestFrontEnd:
    if not server.is_open or not isinstance(server.front_end, RestFrontEnd):
        raise NoQuorum(f"{server.name} is down")
    return server.front_end


def _encoded(request: Forwarded) -> bytes:
    headers = {"Host": "localhost", **request.headers, "Content-Length": len(request.body)}
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"{request.method} {request.path} HTTP/1.0\r\n{lines}\r\n".encode() + request.body


def _decoded(name: str, data: bytes) -> Reply:
    head, _, body = data.partition(b"\r\n\r\n")
    first, *lines = head.decode().split("\r\n")
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    return Reply(name, int(first.split()[1]), headers, body)


async def _once(body: bytes) -> AsyncIterator[bytes]:
    yield body
