"""Eager execution: start a coroutine immediately, and create a task only if it suspends.

This is similar to the eager tasks that asyncio has had since Python 3.12.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Generator
from typing import Any


def start_eagerly(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
    """Run ``coroutine`` until it first suspends. Return a task for the rest, or None if it has finished.

    Exceptions raised before the first suspension propagate to the caller. NB: until then, the coroutine has
    no task of its own, so it must not use ``asyncio.timeout``.
    """
    try:
        awaited = coroutine.send(None)
    except StopIteration:
        return None
    return asyncio.get_running_loop().create_task(_StartedCoroutine(coroutine, awaited))


class _StartedCoroutine(Coroutine[Any, Any, None]):
    """Wraps a coroutine whose first step has already run, and replays that step's result to the task."""

    def __init__(self, coroutine: Coroutine[Any, Any, None], awaited: asyncio.Future[Any] | None) -> None:
        """Wrap ``coroutine``, which is suspended on the future ``awaited``.

        ``awaited`` is None if the coroutine merely yielded to the event loop, as ``asyncio.sleep(0)`` does.
        """
        self._coroutine = coroutine
        self._awaited = awaited

    def send(self, value: None) -> Any:
        # The task's first step receives the pending future, if any. Other steps resume the coroutine.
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
