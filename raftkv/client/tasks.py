"""Background tasks. Their event loop may have ended: an ``AsyncClient`` can be used in several
``asyncio.run`` calls, one after the other.
"""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import Any, Self


class Background:
    """Base of objects that run a task between ``start`` and ``stop``, or within an ``async with`` block."""

    _task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        raise NotImplementedError

    async def stop(self) -> None:
        """Cancel the task, and wait until it has ended."""
        task, self._task = self._task, None
        if task is not None and is_ours(task):
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()


def is_ours(task: asyncio.Task[Any]) -> bool:
    """Whether it belongs to the event loop that runs now. Other loops have ended, and their tasks, too."""
    return task.get_loop() is asyncio.get_running_loop()
