"""The simulated implementation of ``server.environment.IoThread``.

A call in a simulated thread is an event outside the node's event loop. Each call takes virtual time, during
which anything can happen, including the exit of the process. The calls run the real ``storage/`` code on a
``SimFileSystem``.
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
    """A simulated worker thread that runs calls sequentially. Each call takes as long as its fsyncs."""

    def __init__(self, host: SimHost, name: str) -> None:
        """``name`` is the real thread's name, such as "raftkv-snapshot-reader", which reveals its job."""
        self._host = host
        self._loop = host.loop
        # Reading a snapshot counts as a step of a snapshot transfer.
        self._reads_snapshots = "reader" in name
        self._writes_snapshots = name == "raftkv-snapshots"
        # Whether each call is an opportunity for the faults that target snapshot I/O.
        self._reports_snapshot_steps = "data-dir" not in name
        self._uses_archive = "archive" in name
        # Each call with the future for its result, or with None if nobody waits for it.
        self._queue: deque[tuple[Callable[[], Any], asyncio.Future[Any] | None]] = deque()
        self._is_busy = False

    async def run(self, call: Callable[[], T]) -> T:
        future: asyncio.Future[T] = self._loop.create_future()
        self._enqueue(call, future)
        return await future

    def submit(self, call: Callable[[], object]) -> None:
        """Queue ``call`` without waiting for it. Its result or exception is discarded."""
        self._enqueue(call, None)

    def close(self) -> None:
        pass

    def _enqueue(self, call: Callable[[], Any], future: asyncio.Future[Any] | None) -> None:
        self._queue.append((call, future))
        if not self._is_busy:
            self._is_busy = True
            extra_delay_ms = self._host.archive.wakeup_delay_ms if self._uses_archive else 0.0
            self._host.run_in_thread(THREAD_WAKEUP_MS + extra_delay_ms, self._run_next_call)

    def _run_next_call(self) -> None:
        """Run the next call immediately, but delay its completion by the time that it would have taken."""
        call, future = self._queue.popleft()
        host = self._host
        syncs_before = self._host.files.sync_calls
        result = None
        error = None
        try:
            result = call()
        except Exception as exception:
            error = exception
        on_done: Callback = partial(self._on_call_done, future, result, error)
        duration_ms = 0.0
        fsync_count = host.files.sync_calls - syncs_before
        if self._uses_archive:
            # The archive is outside the simulated file system, so each call counts as one fsync.
            fsync_count += 1
        if fsync_count:
            duration_ms = sum([host.draw_fsync_ms() for _ in range(fsync_count)])
            # A gate holds back the completion while a fault makes the disk hang.
            on_done = partial(host.fsync_gate.call_when_unblocked, on_done)
        if self._writes_snapshots:
            on_done = partial(host.snapshot_gate.call_when_unblocked, on_done)
        host.run_in_thread(THREAD_WAKEUP_MS + duration_ms, on_done)
        if self._reports_snapshot_steps:
            host.context.on_snapshot_step(host.name, self._reads_snapshots)

    def _on_call_done(self, future: asyncio.Future[Any] | None, result: Any, error: Exception | None) -> None:
        if future is not None:
            self._loop.post_external_callback(resolve_future, future, result, error)
        self._is_busy = bool(self._queue)
        if self._is_busy:
            self._run_next_call()
