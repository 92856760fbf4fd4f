"""A scheduler that lets periodic tasks, such as lease renewals, share a few threads.

A task occupies a worker thread only during a *step* (one iteration). A single timer thread scans for due
steps, starts the workers, and exits when no tasks remain. Its code is ``async`` only to fit the ``Runtime``
interface: there is no event loop, and each ``await`` simply blocks the thread.

Steps are grouped into *pools* by ``StepDelay.pool_key``. Each pool has its own thread limit, so hung steps
don't delay other pools (docs/decisions/126-clients-limit-their-connections.md).

For example, a step with ``delay_s=3`` and ``max_delay_s=10`` normally runs after 3 s. If all 16 threads of
its pool are busy, it waits. After 10 s it is *overdue*, and runs in a separate pool. It must then notice that
it is late and return without blocking, so that the overdue pool never hangs.

Threads share this state without a lock, because a signal handler may stop a task at any time, and would
deadlock if it had interrupted the lock's holder. Instead, they rely on single dict, list and set operations
being atomic, and copy a dict before iterating over it.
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

MAX_THREADS_PER_POOL = 16

_OVERDUE_POOL_KEY = object()

# Scans are rate-limited, because there may be thousands of tasks.
_MIN_SCAN_INTERVAL_S = 0.01


class PeriodicTask(Protocol):
    def run_step(self) -> None:
        """Run the next step in this thread, then call ``PeriodicScheduler.add`` unless it was the last."""


class _ScheduledStep(NamedTuple):
    """When and in which pool a task's next step runs. Times are ``time_since_boot_s`` values."""

    due_at_s: float
    overdue_at_s: float
    pool_key: Hashable


def _get_urgency_key(scheduled: tuple[PeriodicTask, _ScheduledStep]) -> tuple[float, float]:
    """Return a sort key that is smallest for the most urgent step."""
    _, step = scheduled
    return step.overdue_at_s, step.due_at_s


