"""A queue of jobs, each of which is delivered at least once.

| key | value |
|---|---|
| ``queues/{NAME}/jobs/DUE-ID-ATTEMPTS`` | a job: due at this time in µs, after so many attempts |
| ``queues/{NAME}/jobs/DUE-ID-ATTEMPTS/claim`` | empty, and attached to the lease of the job's worker |
| ``queues/{NAME}/dead/ID`` | a job that has used up its attempts |

The store picks the next job (``Claim``), so workers never compete for one: a job takes three writes, to put,
claim and acknowledge it. Workers that find none queue for the lock ``queues/{NAME}/waiting``, and only the
first of them watches the jobs.

Each delivery has a lease to itself. If it isn't known what became of a delivery, ending that lease returns
the job to the queue. Otherwise, the lease is used again.
"""

from __future__ import annotations

import json
import re
import secrets
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from math import inf
from types import TracebackType
from typing import Any, NamedTuple, Self

from raftkv.base.durations import Duration, limit, seconds
from raftkv.client.calls.leases import AsyncKeptLease
from raftkv.client.calls.queues import AsyncLocks
from raftkv.client.encoding import Data, data_bytes, whole_number
from raftkv.client.errors import JobLost
from raftkv.client.operations import (
    Claim,
    Compare,
    CreateRevision,
    Delete,
    GetRange,
    Operation,
    Put,
    Txn,
    checked,
)
from raftkv.client.recipes.base import RecipeCalls, is_temporary, logger, prefix_of
from raftkv.client.recipes.lease_pool import LeasePool
from raftkv.client.results import Event, Item, OpResult, RangeResult
from raftkv.client.runtime.interface import Runtime
from raftkv.errors import LockHeld, RaftkvError, RevisionCompacted

MAX_ATTEMPTS = 1_000_000
_CLAIM = "/claim"
_JOB = re.compile(r"([0-9]{17})-([^-]+)-([0-9]{1,7})")
_PAUSE_S = 0.2
_CLOCK_CHECK_S = 60.0  # the clock may be set, or the machine suspended, during a sleep
_MAX_DELAY_S = 100 * 365 * 86_400


class _Keys:
    """Of one queue."""

    def __init__(self, name: str) -> None:
        prefix = prefix_of("queues", name)
        self.jobs, self.dead, self.waiting = f"{prefix}jobs/", f"{prefix}dead/", f"{prefix}waiting"
        self.jobs_end = f"{self.jobs}:"  # after the digits
        self._last_us = 0

    def now_us(self) -> int:
        """It grows with each call, so the jobs of one producer keep their order. Only if the clock is set
        back by more than a second does it follow, or all later jobs would be delayed.
        """
        now_us, last_us = int(time.time() * 1e6), self._last_us
        now_us = self._last_us = last_us + 1 if 0 <= last_us - now_us <= 1_000_000 else now_us
        return now_us

    def at(self, time_us: int) -> str:
        return f"{self.jobs}{time_us:017}"

    def job(self, job_id: str, delay: Duration, attempts: int) -> str:
        if (delay_s := seconds(delay)) > _MAX_DELAY_S:
            raise ValueError(f"a delay can be at most 100 years, got {delay!r}")
        return f"{self.at(self.now_us() + round(delay_s * 1e6))}-{job_id}-{attempts}"

    def parts(self, key: str) -> tuple[float, str, int]:
        """Of a job's key: when it is due in seconds, its id, and its earlier attempts. A key that ``put``
        hasn't made has no attempts left, so it becomes a dead letter if it is in the way.
        """
        name = key.removeprefix(self.jobs).removesuffix(_CLAIM)
        if (found := _JOB.fullmatch(name)) is None:
            return time.time() + _CLOCK_CHECK_S, name, MAX_ATTEMPTS
        due_us, job_id, attempts = found.groups()
        return int(due_us) / 1e6, job_id, int(attempts)


class _Claimed(NamedTuple):
    job: AsyncJob | None
    revision: int
    next_due_s: float  # of a delayed job, if that was asked for


