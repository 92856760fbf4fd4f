"""Blocking versions of barriers, queues and rate limiters."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from raftkv.base.durations import Duration
from raftkv.client.operations import Compare, Operation
from raftkv.client.recipes.barrier import AsyncBarrier
from raftkv.client.recipes.queue import AsyncJob, AsyncQueue
from raftkv.client.recipes.rate_limiter import AsyncRateLimiter
from raftkv.client.results import OpResult
from raftkv.client.sync.blocking import Entered
from raftkv.client.sync.namespaces import Blocking, blocking_call
from raftkv.client.sync.runner import Runner


class Barrier(Entered[AsyncBarrier]):
    """One party of a barrier. Get one from ``Client.barrier``, and use it in one thread.

    From its first ``wait`` to the end of its ``with`` block, the others count on this party: if it dies or
    its block raises an error, their ``wait`` raises ``BarrierBroken``. Without a block, that holds only
    during ``wait``.
    """

    def wait(self, timeout: Duration | None = None) -> int:
        return self._runner.run(self._inner.wait(timeout))

    wait.__doc__ = AsyncBarrier.wait.__doc__


class RateLimiter(Blocking[AsyncRateLimiter]):
    """A limit that all processes share. Get one from ``Client.rate_limiter``. Threads can share it."""

    try_acquire = blocking_call(AsyncRateLimiter.try_acquire)
    acquire = blocking_call(AsyncRateLimiter.acquire)


class Job(Entered[AsyncJob]):
    """One delivery of a job. As a context manager, it calls ``ack``, or ``retry`` after an error.

    Attributes:
        id: The id of the job, which is the same in all its deliveries. Use it as an idempotency key.
        value: What was put.
        attempt: 1 for the first delivery, 2 for the second, and so on.
        fencing_token: A number that is larger for each later delivery.
    """

    def __init__(self, runner: Runner, inner: AsyncJob) -> None:
        super().__init__(runner, inner)
        self._begin()
        self.id, self.value, self.attempt = inner.id, inner.value, inner.attempt
        self.fencing_token = inner.fencing_token

    @property
    def text(self) -> str:
        """The value as UTF-8 text."""
        return self._made.text

    def json(self) -> Any:
        """Return the value, parsed as JSON."""
        return self._made.json()

    @property
    def lost(self) -> bool:
        """Whether this delivery has ended, or another worker may have the job by now."""
        return self._is_parents or self._inner.lost

    def held(self) -> Compare:
        return self._made.held()

    def ack(self, *operations: Operation) -> tuple[OpResult, ...]:
        return self._runner.run(self._inner.ack(*operations))

    def retry(self, delay: Duration = 0) -> None:
        self._runner.run(self._inner.retry(delay))

    held.__doc__, ack.__doc__ = AsyncJob.held.__doc__, AsyncJob.ack.__doc__
    retry.__doc__ = AsyncJob.retry.__doc__

    def __repr__(self) -> str:
        return repr(self._made)


class Queue(Blocking[AsyncQueue]):
    """A queue of jobs. Get one from ``Client.queue``. Threads can share it. A ``for`` loop takes its jobs."""

    put = blocking_call(AsyncQueue.put)
    dead_letters = blocking_call(AsyncQueue.dead_letters)

    def get(self, wait: Duration | None = None) -> Job | None:
        job = self._runner.run(self._inner.get(wait))
        return None if job is None else Job(self._runner, job)

    get.__doc__ = AsyncQueue.get.__doc__

    def __iter__(self) -> Iterator[Job]:
        return (Job(self._runner, job) for job in self._runner.iterate(aiter(self._inner)))
