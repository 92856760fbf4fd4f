"""The asyncio runtime of ``AsyncClient``: its clock, timeouts and background tasks.

It uses whichever event loop is running, so a client can be reused across consecutive ``asyncio.run`` calls.

asyncio cancels a task once, so the task's ``finally`` blocks can still send requests. anyio, which Starlette
and FastAPI use, cancels it again at every ``await``. Each cleanup, such as releasing a lock, therefore runs
in a separate task.
"""

import asyncio
import sys
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import singledispatch
from math import inf
from typing import Any, cast

from raftkv.client.runtime.interface import NextStepTiming, PeriodicStep, Task
from raftkv.client.runtime.suspends import SuspendAwareTimestamp, suspend_aware_sleep

# How long closing a client waits for the cleanups of cancelled tasks.
_CLEANUP_TIMEOUT_S = 5.0

# A timed event may be late by this much, and by this fraction of its delay at most, to share a timer.
_MAX_TIMER_SLACK_S = 0.01
_MAX_TIMER_SLACK_FRACTION = 0.01


class _SharedTimer:
    """Sets the timed events that are due at about the same time."""

    def __init__(self, loop: asyncio.AbstractEventLoop, when: float) -> None:
        self.loop = loop
        self.when = when
        # An ordered set.
        self.events: dict[_TimedEvent, None] = {}
        self._handle = loop.call_at(when, self._set_events) if when < inf else None

    def _set_events(self) -> None:
        for event in self.events:
            event.set()

    def remove(self, event: _TimedEvent) -> None:
        del self.events[event]
        if not self.events and self._handle is not None:
            self._handle.cancel()


class _TimedEvent(asyncio.Future[None]):
    """An ``interface.TimedEvent``. It is one object, where an ``asyncio.Event`` with a timer has seven."""

    __slots__ = ("_timer",)

    def __init__(self, timer: _SharedTimer) -> None:
        super().__init__(loop=timer.loop)
        self._timer = timer
        timer.events[self] = None

    def set(self) -> None:
        if not self.done():
            self.set_result(None)

    def wait(self) -> asyncio.Future[None]:
        return self

    def close(self) -> None:
        self._timer.remove(self)


