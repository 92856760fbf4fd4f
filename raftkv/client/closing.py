"""Closes an ``AsyncClient`` in order: first its workers, then their releases, and then its connections."""

from __future__ import annotations

from typing import cast

from raftkv.client.http.executor import RequestExecutor
from raftkv.client.recipes.lifecycle import ClientLifecycle
from raftkv.client.runtime.interface import Task, wait_for_task

_FINALIZER_PASSES = 3


class ClientCloser:
    """Closes and reopens one client. Closing goes on even if the task that has begun it is cancelled."""

    def __init__(self, caller: RequestExecutor, life: ClientLifecycle) -> None:
        self._executor = caller
        self._lifecycle = life
        self._close_task: Task[None] | None = None
        self.is_closed = False

    async def wait_if_closing(self) -> None:
        """Waits if the client is still closing, for example because the task that closed it was cancelled."""
        runtime = self._executor.runtime
        closing = self._close_task
        if closing is not None and runtime.owns_task(closing) and not self._lifecycle.is_within_activity:
            await wait_for_task(runtime, closing)

    def reopen(self) -> None:
        self.is_closed = False
        self._executor.reopen()
        self._lifecycle.reset()

    async def close_on_exit(self) -> None:
        """Closes the client at the end of ``async with``, without waiting for this task's own activities."""
        self._lifecycle.stop()
        runtime = self._executor.runtime
        await runtime.shield(self._close(runtime.current_task()))

    async def close(self) -> None:
        """Closes the client. An activity can't wait for its own end, so it leaves that to a new task."""
        runtime = self._executor.runtime
        try:
            await self._stop_loops()
        finally:
            if self._lifecycle.is_within_activity:
                self._close_task = runtime.spawn(self._close(None))
            else:
                await runtime.shield(self._close(runtime.current_task()))

    async def _stop_loops(self) -> None:
        self._lifecycle.stop()

        # The event loop needs a few passes to finalize the generator of a loop that was left with "break".
        for _ in range(_FINALIZER_PASSES if self._lifecycle.is_running else 0):
            await self._executor.runtime.sleep(0)

    async def _close(self, task: object) -> None:
        """Closes the client after the activities of other tasks than ``task``, and after all releases."""
        self._close_task = cast("Task[None]", self._executor.runtime.current_task())
        try:
            await self._stop_loops()
            await self._lifecycle.wait_for_activities(task)
            await self._executor.runtime.wait_for_cleanups()
        finally:
            self.is_closed = True
            await self._executor.close()
