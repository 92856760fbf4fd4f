"""The base class for objects with a background task, such as an automatically renewed lease."""

from abc import ABC, abstractmethod
from types import TracebackType
from typing import Self

from raftkv.client.runtime.interface import Runtime, Task


class BackgroundService(ABC):
    """Runs a task between ``start`` and ``stop``, or within an ``async with`` block."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._task: Task[None] | None = None

    @abstractmethod
    async def start(self) -> None: ...

    async def stop(self) -> None:
        """Cancel the background task, and wait for it to finish."""
        task, self._task = self._task, None
        if task is not None:
            await self._runtime.cancel_and_wait(task)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.stop()
