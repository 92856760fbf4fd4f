"""An asyncio event loop that runs one simulated process in virtual time.

It supports coroutines, tasks, timers, locks, timeouts and executors, but not the loop's own I/O (sockets and
signals). Time jumps from event to event, so hours take seconds, and execution is deterministic.

- Loops share a ``SimWorld``, but each has its own clock, which may run fast or slow.
- The iterations of a busy loop are ``ITERATION_MS`` apart, so that time advances even if a program only
  yields.
- ``pause`` and ``resume`` correspond to SIGSTOP and SIGCONT. ``kill`` corresponds to SIGKILL: scheduled
  callbacks never run, and suspended coroutines are closed.
- Exceptions in callbacks go to the exception handler. If none is set, they end the simulation.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Any

from raftkv.server.host.worker import resolve_future
from raftkv.sim.world.internals import get_running_loop_or_none, suppress_pending_task_warning, switch_loop
from raftkv.sim.world.world import SimWorld

ITERATION_MS = 0.01

# Finished tasks aren't pruned from a task list that is shorter than this.
_MIN_PRUNE_THRESHOLD = 64

Callback = Callable[..., object]
ExceptionHandler = Callable[[asyncio.AbstractEventLoop, dict[str, Any]], object]


class CallbackHandle:
    """A scheduled callback. It replaces ``asyncio.TimerHandle``, whose attributes are private."""

    __slots__ = ("args", "callback", "context", "when_s")

    def __init__(
        self, callback: Callback, args: tuple[Any, ...], context: Context | None, when_s: float = 0.0
    ) -> None:
        self.callback = callback
        self.args = args
        self.context = context or copy_context()
        self.when_s = when_s

    def cancel(self) -> None:
        self.callback = _noop
        self.args = ()

    def cancelled(self) -> bool:
        return self.callback is _noop

    def when(self) -> float:
        return self.when_s

    def get_context(self) -> Context:
        return self.context

    def __repr__(self) -> str:
        return f"<Handle {'cancelled' if self.cancelled() else repr(self.callback)}>"


def _noop() -> None:
    pass


class VirtualLoop(asyncio.AbstractEventLoop):
    """An event loop whose iterations and timers are events of a ``SimWorld``."""

    task_class: type[asyncio.Task[Any]] = asyncio.Task

    def __init__(
        self,
        world: SimWorld,
        name: str = "",
        clock_rate: float = 1.0,
        get_disk_wait_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Create a loop whose clock starts at 0 and runs ``clock_rate`` times as fast as virtual time.

        ``get_disk_wait_s`` returns the process's cumulative simulated disk wait time. The amount by which it
        grows during an executor call becomes the duration of that call.
        """
        self.name = name
        # An optional hook that runs after every callback, for example to check invariants.
        self.after_callback: Callable[[], None] | None = None
        self._get_disk_wait_s = get_disk_wait_s
        self._world = world
        self._clock_rate = clock_rate
        self._started_at_ms = world.now_ms
        self._ready: deque[CallbackHandle] = deque()

        # True while an iteration is scheduled or running. Stays true after a kill, so that none is scheduled.
        self._iteration_pending = False

        # The deadline of the latest timer that fired. Rounding must not make ``time`` return less.
        self._min_time_s = 0.0
        self._paused = False
        # Events that came due while the loop was paused.
        self._deferred_until_resume: list[Callable[[], None]] = []
        self._closed = False
        self._tasks: list[asyncio.Task[Any]] = []

        # Finished tasks are pruned when ``_tasks`` reaches this length.
        self._prune_threshold = _MIN_PRUNE_THRESHOLD
        self._exception_handler: ExceptionHandler | None = None

    def time(self) -> float:
        """Return the seconds since the loop was created, by its own clock."""
        time_s = (self._world.now_ms - self._started_at_ms) * self._clock_rate / 1000

        # max() would take twice as long.
        return time_s if time_s > self._min_time_s else self._min_time_s

    def to_world_ms(self, time_s: float) -> float:
        """Convert a time on this loop's clock to the world's virtual time."""
        return self._started_at_ms + time_s * 1000 / self._clock_rate

    # -- scheduling (arguments aren't type-checked against the callback) -----------------------------------

    def call_soon(self, callback: Callback, *args: Any, context: Context | None = None) -> CallbackHandle:  # type: ignore[override]
        handle = CallbackHandle(callback, args, context)
        self._ready.append(handle)
        if not self._iteration_pending:
            self._schedule_iteration()
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callback, *args: Any, context: Context | None = None
    ) -> CallbackHandle:
        handle = CallbackHandle(callback, args, context, when)
        at_ms = self.to_world_ms(when)

        # Delay an already due timer by one iteration. Otherwise, a timer that fires early because of a
        # rounding error would be rescheduled forever without time advancing.
        if when <= self.time():
            at_ms = self._world.now_ms + ITERATION_MS
        self._world.call_at(at_ms, partial(self._on_timer_due, handle))
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callback, *args: Any, context: Context | None = None
    ) -> CallbackHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def post_external_callback(self, callback: Callback, *args: Any) -> None:
        """Submit a callback for an external event, such as a message. An idle loop runs it immediately."""
        if not self._closed:
            self._enqueue_and_wake(CallbackHandle(callback, args, None))

    def spawn(self, function: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Start ``function`` as a task from outside the loop, like ``post_external_callback``."""
        self.post_external_callback(lambda: self.create_task(function()))

    def call_later_in_simulated_thread(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Run ``callback`` after ``delay_s``, as if in another thread of this process."""

        def run() -> None:
            if self._closed:
                return
            if self._paused:
                self._deferred_until_resume.append(run)
            else:
                callback()

        self._world.call_at(self._world.now_ms + delay_s * 1000 / self._clock_rate, run)

    def run_in_executor(self, executor: object, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Run ``func`` in a simulated thread. ``executor`` is ignored."""
        future = self.create_future()

        def run() -> None:
            result = None
            error = None
            waited_before_s = self._get_disk_wait_s()
            try:
                result = func(*args)
            except BaseException as raised:
                error = raised
            elapsed_s = self._get_disk_wait_s() - waited_before_s
            self.call_later_in_simulated_thread(
                elapsed_s, lambda: self.post_external_callback(resolve_future, future, result, error)
            )

        self.call_later_in_simulated_thread(ITERATION_MS / 1000, run)
        return future

    def _schedule_iteration(self) -> None:
        self._iteration_pending = True
        self._world.call_at(self._world.now_ms + ITERATION_MS, self._run_iteration)

    def _on_timer_due(self, handle: CallbackHandle) -> None:
        if not handle.cancelled() and not self._closed:
            self._min_time_s = max(self._min_time_s, handle.when_s)
            self._enqueue_and_wake(handle)

    def _enqueue_and_wake(self, handle: CallbackHandle) -> None:
        self._ready.append(handle)
        if not self._iteration_pending:
            if self._paused:
                self._schedule_iteration()
            else:
                self._run_iteration()

    def _run_iteration(self) -> None:
        if self._closed:
            return
        if self._paused:
            self._deferred_until_resume.append(self._run_iteration)
            return
        ready = self._ready

        # Prevent callbacks in this iteration from starting another iteration.
        self._iteration_pending = True
        previous = switch_loop(self)
        try:
            for _ in range(len(ready)):
                handle = ready.popleft()
                try:
                    handle.context.run(handle.callback, *handle.args)
                except Exception as error:
                    message = f"exception in callback {handle!r}"
                    self.call_exception_handler({"message": message, "exception": error, "handle": handle})
                if self.after_callback is not None:
                    self.after_callback()
        finally:
            switch_loop(*previous)
        if ready:
            self._schedule_iteration()
        else:
            self._iteration_pending = False

    # -- process control -----------------------------------------------------------------------------------

    @property
    def is_paused(self) -> bool:
        return self._paused

    @property
    def running_tasks(self) -> list[asyncio.Task[Any]]:
        """The unfinished tasks, in the same order in every run."""
        if self._closed:
            return []
        tasks = [task for task in self._tasks if not task.done()]
        # ``asyncio.Task(...)`` bypasses ``create_task``. aiohttp and ``FrameSender`` start eager tasks that
        # way. Their default names end in a growing number.
        others = asyncio.all_tasks(self).difference(tasks)
        return tasks + sorted(others, key=lambda task: (len(task.get_name()), task.get_name()))

    def pause(self) -> None:
        self._paused = True

    def resume(self) -> None:
        if self._paused:
            self._paused = False
            deferred, self._deferred_until_resume = self._deferred_until_resume, []
            for callback in deferred:
                self._world.call_at(self._world.now_ms, callback)

    def kill(self) -> None:
        """Kill the process and close its coroutines. Nothing that their cleanup code schedules will run.

        Must not be called from a callback.
        """
        if self._closed:
            return
        tasks = self.running_tasks
        self._closed = True
        self._iteration_pending = True
        self._deferred_until_resume.clear()
        previous = switch_loop(self)
        for task in tasks:
            suppress_pending_task_warning(task)
            # Only an eager task that has finished has no coroutine.
            if (coroutine := task.get_coro()) is not None:
                with suppress(BaseException):
                    coroutine.close()
        switch_loop(*previous)
        self._tasks.clear()
        self._ready.clear()

    def close(self) -> None:
        self.kill()

    def is_closed(self) -> bool:
        return self._closed

    def is_running(self) -> bool:
        return get_running_loop_or_none() is self

    # -- other methods that asyncio requires ---------------------------------------------------------------

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self,
        coro: Any,
        *,
        name: str | None = None,
        context: Context | None = None,
        eager_start: bool | None = None,
    ) -> asyncio.Task[Any]:
        if self._closed:
            coro.close()
            raise RuntimeError("the event loop is closed")
        task = self.task_class(coro, loop=self, name=name, context=context, eager_start=bool(eager_start))
        if len(self._tasks) >= self._prune_threshold:
            self._tasks = [existing for existing in self._tasks if not existing.done()]
            self._prune_threshold = _MIN_PRUNE_THRESHOLD + 2 * len(self._tasks)
        self._tasks.append(task)
        return task

    def get_task_factory(self) -> None:
        """Return None, as there is no task factory. anyio's task groups call this method."""

    def get_debug(self) -> bool:
        return False

    def set_exception_handler(self, handler: ExceptionHandler | None) -> None:
        self._exception_handler = handler

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self._closed:
            return
        if self._exception_handler is not None:
            self._exception_handler(self, context)
        elif "handle" in context:
            # A callback has failed. Other reports, such as unretrieved task exceptions, are ignored.
            raise context["exception"]
