"""Runs commands in virtual time, without threads, sockets or processes.

The blocking client runs the same coroutines as ``AsyncClient``. Here they run on the test's event loop, which
also serves the nodes. Tasks of that loop make progress whenever a command waits.
"""

from __future__ import annotations

import asyncio
import signal
import sys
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
from raftkv.client.http.loop_transport import PerLoopTransport
from raftkv.client.runtime.event_loop import EventLoopRuntime
from raftkv.client.sync.iterators import BlockingIterator
from raftkv.client.sync.runner import CoroutineRunner
from tests.support.virtual_time import MemoryLoop, advance


class _Runtime(EventLoopRuntime):
    is_rejecting_calls = False

    def ensure_task_started(self, task: object) -> None:
        """A task of an event loop has started already."""


def block_on(loop: MemoryLoop, patch: pytest.MonkeyPatch) -> None:
    """Let ``Client``, ``time.sleep`` and ``time.monotonic`` use ``loop``. Threads of commands run at once."""

    def create_runner(runner: Any) -> None:
        runner.runtime, runner.transport, runner.run = _Runtime(), PerLoopTransport(), loop.run

    patch.setattr(CoroutineRunner, "__init__", create_runner)
    patch.setattr(CoroutineRunner, "close", lambda runner: loop.run(runner.transport.close()))
    patch.setattr(sys.modules[BlockingIterator.__module__], "ThreadTask", loop.create_task)
    patch.setattr(threads, "Thread", lambda target, daemon: SimpleNamespace(start=target))
    patch.setattr(time, "monotonic", loop.time)
    patch.setattr(time, "clock_gettime", lambda clock: loop.time())
    patch.setattr(time, "sleep", loop.skip)
    patch.setattr(signal, "signal", lambda number, handler: signal.getsignal(number))
    patch.setattr("raftkv.cli.coordination.supervision.start_orphan_reaper", lambda: None)


def schedule_on(loop: MemoryLoop, patch: pytest.MonkeyPatch) -> None:
    """Let ``Client.schedule`` call its function outside of ``loop``, where that can block."""

    def schedule(
        client: Client, name: str, cron: str, function: Callable[[Run], None], **options: Any
    ) -> None:
        calls: list[tuple[Run, asyncio.Future[None]]] = []

        async def hand_over(run: Run) -> None:
            calls.append((run, returned := loop.create_future()))
            await returned

        task = loop.create_task(AsyncClient.schedule(client._inner, name, cron, hand_over, **options))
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
class FakeGroup:
    """Stands in for the processes of a COMMAND, and for their watchdog.

    The first process is a task, whose result is the exit code. It dies of SIGTERM unless it ``ignores`` that.
    If the group ``has_worker``, another process lives on until it gets a SIGKILL.
    """

    command: tuple[str, ...]
    variables: Mapping[str, str]
    work: asyncio.Task[int | None]
    ttl_s: float
    until_s: float
    ignores: bool
    has_worker: bool
    stdin: bytes | None
    signals: list[tuple[str, str, float]] = field(default_factory=list)  # to whom, which, and after how long
    began_s: float = field(default_factory=lambda: time.monotonic())  # noqa: PLW0108 - it is patched later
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
        left_s = self.until_s - time.monotonic()
        if left_s <= self.ttl_s * SIGTERM_TTL_FRACTION and not self.is_lost:
            self.is_lost = True
            self.signal_group_leader(signal.SIGTERM)
        if left_s <= self.ttl_s * SIGKILL_TTL_FRACTION:
            self.signal_all(signal.SIGKILL)
        if self.killed_by:
            return 128 + self.killed_by
        return (self.work.result() or 0) if self.work.done() else None

    def has_exited(self) -> bool:
        return self.poll() is not None and not self.has_worker

    def signal_group_leader(self, number: int, whom: str = "first") -> None:
        is_alive = not (self.killed_by or self.work.done())
        if number != signal.SIGCONT and (is_alive or self.has_worker):
            self.signals.append((whom, signal.Signals(number).name, round(time.monotonic() - self.began_s)))
        if is_alive and (number == signal.SIGKILL or (number == signal.SIGTERM and not self.ignores)):
            self.killed_by, self.stopped_at_s = number, time.monotonic()
            self.work.cancel()

    def signal_all(self, number: int) -> None:
        self.signal_group_leader(number, "all")
        self.has_worker &= number != signal.SIGKILL


class FakeChildren(list[FakeGroup]):
    """The commands that were started. Whatever their arguments are, they run ``program``."""

    def __init__(self, loop: MemoryLoop, patch: pytest.MonkeyPatch) -> None:
        self.program: Callable[[], Awaitable[int | None]] = lambda: advance(0)
        self.ignores_sigterm = self.have_workers = False
        self._loop = loop
        self._handlers: dict[int, Any] = {}
        patch.setattr("raftkv.cli.coordination.child.spawn_process_group", self._started)
        patch.setattr(signal, "signal", self._handlers.__setitem__)
        patch.setattr(signal, "getsignal", lambda number: self._handlers.get(number, signal.SIG_DFL))

    def signal_raftkv(self, number: int = signal.SIGTERM) -> None:
        """Call the handler that ``raftkv`` has for this signal now."""
        self._handlers[number](number, None)

    @contextmanager
    def _started(
        self,
        command: tuple[str, ...],
        variables: Mapping[str, str],
        grace_s: float,
        lease: tuple[float, float] | None,
        stdin: IO[bytes] | None,
    ) -> Iterator[FakeGroup]:
        work, (ttl_s, until_s) = self._loop.create_task(self.program()), lease or (0, inf)
        given = stdin and stdin.read()
        self.append(
            FakeGroup(
                command, variables, work, ttl_s, until_s, self.ignores_sigterm, self.have_workers, given
            )
        )
        yield self[-1]
