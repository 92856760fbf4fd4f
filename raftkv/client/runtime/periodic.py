"""Lets repeated tasks, such as the renewals of leases, share a few threads (decision 126).

Rules:

- A task has no thread during its pauses. One thread waits for all of them, as long as there are any.
- Each lane has its own limit of threads, so steps that hang hold up no other lane.
- A task that hasn't got a thread by its latest time moves to a lane whose steps don't wait.

Threads share all this without a lock, because a signal handler may stop a task at any time.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from math import inf
from typing import NamedTuple, Protocol

from raftkv.client.runtime.interface import Notifier, Runtime, StepDelay
from raftkv.client.runtime.suspends import SUSPEND_CHECK_INTERVAL_S, time_since_boot_s

# This limit is for each lane.
MAX_THREADS = 16

# This is the lane of the tasks whose latest time has passed.
_OVERDUE_POOL = object()

# The pauses are checked at most this often, because there may be thousands.
_MIN_WAIT_S = 0.01


class PeriodicTask(Protocol):
    def run_step(self) -> None:
        """Runs the next step in this thread. Unless that was the last one, it calls ``PeriodicScheduler.add``."""


class _ScheduledStep(NamedTuple):
    """The end of a pause. The times are those of ``time_since_boot_s``."""

    due_at: float
    deadline: float
    pool_key: Hashable


class PeriodicScheduler:
    """Holds tasks during their pauses. Threads may share it."""

    def __init__(self, runtime: Runtime, start_thread: Callable[[Callable[[], object]], None]) -> None:
        self._runtime = runtime
        self._start_thread = start_thread
        # Whoever removes a task from here decides what becomes of it.
        self._scheduled: dict[PeriodicTask, _ScheduledStep] = {}
        # These are the due tasks of each lane, with the most urgent one last.
        self._ready: dict[Hashable, list[tuple[PeriodicTask, _ScheduledStep]]] = {}
        # Each thread that takes steps has its lane here.
        self._workers: dict[object, Hashable] = {}
        # A race may start a second waiting thread, which is harmless.
        self._timer_threads: set[object] = set()
        self._next_check_at = inf
        self._is_check_needed = False
        self._task_added = Notifier(runtime)

    @property
    def has_unneeded_thread(self) -> bool:
        """Whether the waiting thread has yet to notice that all tasks have ended."""
        return bool(self._timer_threads) and not self._scheduled and not self._workers

    def add(self, task: PeriodicTask, pause: StepDelay) -> None:
        """Has ``task`` take its next step after ``pause``. Raises ``RuntimeError`` if no thread can start."""
        now = time_since_boot_s()
        due = self._scheduled[task] = _ScheduledStep(
            now + pause.delay_s, now + pause.max_delay_s, pause.pool_key
        )
        if due.due_at < self._next_check_at:
            self._is_check_needed = True
            self._task_added.notify()
        if not self._timer_threads:
            name = object()
            try:
                self._timer_threads.add(name)
                self._runtime.spawn(self._run_timer_loop(name))
            except BaseException:
                self._timer_threads.discard(name)
                self.remove(task)
                raise

    def remove(self, task: PeriodicTask) -> bool:
        """Returns whether ``task`` was in a pause. If so, it takes no further step."""
        return self._scheduled.pop(task, None) is not None

    async def _run_timer_loop(self, name: object) -> None:
        while True:
            try:
                while self._scheduled or self._workers:
                    self._start_workers()
                    await self._wait_until_due()
            finally:
                self._timer_threads.discard(name)

            # NB: Either this check sees a new task, or ``add`` sees that no thread waits.
            if not self._scheduled:
                return
            self._timer_threads.add(name)

    async def _wait_until_due(self) -> None:
        await self._runtime.sleep(_MIN_WAIT_S)
        self._next_check_at, self._is_check_needed = inf, False
        now = time_since_boot_s()

        # No wait is long, because the time of a suspend doesn't count for it.
        at = self._next_check_at = min(
            [now + SUSPEND_CHECK_INTERVAL_S, *(due.due_at for due in self._scheduled.copy().values())]
        )
        await self._task_added.wait_until(lambda: self._is_check_needed, max(0.0, at - now))

    def _start_workers(self) -> None:
        now = time_since_boot_s()
        due_tasks = [(task, due) for task, due in self._scheduled.copy().items() if due.due_at <= now]
        ready = defaultdict[Hashable, list[tuple[PeriodicTask, _ScheduledStep]]](list)
        for task, due in sorted(due_tasks, key=lambda each: (each[1].deadline, each[1].due_at), reverse=True):
            ready[_OVERDUE_POOL if due.deadline <= now else due.pool_key].append((task, due))
        self._ready = dict(ready)
        workers = Counter(self._workers.copy().values())
        for lane, tasks in ready.items():
            for _ in range(min(len(tasks), MAX_THREADS - workers[lane])):
                self._start_worker(lane)

    def _start_worker(self, lane: Hashable) -> None:
        if (first := self._pop_due_task(lane)) is None:
            return
        name = object()
        self._workers[name] = lane
        with suppress(RuntimeError):
            self._start_thread(partial(self._run_worker, name, lane, first))
            return

        # The process can't start another thread, so the other lanes have to wait.
        self._run_worker(name, lane, first)

    def _run_worker(self, name: object, lane: Hashable, task: PeriodicTask | None) -> None:
        try:
            while task is not None:
                task.run_step()
                task = self._pop_due_task(lane)
        finally:
            del self._workers[name]

    def _pop_due_task(self, lane: Hashable) -> PeriodicTask | None:
        """Removes and returns the most urgent due task of a lane, if there is one."""
        with suppress(IndexError):
            while True:
                task, due = self._ready.get(lane, []).pop()
                if self._scheduled.get(task) is due and self.remove(task):
                    return task
        return None
