"""A queue of jobs, each of which is delivered at least once.

| key | value |
|---|---|
| ``queues/{NAME}/jobs/DUE-ID-ATTEMPTS`` | a job: due at this time in µs, after so many attempts |
| ``queues/{NAME}/jobs/DUE-ID-ATTEMPTS/claim`` | empty, and attached to the lease of the job's worker |
| ``queues/{NAME}/jobs/waiting/SINCE-LEASE`` | empty, and attached to the lease of a worker that waits |
| ``queues/{NAME}/dead/ID`` | a job that has used up its attempts |

The store picks the next job (``Claim``), so workers never compete for one, and a job takes three writes: to
put it, to ask for it, and to acknowledge it. A worker that asks before there is a job becomes a waiter, and
``put`` hands its job to the first waiter.

No one is there to hand over a job that becomes due, or whose worker has died. So the first waiter watches
the jobs, and claims those itself. Each other waiter watches the one before it.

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
from typing import Any, Self, cast

from raftkv.base.durations import Duration, limit, seconds
from raftkv.client.calls.leases import AsyncKeptLease
from raftkv.client.encoding import Data, data_bytes, whole_number
from raftkv.client.errors import JobLost, LeaseLost, ResultsNotKept
from raftkv.client.operations import (
    Claim,
    Compare,
    CreateRevision,
    Delete,
    Operation,
    Put,
    Txn,
    checked,
    exists,
)
from raftkv.client.recipes.base import RecipeCalls, is_temporary, logger, prefix_of, until_changed
from raftkv.client.recipes.lease_pool import LeasePool
from raftkv.client.results import Event, Item, OpResult
from raftkv.client.runtime.interface import Runtime
from raftkv.errors import RaftkvError, RevisionCompacted, TooCostly

MAX_ATTEMPTS = 1_000_000
_CLAIM = "/claim"
_JOB = re.compile(r"([0-9]{17})-([^-]+)-([0-9]{1,7})")
_DEAD = "%r has become a dead letter"
_PAUSE_S = 0.2
_SHORTEST_WAIT_S = 0.001
_PAGE_KEYS = 100
_HEAD_START_US = 1_000_000  # of a job without a delay: it is due also by a clock that is a little behind
_CLOCK_CHECK_S = 60.0  # the clock may be set, or the machine suspended, during a sleep
_MAX_DELAY_S = 100 * 365 * 86_400


class _Keys:
    """Of one queue."""

    def __init__(self, name: str) -> None:
        prefix = prefix_of("queues", name)
        self.jobs, self.dead, self.waiters = f"{prefix}jobs/", f"{prefix}dead/", f"{prefix}jobs/waiting/"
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
        return f"{self.at(self.now_us() + (round(delay_s * 1e6) or -_HEAD_START_US))}-{job_id}-{attempts}"

    def claim(self, lease: int | None = None, waiter: str | None = None) -> Claim:
        """Of the jobs that are due."""
        return Claim(lease, start=self.jobs, end=self.at(self.now_us()), waiter=waiter)

    def parts(self, key: str) -> tuple[float, str, int]:
        """Of a job's key: when it is due in seconds, its id, and its earlier attempts. A key that ``put``
        hasn't made has no attempts left, so it becomes a dead letter if it is in the way.
        """
        name = key.removeprefix(self.jobs).removesuffix(_CLAIM)
        if (found := _JOB.fullmatch(name)) is None:
            return time.time() + _CLOCK_CHECK_S, name, MAX_ATTEMPTS
        due_us, job_id, attempts = found.groups()
        return int(due_us) / 1e6, job_id, int(attempts)


class AsyncQueue:
    """A queue of jobs. Get one from ``AsyncClient.queue``. Tasks can share it. ``async for`` takes its jobs.

    Attributes:
        name: The name of the queue.
    """

    def __init__(
        self,
        runtime: Runtime,
        calls: RecipeCalls,
        name: str,
        *,
        ttl: Duration,
        max_attempts: int,
    ) -> None:
        self.name = name
        self._runtime, self._calls = runtime, calls
        self._keys = _Keys(name)
        self._max_attempts = whole_number("max_attempts", max_attempts, MAX_ATTEMPTS)
        self._leases = LeasePool(runtime, calls, seconds(ttl), self._keys.jobs)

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
        put = Put(self._keys.job(job_id, delay, 0), data_bytes(value))
        try:
            await self._calls.commit(Txn(then=(put, self._keys.claim())))
        except TooCostly:  # too many jobs are in progress to hand over another
            await self._calls.commit(Txn(then=(put,)))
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
        waiter = f"{self._keys.now_us():017}-{lease.id}"
        try:
            while (item := await self._claim(lease.id, waiter, deadline)) is not None:
                if lease.lost:  # in an outage. The cluster may have kept it, but no one renews it
                    await self._calls.revoke(lease.id)
                    lease.check()
                # NB: the first delivery may have been to a worker that had died while it was idle.
                if (job := AsyncJob(self, item, lease)).attempt <= max(2, self._max_attempts):
                    return job
                await self._calls.commit(job._removal([job._dead_letter()]))  # its workers have died
                logger.warning(_DEAD, job)
        except BaseException:
            await self._runtime.clean_up(lease.stop())
            raise
        self._leases.give_back(lease)
        return None

    async def _claim(self, lease: int, waiter: str, deadline: float) -> Item | None:
        """Afterwards, the lease is no waiter."""
        waits = self._runtime.time() < deadline
        item = await self._ask(lease, waiter if waits else None)
        return await self._wait(lease, waiter, deadline) if item is None and waits else item

    async def _wait(self, lease: int, waiter: str, deadline: float) -> Item | None:
        keys, place = self._keys, self._keys.waiters + waiter
        still_waits = (exists(place),)
        while True:
            page = await self._calls.page(start=keys.waiters, end=place + "\0", limit=2, reverse=True)
            if not page.items or page.items[0].key != place:
                return await self._handed_over(lease)
            earlier = page.items[1:]
            delay_s = inf if earlier else await self._next_delay_s()
            left_s = deadline - self._runtime.time()
            if earlier and not earlier[0].lease:  # a copy of a waiter's key, which would stay for ever
                await self._calls.commit(Txn(then=(Delete(earlier[0].key),)))
            elif delay_s == 0:
                if (item := await self._ask(lease, waiter, *still_waits)) is not None:
                    return item
            elif left_s <= 0:
                if (await self._calls.commit(Txn(still_waits, (Delete(place),)))).succeeded:
                    return None
            elif earlier:
                await until_changed(self._calls, earlier[0].key, page.revision, left_s)
            else:
                await self._until_job(place, page.revision, min(left_s, delay_s))

    async def _next_delay_s(self) -> float:
        """How long until the first job without a claim is due."""
        keys, start = self._keys, self._keys.jobs
        while True:
            page = await self._calls.page(start=start, end=keys.jobs_end, limit=_PAGE_KEYS, keys_only=True)
            names = [item.key for item in page.items]
            start = "" if page.cursor is None else names[-1]  # its claim may be on the next page
            for key in names:
                if key != start and not key.endswith(_CLAIM) and key + _CLAIM not in names:
                    is_due, delay_s = key < keys.at(keys.now_us()), keys.parts(key)[0] - time.time()
                    return 0 if is_due else min(max(delay_s, _SHORTEST_WAIT_S), _CLOCK_CHECK_S)
            if not start:
                return inf

    async def _until_job(self, place: str, revision: int, timeout_s: float) -> None:
        """Wait until a job is added or given back after ``revision``, or the first waiter changes."""
        keys = self._keys
        with suppress(TimeoutError, RevisionCompacted):
            async with (
                self._runtime.timeout(None if timeout_s == inf else timeout_s),
                self._calls.watch(start=keys.jobs, end=place + "\0", from_revision=revision + 1) as watch,
            ):
                async for events in watch._together:
                    if _offer_a_job(events) or any(each.key.startswith(keys.waiters) for each in events):
                        return

    async def _handed_over(self, lease: int) -> Item:
        """The job that was claimed for this lease."""
        for claim in (await self._calls.lease(lease)).keys:
            job = claim.removesuffix(_CLAIM)
            found = {each.key: each for each in (await self._calls.page(start=job, end=claim + "\0")).items}
            if job in found and claim in found and found[claim].lease == lease:
                return found[job]
        raise LeaseLost(f"this worker's keys were deleted from the queue {self.name!r}. It has got no job")

    async def _ask(self, lease: int, waiter: str | None, *conditions: Compare) -> Item | None:
        try:
            result = await self._calls.commit(Txn(conditions, (self._keys.claim(lease, waiter),)))
        except ResultsNotKept:  # only a job makes the result so large
            return await self._handed_over(lease)
        return cast("Item | None", result.results[0]) if result.succeeded else None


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
        is_last = self.attempt >= self._queue._max_attempts
        await self._end([self._dead_letter() if is_last else again])
        if is_last:
            logger.warning(_DEAD, self)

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
        return Put(self._queue._keys.dead + self.id, self.value)