@singledispatch
def receives_signals(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the process's signals are meant for the running ``loop``. Loop classes can opt out."""
    return threading.current_thread() is threading.main_thread()


class EventLoopRuntime:
    """An ``interface.Runtime`` that uses the running event loop. That protocol documents the methods."""

    has_threads = False

    def __init__(self) -> None:
        self._cleanups: set[asyncio.Task[None]] = set()
        # Maps a task to its latest cleanup, while that cleanup is running.
        self._latest_cleanup_by_task: dict[object, asyncio.Task[None]] = {}
        self._latest_timer: _SharedTimer | None = None

    def time(self) -> float:
        return asyncio.get_running_loop().time()

    async def sleep(self, delay_s: float) -> None:
        await asyncio.sleep(delay_s)

    def timeout(self, delay_s: float | None) -> asyncio.Timeout:
        return asyncio.timeout(delay_s)

    def call_at(self, when: float, callback: Callable[[], object]) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_at(when, callback)

    def create_event(self) -> asyncio.Event:
        return asyncio.Event()

    def create_timed_event(self, delay_s: float) -> _TimedEvent:
        loop = asyncio.get_running_loop()
        earliest = loop.time() + delay_s
        latest = earliest + min(_MAX_TIMER_SLACK_S, delay_s * _MAX_TIMER_SLACK_FRACTION)
        timer = self._latest_timer
        if timer is None or timer.loop is not loop or not timer.events or not earliest < timer.when <= latest:
            timer = self._latest_timer = _SharedTimer(loop, latest)
        return _TimedEvent(timer)

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        return asyncio.create_task(work)

    def spawn_periodic(self, step: PeriodicStep, first_schedule: NextStepTiming) -> asyncio.Task[None]:
        return self.spawn(self._run_periodic_loop(step, first_schedule, spawned_at=SuspendAwareTimestamp()))

    async def _run_periodic_loop(
        self, step: PeriodicStep, first_schedule: NextStepTiming, spawned_at: SuspendAwareTimestamp
    ) -> None:
        """Call ``step`` repeatedly. It returns the schedule of its next call, or None to finish."""
        # Subtract the elapsed time, because the event loop may have been blocked before this task first ran.
        await suspend_aware_sleep(self, max(0.0, first_schedule.delay_s - spawned_at.age_s))
        while (schedule := await step()) is not None:
            await suspend_aware_sleep(self, schedule.delay_s)

    def current_task(self) -> object:
        return asyncio.current_task()

    def make_threadsafe(self, callback: Callable[[], object]) -> Callable[[], object]:
        loop = asyncio.get_running_loop()

        def schedule_callback() -> None:
            # ``RuntimeError`` means that the event loop is closed.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(callback)

        return schedule_callback

    def can_handle_signals(self) -> bool:
        return receives_signals(asyncio.get_running_loop())

    async def call_blocking[T](self, function: Callable[[], T]) -> T:
        return await asyncio.to_thread(function)

    def owns_task(self, task: Task[object]) -> bool:
        return _as_asyncio_task(task).get_loop() is asyncio.get_running_loop()

    def cancel(self, task: Task[object]) -> bool:
        """Cancel ``task``. Return False if that is impossible, because its event loop is closed."""
        if _as_asyncio_task(task).get_loop().is_closed():
            return False
        _as_asyncio_task(task).cancel()
        return True

    async def cancel_and_wait(self, task: Task[object]) -> None:
        if self.owns_task(task):
            self.cancel(task)
            await asyncio.gather(_as_asyncio_task(task), return_exceptions=True)

    async def run_cleanup(self, work: Coroutine[Any, Any, None]) -> None:
        # ``run_cleanup`` and ``shield`` differ only in the thread-based runtime.
        await self.shield(work)

    async def shield(self, work: Coroutine[Any, Any, None]) -> None:
        """Run ``work`` as a cleanup task and wait for it. It keeps running if the caller is cancelled."""
        task = self._start_cleanup(work)
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            await _await_cleanup_if_anyio_cancelled(task)
            raise
        task.result()

    def _start_cleanup(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a cleanup task, which first waits for the calling task's previous cleanup."""
        try:
            calling_task = asyncio.current_task()
        except RuntimeError:
            # The caller is being garbage-collected, after its event loop has ended.
            work.close()
            raise
        previous_cleanup = self._latest_cleanup_by_task.get(calling_task)

        async def run_after_previous_cleanup() -> None:
            # The order matters. For example, a cron schedule must record its run before it resigns as leader.
            if previous_cleanup is not None:
                await asyncio.wait([previous_cleanup])
            await work

        def on_done(task: asyncio.Task[None]) -> None:
            self._cleanups.discard(task)
            if self._latest_cleanup_by_task.get(calling_task) is task:
                del self._latest_cleanup_by_task[calling_task]

            # Avoid Python's warnings about a coroutine never awaited or an exception never retrieved.
            work.close()
            if not task.cancelled():
                task.exception()

        task = self._latest_cleanup_by_task[calling_task] = asyncio.create_task(run_after_previous_cleanup())
        self._cleanups.add(task)
        task.add_done_callback(on_done)
        return task

    async def wait_for_cleanups(self) -> None:
        # The caller may itself be a cleanup, and two such callers must not wait for each other.
        self._cleanups -= {asyncio.current_task()}
        if pending := list(filter(self.owns_task, self._cleanups)):
            await asyncio.wait(pending, timeout=_CLEANUP_TIMEOUT_S)


async def _await_cleanup_if_anyio_cancelled(task: asyncio.Task[None]) -> None:
    """Wait for a cleanup if inside a cancelled anyio scope, because the program may exit after the scope."""
    anyio = sys.modules.get("anyio")
    # anyio reports a deadline of ``-inf`` inside a cancelled scope.
    if anyio is not None and anyio.current_effective_deadline() == -inf:
        with anyio.CancelScope(shield=True):
            await asyncio.wait([task])


def _as_asyncio_task(task: Task[object]) -> asyncio.Task[object]:
    return cast(asyncio.Task[object], task)
