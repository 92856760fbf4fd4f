"""The requests that wait for a job on one node. Waiting writes nothing.

They stand in a line, and only the first one watches the queue. It leaves the line when there is a job that no
claim of this node is about to get. So a job wakes one request on each node, however many wait.

A job that is put through this node is *announced* to the first request before it is proposed. So the job and
its claim can share an entry of the log.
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

# A wait is cut into such pieces, because the clocks may be set.
_CLOCK_CHECK_S = 10.0


class _JobWaiter:
    """A request that waits. ``announced_bytes`` is the size of the job that was announced to it."""

    def __init__(self) -> None:
        self.wakeup = asyncio.Event()
        self.announced_bytes: int | None = None


class ConsumerWaitQueue:
    """What the requests for one queue share on one node."""

    def __init__(self, hub: WatchHub, keys: QueueKeyLayout) -> None:
        self._hub = hub
        self._keys = keys
        self._waiters = OrderedDict[_JobWaiter, None]()

        # This is the last DUE that this node has chosen for each priority. Its job may not be stored yet.
        self.last_due_by_priority: dict[int, int] = {}

        # Only one request at a time moves the jobs that have become due.
        self.promotion_lock = asyncio.Lock()

        # These writes are in progress, and may each claim a job.
        self._claim_tasks: dict[asyncio.Task[Any], None] = {}

        # Each request that watches the queue has an event here, which the end of a claim also sets.
        self._watch_events: dict[asyncio.Event, None] = {}

    @property
    def pending_claim_count(self) -> int:
        """How many of the waiting jobs are about to be claimed through this node."""
        return len(self._claim_tasks)

    @property
    def is_empty(self) -> bool:
        return not self._waiters

    def start_claim(self, write: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Runs a write that may claim a job. It goes on if its request is cancelled."""
        task = asyncio.create_task(write)
        self._claim_tasks[task] = None
        task.add_done_callback(self._on_claim_done)
        return task

    def _on_claim_done(self, task: asyncio.Task[Any]) -> None:
        del self._claim_tasks[task]
        for event in self._watch_events:
            event.set()

        # If the request is gone, nothing else asks for the error, and asyncio would log it.
        if not task.cancelled():
            task.exception()

    async def wait_for_pending_claims(self) -> None:
        """Waits for the claims that are in progress now."""
        if self._claim_tasks:
            await asyncio.wait(self._claim_tasks)

    async def announce_jobs(self, sizes_bytes: Iterable[int]) -> None:
        """Wakes a request for each of the jobs that the caller proposes right after this call."""
        for place, size_bytes in list(zip(self._waiters, sizes_bytes, strict=False)):
            del self._waiters[place]
            place.announced_bytes = size_bytes
            place.wakeup.set()

        # In the next pass of the event loop, the requests create the tasks of their claims, and the caller
        # proposes. Those tasks then run before the node's turn, which gathers all proposals into one entry.
        await asyncio.sleep(0)

    async def enqueue_and_wait(
        self, delay_s: Callable[[], float], until: float, *, in_front: bool = False
    ) -> int | None:
        """Like ``wait_until_ready``, after the requests that have come earlier, or ``in_front`` of them.

        An announced job also ends the wait. Returns its size in bytes, or None if there is no such job.
        """
        self._waiters[place := _JobWaiter()] = None
        self._waiters.move_to_end(place, last=not in_front)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(until):
                    while place.announced_bytes is None:
                        place.wakeup.clear()
                        if place is not self._first_waiter:
                            await place.wakeup.wait()
                        elif (wait_s := delay_s()) > 0:
                            await self._wait_for_change(place.wakeup, wait_s)
                        else:
                            break
        finally:
            self._waiters.pop(place, None)

            # The first request needn't be woken if it still watches the queue.
            if (first := self._first_waiter) is not None and first.wakeup not in self._watch_events:
                first.wakeup.set()
        return place.announced_bytes

    @property
    def _first_waiter(self) -> _JobWaiter | None:
        return next(iter(self._waiters), None)

    async def wait_until_ready(self, delay_s: Callable[[], float], until: float) -> None:
        """Waits until ``delay_s`` returns 0, or until the time ``until``. Raises ``ShuttingDown``.

        ``delay_s`` is called after each change of the queue or of permissions, and after the delay that it
        has returned.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until):
                while (wait_s := delay_s()) > 0:
                    await self._wait_for_change(asyncio.Event(), wait_s)

    async def _wait_for_change(self, event: asyncio.Event, within_s: float) -> None:
        if (hub := self._hub).is_closed:
            raise ShuttingDown("this node is stopping; ask another", retry_after_ms=100)
        watcher = hub.watch_prefix(self._keys.prefix, self._keys.end, None, event.set)
        timer = asyncio.get_running_loop().call_later(min(within_s, _CLOCK_CHECK_S), event.set)
        hub.lock_watcher_count += 1
        self._watch_events[event] = None
        try:
            await event.wait()
        finally:
            del self._watch_events[event]
            hub.lock_watcher_count -= 1
            timer.cancel()
            hub.remove(watcher)
