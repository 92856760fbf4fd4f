"""Runs the background tasks of a node. A task that fails is logged, counted and restarted.

A task handles the failures that it expects, such as a lost quorum. Any other failure is a bug, or an answer
that no correct node gives. The node's data doesn't depend on a task, so the node continues. Only a broken
invariant stops it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping

from raftkv.base.logs import get_logger
from raftkv.consensus.types import InvariantViolation

logger = get_logger(__name__)

TASK_FAILED = "Background task failed, restarting"

_MIN_BACKOFF_S = 0.1

# Keep this short: leases don't expire while the leader's housekeeping waits for its restart.
_MAX_BACKOFF_S = 5.0


class BackgroundTasks:
    def __init__(
        self, failures: MutableMapping[str, int], on_fatal: Callable[[InvariantViolation], None]
    ) -> None:
        """``failures`` counts the failures of each task, by its name."""
        self._failures = failures
        self._on_fatal = on_fatal
        self._tasks: list[asyncio.Task[None]] = []

    def start(self, name: str, work: Callable[[], Awaitable[object]]) -> None:
        """Run ``work`` until it returns, or until ``stop``. After a failure it is called again, so it must
        leave nothing running. ``name`` is a label in logs and metrics, in snake case.
        """
        # Without an initial zero, Prometheus wouldn't see the first failure as an increase.
        self._failures[name] = 0
        self._tasks.append(asyncio.create_task(self._supervise(name, work), name=name))

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _supervise(self, name: str, work: Callable[[], Awaitable[object]]) -> None:
        loop = asyncio.get_running_loop()
        backoff_s = _MIN_BACKOFF_S
        while True:
            began_s = loop.time()
            try:
                await work()
                return
            except InvariantViolation as error:
                self._on_fatal(error)
                return
            except (Exception, asyncio.CancelledError) as error:
                if isinstance(error, asyncio.CancelledError) and _is_current_task_cancelling():
                    raise
                if loop.time() - began_s > _MAX_BACKOFF_S:
                    backoff_s = _MIN_BACKOFF_S
                self._failures[name] += 1
                logger.exception(TASK_FAILED, task=name, backoff_s=backoff_s)
            await asyncio.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, _MAX_BACKOFF_S)


def _is_current_task_cancelling() -> bool:
    """Whether this task is cancelled, and not just something that it has awaited."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0
