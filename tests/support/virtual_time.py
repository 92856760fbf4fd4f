"""The event loop of unit tests: the simulator's loop and sockets, without its faults.

The clock jumps to the next timer when there is nothing else to do. So an hour takes no time, and a busy
machine gives the same result as a quiet one. A test that waits for what can't happen fails at once.

Async tests run on this loop as on any other. A plain test takes the fixture ``loop``, which only runs while
the test waits: in ``run``, in ``skip``, or in a call of a socket that ``connect`` has returned.
"""

from __future__ import annotations

import asyncio
import errno
import io
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from itertools import count
from math import inf
from typing import Any, Generic, TypeVar, cast
from weakref import WeakSet

from raftkv.sim.world.internals import get_running_loop_or_none, set_running_loop
from raftkv.sim.world.loop import ITERATION_MS, VirtualLoop
from raftkv.sim.world.sockets import SocketNetwork
from raftkv.sim.world.transport import SimHttpTransport
from raftkv.sim.world.world import SimWorld
from raftkv.transport.tls.listener import TlsProtocolFactory
from raftkv.transport.tls.reloading import CertificateReloader

T = TypeVar("T")

WINDOW_BYTES = 256 << 10  # how much a connection holds unread before its writer must wait
_START_MS = 1_000_000.0  # real clocks don't begin at 0 either

# A blocking read gives up before a server closes an idle connection, which would look like an answer.
_READ_DEADLINE_S = 60.0

# Timers that repeat keep a loop busy while its test hangs. No test that ends needs so many events.
_MAX_EVENTS = 5_000_000


class _Loopback(SocketNetwork):
    def draw_delay_ms(self, one: str, other: str) -> float:
        return ITERATION_MS + self.host_delays_ms.get(one, 0.0) + self.host_delays_ms.get(other, 0.0)


class MemoryLoop(VirtualLoop):
    """One host, on which all names and addresses are local. ``sockets`` knows each listener by its port as a
    string, for example to cut or to slow down its connections.
    """

    def __init__(self) -> None:
        self.world = SimWorld(seed=0)
        super().__init__(self.world, "127.0.0.1", get_disk_wait_s=self._tick_executor_clock)
        # A call in an executor runs on the loop's own thread. Its result arrives this much later.
        self.executor_call_s = 0.0
        self._executor_clock_s = 0.0
        self.world.now_ms = _START_MS
        self.sockets = _Loopback(self.world)
        self.sockets.window_bytes = WINDOW_BYTES
        # These are the errors of callbacks and tasks that no code has seen. Each one fails the test.
        self.complaints: list[dict[str, Any]] = []
        self.set_exception_handler(lambda _, context: self.complaints.append(context))
        self._ports = count(10_001)
        self._generators: WeakSet[AsyncGenerator[Any, Any]] = WeakSet()

    # -- for plain tests -----------------------------------------------------------------------------------

    def run_until(self, condition: Callable[[], object], within_s: float = inf) -> None:
        """Run until ``condition`` holds. Raises ``TimeoutError`` if it can't, or takes over ``within_s``."""
        assert not self.is_running(), "An async test must use await, and can't block"
        deadline_ms = self.world.now_ms + 1000 * within_s
        hooks = sys.get_asyncgen_hooks()
        last_event = self.world.executed_event_count + _MAX_EVENTS
        sys.set_asyncgen_hooks(self._generators.add, self._close_generator)
        try:
            while not condition():
                if not self.world.run_next_event():
                    raise TimeoutError("This would hang: all tasks wait, and no timer is set")
                if self.world.executed_event_count > last_event:
                    raise TimeoutError(f"This seems to hang: it still waits after {_MAX_EVENTS:,} events")
                if self.world.now_ms > deadline_ms:
                    raise TimeoutError(f"Gave up after {within_s:g} s of virtual time")
        finally:
            sys.set_asyncgen_hooks(*hooks)

    def start(self, work: Awaitable[T]) -> Pending[T]:
        """Begin ``work``. It proceeds whenever the loop runs."""
        return Pending(self, asyncio.ensure_future(work, loop=self))

    def run(self, work: Awaitable[T]) -> T:
        """Run until ``work`` is done, and return its result."""
        return self.start(work).result()

    def call(self, function: Callable[..., T], *args: object) -> T:
        """Call ``function`` now, as if from a callback of this loop."""
        before = get_running_loop_or_none()
        set_running_loop(self)
        try:
            return function(*args)
        finally:
            set_running_loop(before)

    def skip(self, seconds: float) -> None:
        """Run for so long."""
        self.run(asyncio.sleep(seconds))

    def listen(
        self,
        protocol: Callable[[], asyncio.Protocol],
        port: int = 0,
        certificates: CertificateReloader | None = None,
        on_shortage: object = None,
    ) -> Listener:
        """Accept connections at ``port``, or at a free one. With ``certificates``, they use TLS."""
        if certificates is not None:
            protocol = cast(Any, TlsProtocolFactory(protocol, lambda: certificates.current.client_port))
        port = port or next(self._ports)
        if str(port) in self.sockets.listeners:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        self.sockets.listeners[str(port)] = self, protocol
        return Listener(self.sockets, port)

    def connect(self, port: int) -> BlockingSocket:
        """Raises ``ConnectionRefusedError`` if nothing listens at ``port``."""
        socket = BlockingSocket(self)
        self.run(self.create_connection(lambda: socket, port=port))
        return socket

    def finish(self) -> None:
        """End all tasks and connections, after the test and its fixtures."""
        self.sockets.reset_connections(self)
        while tasks := [task for task in self._tasks if not task.done()]:
            for task in tasks:
                task.cancel()
            self.start(asyncio.wait(tasks)).result(_READ_DEADLINE_S)
        self.run(self.shutdown_asyncgens())
        self.kill()
        assert not self.complaints, self.complaints

    # -- for asyncio, and for raftkv's clients -------------------------------------------------------------

    run_until_complete = run  # type: ignore[assignment]

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Callable[[], Any], host: str = "", port: int = 0, **options: object
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        return await self.sockets.connect(self, str(options.get("sock", port)), protocol_factory())

    async def create_server(  # type: ignore[override]
        self, protocol_factory: Callable[[], Any], host: str = "", port: int = 0, **options: object
    ) -> Server:
        return Server(self.sockets, self.listen(protocol_factory, port).port)

    def client_transport(self) -> SimHttpTransport:
        return SimHttpTransport()

    def get_exception_handler(self) -> Any:
        return self._exception_handler

    def set_debug(self, enabled: bool) -> None:
        """Debug mode would only report callbacks that are slow in real time."""

    async def shutdown_asyncgens(self) -> None:
        await asyncio.gather(*(each.aclose() for each in list(self._generators)), return_exceptions=True)

    async def shutdown_default_executor(self, *args: object) -> None:
        """There are no threads to wait for."""

    def close(self) -> None:
        """pytest-asyncio calls this while the test's plain fixtures still need the loop: see ``finish``."""

    def _tick_executor_clock(self) -> float:
        """The loop reads this clock before and after each call in an executor."""
        self._executor_clock_s += self.executor_call_s
        return self._executor_clock_s

    def _close_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        if not self.is_closed():
            self.create_task(cast("Coroutine[Any, Any, None]", generator.aclose()))


