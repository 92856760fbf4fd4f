"""The simulated implementation of ``server.environment.IoThread``.

A call in a simulated thread is an event outside the node's event loop. Each call takes virtual time, during
which anything can happen, including the exit of the process. The calls run the real ``storage/`` code on a
``SimFileSystem``.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from raftkv.server.host.worker import resolve_future
from raftkv.sim.node.host import THREAD_WAKEUP_MS, SimServerProtocol
from raftkv.sim.world.world import Callback


class _QueuedIoCall(NamedTuple):
    """A call that waits for the thread."""

    call: Callable[[], Any]
    future: asyncio.Future[Any] | None  # None if nobody waits for the result.


class SimIoThread:
    """A simulated worker thread that runs calls sequentially. Each call takes as long as its fsyncs."""

    def __init__(self, host: SimServerProtocol, name: str) -> None:
        """``name`` is the real thread's name, such as "raftkv-snapshot-reader"."""
        self._host = host
        self._loop = host.loop
        self._transfers_snapshots = "reader" in name
        self._writes_snapshots = name == "raftkv-snapshots"
        self._uses_history_archive = "archive" in name
        self._stores_commit_index = name == "raftkv-commit-index"
        self._may_trigger_snapshot_faults = name not in ("raftkv-data-dir", "raftkv-commit-index")
        self._queue: deque[_QueuedIoCall] = deque()
        self._is_busy = False

    async def run[T](self, call: Callable[[], T]) -> T:
        future: asyncio.Future[T] = self._loop.create_future()
        self._enqueue(call, future)
        return await future

    def submit(self, call: Callable[[], object]) -> None:
        """Queue ``call`` without waiting for it. Its result or exception is discarded."""
        self._enqueue(call, None)

    def close(self) -> None:
        pass

    def _enqueue(self, call: Callable[[], Any], future: asyncio.Future[Any] | None) -> None:
        self._queue.append(_QueuedIoCall(call, future))
        if not self._is_busy:
            self._is_busy = True
            extra_delay_ms = self._host.archive.wakeup_delay_ms if self._uses_history_archive else 0.0
            self._host.run_in_thread(THREAD_WAKEUP_MS + extra_delay_ms, self._run_next_call)

    def _run_next_call(self) -> None:
        """Run the next call immediately, but delay its completion by the time that it would have taken."""
        call, future = self._queue.popleft()
        fsyncs_before = self._host.files.sync_calls
        result = None
        error = None
        try:
            result = call()
        except Exception as exception:
            error = exception
        fsync_count = self._host.files.sync_calls - fsyncs_before
        if self._uses_history_archive:
            # The archive is outside the simulated file system, so each call counts as one fsync.
            fsync_count += 1
        self._schedule_completion(partial(self._on_call_done, future, result, error), fsync_count)
        if self._may_trigger_snapshot_faults:
            self._host.context.on_snapshot_step(self._host.name, self._transfers_snapshots)

    def _schedule_completion(self, on_done: Callback, fsync_count: int) -> None:
        """Call ``on_done`` after the duration of the fsyncs, or later if a fault makes the I/O hang."""
        duration_ms = 0.0
        if fsync_count:
            if self._stores_commit_index:
                # Nothing waits for this thread, so a random duration would add no new interleavings.
                duration_ms = fsync_count * self._host.context.plan.fsync_ms
            else:
                duration_ms = sum([self._host.draw_fsync_ms() for _ in range(fsync_count)])
            on_done = partial(self._host.fsync_gate.call_when_unblocked, on_done)
        if self._writes_snapshots:
            on_done = partial(self._host.snapshot_gate.call_when_unblocked, on_done)
        self._host.run_in_thread(THREAD_WAKEUP_MS + duration_ms, on_done)

    def _on_call_done(self, future: asyncio.Future[Any] | None, result: Any, error: Exception | None) -> None:
        if future is not None:
            self._loop.post_external_callback(resolve_future, future, result, error)
        self._is_busy = bool(self._queue)
        if self._is_busy:
            self._run_next_call()