class AsyncQueue:
    """A queue of jobs. Get one from ``AsyncClient.queue``. Tasks can share it. ``async for`` takes its jobs.

    Attributes:
        name: The name of the queue.
    """

    def __init__(
        self,
        runtime: Runtime,
        calls: RecipeCalls,
        locks: AsyncLocks,
        name: str,
        *,
        ttl: Duration,
        max_attempts: int,
    ) -> None:
        self.name = name
        self._runtime, self._calls, self._locks = runtime, calls, locks
        self._keys = _Keys(name)
        self._max_attempts = whole_number("max_attempts", max_attempts, MAX_ATTEMPTS)
        self._leases = LeasePool(runtime, calls, seconds(ttl), self._keys.waiting)

    async def put(self, value: Data, *, delay: Duration = 0) -> str:
        """Add a job.

        Args:
            value: The job, as bytes or text.
            delay: How long no worker gets it, in seconds.

        Returns:
            The id of the job.

        Raises:
            RaftkvError: The call failed. Its ``outcome`` says whether the job may have been added.
        """
        job_id = secrets.token_hex(8)
        await self._calls.commit(Txn(then=(Put(self._keys.job(job_id, delay, 0), data_bytes(value)),)))
        return job_id

    async def get(self, wait: Duration | None = None) -> AsyncJob | None:
        """Take the job that has been due for the longest time. Workers that wait get theirs in order.

        No other worker gets the job while this process lives. So always end it with ``ack`` or ``retry``, or
        use it as a context manager, which does that.

        Args:
            wait: How long to wait for a job, in seconds. None means no limit, also during outages.

        Returns:
            The job, or None if there was none within ``wait``.

        Raises:
            RaftkvError: The cluster was still unavailable at the end of ``wait``, or it rejected the request.
        """
        wait_s = limit(wait)
        deadline = inf if wait_s is None else self._runtime.time() + wait_s
        while True:
            try:
                return await self._get(deadline)
            except RaftkvError as error:
                if not is_temporary(error) or self._runtime.time() >= deadline:
                    raise
            await self._runtime.sleep(_PAUSE_S)

    async def dead_letters(self) -> tuple[Item, ...]:
        """List the jobs that have used up their attempts. To remove one, delete its key.

        Returns:
            The jobs. The last part of each key is the job's id.
        """
        return tuple([item async for item in self._calls.scan(self._keys.dead)])

    async def __aiter__(self) -> AsyncIterator[AsyncJob]:
        while True:
            if (job := await self.get()) is not None:
                yield job

    async def _get(self, deadline: float) -> AsyncJob | None:
        lease = await self._leases.take()
        try:
            job = (await self._claim(lease)).job
            if job is None and self._runtime.time() < deadline:
                job = await self._queue_up(lease, deadline)
        except BaseException:
            await self._runtime.clean_up(lease.stop())
            raise
        if job is None:
            self._leases.give_back(lease)
        return job

    async def _queue_up(self, lease: AsyncKeptLease, deadline: float) -> AsyncJob | None:
        job, waiting = None, self._keys.waiting
        with suppress(LockHeld):
            await self._locks.acquire(
                waiting, lease.id, wait=None if deadline == inf else deadline - self._runtime.time()
            )
            while True:
                job, revision, next_due_s = await self._claim(lease, with_next=True)
                if job is not None or (left_s := deadline - self._runtime.time()) <= 0:
                    break
                delay_s = inf if next_due_s == inf else min(next_due_s - time.time(), _CLOCK_CHECK_S)
                await self._until_job(revision, min(left_s, delay_s))
        await self._locks.release(waiting, lease.id)
        return job

    async def _until_job(self, revision: int, timeout_s: float) -> None:
        """Wait until a job is added or given back after ``revision``."""
        with suppress(TimeoutError, RevisionCompacted):
            async with (
                self._runtime.timeout(None if timeout_s == inf else max(0.001, timeout_s)),
                self._calls.watch(prefix=self._keys.jobs, from_revision=revision + 1) as watch,
            ):
                async for events in watch.together():
                    if _offer_a_job(events):
                        return

    async def _claim(self, lease: AsyncKeptLease, *, with_next: bool = False) -> _Claimed:
        keys = self._keys
        while True:
            now = keys.at(keys.now_us())
            delayed = [GetRange(start=now, end=keys.jobs_end, limit=1, keys_only=True)] if with_next else []
            result = await self._calls.commit(Txn(then=(Claim(lease.id, start=keys.jobs, end=now), *delayed)))
            if not isinstance(item := result.results[0], Item):
                later = result.results[-1].items if isinstance(result.results[-1], RangeResult) else ()
                return _Claimed(None, result.revision, keys.parts(later[0].key)[0] if later else inf)
            job = AsyncJob(self, item, lease)
            if job.attempt <= self._max_attempts:
                return _Claimed(job, result.revision, inf)
            await self._calls.commit(job._removal([job._dead_letter()]))  # its workers have died


