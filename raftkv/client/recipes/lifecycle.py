"""The life cycle of everything that runs for long, such as a worker, a schedule or a campaign.

Each of them is an ``StoppableActivity`` of its client's ``ClientLifecycle``, and alternates between two states:

- It waits for work, in ``StoppableActivity.wait_unless_stopped``. An orderly stop ends that wait at once.
- It runs the user's function, in ``StoppableActivity.run_user_function``. An orderly stop leaves that a grace period.

Rules:

- ``stop`` never blocks, takes no lock and doesn't log. So any thread or signal handler may call it.
- SIGTERM only stops main loops, such as workers. If it ended a loop over a watch, a program that waits there
  would go on as if the change had come.
- A client closes its connections only after its activities have ended, so they can release what they hold.
- No error of the user's function ends an activity.
- A blocking function is never abandoned. It is told to return, and ``run_user_function`` waits until it has.
"""

from __future__ import annotations

import inspect
import sys
import threading
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    aclosing,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from math import inf
from typing import TypeVar

from raftkv.base.durations import Duration, to_timeout_s
from raftkv.client.atomic import AtomicCounter
from raftkv.client.forks import register_fork_listener
from raftkv.client.runtime.interface import Notifier, Runtime, Task, expire_now
from raftkv.client.runtime.release_timeout import ReleaseTimeoutPolicy
from raftkv.client.runtime.sigterm import stop_on_sigterm

T = TypeVar("T")

# The default grace period ends before Kubernetes kills the process, 30 seconds after SIGTERM.
DEFAULT_GRACE_S = 25.0

# Closing a client waits this long for an activity after its grace period.
_EXIT_TIMEOUT_S = 5.0

# A thread of a pool may begin several activities after a stop, but only an endless loop begins so many.
_MAX_LATE_STARTS = 100


class ActivityStopped(Exception):
    """The work was cut off by an orderly stop. It hasn't failed."""


class TimeLimitExceeded(TimeoutError):
    """The user's function hasn't returned within its time limit."""


OverdueCallback = Callable[[ActivityStopped | TimeLimitExceeded], Awaitable[object]]


