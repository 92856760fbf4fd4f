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
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.base import threads
from raftkv.cli.coordination.child import GRACE_SHARE
from raftkv.client.http.loop_transport import LoopTransport
from raftkv.client.runtime.event_loop import EventLoopRuntime
from raftkv.client.sync.iterators import Steps
from raftkv.client.sync.runner import Runner
from tests.support.virtual_time import MemoryLoop, advance


class _Runtime(EventLoopRuntime):
    is_closed = False

    def start(self, task: object) -> None:
        """A task of an event loop has started already."""


def block_on(loop: MemoryLoop, patch: pytest.MonkeyPatch) -> None:
    """Let ``Client``, ``time.sleep`` and ``time.monotonic`` use ``loop``. Threads of commands run at once."""

    def create_runner(runner: Any) -> None:
        runner.runtime, runner.transport, runner.run = _Runtime(), LoopTransport(), loop.run

    patch.setattr(Runner, "__init__", create_runner)
    patch.setattr(Runner, "close", lambda runner: loop.run(runner.transport.close()))
    patch.setattr(sys.modules[Steps.__module__], "ThreadTask", loop.create_task)
    patch.setattr(threads, "Thread", lambda target, daemon: SimpleNamespace(start=target))
    patch.setattr(time, "monotonic", loop.time)
    patch.setattr(time, "sleep", loop.skip)
    patch.setattr(signal, "signal", lambda number, handler: signal.getsignal(number))


@dataclass
class FakeChild:
    """Stands in for a COMMAND and its watchdog. The process is a task, whose result is the exit code."""

    command: tuple[str, ...]
    variables: Mapping[str, str]
    work: asyncio.Task[int | None]
    grace_s: float
    until_s: float
    endings: set[int] = field(default_factory=set)
    stopped_at_s: float | None = None

    def may_run_until(self, until_s: float) -> None:
        self.until_s = until_s

    def wait(self, timeout_s: float) -> int | None:
        self.work.get_loop().skip(timeout_s)
        if self.work.done():
            return self.work.result() or 0
        if time.monotonic() < self.until_s - self.grace_s:
            return None
        self.finish()
        return 128 + signal.SIGTERM

    def finish(self) -> bool:
        if self.stopped_at_s is None and self.work.cancel():
            self.stopped_at_s = time.monotonic()
        return self.stopped_at_s is not None


class FakeChildren(list[FakeChild]):
    """The commands that were started. Whatever their arguments are, they run ``program``."""

    def __init__(self, loop: MemoryLoop) -> None:
        self.program: Callable[[], Awaitable[int | None]] = lambda: advance(0)
        self._loop = loop

    @contextmanager
    def start(
        self, command: tuple[str, ...], variables: Mapping[str, str], *, ttl_s: float, until_s: float
    ) -> Iterator[FakeChild]:
        work = self._loop.create_task(self.program())
        child = FakeChild(command, variables, work, ttl_s * GRACE_SHARE, until_s)
        self.append(child)
        try:
            yield child
        finally:
            child.finish()