def _offer_a_job(events: Sequence[Event]) -> bool:
    """Whether the changes of a revision add a job, or end a claim and leave its job."""
    changed = {event.key for event in events}
    for event in events:
        if not event.key.endswith(_CLAIM):
            if event.item is not None and event.item.version == 1:
                return True
        elif event.key.removesuffix(_CLAIM) not in changed:
            return True
    return False


class AsyncJob:
    """One delivery of a job. As a context manager, it calls ``ack``, or ``retry`` after an error.

    Attributes:
        id: The id of the job, which is the same in all its deliveries. Use it as an idempotency key.
        value: What was put.
        attempt: 1 for the first delivery, 2 for the second, and so on.
        fencing_token: A number that is larger for each later delivery.
    """

    def __init__(self, queue: AsyncQueue, item: Item, lease: AsyncKeptLease) -> None:
        _, self.id, earlier_attempts = queue._keys.parts(item.key)
        self.value = item.value
        self.attempt = earlier_attempts + item.version - 1
        self.fencing_token = item.mod_revision
        self._queue, self._key, self._lease = queue, item.key, lease
        self._has_ended = False

    @property
    def text(self) -> str:
        """The value as UTF-8 text."""
        return self.value.decode()

    def json(self) -> Any:
        """Return the value, parsed as JSON."""
        return json.loads(self.value)

    @property
    def lost(self) -> bool:
        """Whether this delivery has ended, or another worker may have the job by now."""
        return self._has_ended or self._lease.lost

    def held(self) -> Compare:
        """Create the condition that this delivery hasn't ended, which the cluster checks.

        Returns:
            A condition for ``when`` of a transaction.
        """
        return CreateRevision(self._key + _CLAIM) == self.fencing_token

    async def ack(self, *operations: Operation) -> tuple[OpResult, ...]:
        """Remove the job from the queue, because it is done.

        Args:
            *operations: Writes that happen together with that, and so exactly once for each job. In a sharded
                store, their keys must contain the queue's name in braces, such as ``results/{mail}/17``.

        Returns:
            The results of the operations.

        Raises:
            JobLost: The delivery has ended, and another worker may have the job. Nothing was changed.
            RaftkvError: The call failed. Unless it was applied, the job is delivered again.
        """
        return await self._end(checked(operations))

    async def retry(self, delay: Duration = 0) -> None:
        """Put the job at the end of the queue. After its last attempt, it becomes a dead letter instead.

        Args:
            delay: How long no worker gets it, in seconds.

        Raises:
            JobLost: The delivery has ended, and another worker may have the job. Nothing was changed.
            RaftkvError: The call failed. The job is delivered again, perhaps without the delay.
        """
        again = Put(self._queue._keys.job(self.id, delay, self.attempt), self.value)
        await self._end([again if self.attempt < self._queue._max_attempts else self._dead_letter()])

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._has_ended:
            return
        try:
            if error is None:
                await self.ack()
            elif isinstance(error, Exception):
                with suppress(RaftkvError):
                    await self.retry()
        finally:
            await self._give_up()

    def __repr__(self) -> str:
        return f"<job {self.id} of the queue {self._queue.name!r}, attempt {self.attempt}>"

    async def _end(self, operations: Sequence[Operation]) -> tuple[OpResult, ...]:
        if self._has_ended:
            raise JobLost(f"the delivery of {self!r} has ended already. Nothing was changed")
        try:
            result = await self._queue._calls.commit(self._removal(operations))
            if not result.succeeded:
                raise JobLost(
                    f"{self!r} was given back to the queue, as its lease ended. Nothing was changed"
                )
        except BaseException:
            await self._give_up()
            raise
        self._has_ended = True
        self._queue._leases.give_back(self._lease)
        return result.results[: len(operations)]

    async def _give_up(self) -> None:
        if not self._has_ended:
            self._has_ended = True
            await self._queue._runtime.clean_up(self._lease.stop())

    def _removal(self, operations: Sequence[Operation]) -> Txn:
        return Txn((self.held(),), (*operations, Delete(self._key), Delete(self._key + _CLAIM)))

    def _dead_letter(self) -> Put:
        logger.warning("%r becomes a dead letter", self)
        return Put(self._queue._keys.dead + self.id, self.value)