class ClientLifecycle:
    """The running activities of one client."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self.is_stopping = False
        # This says whether the program itself has asked for the stop.
        self._is_stopping_all = False
        # Each activity is mapped to whether it is a main loop.
        self._activities: dict[StoppableActivity, bool] = {}
        self._activity_ended = Notifier(runtime)
        self._late_starts = Counter[object]()
        self.release_timeout = ReleaseTimeoutPolicy(runtime)
        register_fork_listener(self)

    @contextmanager
    def track_activity(
        self, grace: Duration | None = DEFAULT_GRACE_S, *, is_main_loop: bool = True
    ) -> Iterator[StoppableActivity]:
        """Registers a block that closing the client waits for. ``ActivityStopped`` ends the block without an error.

        A ``grace`` of None means no limit. While a main loop runs, SIGTERM stops the main loops, unless the
        program handles it. Raises ``RuntimeError`` if the caller keeps beginning activities although they are
        stopped.
        """
        if self._is_stopped(is_main_loop):
            self._count_late_start()
        grace_s = to_timeout_s(grace)
        activity = StoppableActivity(self.runtime, self.release_timeout, inf if grace_s is None else grace_s)
        sigterm = self.stop_on_sigterm() if is_main_loop else nullcontext()
        self._activities[activity] = is_main_loop
        try:
            if self._is_stopped(is_main_loop):
                activity.stop()
            with sigterm, suppress(ActivityStopped):
                yield activity
        finally:
            self._activities.pop(activity, None)
            self._activity_ended.notify()
            activity.mark_finished()

    def stop_on_sigterm(self) -> AbstractContextManager[None]:
        """Makes SIGTERM stop the main loops during a block, unless the program handles it."""
        return stop_on_sigterm(self.runtime, self._stop_main_loops)

    def _is_stopped(self, is_main_loop: bool) -> bool:
        return self.is_stopping if is_main_loop else self._is_stopping_all

    def _count_late_start(self) -> None:
        self._late_starts[task := self.runtime.current_task()] += 1
        if self._late_starts[task] > _MAX_LATE_STARTS:
            raise RuntimeError(
                "this client was stopped, by SIGTERM, stop() or close(), so its workers and loops end at "
                "once. Instead of 'while True', use 'while not client.stopping'"
            )

    async def repeat_until_stopped(self, step: Callable[[], Awaitable[T]]) -> AsyncGenerator[T]:
        """Yields the results of ``step``, for a user's loop that has nothing to release.

        ``stop`` ends the loop, and SIGTERM doesn't. But a loop within the user's function belongs to the
        current work, and goes on.
        """
        is_work = any(
            self.runtime.current_task() in activity.worker_tasks for activity in self._activities.copy()
        )
        with suppress(StopAsyncIteration):
            while is_work:
                yield await step()
            with self.track_activity(is_main_loop=False) as activity:
                while True:
                    yield await activity.wait_unless_stopped(step)

    async def iterate_until_stopped(self, items: AsyncGenerator[T]) -> AsyncGenerator[T]:
        """Yields ``items`` until ``stop``, as ``repeat_until_stopped`` does.

        For the blocking client, it yields all items: ``sync.iterators`` ends the loop, in the loop's own
        thread.
        """
        steps = items if self.runtime.has_threads else self.repeat_until_stopped(items.__anext__)
        async with aclosing(items), aclosing(steps):
            async for item in steps:
                yield item

    def stop(self) -> None:
        """Begin the orderly stop of all activities, also of those that start later."""
        self._is_stopping_all = True
        self._stop_main_loops()
        for activity in self._activities.copy():
            activity.stop()

    def _stop_main_loops(self) -> None:
        self.is_stopping = True
        for activity, is_main_loop in self._activities.copy().items():
            if is_main_loop:
                activity.stop()
        self.release_timeout.begin_shutdown()

    @property
    def is_running(self) -> bool:
        """Whether any activity hasn't ended yet."""
        return bool(self._activities)

    @property
    def is_within_activity(self) -> bool:
        """Whether the caller is the task or thread of an activity, which can't wait for its own end."""
        return any(activity.is_run_by(self.runtime.current_task()) for activity in self._activities.copy())

    async def wait_for_activities(self, caller: object, *, without_limit: bool = False) -> bool:
        """Waits for the activities of other tasks than ``caller``, after ``stop``.

        Returns False if an activity outlasts its grace period. With ``without_limit``, it waits for all.
        """
        others = [each for each in self._activities.copy() if not each.is_run_by(caller)]
        limit_s = (
            inf if without_limit else max((each.grace_s for each in others), default=0.0) + _EXIT_TIMEOUT_S
        )
        return await self._activity_ended.wait_until(
            lambda: not any(each in self._activities for each in others), limit_s
        )

    def reset(self) -> None:
        """Let activities run again. Those that were left behind by an earlier event loop are forgotten."""
        self.is_stopping = self._is_stopping_all = False
        self._activities = {}
        self._late_starts.clear()
        self.release_timeout = ReleaseTimeoutPolicy(self.runtime)

    def after_fork(self) -> None:
        self._activities = {}


class _MonitoredBlock:
    """A block of work that can't be cancelled. See ``StoppableActivity.monitor_deadline``."""

    def __init__(self, on_overdue: OverdueCallback | None, time_limit_s: float | None, now: float) -> None:
        self.on_overdue = on_overdue
        self.time_limit_s = inf if time_limit_s is None else time_limit_s
        self.deadline = now + self.time_limit_s
        self.overdue_reasons: list[ActivityStopped | TimeLimitExceeded] = []

        # This becomes true when the watcher is done with the block.
        self.is_checked = False
        self._finish_permits = AtomicCounter(1)

    def try_finish(self) -> bool:
        """Returns True for the first caller: the block itself, or the watcher."""
        return self._finish_permits.try_decrement()


