"""A queue of jobs, each of which is delivered at least once. ``queue_keys.py`` describes its keys.

The store picks the next job (``Claim``), so workers never compete for one, and a job takes three writes: to
put it, to ask for it, and to acknowledge it. A worker that asks before there is a job becomes a waiter, and
``put`` hands its job to the first waiter, which finds it in its receipt. A loop saves one of the writes
(``prefetch.py``).

No one is there to hand over a job that becomes due, or whose worker has died. So the first waiter watches
the jobs, and claims those itself. Each other waiter watches the one before it. That takes several requests,
so a new waiter at first only waits for its receipt. In a busy queue, it never does more.

Each delivery has a lease to itself. If it isn't known what became of a delivery, ending that lease returns
the job to the queue. Otherwise, the lease is used again.
"""

from __future__ import annotations

import hashlib
import secrets
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, count
from math import inf
from typing import cast, overload
from weakref import WeakValueDictionary

from raftkv.base.durations import Duration, limit, seconds
from raftkv.client.calls.leases import AsyncKeptLease
from raftkv.client.encoding import Data, data_bytes, key_text, whole_number
from raftkv.client.errors import JobLost, LeaseLost, ResultsNotKept, Unreachable
from raftkv.client.operations import Compare, Delete, GetRange, ModRevision, Operation, Txn, absent, exists
from raftkv.client.recipes.base import RecipeCalls, logger, until_changed
from raftkv.client.recipes.clock import ClusterClock
from raftkv.client.recipes.isolation import WorkerLock
from raftkv.client.recipes.job import AsyncJob, DeadLetter, JobSource, is_cancelled, read_dead_letter
from raftkv.client.recipes.leader import check_function
from raftkv.client.recipes.lease_pool import LeasePool
from raftkv.client.recipes.life_cycle import (
    GRACE_S,
    Activity,
    LifeCycle,
    Stopped,
    TimeLimitExceeded,
    seconds_of_limit,
)
from raftkv.client.recipes.prefetch import KEPT_S, Prefetch
from raftkv.client.recipes.queue_keys import (
    CLAIM,
    HEAD_START_US,
    MAX_ATTEMPTS,
    JobKey,
    QueueKeys,
    checked_delay_s,
    checked_id,
    job_in,
)
from raftkv.client.results import DeleteResult, Event, Item, RangeResult, TxnResult
from raftkv.client.setbacks import Setbacks
from raftkv.errors import Outcome, PermissionDenied, RaftkvError, RevisionCompacted, TokenReused, TooCostly

_SHORTEST_WAIT_S = 0.001
_PAGE_KEYS = 100
_RECEIPT_WAIT_S = 0.25

# Long waits are cut into such pieces, because the clock may be set, or the machine suspended.
_CLOCK_CHECK_S = 60.0

# A transaction can have 500 conditions and operations, and 1.5 MiB. A job needs up to five.
_JOBS_AT_ONCE = 50
_BYTES_AT_ONCE = 128 << 10


@dataclass(frozen=True, slots=True)
class QueueStats:
    """The jobs of a queue at one moment.

    Attributes:
        waiting: The number of jobs that are due, and have no worker.
        delayed: The number of jobs that aren't due yet, including those that wait for a retry.
        running: The number of jobs that have a worker.
        dead: The number of dead letters.
        oldest_age_s: How long the first of the waiting jobs has been due, in seconds. 0 if none waits.
    """

    waiting: int
    delayed: int
    running: int
    dead: int
    oldest_age_s: float


class SharedByQueues:
    """What the queue objects of one client share. So a new object for each job costs no lease or thread."""

    def __init__(self, life: LifeCycle, calls: RecipeCalls, clock: ClusterClock) -> None:
        self.life, self.calls, self.clock = life, calls, clock
        self.worker_lock = WorkerLock(life.runtime)

        # A pool with unused leases is kept alive by the task that ends them.
        self._pools: WeakValueDictionary[tuple[str, float], LeasePool] = WeakValueDictionary()

    def leases(self, key: str, ttl_s: float) -> LeasePool:
        return self._pools.setdefault((key, ttl_s), LeasePool(self.life.runtime, self.calls, ttl_s, key))


