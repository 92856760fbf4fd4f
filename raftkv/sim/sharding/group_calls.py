"""Calls between the groups of a simulated store. They are lost and repeated, and copies arrive late."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgpack

from raftkv.database.sharding.groups import unpack_call
from raftkv.database.sharding.sharding import Answer, Forwarded
from raftkv.database.types import GroupApi
from raftkv.errors import NoQuorum, RaftkvError
from raftkv.kv.machine.sharding.owners import GroupIdentity
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.loop import settle
from raftkv.sim.world.world import World

# This share of the calls is lost, and so is this share of the answers.
LOST = 0.03
REPEATED = 0.3
LATEST_COPY_MS = 1_000.0
_MEAN_DELAY_MS = 1.0

# The first attempt times out quickly, so that a run of a few seconds has many moves.
_FIRST_ATTEMPT_S = 0.15
_PAUSE_S = 0.02

Settle = Callable[[object, RaftkvError | None], None]


class GroupNetwork:
    """The network for calls between all nodes of the store."""

    def __init__(self, world: World) -> None:
        self.world = world

        # The servers are indexed by their client URLs.
        self.servers: dict[str, SimServer] = {}
        self.is_reliable = False

    def send(
        self, url: str, meant: GroupIdentity | None, call: bytes, timeout_s: float, then: Settle
    ) -> None:
        """Sends a call to ``url``. Only the cluster ``meant`` may answer, if one is given.

        ``then`` gets the result or the error, unless the call or the answer is lost.
        """
        arrive = partial(self._arrive, url, meant, call, timeout_s)
        self._later(partial(arrive, then))
        if not self.is_reliable and self.world.random.random() < REPEATED:
            copy = partial(arrive, lambda result, error: None)
            self.world.after(self.world.random.uniform(0, LATEST_COPY_MS), copy)

    def _later(self, call: Callable[[], None]) -> None:
        random = self.world.random
        if self.is_reliable or random.random() >= LOST:
            self.world.after(random.expovariate(1 / _MEAN_DELAY_MS), call)

    def _arrive(
        self, url: str, meant: GroupIdentity | None, call: bytes, timeout_s: float, then: Settle
    ) -> None:
        server = self.servers.get(url)
        node = None if server is None else server.node
        if server is None or node is None or not server.is_open:
            self._later(partial(then, None, NoQuorum(f"nothing listens at {url}")))
            return
        if meant is not None and not meant.means(node.database.sharding.identity):
            self._later(partial(then, None, NoQuorum(f"another cluster is at {url}")))
            return
        own = node.database.shard_admin.own

        async def answer() -> None:
            method, arguments = unpack_call(call)
            result, failure = None, None
            try:
                result = await own.call(method, *arguments, deadline=server.loop.time() + timeout_s)
            except RaftkvError as error:
                failure = error
            except Exception as error:
                self.world.fail(error)
            packed = msgpack.packb(result)
            self._later(lambda: then(msgpack.unpackb(packed, strict_map_key=False), failure))

        server.loop.spawn(answer)


class SimOtherGroups:
    """Implements ``database.sharding.sharding.OtherGroups`` for the current process of ``server``."""

    own_identity: Callable[[], GroupIdentity]
    max_waiting = 0

    def __init__(self, network: GroupNetwork, server: SimServer) -> None:
        self._network = network
        self._server = server

    def has_credentials(self) -> bool:
        return True

    def connect(self, urls: Sequence[str], identity: GroupIdentity | None) -> GroupApi:
        return _Link(self._network, self._server, urls, identity)

    async def send(
        self, urls: Sequence[str], identity: GroupIdentity | None, request: Forwarded, deadline: float
    ) -> Answer:
        raise NotImplementedError("REST isn't simulated")

    async def close(self) -> None:
        pass


class _Link:
    """Implements ``GroupApi``. As real clients do, it repeats calls at other nodes."""

    def __init__(
        self, network: GroupNetwork, server: SimServer, urls: Sequence[str], identity: GroupIdentity | None
    ) -> None:
        self._network = network
        self._loop = server.loop
        self._urls = urls
        self._identity = identity

    async def call(self, method: str, *arguments: Any, deadline: float) -> Any:
        call, loop = bytes(msgpack.packb((method, *arguments))), self._loop
        attempt_s = _FIRST_ATTEMPT_S
        while (left_s := deadline - loop.time()) > 0:
            answer: asyncio.Future[Any] = loop.create_future()
            url = self._network.world.random.choice(self._urls)
            self._network.send(
                url, self._identity, call, left_s, lambda *done, to=answer: loop.post(settle, to, *done)
            )
            try:
                async with asyncio.timeout(min(left_s, attempt_s)):
                    return await answer
            except TimeoutError:
                attempt_s *= 2
            except RaftkvError as error:
                if error.status < NoQuorum.status:
                    raise
            await asyncio.sleep(_PAUSE_S)
        raise NoQuorum("the group doesn't answer")