class StoppableActivity:
    """A long-running activity of a client, such as a worker. Get one from ``ClientLifecycle.track_activity``."""

    def __init__(self, runtime: Runtime, releases: ReleaseTimeoutPolicy, grace_s: float) -> None:
        self.grace_s = grace_s
        self.is_stopping = False
        self.changed = Notifier(runtime)
        # These tasks are running the user's function.
        self.worker_tasks: set[object] = set()
        self._owner_task = runtime.current_task()
        self._runtime = runtime
        self._release_timeout = releases
        self._grace_deadline = inf
        self._schedule_grace_period = runtime.make_threadsafe(self._start_grace_period)
        self._has_ended = False

        # One task watches all blocks. It sleeps until ``_next_check_at``, even if the block ends earlier.
        self._monitor_task: Task[None] | None = None
        self._latest_block: _MonitoredBlock | None = None
        self._next_check_at = inf

    def stop(self) -> None:
        """Take no new work, and begin the grace period. This returns at once, and may be repeated."""
        if not self.is_stopping:
            self.is_stopping = True
            self._schedule_grace_period()

    def mark_finished(self) -> None:
        """Lets the watcher end, if there is one."""
        self._has_ended = True
        self.changed.notify()

    def is_run_by(self, task: object) -> bool:
        """Whether ``task`` runs this activity, or its function."""
        return task == self._owner_task or task in self.worker_tasks

    def _start_grace_period(self) -> None:
        self._grace_deadline = self._runtime.time() + self.grace_s
        self.changed.notify()

    def shutdown_timeout(self) -> AbstractAsyncContextManager[None]:
        """Limits the time of a request that records the work.

        After a stop, the request gets the rest of a limited grace period, and at least ``RELEASE_TIMEOUT_S``. Then
        the block raises ``Unreachable``.
        """
        return self._release_timeout.apply_timeout(
            lambda: self._grace_deadline if self._grace_deadline < inf else -inf
        )

    async def wait_unless_stopped(self, wait: Callable[[], Awaitable[T]]) -> T:
        """Awaits ``wait`` in this task. An orderly stop cancels the wait, and raises ``ActivityStopped``."""
        timeout = None
        try:
            async with self._runtime.timeout(None) as timeout:
                with self.changed.subscribe(lambda: expire_now(timeout) if self.is_stopping else None):
                    if not self.is_stopping:
                        return await wait()
        except TimeoutError:
            if timeout is None or not timeout.expired():
                raise
        raise ActivityStopped("the process is stopping")

    async def sleep(self, delay_s: float) -> None:
        """Sleeps for ``delay_s``. An orderly stop ends the sleep, and raises ``ActivityStopped``."""
        await self.wait_unless_stopped(lambda: self._runtime.sleep(delay_s))

    async def run_user_function(
        self,
        function: Callable[[], Awaitable[object]],
        *,
        time_limit_s: float | None = None,
        on_overdue: OverdueCallback | None = None,
    ) -> BaseException | None:
        """Run the user's function. Returns None if it has succeeded, and otherwise why not: its own error,
        ``TimeLimitExceeded``, or ``ActivityStopped`` if the grace period has ended. The caller logs and records that.

        At these two limits, a coroutine is cancelled. A blocking function can't be, so ``on_overdue`` is
        called with the reason, in another thread. If the function then returns, that reason is the result.

        Raises only what ends the activity: its cancellation, Ctrl-C, or ``SystemExit`` in the main thread.
        """
        runtime = self._runtime
        if runtime.has_threads:
            async with self.monitor_deadline(on_overdue, time_limit_s) as reasons:
                error = await _capture_error(function)
            return reasons[0] if reasons else error

        # The function needs its own task. Otherwise its CancelledError couldn't be told from the cancellation
        # of the activity.
        task = runtime.spawn(_capture_error_or_exit(function))
        task.add_done_callback(self.changed.notify)
        self.worker_tasks.add(task)
        try:
            reason = await self._wait_done_or_overdue(task.done, time_limit_s)
        finally:
            if not task.done():
                await runtime.cancel_and_wait(task)
            self.worker_tasks.discard(task)
        error = None if task.cancelled() else task.result()
        if error is not None and not is_function_failure(error):
            raise error
        if reason is not None and error is not None:
            # The traceback of the cancellation shows where the function has waited.
            return reason.with_traceback(error.__traceback__)
        return reason or task.result()

    @asynccontextmanager
    async def monitor_deadline(
        self, on_overdue: OverdueCallback | None, time_limit_s: float | None = None
    ) -> AsyncIterator[list[ActivityStopped | TimeLimitExceeded]]:
        """Watches a block of work that can't be cancelled, and yields a list for the reason to end it.

        If the block outlasts its time limit or the grace period, the reason is added to the list, and
        ``on_overdue`` is called in another task. The end of the block waits for that call. An activity has
        one such block at a time.
        """
        block = _MonitoredBlock(on_overdue, time_limit_s, self._runtime.time())
        if on_overdue is not None or time_limit_s is not None:
            self._start_monitoring(block)
        self.worker_tasks.add(worker := self._runtime.current_task())
        try:
            yield block.overdue_reasons
        finally:
            self.worker_tasks.discard(worker)
            is_in_time = block.try_finish()
        if not is_in_time:
            await self.changed.wait_until(lambda: block.is_checked)

    def _start_monitoring(self, block: _MonitoredBlock) -> None:
        # NB: Either the watcher sees the new block, or this sees the time until which the watcher sleeps.
        self._latest_block = block
        if (watcher := self._monitor_task) is None or watcher.done() or not self._runtime.owns_task(watcher):
            self._monitor_task = self._runtime.spawn(self._run_monitor())
        elif self._get_deadline(block) < self._next_check_at:
            self.changed.notify()

    def _get_deadline(self, block: _MonitoredBlock | None) -> float:
        return inf if block is None or block.is_checked else min(block.deadline, self._grace_deadline)

    async def _run_monitor(self) -> None:
        while not self._has_ended:
            block = self._latest_block
            self._next_check_at = self._get_deadline(block)
            is_outdated = await self.changed.wait_until(
                lambda: self._has_ended or self._get_deadline(self._latest_block) < self._next_check_at,
                max(0.0, self._next_check_at - self._runtime.time()),
            )
            if block is not None and not is_outdated:
                await self._handle_overdue_block(block)

    async def _handle_overdue_block(self, block: _MonitoredBlock) -> None:
        try:
            if block.try_finish():
                block.overdue_reasons.append(
                    reason := self._make_overdue_error(block.deadline, block.time_limit_s)
                )
                if block.on_overdue is not None:
                    await block.on_overdue(reason)
        finally:
            block.is_checked = True
            self.changed.notify()

    async def _wait_done_or_overdue(
        self, is_done: Callable[[], bool], time_limit_s: float | None
    ) -> ActivityStopped | TimeLimitExceeded | None:
        """Wait until the work is done, or must end. Returns the reason for the latter."""
        now = self._runtime.time
        deadline = inf if time_limit_s is None else now() + time_limit_s
        await self.changed.wait_until(lambda: is_done() or self._grace_deadline < inf, time_limit_s)
        if await self.changed.wait_until(is_done, max(0.0, min(deadline, self._grace_deadline) - now())):
            return None
        return self._make_overdue_error(deadline, time_limit_s)

    def _make_overdue_error(
        self, deadline: float, time_limit_s: float | None
    ) -> ActivityStopped | TimeLimitExceeded:
        if self._grace_deadline < deadline:
            return ActivityStopped(f"the grace period of {self.grace_s:g} s has ended")
        return TimeLimitExceeded(f"the time limit of {time_limit_s:g} s is exceeded")


