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

from raftkv.client.runtime.interface import Pause, Runtime, Signal
from raftkv.client.runtime.suspends import CHECK_S, since_boot_s

# This limit is for each lane.
MAX_THREADS = 16

# This is the lane of the tasks whose latest time has passed.
_LATE = object()

# The pauses are checked at most this often, because there may be thousands.
_SHORTEST_WAIT_S = 0.01


class Repeated(Protocol):
    def take_step(self) -> None:
        """Runs the next step in this thread. Unless that was the last one, it calls ``Repeater.add``."""


class _Due(NamedTuple):
    """The end of a pause. The times are those of ``since_boot_s``."""

    at: float
    latest: float
    lane: Hashable


class Repeater:
    """Holds tasks during their pauses. Threads may share it."""

    def __init__(self, runtime: Runtime, start_thread: Callable[[Callable[[], object]], None]) -> None:
        self._runtime = runtime
        self._start_thread = start_thread
        # Whoever removes a task from here decides what becomes of it.
        self._paused: dict[Repeated, _Due] = {}
        # These are the due tasks of each lane, with the most urgent one last.
        self._ready: dict[Hashable, list[tuple[Repeated, _Due]]] = {}
        # Each thread that takes steps has its lane here.
        self._workers: dict[object, Hashable] = {}
        # A race may start a second waiting thread, which is harmless.
        self._waiting: set[object] = set()
        self._next_check_at = inf
        self._is_check_needed = False
        self._added = Signal(runtime)

    @property
    def has_unneeded_thread(self) -> bool:
        """Whether the waiting thread has yet to notice that all tasks have ended."""
        return bool(self._waiting) and not self._paused and not self._workers

    def add(self, task: Repeated, pause: Pause) -> None:
        """Has ``task`` take its next step after ``pause``. Raises ``RuntimeError`` if no thread can start."""
        now = since_boot_s()
        due = self._paused[task] = _Due(now + pause.delay_s, now + pause.latest_s, pause.lane)
        if due.at < self._next_check_at:
            self._is_check_needed = True
            self._added.notify()
        if not self._waiting:
            name = object()
            try:
                self._waiting.add(name)
                self._runtime.spawn(self._wait(name))
            except BaseException:
                self._waiting.discard(name)
                self.remove(task)
                raise

    def remove(self, task: Repeated) -> bool:
        """Returns whether ``task`` was in a pause. If so, it takes no further step."""
        return self._paused.pop(task, None) is not None

    async def _wait(self, name: object) -> None:
        while True:
            try:
                while self._paused or self._workers:
                    self._start_workers()
                    await self._until_due()
            finally:
                self._waiting.discard(name)

            # NB: Either this check sees a new task, or ``add`` sees that no thread waits.
            if not self._paused:
                return
            self._waiting.add(name)

    async def _until_due(self) -> None:
        await self._runtime.sleep(_SHORTEST_WAIT_S)
        self._next_check_at, self._is_check_needed = inf, False
        now = since_boot_s()

        # No wait is long, because the time of a suspend doesn't count for it.
        at = self._next_check_at = min([now + CHECK_S, *(due.at for due in self._paused.copy().values())])
        await self._added.until(lambda: self._is_check_needed, max(0.0, at - now))

    def _start_workers(self) -> None:
        now = since_boot_s()
        due_tasks = [(task, due) for task, due in self._paused.copy().items() if due.at <= now]
        ready = defaultdict[Hashable, list[tuple[Repeated, _Due]]](list)
        for task, due in sorted(due_tasks, key=lambda each: (each[1].latest, each[1].at), reverse=True):
            ready[_LATE if due.latest <= now else due.lane].append((task, due))
        self._ready = dict(ready)
        workers = Counter(self._workers.copy().values())
        for lane, tasks in ready.items():
            for _ in range(min(len(tasks), MAX_THREADS - workers[lane])):
                self._start_worker(lane)

    def _start_worker(self, lane: Hashable) -> None:
        if (first := self._take(lane)) is None:
            return
        name = object()
        self._workers[name] = lane
        with suppress(RuntimeError):
            self._start_thread(partial(self._work, name, lane, first))
            return

        # The process can't start another thread, so the other lanes have to wait.
        self._work(name, lane, first)

    def _work(self, name: object, lane: Hashable, task: Repeated | None) -> None:
        try:
            while task is not None:
                task.take_step()
                task = self._take(lane)
        finally:
            del self._workers[name]

    def _take(self, lane: Hashable) -> Repeated | None:
        """Removes and returns the most urgent due task of a lane, if there is one."""
        with suppress(IndexError):
            while True:
                task, due = self._ready.get(lane, []).pop()
                if self._paused.get(task) is due and self.remove(task):
                    return task
        return None
