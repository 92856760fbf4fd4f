"""What the client's coroutines need besides HTTP: a clock, time limits, and work in the background.

They await nothing else, and don't import asyncio. So the same code runs on an event loop for ``AsyncClient``,
and in the caller's thread for ``Client``. The small protocols are the parts of asyncio's classes that it
uses. Times are in seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Hashable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from math import inf
from typing import Any, NamedTuple, Protocol, TypeVar

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Task(Protocol[T_co]):
    def done(self) -> bool: ...

    def cancelled(self) -> bool: ...

    def result(self) -> T_co: ...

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

    async def wait(self) -> object: ...


class StepDelay(NamedTuple):
    """The time before the next step of a repeated task. A suspend of the machine counts toward it.

    The step may have to wait for others of its ``pool_key``, but only until ``max_delay_s`` have passed. A step that
    begins after that time must not wait for anything.
    """

    delay_s: float
    max_delay_s: float
    pool_key: Hashable


PeriodicStep = Callable[[], Coroutine[Any, Any, StepDelay | None]]


class Runtime(Protocol):
    has_threads: bool
    """Whether each task is a thread, and so worth avoiding."""

    def time(self) -> float:
        """Returns the time of a monotonic clock."""

    async def sleep(self, delay_s: float) -> None: ...

    def timeout(self, delay_s: float | None) -> AbstractAsyncContextManager[Timeout]:
        """Returns a block that raises ``TimeoutError`` if it still waits after ``delay_s``, unless None."""

    def call_at(self, when: float, callback: Callable[[], object]) -> Timer:
        """Calls ``callback`` if the current task waits at ``when``. Cancel the timer before the task ends."""

    def create_event(self) -> Event:
        """Returns an event for one wait of the current task."""

    def spawn(self, work: Coroutine[Any, Any, T]) -> Task[T]:
        """Run ``work`` in the background."""

    def spawn_periodic(self, step: PeriodicStep, pause: StepDelay) -> Task[None]:
        """Runs ``step`` in the background after ``pause``, and again after each pause that it returns."""

    def current_task(self) -> object:
        """Returns an object that identifies the caller's task or thread."""

    def make_threadsafe(self, callback: Callable[[], object]) -> Callable[[], object]:
        """Returns a function that any thread or signal handler may call.

        That function has ``callback`` called in a place from which tasks can be woken.
        """

    def can_handle_signals(self) -> bool:
        """Whether the caller may handle the signals of this process."""

    async def call_blocking(self, function: Callable[[], T]) -> T:
        """Call a function that may block, such as one that writes a file, without holding up other tasks."""

    def owns_task(self, task: Task[object]) -> bool:
        """Whether the task belongs here, and not to another event loop or to the parent process."""

    def cancel(self, task: Task[object]) -> bool:
        """Cancels a task. Returns False if its event loop is closed, so that it can't run or call back."""

    async def cancel_and_wait(self, task: Task[object]) -> None:
        """Cancels a task, and waits until it has ended."""

    async def run_cleanup(self, work: Coroutine[Any, Any, None]) -> None:
        """Run ``work`` while an error is handled. It continues if the caller is interrupted."""

    async def shield(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs ``work``, which releases something. It continues however often the caller's task is cancelled.

        NB: The caller's next ``await`` may be cancelled, too. So shield all steps of a release together.
        """

    async def wait_for_cleanups(self) -> None:
        """Waits a few seconds at most for the work of ``shield`` and ``run_cleanup`` that has begun."""


def expire_now(timeout: Timeout) -> None:
    """Makes the block of ``timeout`` raise ``TimeoutError`` now."""
    if not timeout.expired():
        timeout.reschedule(-inf)


class Notifier:
    """Tells other tasks that some state has changed. Change the state first, and then call ``notify``."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._listeners: dict[Callable[[], object], None] = {}

    def notify(self, *_: object) -> None:
        for listener in self._listeners.copy():
            listener()

    @contextmanager
    def subscribe(self, listener: Callable[[], object]) -> Iterator[None]:
        """Call ``listener`` after each change within the block, in the task that has made it."""
        self._listeners[listener] = None
        try:
            yield
        finally:
            del self._listeners[listener]

    async def wait_until(self, condition: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Wait until ``condition`` holds. Returns False if it doesn't within ``timeout_s``."""
        runtime = self._runtime
        is_over = False
        timer = None

        def expire() -> None:
            nonlocal is_over
            is_over = True
            woken.set()

        if timeout_s is not None and timeout_s < inf:
            timer = runtime.call_at(runtime.time() + timeout_s, expire)
        try:
            while True:
                woken = runtime.create_event()
                # The listener is added before the check, or another thread's change could be missed.
                with self.subscribe(woken.set):
                    if condition():
                        return True
                    if is_over:
                        return False
                    await woken.wait()
        finally:
            if timer is not None:
                timer.cancel()


async def wait_for_task(runtime: Runtime, task: Task[object], timeout_s: float | None = None) -> bool:
    """Waits until the task has ended. Returns False if it doesn't end within ``timeout_s``."""
    ended = Notifier(runtime)
    task.add_done_callback(ended.notify)
    try:
        return await ended.wait_until(task.done, timeout_s)
    finally:
        task.remove_done_callback(ended.notify)
