"""The shutdown sequence of an ``AsyncClient``.

Closing first stops the client's activities (long-running loops such as workers: see ``recipes.lifecycle``),
then waits for pending cleanups such as lock releases, and finally closes the connections.
"""

from typing import cast

from raftkv.client.http.executor import RequestExecutor
from raftkv.client.recipes.lifecycle import ClientLifecycle
from raftkv.client.runtime.interface import Task, wait_for_task

# If the user leaves an ``async for`` with ``break``, its activity keeps running until the event loop has
# finalized the abandoned generator. Closing allows this many event loop iterations for that.
_FINALIZER_LOOP_ITERATIONS = 3


class ClientCloser:
    """Closes and reopens one client. A close continues even if the task that started it is cancelled."""

    def __init__(self, executor: RequestExecutor, lifecycle: ClientLifecycle) -> None:
        self._executor = executor
        self._lifecycle = lifecycle
        self._close_task: Task[None] | None = None
        self.is_closed = False

    async def wait_if_closing(self) -> None:
        """Wait for any close that is still in progress, for example after its caller was cancelled.

        Returns immediately if the close runs in another event loop or process, or if the caller is an
        activity, because the close is waiting for that activity.
        """
        runtime = self._executor.runtime
        close_task = self._close_task
        if (
            close_task is not None
            and runtime.owns_task(close_task)
            and not self._lifecycle.is_caller_in_activity
        ):
            await wait_for_task(runtime, close_task)

    def reopen(self) -> None:
        self.is_closed = False
        self._executor.reopen()
        self._lifecycle.reset()

    async def close_on_context_exit(self) -> None:
        """Close the client on exit from ``async with``, without waiting for the current task's activities."""
        self._lifecycle.stop()
        runtime = self._executor.runtime
        await runtime.shield(self._drain_and_disconnect(runtime.current_task()))

    async def close(self) -> None:
        """Close the client.

        If the caller is an activity, the close runs in a background task, because an activity can't wait for
        itself to finish.
        """
        runtime = self._executor.runtime
        try:
            await self._request_stop()
        finally:
            if self._lifecycle.is_caller_in_activity:
                self._close_task = runtime.spawn(self._drain_and_disconnect(calling_task=None))
            else:
                await runtime.shield(self._drain_and_disconnect(runtime.current_task()))

    async def _request_stop(self) -> None:
        """Tell all activities to stop, without waiting for them to finish. Safe to call repeatedly."""
        self._lifecycle.stop()

        if self._lifecycle.has_running_activities:
            for _ in range(_FINALIZER_LOOP_ITERATIONS):
                await self._executor.runtime.sleep(0)

    async def _drain_and_disconnect(self, calling_task: object) -> None:
        """Wait for the activities and then for the cleanups, within their time limits, and disconnect.

        This runs in its own task. ``calling_task`` is the task that waits for it, or None. That task's
        activities aren't waited for, because they can't finish in the meantime.
        """
        self._close_task = cast("Task[None]", self._executor.runtime.current_task())
        try:
            await self._request_stop()
            await self._lifecycle.wait_for_activities(calling_task)
            await self._executor.runtime.wait_for_cleanups()
        finally:
            self.is_closed = True
            await self._executor.close()
