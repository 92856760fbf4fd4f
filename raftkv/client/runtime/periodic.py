"""A scheduler that lets periodic tasks, such as lease renewals, share a few threads.

A task occupies a worker thread only while it runs a step, such as one renewal. A single timer thread scans
for due steps, starts the workers, and exits when no tasks remain.

A thread per lease would be too many under gevent, where hundreds of greenlets may hold or wait for locks.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from math import inf
from typing import NamedTuple, Protocol

from raftkv.client.runtime.interface import NextStepTiming, Notifier, Runtime
from raftkv.client.runtime.suspends import SUSPEND_CHECK_INTERVAL_S, time_since_boot_s

# Each ``NextStepTiming.pool_key`` has its own thread pool, so that hung steps don't delay those of other
# pools.
MAX_THREADS_PER_POOL = 16

# The pool for steps that got no thread within their ``max_delay_s``. Such a step must return without
# blocking, so that this pool never hangs.
_OVERDUE_POOL_KEY = object()

# Scans are rate-limited, because there may be thousands of tasks.
_MIN_SCAN_INTERVAL_S = 0.01


class PeriodicTask(Protocol):
    def run_step(self) -> None:
        """Run the next step in this thread, then call ``PeriodicScheduler.add`` unless it was the last."""


class _ScheduledStep(NamedTuple):
    """When and in which pool a task's next step runs. Times are ``time_since_boot_s`` values."""

    task: PeriodicTask
    due_at_s: float
    overdue_at_s: float
    pool_key: Hashable


class PeriodicScheduler:
    """Holds periodic tasks between steps, and runs due steps on worker threads.

    It is thread-safe without a lock, which could deadlock a signal handler that stops a task. Instead, it
    relies on single dict, list and set operations being atomic, and copies a dict before iterating over it.
    """

    def __init__(self, runtime: Runtime, start_thread: Callable[[Callable[[], object]], None]) -> None:
        self._runtime = runtime
        self._start_thread = start_thread
        # The thread that removes a task from this dict owns the task, and either runs or cancels it.
        self._next_steps: dict[PeriodicTask, _ScheduledStep] = {}
        # The most urgent step of each pool is last.
        self._due_steps_by_pool: dict[Hashable, list[_ScheduledStep]] = {}
        # An ``object()`` token stands for each thread, so that it can be registered before it starts.
        self._pool_key_by_worker: dict[object, Hashable] = {}
        # Normally at most one. A race may start a second timer thread, which is harmless.
        self._timer_tokens: set[object] = set()
        # When the timer thread will next scan the tasks, and whether a step was added that is due earlier.
        self._next_scan_at_s = inf
        self._is_early_scan_needed = False
        self._scan_notifier = Notifier(runtime)

    @property
    def has_idle_timer_thread(self) -> bool:
        """Whether the timer thread is still running although all tasks have finished."""
        return bool(self._timer_tokens) and not self._next_steps and not self._pool_key_by_worker

    def add(self, task: PeriodicTask, schedule: NextStepTiming) -> None:
        """Schedule the task's next step. Raises ``RuntimeError`` if the timer thread can't start."""
        now_s = time_since_boot_s()
        step = _ScheduledStep(task, now_s + schedule.delay_s, now_s + schedule.max_delay_s, schedule.pool_key)
        self._next_steps[task] = step
        if step.due_at_s < self._next_scan_at_s:
            self._is_early_scan_needed = True
            self._scan_notifier.notify()
        if not self._timer_tokens:
            timer_token = object()
            try:
                self._timer_tokens.add(timer_token)
                self._runtime.spawn(self._run_timer_loop(timer_token))
            except BaseException:
                self._timer_tokens.discard(timer_token)
                self.remove(task)
                raise

    def remove(self, task: PeriodicTask) -> bool:
        """Unschedule the task's next step. Return False if no step was scheduled."""
        return self._next_steps.pop(task, None) is not None

    async def _run_timer_loop(self, timer_token: object) -> None:
        """Run the timer thread. There is no event loop: in this runtime, ``await`` blocks the thread."""
        while True:
            try:
                while self._next_steps or self._pool_key_by_worker:
                    self._dispatch_due_tasks()
                    await self._wait_for_next_scan()
            finally:
                self._timer_tokens.discard(timer_token)

            # NB: Check again after deregistering. If a task is added concurrently, either this check sees the
            # task, or ``add`` sees that no timer thread runs, and starts one.
            if not self._next_steps:
                return
            self._timer_tokens.add(timer_token)

    async def _wait_for_next_scan(self) -> None:
        """Wait until a step may be due."""
        await self._runtime.sleep(_MIN_SCAN_INTERVAL_S)
        # Until the next scan time is known, every ``add`` must request an early scan, so no step is missed.
        self._next_scan_at_s, self._is_early_scan_needed = inf, False
        now_s = time_since_boot_s()

        # Cap the wait, because timers don't advance during a system suspend.
        latest_scan_at_s = now_s + SUSPEND_CHECK_INTERVAL_S
        due_times = [step.due_at_s for step in self._next_steps.copy().values()]
        scan_at_s = min([latest_scan_at_s, *due_times])
        self._next_scan_at_s = scan_at_s
        await self._scan_notifier.wait_until(lambda: self._is_early_scan_needed, max(0.0, scan_at_s - now_s))

    def _dispatch_due_tasks(self) -> None:
        """Group the due steps by pool, and start a worker thread for each step, up to its pool's limit."""
        now_s = time_since_boot_s()
        due_steps = [step for step in self._next_steps.copy().values() if step.due_at_s <= now_s]
        due_steps.sort(key=lambda step: (step.overdue_at_s, step.due_at_s), reverse=True)
        due_steps_by_pool: dict[Hashable, list[_ScheduledStep]] = defaultdict(list)
        for step in due_steps:
            pool_key = _OVERDUE_POOL_KEY if step.overdue_at_s <= now_s else step.pool_key
            due_steps_by_pool[pool_key].append(step)
        self._due_steps_by_pool = dict(due_steps_by_pool)
        worker_counts = Counter(self._pool_key_by_worker.copy().values())
        for pool_key, steps in due_steps_by_pool.items():
            free_thread_count = MAX_THREADS_PER_POOL - worker_counts[pool_key]
            for _ in range(min(len(steps), free_thread_count)):
                self._dispatch_next_task(pool_key)

    def _dispatch_next_task(self, pool_key: Hashable) -> None:
        """Start a worker thread for the pool's most urgent due task, if any."""
        if (first_task := self._pop_due_task(pool_key)) is None:
            return
        worker_token = object()
        self._pool_key_by_worker[worker_token] = pool_key
        with suppress(RuntimeError):
            self._start_thread(partial(self._run_worker, worker_token, pool_key, first_task))
            return

        # The process can't start another thread, so use the timer thread. This delays the other pools.
        self._run_worker(worker_token, pool_key, first_task)

    def _run_worker(self, worker_token: object, pool_key: Hashable, task: PeriodicTask | None) -> None:
        try:
            while task is not None:
                task.run_step()
                task = self._pop_due_task(pool_key)
        finally:
            del self._pool_key_by_worker[worker_token]

    def _pop_due_task(self, pool_key: Hashable) -> PeriodicTask | None:
        """Remove and return the pool's most urgent due task, if any."""
        while True:
            # Don't check for an empty list first, because another worker could empty it in between.
            try:
                step = self._due_steps_by_pool.get(pool_key, []).pop()
            except IndexError:
                return None
            # Skip tasks that were removed or rescheduled since ``_due_steps_by_pool`` was built.
            if self._next_steps.get(step.task) is step and self.remove(step.task):
                return step.task
