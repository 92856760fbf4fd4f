"""Closes an ``AsyncClient`` in order: first its workers, then their releases, and then its connections."""

from __future__ import annotations

from typing import cast

from raftkv.client.http.caller import Caller
from raftkv.client.recipes.life_cycle import LifeCycle
from raftkv.client.runtime.interface import Task, wait_for

_FINALIZER_PASSES = 3


class Closer:
    """Closes and reopens one client. Closing goes on even if the task that has begun it is cancelled."""

    def __init__(self, caller: Caller, life: LifeCycle) -> None:
        self._caller = caller
        self._life = life
        self._closing: Task[None] | None = None
        self.is_closed = False

    async def wait(self) -> None:
        """Waits if the client is still closing, for example because the task that closed it was cancelled."""
        runtime = self._caller.runtime
        closing = self._closing
        if closing is not None and runtime.owns(closing) and not self._life.is_within_activity:
            await wait_for(runtime, closing)

    def reopen(self) -> None:
        self.is_closed = False
        self._caller.reopen()
        self._life.restart()

    async def leave_block(self) -> None:
        """Closes the client at the end of ``async with``, without waiting for this task's own activities."""
        self._life.stop()
        runtime = self._caller.runtime
        await runtime.shield(self._close(runtime.current()))

    async def close(self) -> None:
        """Closes the client. An activity can't wait for its own end, so it leaves that to a new task."""
        runtime = self._caller.runtime
        try:
            await self._stop_loops()
        finally:
            if self._life.is_within_activity:
                self._closing = runtime.spawn(self._close(None))
            else:
                await runtime.shield(self._close(runtime.current()))

    async def _stop_loops(self) -> None:
        self._life.stop()

        # The event loop needs a few passes to finalize the generator of a loop that was left with "break".
        for _ in range(_FINALIZER_PASSES if self._life.is_running else 0):
            await self._caller.runtime.sleep(0)

    async def _close(self, task: object) -> None:
        """Closes the client after the activities of other tasks than ``task``, and after all releases."""
        self._closing = cast("Task[None]", self._caller.runtime.current())
        try:
            await self._stop_loops()
            await self._life.ended(task)
            await self._caller.runtime.wait_for_cleanups()
        finally:
            self.is_closed = True
            await self._caller.close()
