"""One delivery of a job, and the ways in which it ends. ``queue_keys.py`` describes the keys."""

from __future__ import annotations

import hashlib
import json
import signal
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from types import TracebackType
from typing import Any, Self

from raftkv.base.durations import Duration
from raftkv.client.calls.leases import AsyncKeptLease
from raftkv.client.errors import JobLost, ResultsNotKept
from raftkv.client.operations import Compare, CreateRevision, Delete, Operation, Put, Txn, checked
from raftkv.client.recipes.base import RecipeCalls, logger
from raftkv.client.recipes.clock import ClusterClock
from raftkv.client.recipes.lease_pool import LeasePool
from raftkv.client.recipes.life_cycle import Activity, LifeCycle, Stopped, is_failure
from raftkv.client.recipes.prefetch import JobRequest, Prefetch
from raftkv.client.recipes.queue_keys import CLAIM, JobKey, QueueKeys, checked_delay_s
from raftkv.client.results import Item, OpResult, TxnResult
from raftkv.client.setbacks import backoff_s
from raftkv.errors import Outcome, QuotaExceeded, RaftkvError, TooCostly

_LONGEST_BACKOFF_S = 3600.0
_ERROR_CHARACTERS = 1_000

# An error of this length fits into the room that the job's deleted keys leave in a full store.
_SHORT_ERROR_CHARACTERS = 40
_CRASHED = "its worker has died or lost its lease, or its acknowledgement has failed"
_RETRIED = "its worker has called retry()"


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A job that has used up its attempts.

    Attributes:
        id: The id of the job.
        value: What was put.
        error: Why its last attempt has failed, in up to 1,000 characters.
        time: When it became a dead letter, in UTC. None if its record in the store was deleted.
        attempts: How often it was delivered.
    """

    id: str
    value: bytes
    error: str = ""
    time: datetime | None = None
    attempts: int = 0

    @property
    def text(self) -> str:
        """The value as UTF-8 text."""
        return self.value.decode()

    def json(self) -> Any:
        """Return the value, parsed as JSON."""
        return json.loads(self.value)


def read_dead_letter(job_id: str, value: bytes, record: bytes) -> DeadLetter:
    try:
        fields = json.loads(record)
        time = datetime.fromisoformat(fields["time"])
        return DeadLetter(job_id, value, str(fields["error"]), time, int(fields["attempts"]))
    except (ValueError, LookupError, TypeError):
        return DeadLetter(job_id, value)


@dataclass(frozen=True, slots=True)
class JobSource:
    """What a job needs of its queue."""

    name: str
    life: LifeCycle
    calls: RecipeCalls
    clock: ClusterClock
    keys: QueueKeys
    leases: LeasePool
    max_attempts: int
    backoff_s: float

    def scoped(self, idempotency_key: str | None, *scope: object) -> str | None:
        """Derives the idempotency key for one request of a call. The result is specific to this queue."""
        if idempotency_key is None:
            return None
        return hashlib.sha256(json.dumps([self.name, idempotency_key, *scope]).encode()).hexdigest()[:32]


class AsyncJob:
    """One delivery of a job. As a context manager, it calls ``ack``, or ``retry`` after an error. If its task
    is cancelled or its process is stopping, it calls ``release`` instead of ``retry``.

    Attributes:
        id: The id of the job, which is the same in all its deliveries. Use it as an idempotency key.
        value: What was put.
        attempt: 1 for the first delivery, 2 for the second, and so on. A released delivery doesn't count.
        fencing_token: A number that is larger for each later delivery.
    """

    def __init__(self, source: JobSource, item: Item, lease: AsyncKeptLease) -> None:
        earlier = source.keys.parse(item.key)
        self.id, self.value = earlier.id, item.value
        self.attempt = earlier.attempts + item.version - 1
        self.fencing_token = item.mod_revision
        self._source, self._key, self._lease = source, item.key, lease
        self._due_us = earlier.due_us

        # Each earlier claim of this key has ended with its lease.
        self._crashes = earlier.crashes + item.version - 2

        # Whoever takes this element ends the delivery. That is atomic, so threads need no lock.
        self._open = [True]
        self._why_taken = ""
        # A call that is repeated with its idempotency key must send the same transaction.
        self._sent: dict[str, Txn] = {}
        self._on_end: Callable[[], object] = lambda: None
        self._activity: Activity | None = None
        self._prefetch: Prefetch | None = None
        self._ended_s = float("-inf")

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
        return not self._open or self._lease.lost

    @property
    def valid_until(self) -> float:
        """The ``time.monotonic()`` until which the job's lease certainly lives, or ``-inf`` if it is lost."""
        return self._lease.valid_until if self._open else float("-inf")

    def held(self) -> Compare:
        """Create the condition that this delivery hasn't ended, which the cluster checks.

        Returns:
            A condition for ``when`` of a transaction.
        """
        return CreateRevision(self._key + CLAIM) == self.fencing_token

    async def ack(
        self, *operations: Operation, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> tuple[OpResult, ...]:
        """Remove the job from the queue, because it is done.

        Args:
            *operations: Writes that happen together with that, and so exactly once for each job. In a sharded
                store, their keys must contain the queue's name in braces, such as ``results/{mail}/17``.
            idempotency_key: With the same key, the call can be repeated for this delivery, to learn an
                outcome that was unknown.
            timeout: The time limit in seconds. None means the client's.

        Returns:
            The results of the operations.

        Raises:
            JobLost: The delivery has ended, and another worker may have the job. Nothing was changed.
            RaftkvError: The call failed. Unless it was applied, the job is delivered again.
        """
        txn = self._removal(*checked(operations), Delete(self._source.keys.ids + self.id))

        # The next job's value could displace the results of operations, or those that a repetition needs.
        prefetch = None if operations or idempotency_key is not None or self.lost else self._prefetch
        if prefetch is not None and prefetch.maybe_begin():
            await self._ack_and_ask(txn, prefetch, timeout)
            return ()
        return (await self._end([txn], "ack", idempotency_key, timeout)).results[: len(operations)]

    async def retry(
        self,
        delay: Duration | None = None,
        *,
        error: BaseException | str | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """End this attempt as a failure. After its last attempt, the job becomes a dead letter.

        Args:
            delay: How long no worker gets it, in seconds. None means the queue's backoff.
            error: Why it has failed, for the dead letter.
            idempotency_key: As for ``ack``.
            timeout: The time limit in seconds. None means the client's.

        Raises:
            JobLost: The delivery has ended, and another worker may have the job. Nothing was changed.
            RaftkvError: The call failed. The job is delivered again, perhaps without the delay.
        """
        source = self._source
        usual_s = backoff_s(self.attempt, source.backoff_s, max(source.backoff_s, _LONGEST_BACKOFF_S))
        delay_s = checked_delay_s(usual_s if delay is None else delay)
        if self.attempt < source.max_attempts:
            again = self._move(JobKey(source.keys.due_us(delay_s), self.id, self.attempt))
            await self._end([again], "retry", idempotency_key, timeout)
        else:
            text = repr(error) if isinstance(error, BaseException) else error or _RETRIED
            await self._end_as_dead_letter(text, self.attempt, idempotency_key, timeout)

    async def release(self, *, idempotency_key: str | None = None, timeout: Duration | None = None) -> None:
        """Give the job back, for example to stop early. It keeps its place, and this attempt doesn't count.

        Args:
            idempotency_key: As for ``ack``.
            timeout: The time limit in seconds. None means the client's.

        Raises:
            JobLost: The delivery has ended, and another worker may have the job. Nothing was changed.
            RaftkvError: The call failed. The job is delivered again, but this attempt may count.
        """
        await self._end([self._return()], "release", idempotency_key, timeout)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        runtime = self._source.life.runtime
        if error is None:
            if self._open or self._why_taken:
                # The work is done, so giving up while the lease lives would repeat it for nothing.
                await self.ack(timeout=max(self._source.calls.timeout_s, self.valid_until - runtime.time()))
        elif isinstance(error, Exception):
            await self._end_after(error)
        else:
            # The cleanup may run in another thread, so it can't tell what the error means in this one.
            was_stopped = is_cancelled(runtime.current()) or _is_a_stop(error)
            await runtime.clean_up(self._end_after(Stopped() if was_stopped else error))

    def __repr__(self) -> str:
        return f"<job {self.id} of the queue {self._source.name!r}, attempt {self.attempt}>"

    # -- for the queue -------------------------------------------------------------------------------------

    @property
    def _is_suspect(self) -> bool:
        """Whether the job may be what crashes its workers. Then it must run alone before it is given up."""
        return self._crashes >= (1 if self.attempt >= self._source.max_attempts else 2)

    @property
    def _is_hopeless(self) -> bool:
        """Whether the job has used up its attempts, and has crashed its workers at least twice.

        One crash proves nothing: the worker may have died while it was idle, or because of another job.
        """
        return self._crashes >= 2 and self.attempt > self._source.max_attempts

    async def _give_up(self) -> None:
        await self._end_as_dead_letter(_CRASHED, self.attempt - 1)

    async def _end_after(self, error: BaseException) -> None:
        """End the delivery, if it is still open. If the cluster doesn't answer, the lease's end does that."""
        # ``RuntimeError`` means that the client is closed.
        with suppress(RaftkvError, RuntimeError):
            if self._source.life.is_stopping or isinstance(error, Stopped):
                await self.release()
            else:
                await self.retry(error=error)

    async def _take_away(self, reason: BaseException) -> None:
        """End the delivery while its work may still go on."""
        if self._open:
            self._why_taken = str(reason)
            logger.warning("%r is taken from its worker: %s", self, reason)
            await self._end_after(reason)

    # -- ending --------------------------------------------------------------------------------------------

    async def _end_as_dead_letter(
        self, error: str, attempts: int, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> None:
        keys = self._source.keys
        time = datetime.fromtimestamp(self._source.clock.now(), UTC).isoformat(timespec="seconds")
        short = "".join(each if " " <= each <= "~" else "?" for each in error[:_SHORT_ERROR_CHARACTERS])
        choices = [
            self._removal(
                Put(keys.dead + self.id, self.value),
                Put(keys.errors + self.id, json.dumps({"error": text, "time": time, "attempts": attempts})),
                Delete(keys.ids + self.id),
            )
            for text in (error[:_ERROR_CHARACTERS], short)
        ]
        await self._end(choices, "retry", idempotency_key, timeout)
        logger.warning("%r has become a dead letter: %s", self, error)

    async def _end(
        self, choices: Sequence[Txn], call: str, idempotency_key: str | None, timeout: Duration | None
    ) -> TxnResult:
        """Commit the first of ``choices`` that the store can afford."""
        source = self._source
        key = source.scoped(idempotency_key, call, self.fencing_token)
        if key in self._sent:
            return await self._commit([self._sent[key]], key, timeout)
        with self._ending():
            try:
                result = await self._commit(choices, key, timeout)
            except BaseException as error:
                was_interrupted = not isinstance(error, Exception)
                end = partial(self._lease.stop, timeout=timeout)
                await source.life.runtime.clean_up(self._abandon(end, releases=was_interrupted))
                raise
        await source.leases.give_back(self._lease)
        return result

    async def _ack_and_ask(self, ack: Txn, prefetch: Prefetch, timeout: Duration | None) -> None:
        """Commit ``ack``, and ask for the next job with the same lease, if the store can afford that."""
        source, lease = self._source, self._lease
        request = JobRequest(lease, source.keys.new_waiter(lease.id))
        both = Txn(ack.when, (*ack.then, source.keys.claim(lease.id, request.waiter)))
        with self._ending():
            try:
                with suppress(ResultsNotKept):
                    request.result = await self._commit([both, ack], None, timeout)
            except BaseException as error:
                # If the next job may be claimed, the mere end of the lease would use up one of its attempts.
                may_be_applied = not isinstance(error, RaftkvError) or error.outcome is Outcome.UNKNOWN
                end = (
                    partial(prefetch.withdraw, request)
                    if may_be_applied
                    else partial(lease.stop, timeout=timeout)
                )
                await source.life.runtime.clean_up(self._abandon(end, releases=may_be_applied))
                raise
            if request.result is not None and len(request.result.results) == len(ack.then):
                await source.leases.give_back(lease)
            else:
                await prefetch.keep(request)

    @contextmanager
    def _ending(self) -> Iterator[None]:
        """Marks the block that ends the delivery. Only one block may: later ones raise ``JobLost``."""
        try:
            self._open.pop()
        except IndexError:
            why = f"was ended: {self._why_taken}" if self._why_taken else "has ended already"
            raise JobLost(f"the delivery of {self!r} {why}. Nothing was changed") from None
        try:
            yield
        finally:
            self._ended_s = self._source.life.runtime.time()
            self._on_end()

    async def _commit(self, choices: Sequence[Txn], key: str | None, timeout: Duration | None) -> TxnResult:
        if key is not None:
            self._sent[key] = choices[0]
        try:
            async with self._recording():
                result = await self._source.calls.commit(choices[0], idempotency_key=key, timeout=timeout)
        except (QuotaExceeded, TooCostly) as refusal:
            if len(choices) == 1:
                raise
            try:
                return await self._commit(choices[1:], key, timeout)
            except RaftkvError as error:
                # An attempt with the first choice may have ended the delivery.
                if refusal.outcome is Outcome.UNKNOWN and error.outcome is Outcome.NOT_APPLIED:
                    raise refusal from error
                raise
        if not result.succeeded:
            raise JobLost(
                f"{self!r} was cancelled, or given back to the queue as its lease ended. Nothing was changed"
            )
        return result

    def _recording(self) -> AbstractAsyncContextManager[None]:
        """Limits a request during an orderly stop, unless the job is from ``get`` and has no activity."""
        return nullcontext() if self._activity is None else self._activity.recording()

    async def _abandon(self, end_lease: Callable[[], Awaitable[None]], *, releases: bool) -> None:
        """Ends the lease after a request that may not have ended the delivery.

        With ``releases``, the job is released first. Otherwise the attempt counts.
        """
        # ``RuntimeError`` means that the client is closed.
        with suppress(RuntimeError):
            try:
                if releases:
                    with suppress(RaftkvError):
                        async with self._source.life.releases.limited():
                            await self._source.calls.commit(self._return())
            finally:
                await end_lease()

    def _return(self) -> Txn:
        """Returns the transaction that gives the job back without counting this attempt.

        The job needs a new key, because the version of its key counts its claims.
        """
        return self._move(JobKey(self._due_us - 1, self.id, self.attempt - 1, self._crashes))

    def _move(self, job: JobKey) -> Txn:
        return self._removal(*self._source.keys.addition(job, self.value))

    def _removal(self, *operations: Operation) -> Txn:
        keys = self._key, self._key + CLAIM, self._source.keys.receipt(self._lease.id)
        return Txn((self.held(),), (*operations, *map(Delete, keys)))


def is_cancelled(task: object) -> bool:
    """Whether ``task`` is a task of asyncio that was told to end."""
    return bool(getattr(task, "cancelling", bool)())


def _is_a_stop(error: BaseException) -> bool:
    """Whether the error asks the worker to stop, and so isn't a failure of its job.

    A job that calls ``sys.exit(1)`` has failed. Otherwise, it would end one worker after the other.
    """
    if isinstance(error, SystemExit) and error.code not in (None, 0, 128 + signal.SIGTERM):
        return False
    return not is_failure(error)
