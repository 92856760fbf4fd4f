"""The runtime of ``AsyncClient``: whichever event loop is running. A client can be used in several
``asyncio.run`` calls, one after the other.

asyncio cancels a task once, so its ``finally`` blocks can still send requests. anyio, and so Starlette and
FastAPI, cancel it again at each ``await``. So each release runs in a task of its own (decision 88).
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from math import inf
from typing import Any, TypeVar, cast

from raftkv.client.runtime.interface import PeriodicStep, StepDelay, Task
from raftkv.client.runtime.suspends import Instant, suspend_aware_sleep

T = TypeVar("T")

# Closing a client waits this long for the releases of cancelled tasks.
_CLEANUP_TIMEOUT_S = 5.0


class EventLoopRuntime:
    """An ``interface.Runtime`` that uses the running event loop."""

    has_threads = False

    def __init__(self) -> None:
        self._cleanups: set[asyncio.Task[None]] = set()
        # Each task is mapped to its latest cleanup, while that runs.
        self._latest_cleanups: dict[object, asyncio.Task[None]] = {}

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

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        return asyncio.create_task(work)

    def spawn_periodic(self, step: PeriodicStep, pause: StepDelay) -> asyncio.Task[None]:
        return self.spawn(self._run_periodic_loop(step, pause, Instant()))

    async def _run_periodic_loop(self, step: PeriodicStep, first: StepDelay, began: Instant) -> None:
        # The program may have blocked the event loop before this task had its first turn.
        await suspend_aware_sleep(self, max(0.0, first.delay_s - began.age_s))
        while (pause := await step()) is not None:
            await suspend_aware_sleep(self, pause.delay_s)

    def current_task(self) -> object:
        return asyncio.current_task()

    def make_threadsafe(self, callback: Callable[[], object]) -> Callable[[], object]:
        loop = asyncio.get_running_loop()

        def call() -> None:
            # ``RuntimeError`` means that the event loop is closed.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(callback)

        return call

    def can_handle_signals(self) -> bool:
        is_simulated = hasattr(asyncio.get_running_loop(), "client_transport")
        return not is_simulated and threading.current_thread() is threading.main_thread()

    async def call_blocking(self, function: Callable[[], T]) -> T:
        return await asyncio.to_thread(function)

    def owns_task(self, task: Task[object]) -> bool:
        return _as_asyncio_task(task).get_loop() is asyncio.get_running_loop()

    def cancel(self, task: Task[object]) -> bool:
        if _as_asyncio_task(task).get_loop().is_closed():
            return False
        _as_asyncio_task(task).cancel()
        return True

    async def cancel_and_wait(self, task: Task[object]) -> None:
        if self.owns_task(task):
            self.cancel(task)
            await asyncio.gather(_as_asyncio_task(task), return_exceptions=True)

    async def run_cleanup(self, work: Coroutine[Any, Any, None]) -> None:
        await self.shield(work)

    async def shield(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._start_cleanup(work)
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            await _wait_if_cancelled_by_anyio(task)
            raise
        task.result()

    def _start_cleanup(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        try:
            caller = asyncio.current_task()
        except RuntimeError:
            # The caller is being garbage-collected, after its event loop has ended.
            work.close()
            raise
        earlier = self._latest_cleanups.get(caller)

        async def run() -> None:
            # The order matters: a schedule must record its run before it gives up its leadership.
            if earlier is not None:
                await asyncio.wait([earlier])
            await work

        def forget(task: asyncio.Task[None]) -> None:
            self._cleanups.discard(task)
            if self._latest_cleanups.get(caller) is task:
                del self._latest_cleanups[caller]

            # Otherwise, Python would warn of work that hasn't begun, or of an error that no caller has read.
            work.close()
            if not task.cancelled():
                task.exception()

        task = self._latest_cleanups[caller] = asyncio.create_task(run())
        self._cleanups.add(task)
        task.add_done_callback(forget)
        return task

    async def wait_for_cleanups(self) -> None:
        # The caller may itself be a cleanup, and two such callers must not wait for each other.
        self._cleanups -= {asyncio.current_task()}
        if others := list(filter(self.owns_task, self._cleanups)):
            await asyncio.wait(others, timeout=_CLEANUP_TIMEOUT_S)


async def _wait_if_cancelled_by_anyio(task: asyncio.Task[None]) -> None:
    """Waits for a cleanup within a cancelled scope of anyio, because the program may end after that scope."""
    anyio = sys.modules.get("anyio")
    if anyio is not None and anyio.current_effective_deadline() == -inf:
        with anyio.CancelScope(shield=True):
            await asyncio.wait([task])


def _as_asyncio_task(task: Task[object]) -> asyncio.Task[object]:
    return cast(asyncio.Task[object], task)
