"""The ``Runtime`` protocol: the clock, timeouts and background tasks that the client's coroutines use.

These coroutines await only the runtime and the HTTP transport, and don't import asyncio. The same code can
therefore run on an event loop for ``AsyncClient``, and in the caller's thread for ``Client``.

``Task``, ``Timeout``, ``Timer`` and ``Event`` are the subsets of asyncio's classes that the client needs.
Times are in seconds.
"""

from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from math import inf
from typing import Any, NamedTuple, Protocol


class Task[T](Protocol):
    def done(self) -> bool: ...

    def cancelled(self) -> bool: ...

    def result(self) -> T: ...

    def exception(self) -> BaseException | None: ...

    def add_done_callback(self, callback: Callable[[Any], object], /) -> None: ...

    def remove_done_callback(self, callback: Callable[[Any], object], /) -> object: ...


class Timeout(Protocol):
    def expired(self) -> bool: ...

    def reschedule(self, when: float | None) -> None: ...


class Timer(Protocol):
    def cancel(self) -> None: ...


class Event(Protocol):
    def set(self) -> None: ...

    def wait(self) -> Awaitable[object]: ...


class TimedEvent(Event, Protocol):
    def close(self) -> None:
        """Stop the event's timer. Call this after the wait."""


class NextStepTiming(NamedTuple):
    """When to run the next *step* (iteration) of a periodic task. System suspends count toward the delays.

    The step is due after ``delay_s``. The other fields matter only to ``ThreadRuntime``, where steps with the
    same ``pool_key`` share a thread pool. A step that still has no thread after ``max_delay_s`` runs in a
    pool for overdue steps instead. Such a step must notice that it is late, and return without blocking.
    """

    delay_s: float
    max_delay_s: float
    pool_key: Hashable


# One iteration of a periodic task. Returns the schedule of the next step, or None to finish.
PeriodicStep = Callable[[], Coroutine[Any, Any, NextStepTiming | None]]


class Runtime(Protocol):
    """The concurrency primitives that ``EventLoopRuntime`` and ``ThreadRuntime`` implement."""

    has_threads: bool
    """Whether each task is a thread, which makes tasks expensive."""

    def time(self) -> float:
        """Return the time of a monotonic clock."""

    async def sleep(self, delay_s: float) -> None: ...

    def timeout(self, delay_s: float | None) -> AbstractAsyncContextManager[Timeout]:
        """Return a context manager that raises ``TimeoutError`` if its block is waiting after ``delay_s``.

        None means no deadline. Such a block can still be interrupted with ``expire_now``.
        """

    def call_at(self, when: float, callback: Callable[[], object]) -> Timer:
        """Schedule ``callback`` for the time ``when``.

        The timer is only guaranteed to fire while the current task is waiting. Cancel it before the task
        finishes.
        """

    def create_event(self) -> Event:
        """Create a single-use event that only the current task may wait for."""

    def create_timed_event(self, delay_s: float) -> TimedEvent:
        """Create an event for a single wait, which sets itself after ``delay_s``, or slightly later.

        It is cheaper than an event and a timer, if thousands of tasks wait.
        """

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> Task[T]:
        """Run ``work`` in the background."""

    def spawn_periodic(self, step: PeriodicStep, first_schedule: NextStepTiming) -> Task[None]:
        """Run ``step`` in the background on ``first_schedule``, then on each schedule that it returns."""

    def current_task(self) -> object:
        """Return an object that identifies the caller's task or thread."""

    def make_threadsafe(self, callback: Callable[[], object]) -> Callable[[], object]:
        """Wrap ``callback`` so that any thread or signal handler may call it.

        The wrapper runs ``callback`` where it can safely wake tasks, such as on the event loop.
        """

    def can_handle_signals(self) -> bool:
        """Return whether the caller may install signal handlers."""

    async def call_blocking[T](self, function: Callable[[], T]) -> T:
        """Call a blocking function, such as a file write, without blocking other tasks."""

    def owns_task(self, task: Task[object]) -> bool:
        """Return whether the task belongs to this process and event loop."""

    def cancel(self, task: Task[object]) -> bool:
        """Cancel a task. Return False if its event loop is closed, so neither it nor its callbacks run."""

    async def cancel_and_wait(self, task: Task[object]) -> None:
        """Cancel a task, and wait for it to finish. Does nothing unless ``owns_task`` is true for it."""

    async def run_cleanup(self, work: Coroutine[Any, Any, None]) -> None:
        """Like ``shield``, but for use while an exception is being handled.

        After an interruption such as Ctrl-C, this may return early, while ``work`` continues in the
        background.
        """

    async def shield(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine that releases a resource, shielded from repeated cancellation of the caller.

        NB: The caller's next ``await`` may be cancelled too, so shield all steps of a release together.
        """

    async def wait_for_cleanups(self) -> None:
        """Wait up to a few seconds for the cleanups started by ``shield`` and ``run_cleanup``."""


def expire_now(timeout: Timeout) -> None:
    """Interrupt the block that ``timeout`` guards, making it raise ``TimeoutError``."""
    if not timeout.expired():
        timeout.reschedule(-inf)


class Notifier:
    """Notifies other tasks of state changes. Change the state first, and then call ``notify``."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        # Used as an ordered set.
        self._listeners: dict[Callable[[], object], None] = {}

    def notify(self, *_: object) -> None:
        """Call all listeners. Arguments are ignored, so that this method can serve as any callback."""
        for listener in self._listeners.copy():
            listener()

    @contextmanager
    def subscribe(self, listener: Callable[[], object]) -> Iterator[None]:
        """Call ``listener`` on each ``notify`` during the block. The listener runs in the notifying task."""
        self._listeners[listener] = None
        try:
            yield
        finally:
            del self._listeners[listener]

    async def wait_until(self, condition: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Wait until ``condition`` holds. Return False on timeout."""
        runtime = self._runtime
        timed_out = False
        timer = None
        # Events are single-use, so the loop below creates one per wait. ``expire`` sets the latest one.
        wakeup: Event

        def expire() -> None:
            nonlocal timed_out
            timed_out = True
            wakeup.set()

        if timeout_s is not None and timeout_s < inf:
            timer = runtime.call_at(runtime.time() + timeout_s, expire)
        try:
            while True:
                wakeup = runtime.create_event()
                # The listener is added before the check, or another thread's change could be missed.
                with self.subscribe(wakeup.set):
                    if condition():
                        return True
                    if timed_out:
                        return False
                    await wakeup.wait()
        finally:
            if timer is not None:
                timer.cancel()


async def wait_for_task(runtime: Runtime, task: Task[object], timeout_s: float | None = None) -> bool:
    """Wait for the task to finish. Return False on timeout."""
    done_notifier = Notifier(runtime)
    task.add_done_callback(done_notifier.notify)
    try:
        return await done_notifier.wait_until(task.done, timeout_s)
    finally:
        task.remove_done_callback(done_notifier.notify)
