"""Graceful shutdown and time limits for a client's workers, schedules and other long-running activities.

``ClientLifecycle`` tracks the activities. A client waits for them before it closes its connections, so that
they can release their resources. Each ``StoppableActivity`` alternates between two states:

- Waiting for work, in ``wait_unless_stopped``. A shutdown ends the wait immediately.
- Running the user's function, in ``run_user_function``. A shutdown gives it a grace period to finish.

This code also serves the blocking client (``runtime.has_threads``), whose tasks run in threads.
"""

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

from raftkv.base.durations import Duration, to_timeout_s
from raftkv.client.atomic import AtomicCounter
from raftkv.client.forks import register_fork_listener
from raftkv.client.runtime.interface import Notifier, Runtime, Task, Timeout, expire_now
from raftkv.client.runtime.release_timeout import ShutdownTimeoutPolicy
from raftkv.client.runtime.sigterm import stop_on_sigterm
lazy from raftkv.client.callbacks import reject_unrun

# The default grace period ends before Kubernetes kills the process, 30 seconds after SIGTERM.
DEFAULT_GRACE_S = 25.0

# When closing, the client waits this much longer than the grace period for an activity to finish.
_EXTRA_WAIT_AFTER_GRACE_S = 5.0

# How many activities one task may start after a stop. A pool thread may legitimately start several, but only
# an infinite loop starts this many.
_MAX_STARTS_AFTER_STOP = 100


class ActivityStopped(Exception):
    """The work was interrupted by a graceful shutdown. This isn't a failure."""


class TimeLimitExceeded(TimeoutError):
    """The user's function didn't return within its time limit."""


# Work is overdue once it has exceeded the grace period or its time limit.
OverdueReason = ActivityStopped | TimeLimitExceeded
OverdueCallback = Callable[[OverdueReason], Awaitable[object]]


