"""Starts a coroutine at once, and creates a task only if the coroutine has to wait.

From Python 3.12 on, asyncio's eager tasks do much the same.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Generator
from typing import Any


def start_eagerly(work: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
    """Run ``work`` until it first waits. Returns a task for the rest, or None if ``work`` has ended.

    Raises whatever ``work`` raises before it waits. NB: until then, ``work`` has no task of its own, so it
    must not use ``asyncio.timeout``.
    """
    try:
        awaited = work.send(None)
    except StopIteration:
        return None
    return asyncio.get_running_loop().create_task(_StartedCoroutine(work, awaited))


class _StartedCoroutine(Coroutine[Any, Any, None]):
    """A coroutine whose first step has already run. It repeats the result of that step for its task."""

    def __init__(self, work: Coroutine[Any, Any, None], awaited: asyncio.Future[Any] | None) -> None:
        """``awaited`` is what ``work`` waits for. None stands for the next pass of the event loop."""
        self._coroutine = work
        self._awaited = awaited

    def send(self, value: None) -> Any:
        awaited = self._awaited
        self._awaited = None
        return self._coroutine.send(value) if awaited is None else awaited

    def throw(self, *error: Any) -> Any:
        # The task was cancelled before its first step, so it couldn't cancel the future itself.
        if self._awaited is not None:
            self._awaited.cancel()
            self._awaited = None
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, None]:
        raise TypeError("await the task, not its coroutine")