class PeriodicScheduler:
    """Holds periodic tasks between steps, and runs due steps on worker threads. Thread-safe."""

    def __init__(self, runtime: Runtime, start_thread: Callable[[Callable[[], object]], None]) -> None:
        self._runtime = runtime
        self._start_thread = start_thread
        # The thread that removes a task from this dict owns the task, and either runs or cancels it.
        self._next_steps: dict[PeriodicTask, _ScheduledStep] = {}
        # The due tasks of each pool, most urgent last.
        self._due_by_pool: dict[Hashable, list[tuple[PeriodicTask, _ScheduledStep]]] = {}
        # Each worker's pool key, by thread id. An id is a plain ``object()``, so that a thread can be
        # registered before it starts.
        self._pool_by_worker: dict[object, Hashable] = {}
        # Normally at most one. A race may start a second timer thread, which is harmless.
        self._timer_thread_ids: set[object] = set()
        # When the timer thread will next scan the tasks, and whether a step was added that is due earlier.
        self._next_scan_at_s = inf
        self._is_early_scan_needed = False
        self._scan_notifier = Notifier(runtime)

    @property
    def has_idle_timer_thread(self) -> bool:
        """Whether the timer thread is still running although all tasks have finished."""
        return bool(self._timer_thread_ids) and not self._next_steps and not self._pool_by_worker

    def add(self, task: PeriodicTask, delay: StepDelay) -> None:
        """Schedule the task's next step after ``delay``. Raises ``RuntimeError`` if no thread can start."""
        now_s = time_since_boot_s()
        step = _ScheduledStep(now_s + delay.delay_s, now_s + delay.max_delay_s, delay.pool_key)
        self._next_steps[task] = step
        if step.due_at_s < self._next_scan_at_s:
            self._is_early_scan_needed = True
            self._scan_notifier.notify()
        if not self._timer_thread_ids:
            thread_id = object()
            try:
                self._timer_thread_ids.add(thread_id)
                self._runtime.spawn(self._run_timer_loop(thread_id))
            except BaseException:
                self._timer_thread_ids.discard(thread_id)
                self.remove(task)
                raise

    def remove(self, task: PeriodicTask) -> bool:
        """Unschedule the task's next step. Return False if no step was scheduled."""
        return self._next_steps.pop(task, None) is not None

    async def _run_timer_loop(self, thread_id: object) -> None:
        while True:
            try:
                while self._next_steps or self._pool_by_worker:
                    self._dispatch_due_tasks()
                    await self._wait_for_next_scan()
            finally:
                self._timer_thread_ids.discard(thread_id)

            # NB: Check again after deregistering. If a task is added concurrently, either this check sees the
            # task, or ``add`` sees that no timer thread runs, and starts one.
            if not self._next_steps:
                return
            self._timer_thread_ids.add(thread_id)

    async def _wait_for_next_scan(self) -> None:
        """Wait until a step may be due."""
        await self._runtime.sleep(_MIN_SCAN_INTERVAL_S)
        # Until the next scan time is known, make every ``add`` request an early scan, so that no step is
        # missed.
        self._next_scan_at_s, self._is_early_scan_needed = inf, False
        now_s = time_since_boot_s()

        # Cap the wait, because timers don't advance during a system suspend.
        latest_scan_at_s = now_s + SUSPEND_CHECK_INTERVAL_S
        due_times = [step.due_at_s for step in self._next_steps.copy().values()]
        scan_at_s = min([latest_scan_at_s, *due_times])
        self._next_scan_at_s = scan_at_s
        await self._scan_notifier.wait_until(lambda: self._is_early_scan_needed, max(0.0, scan_at_s - now_s))

    def _dispatch_due_tasks(self) -> None:
        """Rebuild ``_due_by_pool``, and start a worker thread for each due step, up to each pool's limit."""
        now_s = time_since_boot_s()
        due_tasks = [(task, step) for task, step in self._next_steps.copy().items() if step.due_at_s <= now_s]
        due_by_pool = defaultdict[Hashable, list[tuple[PeriodicTask, _ScheduledStep]]](list)
        for task, step in sorted(due_tasks, key=_get_urgency_key, reverse=True):
            pool_key = _OVERDUE_POOL_KEY if step.overdue_at_s <= now_s else step.pool_key
            due_by_pool[pool_key].append((task, step))
        self._due_by_pool = dict(due_by_pool)
        worker_counts = Counter(self._pool_by_worker.copy().values())
        for pool_key, tasks in due_by_pool.items():
            free_thread_count = MAX_THREADS_PER_POOL - worker_counts[pool_key]
            for _ in range(min(len(tasks), free_thread_count)):
                self._dispatch_next_task(pool_key)

    def _dispatch_next_task(self, pool_key: Hashable) -> None:
        """Start a worker thread for the pool's most urgent due task, if any."""
        if (first_task := self._pop_due_task(pool_key)) is None:
            return
        thread_id = object()
        self._pool_by_worker[thread_id] = pool_key
        with suppress(RuntimeError):
            self._start_thread(partial(self._run_worker, thread_id, pool_key, first_task))
            return

        # The process can't start another thread, so use the timer thread. This delays the other pools.
        self._run_worker(thread_id, pool_key, first_task)

    def _run_worker(self, thread_id: object, pool_key: Hashable, task: PeriodicTask | None) -> None:
        try:
            while task is not None:
                task.run_step()
                task = self._pop_due_task(pool_key)
        finally:
            del self._pool_by_worker[thread_id]

    def _pop_due_task(self, pool_key: Hashable) -> PeriodicTask | None:
        """Remove and return the pool's most urgent due task, if any."""
        while True:
            # Don't check for an empty list first, because another worker could empty it in between.
            try:
                task, step = self._due_by_pool.get(pool_key, []).pop()
            except IndexError:
                return None
            # Skip tasks that were removed or rescheduled since ``_due_by_pool`` was built.
            if self._next_steps.get(task) is step and self.remove(task):
                return task