class ClientLifecycle:
    """Tracks the running activities of one client, and stops them on shutdown.

    ``stop`` ends all activities. SIGTERM ends only the main loops, such as workers, which a program runs
    until it exits. If it also ended a loop over a watch, a program waiting there would continue as if the
    awaited change had happened.
    """

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self.is_stopping_main_loops = False
        self.is_stopping_all = False
        # The running activities, each mapped to whether it is a main loop. Other threads may modify this dict
        # and ``stop`` can't take a lock, so always iterate over a copy.
        self._activities: dict[StoppableActivity, bool] = {}
        self._activity_ended = Notifier(runtime)
        # For each task, how many activities it has started after a stop.
        self._starts_after_stop = Counter[object]()
        # During shutdown, limits how long cleanup requests, such as lease revocations, may take.
        self.shutdown_timeout_policy = ShutdownTimeoutPolicy(runtime)
        register_fork_listener(self)

    @contextmanager
    def track_activity(
        self, grace: Duration | None = DEFAULT_GRACE_S, *, is_main_loop: bool = True
    ) -> Iterator[StoppableActivity]:
        """Register a ``with`` block as an activity, which the client waits for when it closes.

        ``ActivityStopped`` exits the block silently. A ``grace`` of None means no limit. While a main loop
        runs, SIGTERM stops all main loops, unless the program has its own handler.

        Raises ``RuntimeError`` if the caller keeps starting activities after a stop.
        """
        if self._is_stop_requested(is_main_loop):
            self._guard_against_restart_loop()
        grace_s = to_timeout_s(grace)
        activity = StoppableActivity(
            self.runtime, self.shutdown_timeout_policy, inf if grace_s is None else grace_s
        )
        sigterm_context = self.stop_on_sigterm() if is_main_loop else nullcontext()
        self._activities[activity] = is_main_loop
        try:
            # Check again after registering, so that a concurrent stop can't miss this activity.
            if self._is_stop_requested(is_main_loop):
                activity.stop()
            with sigterm_context, suppress(ActivityStopped):
                yield activity
        finally:
            self._activities.pop(activity, None)
            self._activity_ended.notify()
            activity.mark_finished()

    def abandon_activity(self, activity: StoppableActivity) -> None:
        """Stop tracking ``activity``, so that closing the client doesn't wait for its thread."""
        self._activities.pop(activity, None)
        self._activity_ended.notify()

    def stop_on_sigterm(self) -> AbstractContextManager[None]:
        """Return a context in which SIGTERM stops the main loops, unless the program has its own handler."""
        return stop_on_sigterm(self.runtime, self._stop_main_loops)

    def _is_stop_requested(self, is_main_loop: bool) -> bool:
        return self.is_stopping_main_loops if is_main_loop else self.is_stopping_all

    def _guard_against_restart_loop(self) -> None:
        """Count an activity that starts after a stop, and raise if the current task has started too many."""
        task = self.runtime.current_task()
        self._starts_after_stop[task] += 1
        if self._starts_after_stop[task] > _MAX_STARTS_AFTER_STOP:
            raise RuntimeError(
                "this client was stopped by SIGTERM, stop() or close(), so its workers and loops exit "
                "immediately. Instead of 'while True', use 'while not client.stopping'"
            )

    async def yield_results_until_stopped[T](
        self, next_item: Callable[[], Awaitable[T]]
    ) -> AsyncGenerator[T]:
        """Yield the results of ``next_item`` until it raises ``StopAsyncIteration``.

        This is for loops that need no cleanup. ``stop`` ends the loop, but SIGTERM doesn't. A loop inside an
        activity's user function is part of the work in progress, so it continues even after ``stop``.
        """
        in_user_function = any(
            self.runtime.current_task() in activity.user_function_tasks
            for activity in self._activities.copy()
        )
        with suppress(StopAsyncIteration):
            if in_user_function:
                while True:
                    yield await next_item()
            else:
                with self.track_activity(is_main_loop=False) as activity:
                    while True:
                        yield await activity.wait_unless_stopped(next_item)

    async def iterate_until_stopped[T](self, items: AsyncGenerator[T]) -> AsyncGenerator[T]:
        """Yield from ``items`` until ``stop``, like ``yield_results_until_stopped``.

        For the blocking client, this yields all items, because ``sync.iterators`` ends the loop in the
        consuming thread.
        """
        iterator = items if self.runtime.has_threads else self.yield_results_until_stopped(items.__anext__)
        async with aclosing(items), aclosing(iterator):
            async for item in iterator:
                yield item

    def stop(self) -> None:
        """Start the graceful shutdown of all activities, including any that start later.

        This never blocks, locks or logs, so any thread or signal handler may call it.
        """
        self.is_stopping_all = True
        self._stop_main_loops()
        for activity in self._activities.copy():
            activity.stop()

    def _stop_main_loops(self) -> None:
        self.is_stopping_main_loops = True
        for activity, is_main_loop in self._activities.copy().items():
            if is_main_loop:
                activity.stop()
        self.shutdown_timeout_policy.begin_shutdown()

    @property
    def has_running_activities(self) -> bool:
        return bool(self._activities)

    @property
    def is_caller_in_activity(self) -> bool:
        """Whether the current task or thread runs an activity, and so can't wait for it to finish."""
        return any(activity.is_run_by(self.runtime.current_task()) for activity in self._activities.copy())

    async def wait_for_activities(self, calling_task: object, *, without_limit: bool = False) -> bool:
        """After ``stop``, wait for all activities to finish, except those that ``calling_task`` runs.

        Return False if any is still running ``_EXTRA_WAIT_AFTER_GRACE_S`` after the longest grace period.
        With ``without_limit``, wait indefinitely.
        """
        others = [activity for activity in self._activities.copy() if not activity.is_run_by(calling_task)]
        if without_limit:
            timeout_s = inf
        else:
            longest_grace_s = max((activity.grace_s for activity in others), default=0.0)
            timeout_s = longest_grace_s + _EXTRA_WAIT_AFTER_GRACE_S
        return await self._activity_ended.wait_until(
            lambda: not any(activity in self._activities for activity in others), timeout_s
        )

    def reset(self) -> None:
        """Allow activities to run again, and discard any that an earlier event loop left behind."""
        self.is_stopping_main_loops = self.is_stopping_all = False
        self._activities = {}
        self._starts_after_stop.clear()
        self.shutdown_timeout_policy = ShutdownTimeoutPolicy(self.runtime)

    def after_fork(self) -> None:
        self._activities = {}


