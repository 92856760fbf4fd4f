"""``server.environment.IoThread`` in virtual time.

Calls in other threads are events outside the node's event loop. Each takes some time, and anything can happen
in between, even the end of the process. ``storage/`` is the real code, over ``files.SimFileSystem``.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from raftkv.sim.node.host import THREAD_WAKEUP_MS, SimHost
from raftkv.sim.world.loop import resolve_future
from raftkv.sim.world.world import Callback

T = TypeVar("T")


class SimIoThread:
    """A thread that makes one call after the other. Each takes as long as its fsyncs."""

    def __init__(self, host: SimHost, name: str) -> None:
        self._host = host
        self._loop = host.loop
        self._reads_snapshots = "reader" in name
        self._writes_snapshots = name == "raftkv-snapshots"
        self._handles_snapshots = "data-dir" not in name
        self._uses_archive = "archive" in name
        self._queue: deque[tuple[Callable[[], Any], asyncio.Future[Any] | None]] = deque()
        self._busy = False

    async def run(self, call: Callable[[], T]) -> T:
        future: asyncio.Future[T] = self._loop.create_future()
        self._enqueue(call, future)
        return await future

    def submit(self, call: Callable[[], object]) -> None:
        self._enqueue(call, None)

    def close(self) -> None:
        pass

    def _enqueue(self, call: Callable[[], Any], future: asyncio.Future[Any] | None) -> None:
        self._queue.append((call, future))
        if not self._busy:
            self._busy = True
            self._host.run_in_thread(
                THREAD_WAKEUP_MS + self._uses_archive * self._host.archive.slow_ms, self._run_next_call
            )

    def _run_next_call(self) -> None:
        call, future = self._queue.popleft()
        host = self._host
        syncs = self._host.files.sync_calls
        result = None
        error = None
        try:
            result = call()
        except Exception as raised:
            error = raised
        done: Callback = partial(self._on_call_done, future, result, error)
        took_ms = 0.0
        # The archive isn't among the files, so each of its calls counts as one fsync.
        if syncs := host.files.sync_calls - syncs + self._uses_archive:
            took_ms = sum([host.draw_fsync_ms() for _ in range(syncs)])
            done = partial(host.fsync_gate.call_when_unblocked, done)
        if self._writes_snapshots:
            done = partial(host.snapshot_gate.call_when_unblocked, done)
        host.run_in_thread(THREAD_WAKEUP_MS + took_ms, done)
        if self._handles_snapshots:
            host.context.on_snapshot_step(host.name, self._reads_snapshots)

    def _on_call_done(self, future: asyncio.Future[Any] | None, result: Any, error: Exception | None) -> None:
        if future is not None:
            self._loop.post_callback(resolve_future, future, result, error)
        self._busy = bool(self._queue)
        if self._busy:
            self._run_next_call()
