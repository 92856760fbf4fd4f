"""The event loop for unit tests: the simulator's loop and sockets, without fault injection.

When the loop is idle, the clock jumps to the next timer. So an hour takes no real time, and results don't
depend on machine load. A deadlocked test fails immediately.

Async tests run on this loop as on any other. Synchronous tests use the ``loop`` fixture, which only runs
while the test blocks: in ``run``, in ``skip``, or on a socket returned by ``connect``.
"""

import asyncio
import errno
import io
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from itertools import count
from math import inf
from typing import Any, cast
from weakref import WeakSet

from raftkv.sim.world.internals import switch_loop
from raftkv.sim.world.loop import ITERATION_MS, VirtualLoop
from raftkv.sim.world.network_loop import isolate_clients
from raftkv.sim.world.sockets import SocketNetwork
from raftkv.sim.world.world import SimWorld
from raftkv.transport.tls.listener import TlsProtocolFactory
from raftkv.transport.tls.reloading import CertificateReloader

WINDOW_BYTES = 256 << 10  # unread bytes that a connection buffers before its writer must wait
_START_MS = 1_000_000.0  # real clocks don't start at 0 either

# A blocking read must time out before the server closes the idle connection, or the test could mistake the
# close for a response.
_READ_DEADLINE_S = 60.0

# Periodic timers keep the loop busy even if the test hangs. No terminating test needs this many events.
_MAX_EVENTS = 5_000_000


class _LoopbackNetwork(SocketNetwork):
    def draw_delay_ms(self, one: str, other: str) -> float:
        return ITERATION_MS + self.host_delays_ms.get(one, 0.0) + self.host_delays_ms.get(other, 0.0)


@isolate_clients
class MemoryLoop(VirtualLoop):
    """A virtual-time loop for a single host, on which all names and addresses are local.

    ``sockets`` identifies each listener by its port as a string, for example to cut or delay its connections.
    """

    def __init__(self) -> None:
        self.world = SimWorld(seed=0)
        super().__init__(self.world, "127.0.0.1", get_disk_wait_s=self._tick_executor_clock)
        # Executor calls run on the loop's own thread. Their results are delayed by this duration.
        self.executor_call_s = 0.0
        self._executor_clock_s = 0.0
        self.world.now_ms = _START_MS
        self.sockets = _LoopbackNetwork(self.world)
        self.sockets.window_bytes = WINDOW_BYTES
        # Unhandled exceptions from callbacks and tasks. Any entry fails the test.
        self.unhandled_errors: list[dict[str, Any]] = []
        self.set_exception_handler(lambda _, context: self.unhandled_errors.append(context))
        self._ports = count(10_001)
        self._generators: WeakSet[AsyncGenerator[Any, Any]] = WeakSet()

    # -- for synchronous tests -----------------------------------------------------------------------------

    def run_until(self, condition: Callable[[], object], within_s: float = inf) -> None:
        """Run until ``condition`` holds. Raise ``TimeoutError`` on a hang, or after ``within_s``."""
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

    def start[T](self, work: Awaitable[T]) -> BlockingFuture[T]:
        """Schedule ``work``. It makes progress whenever the loop runs."""
        return BlockingFuture(self, asyncio.ensure_future(work, loop=self))

    def run[T](self, work: Awaitable[T]) -> T:
        """Run until ``work`` is done, and return its result."""
        return self.start(work).result()

    def call[T](self, function: Callable[..., T], *args: object) -> T:
        """Call ``function`` now, as if from a callback of this loop."""
        previous = switch_loop(self)
        try:
            return function(*args)
        finally:
            switch_loop(*previous)

    def skip(self, seconds: float) -> None:
        """Run the loop for ``seconds`` of virtual time."""
        self.run(asyncio.sleep(seconds))

    def listen(
        self,
        protocol: Callable[[], asyncio.Protocol],
        port: int = 0,
        certificates: CertificateReloader | None = None,
        on_shortage: object = None,
    ) -> MemoryListener:
        """Accept connections on ``port``, or on a free port if it is 0. ``certificates`` enables TLS."""
        if certificates is not None:
            protocol = cast(Any, TlsProtocolFactory(protocol, lambda: certificates.current.client_port))
        port = port or next(self._ports)
        if str(port) in self.sockets.listeners:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        self.sockets.listeners[str(port)] = self, protocol
        return MemoryListener(self.sockets, port)

    def connect(self, port: int) -> BlockingSocket:
        """Connect to ``port``. Raise ``ConnectionRefusedError`` if nothing is listening."""
        socket = BlockingSocket(self)
        self.run(self.create_connection(lambda: socket, port=port))
        return socket

    def finish(self) -> None:
        """Reset all connections and cancel all tasks, once the test and its fixtures have finished."""
        self.sockets.reset_connections(self)
        while tasks := self.running_tasks:
            for task in tasks:
                task.cancel()
            self.start(asyncio.wait(tasks)).result(_READ_DEADLINE_S)
        self.run(self.shutdown_asyncgens())
        self.kill()
        assert not self.unhandled_errors, self.unhandled_errors

    # -- for asyncio, and for raftkv's clients -------------------------------------------------------------

    run_until_complete = run  # type: ignore[assignment]

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Callable[[], Any], host: str = "", port: int = 0, **options: object
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        return await self.sockets.connect(self, str(options.get("sock", port)), protocol_factory())

    async def create_server(  # type: ignore[override]
        self, protocol_factory: Callable[[], Any], host: str = "", port: int = 0, **options: object
    ) -> MemoryServer:
        return MemoryServer(self.sockets, self.listen(protocol_factory, port).port)

    def get_exception_handler(self) -> Any:
        return self._exception_handler

    def set_debug(self, enabled: bool) -> None:
        """Do nothing: debug mode would only report callbacks that are slow in real time."""

    async def shutdown_asyncgens(self) -> None:
        await asyncio.gather(
            *(generator.aclose() for generator in list(self._generators)), return_exceptions=True
        )

    async def shutdown_default_executor(self, *args: object) -> None:
        """Do nothing: there are no threads to wait for."""

    def close(self) -> None:
        """Do nothing: pytest-asyncio calls this while sync fixtures still need the loop. See ``finish``."""

    def _tick_executor_clock(self) -> float:
        """Advance and return the clock that the loop reads before and after each executor call."""
        self._executor_clock_s += self.executor_call_s
        return self._executor_clock_s

    def _close_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        if not self.is_closed():
            self.create_task(cast("Coroutine[Any, Any, None]", generator.aclose()))