class Pending(Generic[T]):
    """Work that a plain test has started. It resembles ``concurrent.futures.Future``."""

    def __init__(self, loop: MemoryLoop, future: asyncio.Future[T]) -> None:
        self._loop = loop
        self._future = future

    def done(self) -> bool:
        return self._future.done()

    def result(self, timeout: float = inf) -> T:
        self._loop.run_until(self._future.done, timeout)
        return self._future.result()


class Listener:
    """A port that accepts connections in memory. It resembles ``TcpAcceptor``."""

    def __init__(self, sockets: SocketNetwork, port: int) -> None:
        self.port = port
        self._listeners = sockets.listeners

    async def close(self) -> None:
        self._listeners.pop(str(self.port), None)


class Server:
    """What ``asyncio.start_server`` returns. It is also its own only socket."""

    def __init__(self, sockets: SocketNetwork, port: int) -> None:
        self.port = port
        self.sockets = [self]
        self._listeners = sockets.listeners

    async def __aenter__(self) -> Server:
        return self

    async def __aexit__(self, *error: object) -> None:
        self.close()

    def getsockname(self) -> tuple[str, int]:
        return "127.0.0.1", self.port

    def close(self) -> None:
        self._listeners.pop(str(self.port), None)

    async def wait_closed(self) -> None:
        """Closing takes no time."""


class BlockingSocket(io.RawIOBase, asyncio.Protocol):
    """A connection in memory with the methods of a blocking socket. Each call runs the loop until it is done.

    Data is only read while the test waits for some, so a test that doesn't read is a slow client.
    """

    def __init__(self, loop: MemoryLoop) -> None:
        self._loop = loop
        self._received = bytearray()
        self._has_ended = False
        self._error: Exception | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.pause_reading()

    def data_received(self, data: bytes) -> None:
        self._received += data
        self._transport.pause_reading()

    def eof_received(self) -> bool:
        self._has_ended = True
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self._has_ended, self._error = True, exc

    def sendall(self, data: bytes) -> None:
        if self._transport.is_closing():
            raise self._error or BrokenPipeError(errno.EPIPE, "Broken pipe")
        self._transport.write(data)
        self._loop.run_until(lambda: not self._transport.get_write_buffer_size(), _READ_DEADLINE_S)

    def shutdown(self, how: int) -> None:
        """Send nothing more."""
        self._transport.write_eof()

    def recv(self, size_bytes: int) -> bytes:
        if not self._received:
            self._transport.resume_reading()
            self._loop.run_until(lambda: self._received or self._has_ended, _READ_DEADLINE_S)
        if not self._received and self._error is not None:
            raise self._error
        data = bytes(self._received[:size_bytes])
        del self._received[:size_bytes]
        return data

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def makefile(self, mode: str) -> io.BufferedReader[BlockingSocket]:
        return io.BufferedReader(self)

    def close(self) -> None:
        self._transport.close()
        super().close()


async def advance(ms: float) -> None:
    """Let virtual time pass."""
    await asyncio.sleep(ms / 1000)


async def settle() -> None:
    """Let everything run that can without waiting for a timer."""
    for _ in range(20):
        await asyncio.sleep(0)


def stand_still(ms: float) -> None:
    """Let virtual time pass as for a process that is paused: no timer runs meanwhile."""
    cast(MemoryLoop, asyncio.get_running_loop()).world.now_ms += ms


def after(delay_ms: float) -> float:
    """A deadline: the loop's time after ``delay_ms``."""
    return asyncio.get_running_loop().time() + delay_ms / 1000