class _MonitoredWork:
    """Uncancellable work in a ``StoppableActivity.monitor_deadline`` block."""

    def __init__(self, on_overdue: OverdueCallback | None, time_limit_s: float | None, now: float) -> None:
        self.on_overdue = on_overdue
        self.time_limit_s = inf if time_limit_s is None else time_limit_s
        self.time_limit_deadline = now + self.time_limit_s
        self.overdue_reason: OverdueReason | None = None

        # Set by the watchdog after the deadline, once any call to ``on_overdue`` has ended.
        self.is_monitoring_done = False
        # A test-and-set flag: 1 until the work is marked as either finished or overdue.
        self._undecided = AtomicCounter(1)

    def try_mark_finished(self) -> bool:
        """Return False if the work was marked overdue first."""
        return self._undecided.try_decrement()

    def try_mark_overdue(self) -> bool:
        """Return False if the work was marked finished first."""
        return self._undecided.try_decrement()


class StoppableActivity:
    """A long-running activity, such as a worker. Created by ``ClientLifecycle.track_activity``."""

    def __init__(
        self, runtime: Runtime, shutdown_timeout_policy: ShutdownTimeoutPolicy, grace_s: float
    ) -> None:
        self.grace_s = grace_s
        self.is_stopping = False
        # Notified of every state change that a task of this activity may be waiting for.
        self.changed = Notifier(runtime)
        self.user_function_tasks: set[object] = set()
        self._owner_task = runtime.current_task()
        self._runtime = runtime
        self._shutdown_timeout_policy = shutdown_timeout_policy
        # The end of the grace period; ``inf`` until a stop, or if the period is unlimited.
        self._grace_deadline = inf
        self._start_grace_period_threadsafe = runtime.make_threadsafe(self._start_grace_period)
        self._is_finished = False

        # One watchdog task serves all ``monitor_deadline`` blocks.
        self._watchdog_task: Task[None] | None = None
        self._latest_work: _MonitoredWork | None = None
        self._watchdog_wakes_at_s = inf

    def stop(self) -> None:
        """Stop accepting work, and start the grace period. This is non-blocking and idempotent."""
        if not self.is_stopping:
            self.is_stopping = True
            self._start_grace_period_threadsafe()

    def mark_finished(self) -> None:
        """Mark the activity as finished, so that its watchdog task, if any, exits."""
        self._is_finished = True
        self.changed.notify()

    def is_run_by(self, task: object) -> bool:
        """Return whether ``task`` runs this activity or its user function."""
        return task == self._owner_task or task in self.user_function_tasks

    def _start_grace_period(self) -> None:
        self._grace_deadline = self._runtime.time() + self.grace_s
        self.changed.notify()

    def timeout_on_shutdown(self) -> AbstractAsyncContextManager[None]:
        """Return a timeout that applies only during shutdown, for requests such as a job's acknowledgement.

        After a stop, the request gets the rest of the grace period (if finite) or ``RELEASE_TIMEOUT_S``,
        whichever ends later. Consecutive failing requests share that time. When it is up, the block raises
        ``Unreachable``.
        """

        def get_earliest_deadline() -> float:
            # Without a grace deadline, only ``RELEASE_TIMEOUT_S`` applies: the timeout is never unlimited.
            return -inf if self._grace_deadline == inf else self._grace_deadline

        return self._shutdown_timeout_policy.timeout_on_shutdown(get_earliest_deadline=get_earliest_deadline)

    async def wait_unless_stopped[T](self, wait: Callable[[], Awaitable[T]]) -> T:
        """Await ``wait()`` in this task. On shutdown, cancel the wait and raise ``ActivityStopped``."""
        cancel_scope: Timeout | None = None

        def cancel_if_stopping() -> None:
            if self.is_stopping and cancel_scope is not None:
                expire_now(cancel_scope)

        try:
            # This timeout has no deadline, so only ``expire_now`` triggers it.
            async with self._runtime.timeout(None) as cancel_scope:
                with self.changed.subscribe(cancel_if_stopping):
                    if not self.is_stopping:
                        return await wait()
        except TimeoutError:
            if cancel_scope is None or not cancel_scope.expired():
                raise
        raise ActivityStopped("the process is stopping")

    async def sleep(self, delay_s: float) -> None:
        """Sleep for ``delay_s``. On shutdown, wake early and raise ``ActivityStopped``."""
        await self.wait_unless_stopped(lambda: self._runtime.sleep(delay_s))

    async def run_user_function(
        self,
        function: Callable[[], Awaitable[object]],
        *,
        time_limit_s: float | None = None,
        on_overdue: OverdueCallback | None = None,
    ) -> BaseException | None:
        """Run the user's function, and return its error or None, so that a failure never ends the activity.

        The caller must log and record the error, which is an ``OverdueReason`` if the function was overdue.
        An overdue coroutine is cancelled. A blocking function is never abandoned: ``on_overdue`` runs in
        another thread to signal it to return, and this method waits until it does.

        Only exceptions that end the activity are raised: its cancellation, Ctrl-C, ``SystemExit`` in the main
        thread, or a ``TypeError`` if the function returns no awaitable.
        """
        if not self._runtime.has_threads:
            return await self._run_and_cancel_if_overdue(function, time_limit_s)
        async with self.monitor_deadline(on_overdue, time_limit_s) as work:
            error = await _capture_error(function)
        return work.overdue_reason or error

    async def _run_and_cancel_if_overdue(
        self, function: Callable[[], Awaitable[object]], time_limit_s: float | None
    ) -> BaseException | None:
        # Use a separate task, because a CancelledError from the function would otherwise be indistinguishable
        # from the cancellation of the activity.
        task = self._runtime.spawn(_capture_error_or_system_exit(function))
        task.add_done_callback(self.changed.notify)
        self.user_function_tasks.add(task)
        try:
            overdue_reason = await self._wait_done_or_overdue(task.done, time_limit_s)
        finally:
            if not task.done():
                await self._runtime.cancel_and_wait(task)
            self.user_function_tasks.discard(task)
        error = None if task.cancelled() else task.result()
        if error is not None and not is_user_function_failure(error):
            raise error
        if overdue_reason is None:
            # This raises if something else cancelled the task before it could start.
            return task.result()
        if error is None:
            return overdue_reason
        # The cancellation's traceback shows where the function was waiting.
        return overdue_reason.with_traceback(error.__traceback__)

    @asynccontextmanager
    async def monitor_deadline(
        self, on_overdue: OverdueCallback | None, time_limit_s: float | None = None
    ) -> AsyncIterator[_MonitoredWork]:
        """Monitor work that can't be cancelled. An activity runs only one such ``with`` block at a time.

        If the work exceeds its time limit or the grace period, its ``overdue_reason`` is set, and
        ``on_overdue`` is called in another task. A normal exit from the block waits for that call. If both
        arguments are None, no deadline is monitored.
        """
        work = _MonitoredWork(on_overdue, time_limit_s, self._runtime.time())
        if on_overdue is not None or time_limit_s is not None:
            self._arm_watchdog(work)
        working_task = self._runtime.current_task()
        self.user_function_tasks.add(working_task)
        try:
            yield work
        finally:
            self.user_function_tasks.discard(working_task)
            finished_in_time = work.try_mark_finished()
        if not finished_in_time:
            await self.changed.wait_until(lambda: work.is_monitoring_done)

    def _arm_watchdog(self, work: _MonitoredWork) -> None:
        # Publish the work before reading ``_watchdog_wakes_at_s``. Then either the watchdog sees the new
        # work, or this method sees the watchdog's wake-up time.
        self._latest_work = work
        watchdog = self._watchdog_task
        # A watchdog from before a fork, or from an earlier event loop, must be replaced too.
        if watchdog is None or watchdog.done() or not self._runtime.owns_task(watchdog):
            self._watchdog_task = self._runtime.spawn(self._run_watchdog())
        elif self._effective_deadline(work) < self._watchdog_wakes_at_s:
            self.changed.notify()

    def _effective_deadline(self, work: _MonitoredWork | None) -> float:
        """Return when ``work`` becomes overdue, or ``inf`` if there is nothing to monitor."""
        if work is None or work.is_monitoring_done:
            return inf
        return min(work.time_limit_deadline, self._grace_deadline)

    async def _run_watchdog(self) -> None:
        """Repeatedly sleep until the latest work's deadline and check it, until the activity finishes.

        Finished work doesn't wake this task, so many short jobs cost about one wake-up per time limit.
        """

        def should_wake_early() -> bool:
            return (
                self._is_finished or self._effective_deadline(self._latest_work) < self._watchdog_wakes_at_s
            )

        while not self._is_finished:
            work = self._latest_work
            self._watchdog_wakes_at_s = self._effective_deadline(work)
            sleep_s = max(0.0, self._watchdog_wakes_at_s - self._runtime.time())
            woke_early = await self.changed.wait_until(should_wake_early, sleep_s)
            if work is not None and not woke_early:
                await self._report_overdue_unless_finished(work)

    async def _report_overdue_unless_finished(self, work: _MonitoredWork) -> None:
        try:
            if work.try_mark_overdue():
                reason = self._make_overdue_error(work.time_limit_deadline, work.time_limit_s)
                work.overdue_reason = reason
                if work.on_overdue is not None:
                    await work.on_overdue(reason)
        finally:
            work.is_monitoring_done = True
            self.changed.notify()

    async def _wait_done_or_overdue(
        self, is_done: Callable[[], bool], time_limit_s: float | None
    ) -> OverdueReason | None:
        """Wait until the work is done or overdue. Return None if it is done, and otherwise the reason."""
        clock = self._runtime.time
        time_limit_deadline = inf if time_limit_s is None else clock() + time_limit_s
        # Wait in two stages, because the grace deadline is only known once a shutdown starts.
        await self.changed.wait_until(lambda: is_done() or self._grace_deadline < inf, time_limit_s)
        deadline = min(time_limit_deadline, self._grace_deadline)
        if await self.changed.wait_until(is_done, max(0.0, deadline - clock())):
            return None
        return self._make_overdue_error(time_limit_deadline, time_limit_s)

    def _make_overdue_error(self, time_limit_deadline: float, time_limit_s: float | None) -> OverdueReason:
        """Return the error for whichever ends first: the grace period or the time limit."""
        if self._grace_deadline < time_limit_deadline:
            return ActivityStopped(f"the grace period of {self.grace_s:g} s has ended")
        return TimeLimitExceeded(f"the time limit of {time_limit_s:g} s is exceeded")