class BlockingFuture[T]:
    """The result of work started by a synchronous test, similar to ``concurrent.futures.Future``."""

    def __init__(self, loop: MemoryLoop, future: asyncio.Future[T]) -> None:
        self._loop = loop
        self._future = future

    def done(self) -> bool:
        return self._future.done()

    def result(self, timeout: float = inf) -> T:
        self._loop.run_until(self._future.done, timeout)
        return self._future.result()


class MemoryListener:
    """An in-memory listening port, similar to ``TcpAcceptor``."""

    def __init__(self, sockets: SocketNetwork, port: int) -> None:
        self.port = port
        self._listeners = sockets.listeners

    async def close(self) -> None:
        self._listeners.pop(str(self.port), None)


class MemoryServer:
    """The in-memory result of ``asyncio.start_server``. It doubles as its own listening socket."""

    def __init__(self, sockets: SocketNetwork, port: int) -> None:
        self.port = port
        self.sockets = [self]
        self._listeners = sockets.listeners

    async def __aenter__(self) -> MemoryServer:
        return self

    async def __aexit__(self, *error: object) -> None:
        self.close()

    def getsockname(self) -> tuple[str, int]:
        return "127.0.0.1", self.port

    def close(self) -> None:
        self._listeners.pop(str(self.port), None)

    async def wait_closed(self) -> None:
        """Return immediately, because closing is synchronous."""


class BlockingSocket(io.RawIOBase, asyncio.Protocol):
    """An in-memory connection with a blocking socket's methods. Each call runs the loop until it completes.

    Data is only read while the test waits for it, so a test that doesn't read acts as a slow client.
    """

    def __init__(self, loop: MemoryLoop) -> None:
        self._loop = loop
        self._received = bytearray()
        self._is_at_eof = False
        self._error: Exception | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.pause_reading()

    def data_received(self, data: bytes) -> None:
        self._received += data
        self._transport.pause_reading()

    def eof_received(self) -> bool:
        self._is_at_eof = True
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_at_eof = True
        self._error = exc

    def sendall(self, data: bytes) -> None:
        if self._transport.is_closing():
            raise self._error or BrokenPipeError(errno.EPIPE, "Broken pipe")
        self._transport.write(data)
        self._loop.run_until(lambda: not self._transport.get_write_buffer_size(), _READ_DEADLINE_S)

    def shutdown(self, how: int) -> None:
        """Close the sending side of the connection."""
        self._transport.write_eof()

    def recv(self, size_bytes: int) -> bytes:
        if not self._received:
            self._transport.resume_reading()
            self._loop.run_until(lambda: self._received or self._is_at_eof, _READ_DEADLINE_S)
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
    """Run the callbacks and tasks that can proceed without waiting for a timer."""
    for _ in range(20):
        await asyncio.sleep(0)


def simulate_process_pause(ms: float) -> None:
    """Advance virtual time without running timers, as if the process were paused."""
    cast(MemoryLoop, asyncio.get_running_loop()).world.now_ms += ms


def deadline_after(delay_ms: float) -> float:
    """Return the deadline ``delay_ms`` from now, in loop time."""
    return asyncio.get_running_loop().time() + delay_ms / 1000
