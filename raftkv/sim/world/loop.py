"""An asyncio event loop in virtual time, for one process of a simulation.

Any asyncio code works on it, except for the loop's own I/O (sockets, signals): coroutines, tasks, timers,
locks, timeouts and executors. Time passes only from event to event, so hours take seconds, and a program does
the same each time.

- Loops share a ``SimWorld``, and each has its own clock, which may be fast or slow.
- A pass of the loop takes ``ITERATION_MS``, so that time passes even for a program that only yields.
- ``pause`` and ``resume`` correspond to SIGSTOP and SIGCONT, and ``kill`` to SIGKILL: nothing that was
  scheduled happens any more, and coroutines are closed where they wait.
- Exceptions in callbacks go to the exception handler. Without one, they end the simulation.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Any

from raftkv.sim.world.internals import abandon_task, running_loop, set_running_loop
from raftkv.sim.world.world import SimWorld

ITERATION_MS = 0.01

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
    task_class: type[asyncio.Task[Any]] = asyncio.Task

    def __init__(
        self, world: SimWorld, name: str = "", rate: float = 1.0, waited_s: Callable[[], float] = lambda: 0.0
    ) -> None:
        """The loop's clock starts at 0, and runs ``rate`` times as fast as virtual time.

        ``waited_s`` returns the total time that the process would have waited for its disk. A call in an
        executor takes as long as that total grows during the call.
        """
        self.name = name
        self.after_callback: Callable[[], None] | None = None
        self._waited_s = waited_s
        self._world = world
        self._rate = rate
        self._started_ms = world.now_ms
        self._ready: deque[CallbackHandle] = deque()

        # This is true while a pass is scheduled or running.
        self._iteration_pending = False

        # This is the time of the latest timer that was due. Rounding must not make the clock show less.
        self._not_before_s = 0.0
        self._paused = False
        self._deferred: list[Callable[[], None]] = []
        self._closed = False
        self._tasks: list[asyncio.Task[Any]] = []

        # When the list has this many tasks, the finished tasks are removed.
        self._max_tasks = 64
        self._exception_handler: ExceptionHandler | None = None

    def time(self) -> float:
        """Returns the seconds since the loop was created, by its own clock."""
        time_s = (self._world.now_ms - self._started_ms) * self._rate / 1000

        # max() would take twice as long.
        return time_s if time_s > self._not_before_s else self._not_before_s

    def to_world_ms(self, time_s: float) -> float:
        """Returns the virtual time at which ``time`` returns ``time_s``."""
        return self._started_ms + time_s * 1000 / self._rate

    # -- calls. The types of arguments aren't checked against those of the callback --------------------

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

        # A timer that is due waits for one pass. Otherwise, a timer that is early by a rounding error would
        # loop forever.
        if when <= self.time():
            at_ms = self._world.now_ms + ITERATION_MS
        self._world.call_at(at_ms, partial(self._on_timer_due, handle))
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callback, *args: Any, context: Context | None = None
    ) -> CallbackHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def post_callback(self, callback: Callback, *args: Any) -> None:
        """Calls ``callback`` from outside the loop, such as for a message. An idle loop calls it at once."""
        if not self._closed:
            self._enqueue_and_wake(CallbackHandle(callback, args, None))

    def spawn(self, function: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Runs ``function`` as a task, from outside the loop as with ``post_callback``."""
        self.post_callback(lambda: self.create_task(function()))

    def run_in_background(self, delay_s: float, call: Callable[[], None]) -> None:
        """Runs ``call`` in another thread of this process after ``delay_s``."""

        def run() -> None:
            if self._closed:
                return
            if self._paused:
                self._deferred.append(run)
            else:
                call()

        self._world.call_at(self._world.now_ms + delay_s * 1000 / self._rate, run)

    def run_in_executor(self, executor: object, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Runs ``func`` in a simulated thread. ``executor`` is ignored."""
        future = self.create_future()

        def run() -> None:
            result, error, before_s = None, None, self._waited_s()
            try:
                result = func(*args)
            except BaseException as raised:
                error = raised
            took_s = self._waited_s() - before_s
            self.run_in_background(took_s, lambda: self.post_callback(resolve_future, future, result, error))

        self.run_in_background(ITERATION_MS / 1000, run)
        return future

    def _schedule_iteration(self) -> None:
        self._iteration_pending = True
        self._world.call_at(self._world.now_ms + ITERATION_MS, self._run_iteration)

    def _on_timer_due(self, handle: CallbackHandle) -> None:
        if not handle.cancelled() and not self._closed:
            self._not_before_s = max(self._not_before_s, handle.when_s)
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
            self._deferred.append(self._run_iteration)
            return
        ready = self._ready

        # Calls from within this pass must not start another pass.
        self._iteration_pending = True
        before = running_loop()
        set_running_loop(self)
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
            set_running_loop(before)
        if ready:
            self._schedule_iteration()
        else:
            self._iteration_pending = False

    # -- the process ---------------------------------------------------------------------------------------

    @property
    def is_paused(self) -> bool:
        return self._paused

    def pause(self) -> None:
        self._paused = True

    def resume(self) -> None:
        if self._paused:
            self._paused = False
            deferred, self._deferred = self._deferred, []
            for call in deferred:
                self._world.call_at(self._world.now_ms, call)

    def kill(self) -> None:
        """Ends the process, and closes its coroutines. What they do when they are closed has no effect.

        Must not be called from a callback.
        """
        if self._closed:
            return
        self._closed = self._iteration_pending = True
        self._deferred.clear()
        before = running_loop()
        set_running_loop(self)
        for task in self._tasks:
            if not task.done():
                abandon_task(task)
                with suppress(BaseException):
                    task.get_coro().close()
        set_running_loop(before)
        self._tasks.clear()
        self._ready.clear()

    def close(self) -> None:
        self.kill()

    def is_closed(self) -> bool:
        return self._closed

    def is_running(self) -> bool:
        return running_loop() is self

    # -- what asyncio needs --------------------------------------------------------------------------------

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self, coro: Any, *, name: str | None = None, context: Context | None = None
    ) -> asyncio.Task[Any]:
        if self._closed:
            coro.close()
            raise RuntimeError("the event loop is closed")
        task = self.task_class(coro, loop=self, name=name, context=context)
        if len(self._tasks) >= self._max_tasks:
            self._tasks = [each for each in self._tasks if not each.done()]
            self._max_tasks = 64 + 2 * len(self._tasks)
        self._tasks.append(task)
        return task

    def get_task_factory(self) -> None:
        """There is none. anyio's task groups ask for it."""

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
            raise context["exception"]


def resolve_future(future: asyncio.Future[Any], result: object, error: BaseException | None) -> None:
    """Sets the future's ``error``, or else its ``result``, unless the future was cancelled."""
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