def parse_time_limit(time_limit: Duration | None) -> float | None:
    """Converts a user's ``time_limit`` to seconds. Raises ``ValueError`` if it is zero or invalid."""
    if (limit_s := to_timeout_s(time_limit)) == 0:
        raise ValueError("time_limit must be above zero, or None for no limit")
    return limit_s


def is_function_failure(error: BaseException) -> bool:
    """Whether an error means that the user's function has failed, and not that the program should end."""
    if isinstance(error, BaseExceptionGroup):
        return all(is_function_failure(each) for each in error.exceptions)
    if isinstance(error, SystemExit):
        return threading.current_thread() is not threading.main_thread()

    # The blocking client imports neither asyncio nor gevent, but the user's function may.
    cancelled = getattr(sys.modules.get("asyncio"), "CancelledError", ())
    timeout = getattr(sys.modules.get("gevent"), "Timeout", ())
    return isinstance(error, (Exception, cancelled, timeout))


async def _capture_error_or_exit(function: Callable[[], Awaitable[object]]) -> BaseException | None:
    """Like ``_capture_error``, but also returns ``SystemExit``.

    Raised in a task, that would end the event loop at once, and the activity would only see a cancellation.
    """
    try:
        return await _capture_error(function)
    except SystemExit as ending:
        return ending


async def _capture_error(function: Callable[[], Awaitable[object]]) -> BaseException | None:
    try:
        if inspect.isawaitable(result := function()):
            await result
            return None
    except BaseException as error:
        if not is_function_failure(error):
            raise
        return error
    raise TypeError("AsyncClient needs a function defined with async def. For a blocking one, use Client")
