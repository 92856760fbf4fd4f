"""The requests that long-poll for a job on this node, normally in arrival order. Waiting causes no writes.

The first waiter watches the stored jobs. When a job is available, it stops waiting and starts a *claim*: a
write that assigns a job to its worker. The next waiter takes over, but keeps waiting until there are more
jobs than in-flight claims. A new job therefore ends only one worker's wait per node, however many are
waiting.

As a shortcut, a job that is added through this node can be announced to the first waiter before it is written
(``announce_jobs``), so that the job and its claim can share a log entry.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any, TypeVar

from raftkv.database.queues.keys import QueueKeyLayout
from raftkv.errors import ShuttingDown
from raftkv.state_machine.store.watch import WatchHub

T = TypeVar("T")

# Maximum time before a waiter recomputes its delay, because the clocks may have been adjusted.
_CLOCK_CHECK_INTERVAL_S = 10.0


class _JobWaiter:
    """A waiting request. ``announced_bytes`` is the size of the job announced to it, if any."""

    def __init__(self) -> None:
        self.wakeup = asyncio.Event()
        self.announced_bytes: int | None = None


class WorkerWaitQueue:
    """The waiters, in-flight claims and other state that one node's requests for one job queue share."""

    def __init__(self, watch_hub: WatchHub, keys: QueueKeyLayout) -> None:
        self._watch_hub = watch_hub
        self._keys = keys

        # An ordered set, like the other dicts below whose values are None.
        self._waiters = OrderedDict[_JobWaiter, None]()

        # For ``JobQueue``: the last sort position (see ``keys.py``) that this node allocated for each
        # priority. Its job may not be stored yet.
        self.last_position_by_priority: dict[int, int] = {}

        # For ``JobQueue``: lets only one request at a time move delayed jobs that have become due to the key
        # ranges of their priorities.
        self.promotion_lock = asyncio.Lock()

        # In-flight writes, each of which may claim a job.
        self._claim_tasks: dict[asyncio.Task[Any], None] = {}

        # One event for each request that watches the job queue. The events are also set when a claim
        # finishes.
        self._watcher_wakeups: dict[asyncio.Event, None] = {}

    @property
    def pending_claim_count(self) -> int:
        """The number of this node's in-flight claims, each of which is expected to get a job."""
        return len(self._claim_tasks)

    @property
    def is_empty(self) -> bool:
        return not self._waiters

    def start_claim(self, write: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a write that may claim a job, in a task that continues if the request is cancelled."""
        task = asyncio.create_task(write)
        self._claim_tasks[task] = None
        task.add_done_callback(self._on_claim_done)
        return task

    def _on_claim_done(self, task: asyncio.Task[Any]) -> None:
        del self._claim_tasks[task]
        for event in self._watcher_wakeups:
            event.set()

        # Retrieve the exception, because asyncio would log it as unhandled if the request is gone.
        if not task.cancelled():
            task.exception()

    async def wait_for_pending_claims(self) -> None:
        """Wait for the claims that are currently in flight."""
        if self._claim_tasks:
            await asyncio.wait(self._claim_tasks)

    async def announce_jobs(self, sizes_bytes: Iterable[int]) -> None:
        """Wake one waiter for each job that the caller will propose immediately after this call."""
        for waiter, size_bytes in list(zip(self._waiters, sizes_bytes, strict=False)):
            del self._waiters[waiter]
            waiter.announced_bytes = size_bytes
            waiter.wakeup.set()

        # Yield once, so that the waiters start their claims in the same event loop iteration in which the
        # caller proposes its jobs. The claims are then proposed before the node batches all pending proposals
        # into one log entry.
        await asyncio.sleep(0)

    async def enqueue_and_wait(
        self, get_time_to_next_job_s: Callable[[], float], deadline: float, *, in_front: bool = False
    ) -> int | None:
        """Wait to become the first waiter, and then for a job, as in ``wait_for_available_job``.

        ``in_front`` skips ahead of the other waiters.

        If ``announce_jobs`` ends the wait, return the job's size in bytes, which the caller can't look up
        because the job isn't stored yet. Otherwise, return None.
        """
        waiter = _JobWaiter()
        self._waiters[waiter] = None
        self._waiters.move_to_end(waiter, last=not in_front)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    while waiter.announced_bytes is None:
                        waiter.wakeup.clear()
                        if waiter is not self._first_waiter:
                            await waiter.wakeup.wait()
                        elif (wait_s := get_time_to_next_job_s()) > 0:
                            await self._wait_for_change(waiter.wakeup, wait_s)
                        else:
                            # A job is available.
                            break
        finally:
            self._waiters.pop(waiter, None)

            # Wake the waiter that is now first, unless it is already watching the job queue.
            if (first := self._first_waiter) is not None and first.wakeup not in self._watcher_wakeups:
                first.wakeup.set()
        return waiter.announced_bytes

    @property
    def _first_waiter(self) -> _JobWaiter | None:
        return next(iter(self._waiters), None)

    async def wait_for_available_job(
        self, get_time_to_next_job_s: Callable[[], float], deadline: float
    ) -> None:
        """Wait until a job is available, or until the loop time ``deadline``. Raises ``ShuttingDown``.

        ``get_time_to_next_job_s`` returns 0 if a job is available. It is called again whenever the jobs or
        the permissions change, and when the time that it returned has elapsed.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                while (wait_s := get_time_to_next_job_s()) > 0:
                    await self._wait_for_change(asyncio.Event(), wait_s)

    async def _wait_for_change(self, event: asyncio.Event, timeout_s: float) -> None:
        """Wait at most ``timeout_s`` for the job queue to change, a claim to finish, or ``event``."""
        if (hub := self._watch_hub).is_closed:
            raise ShuttingDown("this node is stopping; ask another", retry_after_ms=100)
        watcher = hub.watch_prefix(self._keys.prefix, self._keys.end, after=None, wake=event.set)
        timer = asyncio.get_running_loop().call_later(min(timeout_s, _CLOCK_CHECK_INTERVAL_S), event.set)
        # Like a request that waits for a lock, this watcher doesn't count towards the limit on watches.
        hub.limit_exempt_watcher_count += 1
        self._watcher_wakeups[event] = None
        try:
            await event.wait()
        finally:
            del self._watcher_wakeups[event]
            hub.limit_exempt_watcher_count -= 1
            timer.cancel()
            hub.remove(watcher)
