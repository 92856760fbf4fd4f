"""Supervision of a node's background tasks: failures are logged and counted, and the task is restarted.

Each task handles its expected errors, such as a lost quorum, so any exception that escapes indicates a bug or
a response that no correct node would send. The node keeps running, because its data doesn't depend on these
tasks. Only an ``InvariantViolation`` stops the node.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container, MutableMapping

from raftkv.base.logs import get_logger
from raftkv.consensus.types import InvariantViolation

logger = get_logger(__name__)

TASK_FAILED_MESSAGE = "Background task failed, restarting"

_MIN_BACKOFF_S = 0.1

# Keep this short: no leases expire while the leader's housekeeping task is waiting to be restarted.
_MAX_BACKOFF_S = 5.0


class BackgroundTaskSupervisor:
    """Runs named asyncio tasks, and restarts them with exponential backoff when they fail."""

    def __init__(
        self, failure_counts: MutableMapping[str, int], on_fatal: Callable[[InvariantViolation], None]
    ) -> None:
        """Create a supervisor that counts failures in ``failure_counts``, by task name."""
        self._failure_counts = failure_counts
        self._on_fatal = on_fatal
        self._tasks: list[asyncio.Task[None]] = []

    def start(self, name: str, work: Callable[[], Awaitable[object]]) -> None:
        """Run ``work`` in a task until it returns or ``stop`` is called.

        ``work`` is called again after a failure, so it must leave nothing running when it raises. ``name`` is
        a snake_case label for logs and metrics.
        """
        # Without an initial zero, Prometheus wouldn't see the first failure as an increase.
        self._failure_counts[name] = 0
        self._tasks.append(asyncio.create_task(self._supervise(name, work), name=name))

    def stop(self, keep: Container[str] = ()) -> None:
        """Cancel all tasks, except for those whose names are in ``keep``."""
        for task in self._tasks:
            if task.get_name() not in keep:
                task.cancel()

    async def _supervise(self, name: str, work: Callable[[], Awaitable[object]]) -> None:
        loop = asyncio.get_running_loop()
        backoff_s = _MIN_BACKOFF_S
        while True:
            started_at_s = loop.time()
            try:
                await work()
                return
            except InvariantViolation as error:
                self._on_fatal(error)
                return
            except (Exception, asyncio.CancelledError) as error:
                if isinstance(error, asyncio.CancelledError) and _is_current_task_cancelling():
                    raise
                # A task that ran for a while before it failed starts over with the minimum backoff.
                if loop.time() - started_at_s > _MAX_BACKOFF_S:
                    backoff_s = _MIN_BACKOFF_S
                self._failure_counts[name] += 1
                logger.exception(TASK_FAILED_MESSAGE, task=name, backoff_s=backoff_s)
            await asyncio.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, _MAX_BACKOFF_S)


def _is_current_task_cancelling() -> bool:
    """Return whether the current task itself is being cancelled, rather than something that it awaited."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0