def parse_time_limit_s(time_limit: Duration | None) -> float | None:
    """Convert a user's ``time_limit`` to seconds. Raises ``ValueError`` if it is zero or invalid."""
    if (limit_s := to_timeout_s(time_limit)) == 0:
        raise ValueError("time_limit must be above zero, or None for no limit")
    return limit_s


def is_user_function_failure(error: BaseException) -> bool:
    """Return whether an exception is a failure of the user's function, rather than a request to exit."""
    if isinstance(error, BaseExceptionGroup):
        return all(is_user_function_failure(inner_error) for inner_error in error.exceptions)
    if isinstance(error, SystemExit):
        return threading.current_thread() is not threading.main_thread()

    # The blocking client imports neither asyncio nor gevent, but the user's function may. If a module isn't
    # loaded, the empty tuple matches nothing.
    cancelled_type = getattr(sys.modules.get("asyncio"), "CancelledError", ())
    timeout_type = getattr(sys.modules.get("gevent"), "Timeout", ())
    return isinstance(error, (Exception, cancelled_type, timeout_type))


async def _capture_error_or_system_exit(function: Callable[[], Awaitable[object]]) -> BaseException | None:
    """Run ``function`` like ``_capture_error``, but also return ``SystemExit`` instead of raising it.

    If raised in a task, ``SystemExit`` would stop the event loop immediately, and the activity would only see
    a cancellation.
    """
    try:
        return await _capture_error(function)
    except SystemExit as system_exit:
        return system_exit


async def _capture_error(function: Callable[[], Awaitable[object]]) -> BaseException | None:
    """Run the user's function, and return its exception if it fails, or None if it succeeds."""
    try:
        if inspect.isawaitable(result := function()):
            reject_unrun(await result)
            return None
    except BaseException as error:
        if not is_user_function_failure(error):
            raise
        return error
    # The result wasn't awaitable. Raise outside the ``try``, so that this usage error isn't captured.
    raise TypeError("AsyncClient needs a function defined with async def. For a blocking one, use Client")
