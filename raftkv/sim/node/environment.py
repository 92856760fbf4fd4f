"""``server.environment`` in virtual time, for the real node in a simulated process.

Calls in other threads are events outside the node's event loop. Each takes some time, and anything can happen
in between, even the end of the process. ``storage/`` is the real code, over ``files.SimFiles``.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv.config import Config
from raftkv.database import Database
from raftkv.database.sharding.sharding import OtherGroups
from raftkv.server.environment import FrontEnd
from raftkv.server.secrets import Secrets
from raftkv.sim.node.disk import THREAD_MS, SimDisk
from raftkv.sim.node.peers import SimPeers
from raftkv.sim.world.loop import settle
from raftkv.sim.world.world import Call
from raftkv.storage.wal import Wal
from raftkv.transport.events import PeerEvents
from raftkv.transport.wire.reports import Hello

if TYPE_CHECKING:
    from raftkv.sim.node.server import SimServer

T = TypeVar("T")

POLL_S = 0.005


class SimWorker:
    """A thread that makes one call after the other. Each takes as long as its fsyncs."""

    def __init__(self, server: SimServer, name: str) -> None:
        self._server = server
        self._loop = server.loop
        self._reads_snapshots = "reader" in name
        self._queue: deque[tuple[Callable[[], Any], asyncio.Future[Any] | None]] = deque()
        self._busy = False

    async def do(self, call: Callable[[], T]) -> T:
        future: asyncio.Future[T] = self._loop.create_future()
        self._put(call, future)
        return await future

    def later(self, call: Callable[[], object]) -> None:
        self._put(call, None)

    def close(self) -> None:
        pass

    def _put(self, call: Callable[[], Any], future: asyncio.Future[Any] | None) -> None:
        self._queue.append((call, future))
        if not self._busy:
            self._busy = True
            self._server.in_thread(THREAD_MS, self._next)

    def _next(self) -> None:
        call, future = self._queue.popleft()
        server, syncs = self._server, self._server.files.sync_calls
        result, error = None, None
        try:
            result = call()
        except Exception as raised:
            error = raised
        done: Call = partial(self._done, future, result, error)
        took_ms = 0.0
        if server.files.sync_calls > syncs:
            took_ms = sum([server.fsync_ms() for _ in range(server.files.sync_calls - syncs)])
            done = partial(server.fsyncs.then, done)
        server.in_thread(THREAD_MS + took_ms, done)
        server.sim.faults.on_snapshot_step(server, self._reads_snapshots)

    def _done(self, future: asyncio.Future[Any] | None, result: Any, error: Exception | None) -> None:
        if future is not None:
            self._loop.post(settle, future, result, error)
        self._busy = bool(self._queue)
        if self._busy:
            self._next()


class SimFrontEnd:
    """Simulated clients check whether it is open."""

    def __init__(self, server: SimServer) -> None:
        self._server = server

    async def open(self) -> None:
        self._server.is_open = True

    async def close(self) -> None:
        self._server.is_open = False

    async def drain(self, within_s: float) -> None:
        loop = self._server.loop
        until_s = loop.time() + within_s
        while self._server.has_pending and loop.time() < until_s:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        how = "with pending requests" if self._server.has_pending else "gracefully"
        self._server.sim.world.probes[f"stopped {how}"] += 1

    async def shutdown(self) -> None:
        pass


class SimEnvironment:
    """The environment of the current process of ``server``."""

    def __init__(self, server: SimServer, config: Config) -> None:
        self._server = server
        self._config = config
        self.secrets = Secrets(config)
        self.random = server.sim.world.random
        self.clock = server.loop.time

    def disk(
        self, wal: Wal, on_failure: Callable[[BaseException], None], on_fsync: Callable[[float], None]
    ) -> SimDisk:
        self._server.disk = SimDisk(self._server, wal, on_failure)
        return self._server.disk

    def peers(self, own: Hello, events: PeerEvents) -> SimPeers:
        peers = self._server.peers = SimPeers(self._server, own, events)
        return peers

    def worker(self, name: str) -> SimWorker:
        return SimWorker(self._server, name)

    def other_groups(self) -> OtherGroups | None:
        return self._server.sim.other_groups(self._server)

    def front_end(self, database: Database) -> FrontEnd:
        return self._server.sim.front_end(self._server, self._config, database)
