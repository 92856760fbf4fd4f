"""Patches that run CLI commands in virtual time, without threads, sockets or processes.

The blocking client runs the same coroutines as ``AsyncClient``. Here they run on the test's event loop, which
also serves the nodes. Tasks of that loop make progress whenever a command waits.
"""

import asyncio
import signal
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf
from types import SimpleNamespace
from typing import IO, Any

import pytest

from raftkv import AsyncClient, Client, Run
from raftkv.base import threads
from raftkv.cli.coordination.child import SIGKILL_TTL_FRACTION, SIGTERM_TTL_FRACTION
from raftkv.client.http.transports.loop_transport import PerLoopTransport
from raftkv.client.runtime.event_loop import EventLoopRuntime
from raftkv.client.sync import buffers
from raftkv.client.sync.runner import CoroutineRunner
from tests.support.virtual_time import MemoryLoop, advance


class _InMemoryRuntime(EventLoopRuntime):
    is_rejecting_calls = False

    def ensure_task_started(self, task: object) -> None:
        """Do nothing, because the event loop starts its tasks automatically."""


def patch_blocking_client(loop: MemoryLoop, patch: pytest.MonkeyPatch) -> None:
    """Make ``Client``, ``asyncio.run`` and the ``time`` module use ``loop``. CLI threads run inline."""

    def create_runner(runner: Any) -> None:
        runner.runtime = _InMemoryRuntime()
        runner.transport = PerLoopTransport()
        runner.run = loop.run

    patch.setattr(CoroutineRunner, "__init__", create_runner)
    patch.setattr(CoroutineRunner, "close", lambda runner: loop.run(runner.transport.close()))
    patch.setattr(buffers, "ThreadTask", loop.create_task)
    patch.setattr(threads, "Thread", lambda target, daemon: SimpleNamespace(start=target))
    patch.setattr(time, "monotonic", loop.time)
    patch.setattr(time, "clock_gettime", lambda clock: loop.time())
    patch.setattr(time, "sleep", loop.skip)
    patch.setattr(asyncio, "run", loop.run)
    patch.setattr(signal, "signal", lambda number, handler: signal.getsignal(number))
    patch.setattr("raftkv.cli.coordination.supervision.start_orphan_reaper", lambda: None)


def patch_client_schedule(loop: MemoryLoop, patch: pytest.MonkeyPatch) -> None:
    """Make ``Client.schedule`` call its function outside ``loop``, so that the function can block."""

    def schedule(
        client: Client, name: str, cron: str, function: Callable[[Run], None], **options: Any
    ) -> None:
        calls: list[tuple[Run, asyncio.Future[None]]] = []

        async def enqueue_run(run: Run) -> None:
            calls.append((run, returned := loop.create_future()))
            await returned

        task = loop.create_task(AsyncClient.schedule(client._inner, name, cron, enqueue_run, **options))
        while loop.run_until(lambda: calls or task.done()) or calls:
            run, returned = calls.pop()
            try:
                function(run)
            except Exception as error:
                returned.done() or returned.set_exception(error)
            else:
                returned.done() or returned.set_result(None)
        task.result()

    patch.setattr(Client, "schedule", schedule)
    patch.setattr(time, "time", loop.time)


@dataclass
class FakeProcessGroup:
    """A fake of a COMMAND's process group and its watchdog.

    The group leader is a task whose result is the exit code. SIGTERM kills it unless ``ignores_sigterm`` is
    set. With ``has_worker``, a second process stays alive until it receives SIGKILL.
    """

    command: tuple[str, ...]
    variables: Mapping[str, str]
    work: asyncio.Task[int | None]
    ttl_s: float
    until_s: float
    ignores_sigterm: bool
    has_worker: bool
    stdin: bytes | None
    # (target, signal, elapsed seconds)
    signals: list[tuple[str, str, float]] = field(default_factory=list)
    started_s: float = field(default_factory=lambda: time.monotonic())  # noqa: PLW0108 - it is patched later
    stopped_at_s: float | None = None
    killed_by: int = 0
    is_lost: bool = False
    start_error: str | None = None

    def set_lease_deadline(self, until_s: float) -> None:
        self.until_s = until_s

    def has_lost_lease(self) -> bool:
        return self.is_lost

    def read_start_error(self) -> str | None:
        return self.start_error

    def poll(self) -> int | None:
        remaining_s = self.until_s - time.monotonic()
        if remaining_s <= self.ttl_s * SIGTERM_TTL_FRACTION and not self.is_lost:
            self.is_lost = True
            self.signal_group_leader(signal.SIGTERM)
        if remaining_s <= self.ttl_s * SIGKILL_TTL_FRACTION:
            self.signal_all(signal.SIGKILL)
        if self.killed_by:
            return 128 + self.killed_by
        return (self.work.result() or 0) if self.work.done() else None

    def has_exited(self) -> bool:
        return self.poll() is not None and not self.has_worker

    def signal_group_leader(self, number: int, target: str = "first") -> None:
        is_alive = not (self.killed_by or self.work.done())
        if number != signal.SIGCONT and (is_alive or self.has_worker):
            self.signals.append(
                (target, signal.Signals(number).name, round(time.monotonic() - self.started_s))
            )
        if is_alive and (number == signal.SIGKILL or (number == signal.SIGTERM and not self.ignores_sigterm)):
            self.killed_by = number
            self.stopped_at_s = time.monotonic()
            self.work.cancel()

    def signal_all(self, number: int) -> None:
        self.signal_group_leader(number, "all")
        self.has_worker &= number != signal.SIGKILL


class FakeChildren(list[FakeProcessGroup]):
    """The process groups spawned so far. Each runs ``program``, regardless of its arguments."""

    def __init__(self, loop: MemoryLoop, patch: pytest.MonkeyPatch) -> None:
        self.program: Callable[[], Awaitable[int | None]] = lambda: advance(0)
        self.ignores_sigterm = self.have_workers = False
        self._loop = loop
        self._handlers: dict[int, Any] = {}
        patch.setattr("raftkv.cli.coordination.child.spawn_process_group", self._spawn)
        patch.setattr(signal, "signal", self._handlers.__setitem__)
        patch.setattr(signal, "getsignal", lambda number: self._handlers.get(number, signal.SIG_DFL))

    def signal_raftkv(self, number: int = signal.SIGTERM) -> None:
        """Call the handler that ``raftkv`` currently has installed for the signal."""
        self._handlers[number](number, None)

    @contextmanager
    def _spawn(
        self,
        command: tuple[str, ...],
        variables: Mapping[str, str],
        grace_s: float,
        lease: tuple[float, float] | None,
        stdin: IO[bytes] | None,
    ) -> Iterator[FakeProcessGroup]:
        work = self._loop.create_task(self.program())
        ttl_s, until_s = lease or (0, inf)
        stdin_data = stdin and stdin.read()
        self.append(
            FakeProcessGroup(
                command, variables, work, ttl_s, until_s, self.ignores_sigterm, self.have_workers, stdin_data
            )
        )
        yield self[-1]
