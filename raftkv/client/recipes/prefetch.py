"""A worker's loop asks for its next job in the write that acknowledges the last one (decision 62).

The loop may never come for that job: it may end, pause, or wait for a job that runs alone. So a task in the
background withdraws each request that the loop doesn't take soon. That costs the job no attempt.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from raftkv.client.calls.leases import AsyncKeptLease
from raftkv.client.recipes.isolation import WorkerLock
from raftkv.client.recipes.life_cycle import LifeCycle
from raftkv.client.results import TxnResult
from raftkv.client.runtime.interface import Signal, Task, wait_for

# A request is withdrawn after at least this time, and at most twice this time.
KEPT_S = 0.1


@dataclass(eq=False, slots=True)
class JobRequest:
    """A request for a job with ``lease``. If there is no job, the lease waits under the name ``waiter``.

    ``result`` is the result of the transaction that ends with the claim. It is None if the result was too
    large for the cluster to keep it for a retry, which means that a job was claimed.
    """

    lease: AsyncKeptLease
    waiter: str
    result: TxnResult | None = None


class Prefetch:
    """The requests that were made ahead for one loop. Threads may share it."""

    def __init__(
        self, life: LifeCycle, worker_lock: WorkerLock, withdraw: Callable[[JobRequest], Awaitable[None]]
    ) -> None:
        self._life = life
        self._runtime = life.runtime
        self._worker_lock = worker_lock
        self.withdraw = withdraw
        self._kept: list[JobRequest] = []
        self._is_closed = self._is_withdrawing = False
        self._added, self._closed = Signal(life.runtime), Signal(life.runtime)
        self._task: Task[None] | None = None

    def maybe_begin(self) -> bool:
        """Whether a request may be made now. If so, pass it to ``keep`` or to ``withdraw`` afterwards."""
        if self._is_closed or self._life.is_stopping or not self._worker_lock.is_shared:
            return False
        if self._task is None:
            self._task = self._runtime.spawn(self._watch())
        return True

    async def keep(self, request: JobRequest) -> None:
        """Keeps a request for ``take``.

        The request holds the workers' lock, because its job would die with a job that runs alone and
        crashes.
        """
        self._worker_lock.add_holder(request)
        self._kept.append(request)
        self._added.notify()
        if self._is_closed:
            # The withdrawal has its own task, so that it goes on if the caller is interrupted.
            await wait_for(self._runtime, self._runtime.spawn(self._withdraw_kept([request])))

    def take(self) -> JobRequest | None:
        """Removes and returns a kept request, if there is one. The caller must hold the workers' lock."""
        for request in self._kept.copy() if self._is_watched else ():
            if self._maybe_remove(request):
                self._worker_lock.release(request)
                return request
        return None

    async def close(self) -> None:
        """Withdraw what is kept, and keep nothing more."""
        self._is_closed = True
        self._closed.notify()
        self._added.notify()
        if self._task is not None and self._is_watched and (self._kept or self._is_withdrawing):
            await wait_for(self._runtime, self._task)

    @property
    def _is_watched(self) -> bool:
        """Whether the background task runs here. In a child process, the requests are the parent's."""
        return self._task is not None and self._runtime.owns(self._task) and not self._task.done()

    async def _watch(self) -> None:
        # The watch registers itself separately as work that closing the client waits for, because the loop's
        # own task may close the client without ending the loop.
        with self._life.activity() as activity:
            try:
                while not self._is_closed:
                    await self._withdraw_kept(await activity.idle(self._overdue))
            finally:
                self._is_closed = True
                await self._withdraw_kept(self._kept.copy())

    async def _overdue(self) -> list[JobRequest]:
        """Wait until a request is kept, and then for as long as it may be kept."""
        await self._added.until(lambda: self._kept or self._is_closed)
        requests = self._kept.copy()
        await self._closed.until(lambda: self._is_closed, KEPT_S)
        return requests

    async def _withdraw_kept(self, requests: list[JobRequest]) -> None:
        self._is_withdrawing = True
        try:
            for request in filter(self._maybe_remove, requests):
                try:
                    await self.withdraw(request)
                finally:
                    self._worker_lock.release(request)
        finally:
            self._is_withdrawing = False

    def _maybe_remove(self, request: JobRequest) -> bool:
        """Removes a request, and returns whether the caller now owns it.

        The removal is atomic, so threads need no lock.
        """
        with suppress(ValueError):
            self._kept.remove(request)
            return True
        return False