class AsyncQueue:
    """A queue of jobs. Get one from ``AsyncClient.queue``. Tasks can share it.

    ``async for`` takes its jobs, until an orderly stop ends the loop.

    Attributes:
        name: The name of the queue.
    """

    def __init__(
        self,
        shared: SharedByQueues,
        name: str,
        *,
        ttl: Duration,
        max_attempts: int,
        backoff: Duration,
        time_limit: Duration | None,
    ) -> None:
        self.name = name
        self._life = shared.life
        self._runtime = shared.life.runtime
        self._worker_lock = shared.worker_lock
        self._calls, self._clock = shared.calls, shared.clock
        self._keys = QueueKeys(name, shared.clock)
        self._leases = shared.leases(self._keys.jobs, seconds(ttl))
        self._time_limit_s = seconds_of_limit(time_limit)
        self._source = JobSource(
            name,
            self._life,
            self._calls,
            self._clock,
            self._keys,
            self._leases,
            whole_number("max_attempts", max_attempts, MAX_ATTEMPTS),
            checked_delay_s(backoff),
        )

    async def put(
        self,
        value: Data,
        *,
        id: str | None = None,
        delay: Duration = 0,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> str:
        """Add a job.

        Args:
            value: The job, as bytes or text, or as a dict or a list that is stored as JSON.
            id: Its id, of up to 200 characters. While a job with this id waits or runs, nothing is added.
                None means a new id.
            delay: How long no worker gets it, in seconds.
            idempotency_key: Calls with the same key are applied only once within an hour, in this queue.
            timeout: The time limit for each request, in seconds. None means the client's.

        Returns:
            The id of the job.

        Raises:
            TokenReused: The idempotency key was used with other arguments. Nothing was changed.
            RaftkvError: The call failed. Its ``outcome`` says whether the job may have been added.
        """
        jobs: Iterable[Data] | Mapping[str, Data] = [value] if id is None else {id: value}
        return (await self.put_many(jobs, delay=delay, idempotency_key=idempotency_key, timeout=timeout))[0]

    async def put_many(
        self,
        values: Iterable[Data] | Mapping[str, Data],
        *,
        delay: Duration = 0,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> tuple[str, ...]:
        """Add jobs in order, with one write for up to 50 of them.

        Args:
            values: The jobs, or a mapping from ids to jobs. See ``put``.
            delay: How long no worker gets them, in seconds.
            idempotency_key: Calls with the same key are applied only once within an hour, in this queue.
            timeout: The time limit for each request, in seconds. None means the client's.

        Returns:
            The ids of the jobs.

        Raises:
            TokenReused: The idempotency key was used with other arguments. Nothing was changed.
            RaftkvError: The call failed. If the first jobs were added, its ``outcome`` is ``unknown``. With
                ids or an idempotency key, it is safe to repeat the call.
        """
        if isinstance(values, str | bytes):
            raise TypeError("put_many takes a list of jobs. For one job, call put")
        delay_s, scoped = checked_delay_s(delay), partial(self._source.scoped, idempotency_key)
        if isinstance(values, Mapping):
            jobs = [(checked_id(job_id), data_bytes(value)) for job_id, value in values.items()]
        else:
            jobs = [
                ((scoped("id", at) or secrets.token_hex(8))[:16], data_bytes(value))
                for at, value in enumerate(values)
            ]
        given = (part for job_id, value in jobs for part in (job_id.encode(), value))
        await self._bind(scoped("put"), chain([repr(float(delay_s)).encode()], given), timeout)
        added = 0
        for some in _batches(jobs):
            try:
                await self._read_clock(timeout)
                await self._add(some, delay_s, isinstance(values, Mapping), scoped("put", added), timeout)
            except RaftkvError as error:
                if added:
                    error.outcome = Outcome.UNKNOWN
                    error.detail += f". The first {added} of the {len(jobs)} jobs were added"
                raise
            added += len(some)
        return tuple(job_id for job_id, _ in jobs)

    async def cancel(
        self, id: str, *, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> bool:
        """Remove a job or dead letter. A job that runs isn't interrupted, but its ``ack`` raises ``JobLost``.

        Args:
            id: The id of the job.
            idempotency_key: Calls with the same key are applied only once within an hour, in this queue.
            timeout: The time limit for each request, in seconds. None means the client's.

        Returns:
            Whether anything was removed.

        Raises:
            TokenReused: The idempotency key was used with other arguments. Nothing was changed.
            RaftkvError: The call failed. Its ``outcome`` says whether the job may have been removed.
        """
        keys, index, tries = self._keys, self._keys.ids + id, count()
        await self._bind(self._source.scoped(idempotency_key, "cancel"), [id.encode()], timeout)
        while True:
            removal, found = keys.dead_letter_removal(id), await self._calls.get(index, timeout=timeout)
            if found is not None:
                job = keys.jobs + key_text(found.value)
                removal += (Delete(job), Delete(job + CLAIM), Delete(index))
            txn = Txn((ModRevision(index) == (0 if found is None else found.mod_revision),), removal)
            key = self._source.scoped(idempotency_key, "cancel", next(tries))
            if (result := await self._commit_once(txn, key, timeout)) is None:
                return False
            if result.succeeded:
                return any(cast(DeleteResult, each).deleted for each in result.results)

    async def work(
        self,
        function: Callable[[AsyncJob], Awaitable[object]],
        *,
        time_limit: Duration | None = None,
        grace: Duration | None = GRACE_S,
    ) -> None:
        """Call a function for one job after the other, also through outages and refusals, until a stop.

        If the function returns, its job is acknowledged. If it raises an error, that is logged, and the job
        is retried after the queue's backoff. To work on several jobs at once, call this in several tasks or
        threads.

        Args:
            function: It gets the job, and may end it itself: with ``ack``, ``retry`` or ``release``.
            time_limit: After so many seconds, the attempt has failed. A coroutine is cancelled. A blocking
                function goes on, but its job is ``lost``. None means the queue's.
            grace: How long the function may go on after an orderly stop has begun, in seconds. Then it is
                treated as at its time limit, but the attempt doesn't count. None means no limit.

        Raises:
            RaftkvError: The cluster has rejected the worker at its start, as for a missing permission.
            RuntimeError: It is called again and again after a stop, as by ``while True``.
        """
        check_function(function, "job", is_blocking=False)
        time_limit_s = self._time_limit_s if time_limit is None else seconds_of_limit(time_limit)
        async with self._loop(grace) as (activity, prefetch, setbacks):
            while True:
                async with self._next_job(activity, prefetch, setbacks) as job:
                    await _run(activity, prefetch, function, job, time_limit_s)

    @overload
    async def get(self, wait: None = None, *, timeout: Duration | None = None) -> AsyncJob: ...
    @overload
    async def get(self, wait: Duration | None, *, timeout: Duration | None = None) -> AsyncJob | None: ...
    async def get(self, wait: Duration | None = None, *, timeout: Duration | None = None) -> AsyncJob | None:
        """Take the job that has been due for the longest time. Workers that wait get theirs in order.

        No other worker gets the job while this process lives. So always end it with ``ack`` or ``retry``, or
        use it as a context manager, which does that. For a whole worker, use ``work``.

        Args:
            wait: How long to wait for a job, in seconds. None means no limit, also during outages.
            timeout: How much longer than ``wait`` the cluster may take to answer, in seconds. None means
                that each request has the client's time limit.

        Returns:
            The job, or None if there was none within ``wait``.

        Raises:
            RaftkvError: The cluster was still unavailable at the end of ``wait``, or it rejected the request.
        """
        wait_s, timeout_s = limit(wait), limit(timeout)
        deadline = inf if wait_s is None else self._runtime.time() + wait_s
        async with self._within(None if wait_s is None or timeout_s is None else wait_s + timeout_s):
            with self._new_setbacks() as setbacks:
                setbacks.deadline = deadline
                return await self._get_through_errors(setbacks, timeout_s)

    async def stats(self, *, timeout: Duration | None = None) -> QueueStats:
        """Count the jobs. This doesn't read all of them, so it is also quick for a long queue.

        Args:
            timeout: The time limit for each request, in seconds. None means the client's.

        Returns:
            The numbers, and the age of the oldest job.
        """
        await self._read_clock(timeout)
        keys, now_us = self._keys, self._keys.now_us()
        counted = partial(self._calls.page, limit=0, count=True, timeout=timeout)
        first = await counted(prefix=keys.ids)
        # Revision 0 means that nothing was ever written to the store.
        if not first.revision:
            return QueueStats(0, 0, 0, 0, 0)
        counted = partial(counted, revision=first.revision)
        due = (await counted(start=keys.jobs, end=keys.at(now_us))).count or 0
        delayed = (await counted(start=keys.at(now_us), end=keys.jobs_end)).count or 0
        dead = (await counted(prefix=keys.dead)).count or 0
        running = max(0, min(due // 2, due + delayed - (first.count or 0)))
        oldest = await self._first_unclaimed(timeout) if due > 2 * running else None
        age_us = 0 if oldest is None else max(0, now_us - keys.parse(oldest).due_us - HEAD_START_US)
        return QueueStats(due - 2 * running, delayed, running, dead, age_us / 1e6)

    async def dead_letters(self, *, timeout: Duration | None = None) -> tuple[DeadLetter, ...]:
        """List the jobs that have used up their attempts. They stay until you retry or cancel them.

        Args:
            timeout: The time limit for each request, in seconds. None means the client's.

        Returns:
            The dead letters, ordered by their ids.
        """
        keys, scan = self._keys, partial(self._calls.scan, timeout=timeout)
        values = {item.key.removeprefix(keys.dead): item.value async for item in scan(keys.dead)}
        records = {item.key.removeprefix(keys.errors): item.value async for item in scan(keys.errors)}
        return tuple(read_dead_letter(each, value, records.get(each, b"")) for each, value in values.items())

    async def retry_dead_letter(
        self, id: str, *, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> bool:
        """Put a dead letter at the end of the queue, with its id and with all attempts.

        Args:
            id: The id of the job.
            idempotency_key: Calls with the same key are applied only once within an hour, in this queue.
            timeout: The time limit for each request, in seconds. None means the client's.

        Returns:
            Whether it was put. It isn't if there is no such dead letter, or a new job has its id.

        Raises:
            TokenReused: The idempotency key was used with other arguments. Nothing was changed.
            RaftkvError: The call failed. Its ``outcome`` says whether the job may have been put.
        """
        keys = self._keys
        await self._bind(self._source.scoped(idempotency_key, "retry"), [id.encode()], timeout)
        await self._read_clock(timeout)
        if (dead := await self._calls.get(keys.dead + id, timeout=timeout)) is None:
            return False
        txn = Txn(
            (ModRevision(dead.key) == dead.mod_revision, absent(keys.ids + id)),
            (*keys.dead_letter_removal(id), *keys.addition(JobKey(keys.due_us(0), id), dead.value)),
        )
        result = await self._commit_once(txn, self._source.scoped(idempotency_key, "revive"), timeout)
        return result is not None and result.succeeded

    def __aiter__(self) -> AsyncIterator[AsyncJob]:
        consumer = _Consumer()
        jobs = self._jobs(consumer)

        # The generator is only closed after a timeout or a scope of anyio has taken back its cancellation.
        weakref.finalize(jobs, consumer.note_cancellation).atexit = False
        return jobs

    async def _jobs(self, consumer: _Consumer) -> AsyncIterator[AsyncJob]:
        consumer.task = self._runtime.current()
        is_prompt = False
        async with self._loop(GRACE_S) as (activity, prefetch, setbacks):
            while True:
                async with (
                    self._next_job(activity, prefetch, setbacks) as job,
                    activity.watching(job._take_away, self._time_limit_s),
                ):
                    # Only a loop that came back at once after its last job is expected to do so again.
                    job._prefetch = prefetch if is_prompt else None
                    try:
                        yield job
                    except GeneratorExit:
                        # After a mere "break", the program may still end the job itself.
                        consumer.note_cancellation()
                        if consumer.was_cancelled:
                            await self._runtime.shield(job._end_after(Stopped()))
                        raise
                job._prefetch, is_prompt = None, self._runtime.time() < job._ended_s + KEPT_S

    # -- producing -----------------------------------------------------------------------------------------

    async def _add(
        self,
        jobs: Sequence[tuple[str, bytes]],
        delay_s: float,
        may_exist: bool,
        key: str | None,
        timeout: Duration | None,
    ) -> None:
        keys, puts = self._keys, list[Operation]()
        for job_id, value in jobs:
            addition = keys.addition(JobKey(keys.due_us(delay_s), job_id), value)
            puts += [Txn((absent(keys.ids + job_id),), addition)] if may_exist else addition

        # Handing jobs over is too costly if very many are in progress. A request with an idempotency key must
        # not fail for that reason, because its repetition would count as applied. So such a request only
        # checks for waiters, and a second request hands the jobs over.
        claims = (keys.claim(),) * len(jobs)
        if key is None:
            try:
                await self._calls.commit(Txn(then=(*puts, *claims)), timeout=timeout)
            except TooCostly:
                await self._calls.commit(Txn(then=tuple(puts)), timeout=timeout)
            return
        first_waiter = GetRange(prefix=keys.waiters, limit=1, keys_only=True)
        result = await self._commit_once(Txn(then=(*puts, first_waiter)), key, timeout)
        if result is not None and not delay_s and cast(RangeResult, result.results[-1]).items:
            # If this fails, the first waiter claims the jobs itself.
            with suppress(RaftkvError):
                await self._calls.commit(Txn(then=claims), timeout=timeout)

    async def _bind(self, key: str | None, arguments: Iterable[bytes], timeout: Duration | None) -> None:
        """Binds an idempotency key to a call's arguments. Raises ``TokenReused`` if it was used with others.

        The call's own requests can't detect that, because they differ each time. This request depends only on
        the arguments, and changes nothing: no id of a job contains a line break.
        """
        if key is not None:
            digest = hashlib.sha256(b"".join(hashlib.sha256(each).digest() for each in arguments))
            nothing = Delete(f"{self._keys.ids}\n{digest.hexdigest()[:32]}")
            await self._calls.commit(Txn(then=(nothing,)), idempotency_key=key, timeout=timeout)

    async def _commit_once(self, txn: Txn, key: str | None, timeout: Duration | None) -> TxnResult | None:
        """Commits a transaction, or returns None if the idempotency key shows that the call is a repetition.

        The request of a repetition differs from the first request, for example in its time.
        """
        try:
            return await self._calls.commit(txn, idempotency_key=key, timeout=timeout)
        except TokenReused:
            return None

    async def _read_clock(self, timeout: Duration | None) -> None:
        async with self._within(limit(timeout)):
            await self._clock.read()

    @asynccontextmanager
    async def _within(self, timeout_s: float | None) -> AsyncIterator[None]:
        try:
            async with self._runtime.timeout(timeout_s):
                yield
        except TimeoutError:
            raise Unreachable(f"no node has answered within {timeout_s:g} s. No job was changed") from None

    # -- working -------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def _loop(self, grace: Duration | None) -> AsyncIterator[tuple[Activity, Prefetch, Setbacks]]:
        prefetch = Prefetch(
            self._life, self._worker_lock, lambda each: self._leave(each.lease, each.waiter, None)
        )
        with self._life.activity(grace) as activity, self._new_setbacks() as setbacks:
            try:
                yield activity, prefetch, setbacks
            except Stopped:
                await self._leases.end_unused()
            finally:
                await prefetch.close()

    @asynccontextmanager
    async def _next_job(
        self, activity: Activity, prefetch: Prefetch, setbacks: Setbacks
    ) -> AsyncIterator[AsyncJob]:
        """Waits for a job, which holds the workers' lock until it or the block ends. Raises ``Stopped``."""
        worker_lock = self._worker_lock
        holder = object()
        get = partial(self._get_through_errors, setbacks, None, prefetch)
        try:
            while True:
                job = await activity.idle(lambda: worker_lock.acquire(holder, get))
                if job is not None:
                    job._activity = activity
                if job is not None and (not job._is_suspect or await self._isolate(activity, job, holder)):
                    break
                worker_lock.release(holder)
            job._on_end = partial(worker_lock.release, holder)
            yield job
        finally:
            worker_lock.release(holder)

    async def _isolate(self, activity: Activity, job: AsyncJob, holder: object) -> bool:
        """Waits until ``job`` is the only job of this client.

        If another job has upgraded the workers' lock first, this gives ``job`` back and returns False.
        """
        logger.info("%r runs alone, because its last worker has died", job)
        is_alone = False
        try:
            is_alone = await activity.idle(lambda: self._worker_lock.upgrade(holder))
        finally:
            if not is_alone:
                await self._runtime.clean_up(job._end_after(Stopped()))
        return is_alone

    # -- taking a job --------------------------------------------------------------------------------------

    def _new_setbacks(self) -> Setbacks:
        setbacks = self._calls._setbacks_of(f"a worker of the queue {self.name!r}")
        setbacks.waits_at_start = True
        return setbacks

    async def _get_through_errors(
        self, setbacks: Setbacks, timeout_s: float | None, prefetch: Prefetch | None = None
    ) -> AsyncJob | None:
        while True:
            try:
                if prefetch is not None and not setbacks.has_started:
                    await self._check_waiting()
                job = await self._get(setbacks, timeout_s, prefetch)
            except RaftkvError as error:
                await self._runtime.sleep(setbacks.outlast(error))
            else:
                setbacks.succeeded()
                return job

    async def _check_waiting(self) -> None:
        """Raises an error if a worker may not wait for jobs. In a busy queue, that would only show later."""
        await until_changed(self._calls, self._keys.receipt(0), 0, _SHORTEST_WAIT_S)

    async def _get(
        self, setbacks: Setbacks, timeout_s: float | None, prefetch: Prefetch | None
    ) -> AsyncJob | None:
        deadline = setbacks.deadline
        while True:
            await self._clock.read()
            ahead = None if prefetch is None else prefetch.take()
            lease = await self._leases.take() if ahead is None else ahead.lease
            waiter = self._keys.new_waiter(lease.id) if ahead is None else ahead.waiter
            try:
                # When these steps return, the lease is no longer a waiter.
                waits = self._runtime.time() < deadline
                result = ahead.result if ahead else await self._ask(lease.id, waiter if waits else None)
                item = await self._claimed(lease.id, result)
                if item is None and result is not None and waits:
                    item = await self._wait(lease.id, waiter, result.revision, setbacks)

                # After an outage or a restore, the cluster may have kept a lease that no one renews. The job
                # is released first, or each worker that has waited would use up one of its attempts.
                if item is not None and lease.lost:
                    with suppress(RaftkvError):
                        await self._calls.commit(AsyncJob(self._source, item, lease)._return())
                    await self._calls.revoke(lease.id)
                    lease.check()
            except BaseException as error:
                # If only the wait is refused, a job that was just handed over can still be given back.
                may_release = isinstance(error, PermissionDenied) or not isinstance(error, Exception)
                await self._runtime.clean_up(self._leave(lease, waiter if may_release else None, timeout_s))
                raise
            if item is None:
                await self._leases.give_back(lease)
                return None
            if not (job := AsyncJob(self._source, item, lease))._is_hopeless:
                return job
            with suppress(JobLost):
                await job._give_up()

    async def _leave(self, lease: AsyncKeptLease, waiter: str | None, timeout_s: float | None) -> None:
        """End the lease. Before that, release a job that ``waiter`` has just got, to save its attempt."""
        timeout_s = timeout_s or lease.ttl_s
        # ``RuntimeError`` means that the client is closed.
        with suppress(RaftkvError, RuntimeError):
            try:
                if waiter is not None:
                    async with self._within(timeout_s), self._life.releases.limited():
                        await self._calls.commit(Txn(then=(Delete(self._keys.waiters + waiter),)))
                        job = AsyncJob(self._source, await self._handed_over(lease.id), lease)
                        await self._calls.commit(job._return())
            finally:
                await lease.end(timeout_s)

    async def _wait(self, lease: int, waiter: str, revision: int, setbacks: Setbacks) -> Item | None:
        """Waits for a job, and returns None at the deadline. The lease became a waiter at ``revision``."""
        wait_s = max(0.0, min(_RECEIPT_WAIT_S, setbacks.deadline - self._runtime.time()))
        with suppress(RevisionCompacted):
            # A node that is behind only delays the job, so the poll needs no round of heartbeats.
            receipt = self._keys.receipt(lease)
            found = await self._calls.poll(receipt, since=revision, wait=wait_s, consistency="stale")
            if found is not None and found.item is not None and found.item.mod_revision > revision:
                return job_in(found.item) or await self._handed_over(lease)
        setbacks.succeeded()
        return await self._wait_in_line(lease, waiter, setbacks.deadline)

    async def _wait_in_line(self, lease: int, waiter: str, deadline: float) -> Item | None:
        keys, place = self._keys, self._keys.waiters + waiter
        still_waits = (exists(place),)
        while True:
            await self._clock.read()
            page = await self._calls.page(start=keys.waiters, end=place + "\0", limit=2, reverse=True)
            if not page.items or page.items[0].key != place:
                return await self._handed_over(lease)
            earlier = page.items[1:]
            delay_s = inf if earlier else await self._next_delay_s()
            left_s = deadline - self._runtime.time()
            # A waiter's key without a lease is only a copy, and would stay forever.
            if earlier and not earlier[0].lease:
                await self._calls.commit(Txn(then=(Delete(earlier[0].key),)))
            elif delay_s == 0:
                if (
                    item := await self._claimed(lease, await self._ask(lease, waiter, *still_waits))
                ) is not None:
                    return item
            elif left_s <= 0:
                if (await self._calls.commit(Txn(still_waits, (Delete(place),)))).succeeded:
                    return None
            elif earlier:
                await until_changed(self._calls, earlier[0].key, page.revision, left_s)
            elif (
                item := await self._until_job(lease, place, page.revision, min(left_s, delay_s))
            ) is not None:
                return item

    async def _next_delay_s(self) -> float:
        """Returns the time until the first job without a claim is due, in seconds."""
        if (key := await self._first_unclaimed()) is None:
            return inf
        keys, now_us = self._keys, self._keys.now_us()
        delay_s = (keys.parse(key).due_us - now_us) / 1e6
        return 0 if key < keys.at(now_us) else min(max(delay_s, _SHORTEST_WAIT_S), _CLOCK_CHECK_S)

    async def _first_unclaimed(self, timeout: Duration | None = None) -> str | None:
        """Returns the key of the first job without a claim, or None."""
        start, end = self._keys.jobs, self._keys.jobs_end
        while True:
            page = await self._calls.page(
                start=start, end=end, limit=_PAGE_KEYS, keys_only=True, timeout=timeout
            )
            names = [item.key for item in page.items]
            # The next page repeats the last key, because the claim of that key may be on the next page.
            start = "" if page.cursor is None else names[-1]
            for key in names:
                if key != start and not key.endswith(CLAIM) and key + CLAIM not in names:
                    return key
            if not start:
                return None

    async def _until_job(self, lease: int, place: str, revision: int, timeout_s: float) -> Item | None:
        """Wait until a job is added or given back after ``revision``, or the first waiter changes.

        Returns the job in the receipt of ``lease``, if that is among the changes.
        """
        keys, receipt = self._keys, self._keys.receipt(lease)
        with suppress(TimeoutError, RevisionCompacted):
            async with (
                self._runtime.timeout(None if timeout_s == inf else timeout_s),
                self._calls.watch(start=keys.jobs, end=place + "\0", from_revision=revision + 1) as watch,
            ):
                async for events in watch._together:
                    if _offer_a_job(events) or any(each.key.startswith(keys.waiters) for each in events):
                        return job_in(next((each.item for each in events if each.key == receipt), None))
        return None

    async def _handed_over(self, lease: int) -> Item:
        """Reads the job that was claimed for this lease. Raises ``LeaseLost`` if there is none."""
        for claim in (await self._calls.lease(lease)).keys:
            job = claim.removesuffix(CLAIM)
            found = {each.key: each for each in (await self._calls.page(start=job, end=claim + "\0")).items}
            if job != claim and job in found and claim in found and found[claim].lease == lease:
                return found[job]
        raise LeaseLost(f"this worker's keys were deleted from the queue {self.name!r}. It has got no job")

    async def _ask(self, lease: int, waiter: str | None, *conditions: Compare) -> TxnResult | None:
        """Claims a job for the lease, and returns the result of that transaction.

        Returns None if the result was too large to be kept for a retry, which means that a job was claimed.
        """
        with suppress(ResultsNotKept):
            return await self._calls.commit(Txn(conditions, (self._keys.claim(lease, waiter),)))
        return None

    async def _claimed(self, lease: int, result: TxnResult | None) -> Item | None:
        """Returns the job that a transaction's last operation has claimed. ``result`` is as from ``_ask``."""
        if result is None:
            return await self._handed_over(lease)
        return cast("Item | None", result.results[-1]) if result.succeeded else None


class _Consumer:
    """The task that runs a loop over a queue."""

    task: object = None
    was_cancelled = False

    def note_cancellation(self) -> None:
        self.was_cancelled |= is_cancelled(self.task)


async def _run(
    activity: Activity,
    prefetch: Prefetch,
    function: Callable[[AsyncJob], Awaitable[object]],
    job: AsyncJob,
    time_limit_s: float | None,
) -> None:
    """Call the function, and end its job."""
    try:
        error = await activity.call(
            partial(function, job), time_limit_s=time_limit_s, on_overdue=job._take_away
        )
    except BaseException as ending:
        await job.__aexit__(type(ending), ending, None)
        raise
    if isinstance(error, Stopped | TimeLimitExceeded):
        await job._take_away(error)
    elif error is not None:
        logger.error("%r has failed: %r", job, error, exc_info=error)
        await job._end_after(error)
    else:
        job._prefetch = prefetch
        try:
            await job.__aexit__(None, None, None)
        except RaftkvError as failure:
            logger.warning("%r is done, but may be delivered again: %s", job, failure)


def _batches(jobs: Iterable[tuple[str, bytes]]) -> Iterator[list[tuple[str, bytes]]]:
    """Splits the jobs into lists that each fit into one transaction."""
    some: list[tuple[str, bytes]] = []
    size_bytes = 0
    for job in jobs:
        if some and (len(some) == _JOBS_AT_ONCE or size_bytes + len(job[1]) > _BYTES_AT_ONCE):
            yield some
            some, size_bytes = [], 0
        some.append(job)
        size_bytes += len(job[1])
    if some:
        yield some


def _offer_a_job(events: Sequence[Event]) -> bool:
    """Whether the changes of a revision add a job, or end a claim and leave its job."""
    changed = {event.key for event in events}
    for event in events:
        if not event.key.endswith(CLAIM):
            if event.item is not None and event.item.version == 1:
                return True
        elif event.key.removesuffix(CLAIM) not in changed:
            return True
    return False
