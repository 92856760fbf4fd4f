"""Fakes for threads, listening sockets and the clock, so that real nodes can run on a unit test's event loop.

Everything else is the code of ``raftkv serve``, with temporary files and without TLS.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import count
from random import Random
from typing import Any

import pytest

from raftkv.consensus.types import Index, StorageWrite
from raftkv.server.host.worker import resolve_future
from raftkv.server.os_environment import OsEnvironment
from raftkv.storage.disk import WalWriterStatistics
from raftkv.storage.wal import Wal
from raftkv.transport.acceptor import TcpAcceptor


class FakeIoThread:
    """A fake ``OsIoThread``. While it is paused, calls wait as if the disk were hung."""

    # Whether the current code would run on an I/O thread in production.
    is_working = False

    def __init__(self) -> None:
        self.waiting: deque[Callable[[], object]] = deque()
        self._loop = asyncio.get_running_loop()
        self._is_paused = False

    async def run[T](self, call: Callable[[], T]) -> T:
        future: asyncio.Future[T] = self._loop.create_future()

        def run() -> None:
            try:
                resolve_future(future, call(), None)
            except Exception as error:
                resolve_future(future, None, error)

        self.submit(run)
        return await future

    def submit(self, call: Callable[[], object]) -> None:
        self.waiting.append(call)
        self._loop.call_soon(self._run_pending_calls)

    def pause(self) -> None:
        self._is_paused = True

    def resume(self) -> None:
        self._is_paused = False
        self._loop.call_soon(self._run_pending_calls)

    def close(self) -> None:
        self._run_pending_calls()

    def _run_pending_calls(self) -> None:
        while self.waiting and not self._is_paused:
            FakeIoThread.is_working = True
            try:
                self.waiting.popleft()()
            finally:
                FakeIoThread.is_working = False


class FakeWalWriter:
    """A fake ``WalWriterThread``. Each write completes after ``fsync_s``."""

    fsync_s = 0.0001

    def __init__(self, wal: Wal, on_fsync: Callable[[float], None] = lambda seconds: None) -> None:
        self._wal = wal
        self._on_fsync = on_fsync
        self._loop = asyncio.get_running_loop()
        self._queue: deque[tuple[Callable[[], object], Callable[[], None]]] = deque()
        self._is_closed = False

    def write(self, write: StorageWrite, on_durable: Callable[[], None]) -> None:
        self._enqueue(partial(self._wal.append_and_sync, [write]), on_durable)

    def compact_through(self, index: Index, on_done: Callable[[], None]) -> None:
        def compact() -> None:
            # Like the real thread, append an empty batch first, which performs a requested rotation.
            self._wal.append([])
            self._wal.compact_through(index)

        self._enqueue(compact, on_done)

    def force_discard_through(self, index: Index) -> None:
        raise AssertionError("this disk is never full")

    def limit_appended_bytes(self, max_bytes: float) -> None:
        """Do nothing, because this disk is never full."""

    def statistics(self) -> WalWriterStatistics:
        return WalWriterStatistics(queued_operations=len(self._queue))

    def close(self) -> None:
        self._is_closed = True
        while self._queue:
            self._queue.popleft()[0]()
        self._wal.close()

    def _enqueue(self, work: Callable[[], object], on_done: Callable[[], None]) -> None:
        if not self._is_closed:
            self._queue.append((work, on_done))
            self._loop.call_later(self.fsync_s, self._complete_next_operation)

    def _complete_next_operation(self) -> None:
        if self._queue:
            work, on_done = self._queue.popleft()
            work()
            self._on_fsync(self.fsync_s)
            on_done()


@pytest.fixture(autouse=True)
def nodes_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run nodes, aiohttp and ``reserve_ports`` without sockets. Import this into a ``conftest.py``."""
    seeds = count()
    servers = dict[TcpAcceptor, Any]()
    create_environment = OsEnvironment.__init__

    def with_virtual_clock(environment: OsEnvironment, *arguments: Any) -> None:
        create_environment(environment, *arguments)
        environment.clock = asyncio.get_running_loop().time
        environment.random = Random(next(seeds))

    async def listen(acceptor: TcpAcceptor, host: str, port: int) -> None:
        servers[acceptor] = await asyncio.get_running_loop().create_server(
            acceptor._protocol_factory, host, port
        )

    async def stop_listening(acceptor: TcpAcceptor) -> None:
        if acceptor in servers:
            servers.pop(acceptor).close()

    # aiohttp passes the result of this function to ``create_connection``, as ``sock``.
    async def port_as_socket(addr_infos: list[Any], **options: object) -> int:
        return int(addr_infos[0][-1][1])

    monkeypatch.setattr(OsEnvironment, "__init__", with_virtual_clock)
    monkeypatch.setattr(
        OsEnvironment, "create_log_writer", lambda _, wal, on_failure, on_fsync: FakeWalWriter(wal, on_fsync)
    )
    monkeypatch.setattr(OsEnvironment, "create_io_thread", lambda _, name: FakeIoThread())
    monkeypatch.setattr(TcpAcceptor, "open", listen)
    monkeypatch.setattr(TcpAcceptor, "close", stop_listening)
    monkeypatch.setattr(TcpAcceptor, "port", property(lambda acceptor: servers[acceptor].port))
    monkeypatch.setattr("aiohappyeyeballs.start_connection", port_as_socket)
    monkeypatch.setattr("raftkv.launcher.is_port_free", lambda port: True)
    # No test simulates a power failure, and a real fsync is slow.
    monkeypatch.setattr("raftkv.storage.disk._fdatasync", lambda fd: None)
    monkeypatch.setattr("raftkv.storage.disk.OsFileSystem.sync_directory", lambda files, path: None)
    # This disk is never full, and each simulated kill copies the data directory with its reserve.
    monkeypatch.setattr("raftkv.storage.datadir._MAX_RESERVE_BYTES", 16 << 10)
    # These nodes don't use TLS, but would parse the system's CAs at each attempt to join.
    monkeypatch.setattr("ssl.SSLContext.load_default_certs", lambda context: None)
