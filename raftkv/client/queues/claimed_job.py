"""Claiming jobs from a queue (``JobClaimer``), and reporting their outcomes (``ClaimedJob``).

As in SQS, a delivery is one attempt at a job, and is identified by a receipt. It is attached to the worker's
lease, and ends if that lease does. Normally, the worker ends it first, with one of three actions:

- "ack": the job is done, so it is removed.
- "fail": the job is retried later, or becomes a dead letter.
- "release": the job is requeued. This doesn't count as an attempt, unless the job is reported as "crashed".

To save a request, an ack can also claim (prefetch) the next job. A busy worker sends such acks in batches.
"""

import signal
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any

from raftkv.base.durations import Duration, to_seconds
from raftkv.client.atomic import AtomicCounter
from raftkv.client.logs import job_logger
from raftkv.client.operations import Operation, validate_operations
from raftkv.client.queues.calls import JobDelivery, QueueApiClient, has_available_job, parse_delivery
from raftkv.client.queues.isolation import JobIsolationLock
from raftkv.client.queues.job_limits import JobBurst, JobPermit
from raftkv.client.queues.tracebacks import format_user_traceback
from raftkv.client.queues.worker_lease import WorkerLease, WorkerLeasePool
from raftkv.client.recipes.base import logger
from raftkv.client.recipes.lifecycle import ActivityStopped, ClientLifecycle, is_user_function_failure
from raftkv.client.requests import Request, build_json_request
from raftkv.client.results import OpResult, parse_txn_result
from raftkv.client.retry_state import RetryState, is_transient
from raftkv.client.runtime.interface import expire_now
from raftkv.errors import DiskFull, JobLost, NoSuchLease, Outcome, QuotaExceeded, RaftkvError, TooManyLeases
from raftkv.protocol.queues import (
    MAX_DELAY_S,
    MAX_ERROR_CHARACTERS,
    MAX_TRACEBACK_CHARACTERS,
    escape_surrogates,
)

_LONG_POLL_S = 60.0
# Ample time for a working node to finish a claim whose request was interrupted.
_LATE_CLAIM_S = 0.5
# A deadline in the past, so that a claim doesn't wait for a job.
_NO_WAIT_DEADLINE = -inf
# Paths are relative to the queue's URL, which itself returns the queue's status.
_QUEUE_STATUS_PATH = ""
_RESULTS_DROPPED_DETAIL = (
    "the job is acknowledged, but the results of its operations were too large to be kept for a retry"
)


@dataclass(frozen=True, slots=True, eq=False)
class JobClaimer:
    """Claims jobs from one queue, and holds the lease pool and retry settings that those jobs share."""

    lifecycle: ClientLifecycle
    api: QueueApiClient
    lease_pool: WorkerLeasePool
    registration_pool: WorkerLeasePool
    worker_lock: JobIsolationLock
    max_attempts: int
    backoff_s: float

    def new_retry_state(self) -> RetryState:
        retry_state = self.api.executor.new_retry_state(f"a worker of the queue {self.api.name!r}")
        # Retry transient errors even before the first success: a worker may start before its cluster.
        retry_state.retries_transient_errors_at_startup = True
        return retry_state

    async def claim_with_retries(self, deadline: float) -> ClaimedJob | None:
        """Wait for a job, or return None at ``deadline``. Raises ``RaftkvError`` if it stops retrying."""
        runtime = self.lifecycle.runtime
        should_wait = True
        with self.new_retry_state() as retry_state:
            retry_state.deadline = deadline
            while True:
                try:
                    job = await self.claim_job(deadline if should_wait else _NO_WAIT_DEADLINE)
                except RaftkvError as error:
                    await runtime.sleep(retry_state.next_delay_or_raise(error))

                    # Retry without long polling, so that recovery is detected immediately.
                    should_wait = False
                    continue
                should_wait = True
                retry_state.record_success()
                if job is not None or runtime.time() >= deadline:
                    return job

    async def claim_job(self, deadline: float) -> ClaimedJob | None:
        """Claim a job with one long poll, which may return None before ``deadline``.

        A deadline in the past, such as ``-inf``, disables waiting. Raises ``RaftkvError``.
        """
        runtime = self.lifecycle.runtime
        # This reference keeps the lease from being revoked during the request.
        lease_reference = object()
        has_replaced_lease = False
        while True:
            lease = await self.lease_pool.acquire(lease_reference)
            fields = {**self.build_claim_fields(lease), "worker": lease.worker_name}
            try:
                request = build_json_request(
                    "POST", "/take", fields, accepts_idempotency_key=True, allows_websocket=True
                )
                response = await self.api.poll_for_job(request, deadline - runtime.time())
                job = await self.accept_delivery(parse_delivery(response["job"]), lease)
            except NoSuchLease:
                # Retry once with a new lease.
                lease.retire()
                if has_replaced_lease:
                    raise
                has_replaced_lease = True
                continue
            except BaseException as error:
                if not isinstance(error, Exception):
                    # The request was interrupted, but the node may already have claimed a job.
                    await runtime.run_cleanup(self._undo_interrupted_claim(lease))
                raise
            finally:
                lease.remove_reference(lease_reference)
            if job is not None:
                # The claim has stored the worker's name.
                lease.mark_registered()
                return job
            if not response["job"] and not response["more"]:
                return None

    async def _undo_interrupted_claim(self, lease: WorkerLease) -> None:
        await lease.release_orphaned_jobs()
        if not self.worker_lock.allows_new_holders:
            # That check may have overtaken the claim. A job that is about to run alone must not crash with
            # an orphan on this lease, and the periodic check would come too late.
            await self.lifecycle.runtime.sleep(_LATE_CLAIM_S)
            await lease.release_orphaned_jobs()

    async def wait_for_available_job(self) -> None:
        """Wait until the queue has a job to claim. Needs no lease. Raises ``RaftkvError``."""
        while True:
            response = await self.api.poll_for_job(Request("GET", _QUEUE_STATUS_PATH), _LONG_POLL_S)
            if has_available_job(response):
                return

    def build_claim_fields(self, lease: WorkerLease) -> dict[str, int]:
        return {"lease": lease.kept_lease.id, "max_attempts": self.max_attempts}

    async def accept_delivery(self, delivery: JobDelivery | None, lease: WorkerLease) -> ClaimedJob | None:
        """Record a delivery with its lease. Return the job, or None if there is none or it must not run."""
        if delivery is None or not lease.try_accept_delivery(delivery.receipt):
            return None

        # This process has stopped renewing the lease, but after an outage or a restore the cluster may still
        # deliver jobs to it. Release the job now. Otherwise, the lease's expiry would use up one of the job's
        # attempts, and this could repeat for each waiting worker.
        if lease.kept_lease.lost:
            lease.abandon_delivery(delivery.receipt, uses_attempt=False)
            await lease.release_orphaned_jobs()
            return None
        job = ClaimedJob(self, delivery, lease)
        lease.watch_delivery(delivery.receipt, job)
        return job


class ClaimedJob:
    """The internal state of one delivery. Applications get the ``AsyncJob`` that wraps it."""

    def __init__(self, claimer: JobClaimer, delivery: JobDelivery, lease: WorkerLease) -> None:
        self.delivery = delivery
        self.claimer = claimer
        self._lease = lease
        self._receipt = delivery.receipt
        # A job that is suspected of crashing its process holds the ``JobIsolationLock`` exclusively.
        self.runs_alone = delivery.run_alone

        self._started_at_s = claimer.lifecycle.runtime.time()
        # How long the job ran until its acknowledgement was sent. None before that, and once it is logged.
        self._unlogged_duration_s: float | None = None

        # Threads may race to end the delivery. Only the one that decrements this to 0 may do so.
        self._open_flag = AtomicCounter(1)
        # Why the delivery was ended without waiting for the job's function, or "" if it wasn't.
        self._abort_reason = ""
        # Whether the job's work has succeeded, so that an interruption of the worker must not requeue it.
        self.is_finished = False
        # Whether the job was removed from its queue during this delivery.
        self.is_cancelled = False
        # Whether the application has seen that the job is lost. It may then have returned without finishing.
        self.was_reported_lost = False

        # A call that reuses one of these keys is a retry, and is sent even after the delivery has ended.
        self._used_idempotency_keys: set[str] = set()

        # The series of consecutive jobs that this one belongs to. None for a job from the queue's ``get``.
        self.burst: JobBurst | None = None
        self._releases_worker_lock_on_end = False
        # Counts the prefetched job towards the worker's ``max_jobs``. None disables prefetching.
        self._prefetch_permit: JobPermit | None = None
        self._prefetched_job: ClaimedJob | None = None

        # Set only inside ``interruptible`` and ``run_until_lost``.
        self._interrupt_callback: Callable[[Exception], object] | None = None

    def __repr__(self) -> str:
        delivery = self.delivery
        return f"<job {delivery.id} of the queue {self.claimer.api.name!r}, attempt {delivery.attempt}>"

    @property
    def _is_delivery_open(self) -> bool:
        return self._open_flag.value > 0

    @property
    def lost(self) -> bool:
        """Whether this delivery has ended, or another worker may have the job by now."""
        return not self._is_delivery_open or self._lease.kept_lease.lost

    @property
    def valid_until(self) -> float:
        """The ``time.monotonic()`` until which the job's lease is guaranteed, or ``-inf`` if it is lost."""
        return self._lease.kept_lease.valid_until if self._is_delivery_open else -inf

    async def ack(
        self, operations: Sequence[Operation], idempotency_key: str | None, timeout: Duration | None
    ) -> tuple[OpResult, ...]:
        """Acknowledge the job atomically with ``operations``. If they are rejected, the attempt fails."""
        response = await self._end_delivery_or_fail(
            "ack", _encode_operations(operations), idempotency_key, timeout
        )
        txn_response = {**response, "succeeded": True, "detail": _RESULTS_DROPPED_DETAIL}
        return parse_txn_result(txn_response).results

    async def release(
        self, delay: Duration | None, idempotency_key: str | None, timeout: Duration | None
    ) -> None:
        """Requeue the job. If its ``delay`` is rejected, the attempt fails, so that the backoff applies."""
        delay_s = parse_delay_s(delay)
        fields = {"delay": delay_s} if delay_s else {}
        await self._end_delivery_or_fail("release", fields, idempotency_key, timeout)

    async def _end_delivery_or_fail(
        self, action: str, fields: Mapping[str, object], idempotency_key: str | None, timeout: Duration | None
    ) -> dict[str, Any]:
        """Like ``end_delivery``, but fail the attempt if the cluster rejects ``fields``."""
        try:
            return await self.end_delivery(
                action, fields, idempotency_key, timeout, keep_open_if_rejected=bool(fields)
            )
        except RaftkvError as error:
            # The delivery is still open if only the fields were rejected.
            if self._is_delivery_open:
                await self.fail_or_release(error)
            raise

    async def report_outcome(self, error: BaseException | None) -> None:
        """End the delivery according to the exception that the job raised, or None for success."""
        runtime = self.claimer.lifecycle.runtime
        if error is None:
            await self.ack_and_prefetch()
        elif isinstance(error, Exception):
            await self.fail_or_release(error)
        elif self.is_finished and not self.was_reported_lost:
            await runtime.run_cleanup(self._ack_if_open())
        else:
            # Classify the error here, because that depends on the current task and thread, and the cleanup
            # may run in another thread.
            was_stopped = is_task_cancelling(runtime.current_task()) or _is_worker_stop_request(error)
            await runtime.run_cleanup(self.fail_or_release(ActivityStopped() if was_stopped else error))

    async def _ack_if_open(self) -> None:
        # ``RuntimeError`` means that the client is closed.
        with suppress(RaftkvError, RuntimeError):
            await self.end_delivery("ack", fields={}, idempotency_key=None, timeout=self._cleanup_timeout_s)

    @property
    def _cleanup_timeout_s(self) -> float:
        """The time limit for a request during a cleanup. After a TTL without a response, the job is lost."""
        return min(self.claimer.api.executor.timeout_s, self._lease.kept_lease.ttl_s)

    def mark_started_by_worker(self, prefetch_permit: JobPermit | None) -> None:
        """Make the end of this delivery release the worker lock. A permit also enables prefetching."""
        self._started_at_s = self.claimer.lifecycle.runtime.time()
        self._releases_worker_lock_on_end = True
        self._prefetch_permit = prefetch_permit

    def pop_prefetched_job(self) -> ClaimedJob | None:
        """Remove and return the job that ``ack_and_prefetch`` claimed, if any."""
        prefetched_job = self._prefetched_job
        self._prefetched_job = None
        return prefetched_job

    def _try_acquire_prefetch_permit(self) -> bool:
        """Return whether a job may be prefetched, and if so, count it towards the worker's job limit."""
        if self.burst is None or self._prefetch_permit is None:
            return False
        return self.burst.can_continue and self._prefetch_permit.try_acquire()

    async def ack_and_prefetch(self, *operations: Operation) -> None:
        """Acknowledge the job after its function has returned, and prefetch the next job if allowed.

        Unlike ``ack``, this does nothing if the function has already ended the delivery, and leaves the
        delivery open if ``operations`` are rejected (``were_ack_writes_rejected``). It raises the same
        errors, including ``JobLost`` for an aborted delivery, or if ``was_reported_lost``.
        """
        was_ended_explicitly = not (self._is_delivery_open or self._abort_reason or self.is_cancelled)
        if was_ended_explicitly:
            return
        if self.was_reported_lost and self._is_delivery_open:
            # After an outage, the cluster may still have the lease, and would accept the acknowledgement.
            self.on_lease_lost()
        self.is_finished = True
        claimer = self.claimer
        lease = self._lease
        lease_reference = object()

        # Keep trying while the lease is valid, because timing out would needlessly rerun a finished job.
        timeout_s = max(claimer.api.executor.timeout_s, self.valid_until - claimer.lifecycle.runtime.time())
        try:
            fields = _encode_operations(operations)
            if self._try_acquire_prefetch_permit() and lease.try_add_reference(lease_reference):
                fields["next"] = claimer.build_claim_fields(lease)

                # Keep the worker lock for the next job.
                self._releases_worker_lock_on_end = False
            response = await self.end_delivery(
                "ack", fields, idempotency_key=None, timeout=timeout_s, keep_open_if_rejected=bool(operations)
            )
            self._prefetched_job = await claimer.accept_delivery(parse_delivery(response["job"]), lease)
            if self._prefetched_job is not None:
                self._prefetched_job.burst = self.burst
        finally:
            lease.remove_reference(lease_reference)

    async def fail(
        self,
        error: str,
        traceback: str,
        *,
        is_final: bool = False,
        delay: Duration | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """End the attempt as a failure. Return whether the job became a dead letter.

        ``is_final`` skips the remaining attempts. ``delay`` replaces the backoff before the next attempt.
        """
        claimer = self.claimer
        error = escape_surrogates(error[:MAX_ERROR_CHARACTERS])
        max_attempts = 1 if is_final else claimer.max_attempts
        fields: dict[str, object] = {"backoff": claimer.backoff_s, "max_attempts": max_attempts}
        if delay is not None:
            fields["delay"] = parse_delay_s(delay)
        if error:
            fields["error"] = error
        if traceback:
            fields["traceback"] = escape_surrogates(traceback[-MAX_TRACEBACK_CHARACTERS:])
        response = await self.end_delivery("fail", fields, idempotency_key, timeout)
        is_dead = bool(response["dead"])
        if is_dead:
            logger.warning("%r has become a dead letter: %s", self, error or "its worker has called retry()")
        return is_dead

    @contextmanager
    def interruptible(self, interrupt: Callable[[Exception], object]) -> Iterator[None]:
        """Mark a section of a blocking function as cancellable, because it runs a coroutine.

        Whenever an async worker would cancel the job, another thread calls ``interrupt`` with the reason.
        """
        kept_lease = self._lease.kept_lease

        def interrupt_if_lost() -> None:
            if self.is_cancelled:
                interrupt(self._make_cancelled_error())
            elif kept_lease.lost:
                interrupt(JobLost(f"the lease of {self!r} is lost"))

        self._interrupt_callback = interrupt
        try:
            with kept_lease._end_notifier.subscribe(interrupt_if_lost):
                interrupt_if_lost()
                yield
        finally:
            self._interrupt_callback = None

    def try_interrupt(self, reason: Exception) -> bool:
        """Interrupt the job's function. Return False if it runs no coroutine."""
        if (interrupt := self._interrupt_callback) is None:
            return False
        interrupt(reason)
        return True

    async def run_until_lost[T](self, call: Callable[[], Awaitable[T]]) -> T | None:
        """Return the result of ``call``.

        If the job is cancelled, or its lease is lost, during the delivery, cancel ``call`` and return None.
        """
        kept_lease = self._lease.kept_lease

        def cancel_if_delivery_open() -> None:
            if self._is_delivery_open:
                expire_now(cancel_scope)

        with suppress(TimeoutError):
            # A timeout without a deadline serves as a cancel scope: ``expire_now`` ends the block.
            async with self.claimer.lifecycle.runtime.timeout(None) as cancel_scope:
                self._interrupt_callback = lambda _: expire_now(cancel_scope)
                try:
                    with kept_lease._end_notifier.subscribe(cancel_if_delivery_open):
                        if not kept_lease.lost:
                            return await call()
                finally:
                    self._interrupt_callback = None
        return None

    def mark_cancelled(self) -> None:
        """End the delivery of a job that was removed from its queue, and interrupt its function."""
        # NB: Set this first, so that another thread that finds the job ``lost`` also sees why.
        self.is_cancelled = True
        # Otherwise, a request in flight is ending the delivery, and gets ``JobLost``.
        with suppress(JobLost), self._closing_delivery():
            self._log_cancellation()
            self._lease.on_delivery_ended(self._receipt)
            self.try_interrupt(self._make_cancelled_error())

    def _make_cancelled_error(self) -> JobLost:
        return JobLost(f"{self!r} was cancelled")

    def _log_cancellation(self) -> None:
        self._abort_reason = "the job was cancelled"
        logger.warning("%r was cancelled", self)

    def on_lease_lost(self) -> None:
        self._abort_reason = "its lease is lost"
        logger.warning("%r was aborted: %s", self, self._abort_reason)
        with suppress(JobLost), self._closing_delivery():
            self._lease.abandon_delivery(self._receipt, uses_attempt=True)

    async def fail_or_release(self, error: BaseException) -> None:
        """Fail the attempt, or release the job on shutdown or ``SystemExit``, if the delivery is open.

        If the cluster doesn't respond, the ``WorkerLease`` releases the job later.
        """
        # ``RuntimeError`` means that the client is closed.
        with suppress(RaftkvError, RuntimeError):
            if self.claimer.lifecycle.is_stopping_main_loops or isinstance(error, ActivityStopped):
                await self.end_delivery("release", fields={}, idempotency_key=None, timeout=None)
            elif isinstance(error, SystemExit):
                # Report a crash, because this job may terminate its process along with other jobs.
                logger.error("%r tried to exit its worker with %r", self, error)
                await self.end_delivery(
                    "release", fields={"crashed": True}, idempotency_key=None, timeout=None
                )
            else:
                message, traceback = format_error_and_traceback(error)
                await self.fail(message, traceback)

    async def abort_stuck_job(self, reason: BaseException, stack: str = "") -> None:
        """Like ``abort``, but for work that can't be stopped: a blocking function, or a loop's body.

        Exceeding the time limit makes the job a dead letter. ``stack`` shows where the work is stuck.
        """
        if isinstance(reason, ActivityStopped) or not self._is_delivery_open:
            await self.abort(reason)
            return

        # The failure is final, because each retry could block another worker permanently.
        self._abort_reason = f"{reason}. The job can't be stopped, so it may still run"
        logger.error("%r has failed: %s", self, f"{self._abort_reason}\n{stack}".rstrip())
        with suppress(RaftkvError, RuntimeError):
            await self.fail(self._abort_reason, stack, is_final=True)

    async def abort(self, reason: BaseException) -> None:
        """Fail or release a job that has exceeded its time limit or the shutdown grace period."""
        if self._is_delivery_open:
            self._abort_reason = str(reason)
            is_shutdown = isinstance(reason, ActivityStopped)
            should_log_traceback = reason.__traceback__ is not None and not is_shutdown
            logger.warning(
                "%r was aborted: %s", self, reason, exc_info=reason if should_log_traceback else None
            )
            await self.fail_or_release(reason)
        elif (prefetched_job := self._prefetched_job) is not None:
            # The function is still running after its acknowledgement prefetched a job, so release that job.
            await prefetched_job.fail_or_release(ActivityStopped())

    async def end_delivery(
        self,
        action: str,
        fields: Mapping[str, object],
        idempotency_key: str | None,
        timeout: Duration | None,
        *,
        keep_open_if_rejected: bool = False,
    ) -> dict[str, Any]:
        """Send the request that ends the delivery. ``action`` is "ack", "fail" or "release".

        If the request fails, it is left to the ``WorkerLease`` to release the job. With
        ``keep_open_if_rejected``, the delivery instead stays open if the cluster rejected only the
        ``fields``, such as an ack's writes.
        """
        claimer = self.claimer
        lease = self._lease
        receipt = self._receipt
        derived_key = claimer.api.derive_idempotency_key(idempotency_key, action, receipt)
        document = {"receipt": receipt, **fields}
        send_request = partial(claimer.api.report_job_outcome, f"/{action}", document, derived_key, timeout)
        if "next" in fields and lease.should_batch_acks:
            send_request = partial(lease.ack_batchers[claimer.max_attempts].ack, document, timeout)
        if derived_key in self._used_idempotency_keys:
            # The caller is retrying an earlier call, which has already ended the delivery locally.
            response = await send_request()
            self._log_if_done()
            return response
        with self._closing_delivery():
            duration_s = claimer.lifecycle.runtime.time() - self._started_at_s
            self._unlogged_duration_s = duration_s if action == "ack" else None
            if derived_key is not None:
                self._used_idempotency_keys.add(derived_key)
            try:
                # The request must not hold up the worker's shutdown indefinitely.
                time_limit = (
                    nullcontext() if self.burst is None else self.burst.activity.timeout_on_shutdown()
                )
                async with time_limit:
                    response = await send_request()
            except BaseException as error:
                was_interrupted = not isinstance(error, Exception)
                if isinstance(error, JobLost) and error.outcome is Outcome.NOT_APPLIED:
                    # The cluster had already ended the delivery.
                    lease.on_delivery_ended(receipt)
                    if await lease.confirm_exists():
                        self.is_cancelled = True
                        self._log_cancellation()
                elif keep_open_if_rejected and were_ack_writes_rejected(error):
                    # Reopen the delivery.
                    self._open_flag.increment()
                elif was_interrupted and action == "ack" and self.is_finished:
                    await claimer.lifecycle.runtime.run_cleanup(self._repeat_interrupted_ack(document))
                else:
                    uses_attempt = "crashed" in fields if action == "release" else not was_interrupted
                    await self._abandon_after_error(error, uses_attempt=uses_attempt)
                raise
            lease.on_delivery_ended(receipt)
            self._log_if_done()
            return response

    def _log_if_done(self) -> None:
        """Log the job once, if the request that has ended its delivery was an acknowledgement."""
        if self._unlogged_duration_s is not None:
            job_logger.info("%r is done after %.3f s", self, self._unlogged_duration_s)
            self._unlogged_duration_s = None

    async def _repeat_interrupted_ack(self, document: Mapping[str, object]) -> None:
        """Acknowledge a finished job by itself, after its request was interrupted.

        If that request was applied, the receipt is no longer valid, so the writes aren't applied twice. The
        job that it has claimed is an orphan, which the ``WorkerLease`` releases.
        """
        lease = self._lease
        without_claim = {name: value for name, value in document.items() if name != "next"}
        try:
            with suppress(JobLost):
                async with lease.timeout_on_shutdown():
                    await self.claimer.api.report_job_outcome(
                        "/ack", without_claim, timeout=self._cleanup_timeout_s
                    )
        except (RaftkvError, RuntimeError) as error:
            logger.warning("%r is done, but may be delivered again: %s", self, error)
            await self._abandon_after_error(error, uses_attempt=False)
        else:
            lease.on_delivery_ended(self._receipt)
            self._log_if_done()

    async def _abandon_after_error(self, error: BaseException, *, uses_attempt: bool) -> None:
        """Abandon a delivery that the cluster may still have, because the request to end it failed."""
        self._lease.abandon_delivery(self._receipt, uses_attempt=uses_attempt)
        if isinstance(error, RaftkvError) and is_transient(error):
            # Let the lease release the job in the background, or the caller would wait for a second failure.
            return
        await self.claimer.lifecycle.runtime.run_cleanup(self._lease.release_orphaned_jobs())

    @contextmanager
    def _closing_delivery(self) -> Iterator[None]:
        """Mark the delivery as no longer open, and release the worker lock after the block if necessary.

        Raises ``JobLost`` if the delivery has already ended.
        """
        if not self._open_flag.try_decrement():
            detail = f"was ended: {self._abort_reason}" if self._abort_reason else "has ended already"
            raise JobLost(f"the delivery of {self!r} {detail}. Nothing was changed") from None
        try:
            yield
        finally:
            if self.burst is not None and self._releases_worker_lock_on_end and not self._is_delivery_open:
                self.burst.release_worker_lock()


def format_error_and_traceback(error: BaseException | str | None) -> tuple[str, str]:
    """Return the error's message and traceback. Either may be empty."""
    if isinstance(error, BaseException):
        return repr(error), format_user_traceback(error)
    return error or "", ""


def _encode_operations(operations: Sequence[Operation]) -> dict[str, object]:
    """Return the fields that attach ``operations`` to an ack, like the "then" branch of a transaction."""
    if not operations:
        return {}
    return {"then": [operation.document() for operation in validate_operations(operations)]}


def were_ack_writes_rejected(error: BaseException) -> bool:
    """Return whether the cluster rejected an acknowledgement's writes, but may accept it without them."""
    # These errors are caused by the writes, even though ``is_transient`` may be true for them.
    if isinstance(error, QuotaExceeded | DiskFull | TooManyLeases | NoSuchLease):
        return True
    return isinstance(error, RaftkvError) and not isinstance(error, JobLost) and not is_transient(error)


def is_task_cancelling(task: object) -> bool:
    """Return whether ``task`` is an asyncio task with a pending cancellation request."""
    cancelling = getattr(task, "cancelling", None)
    return cancelling is not None and bool(cancelling())


def _is_worker_stop_request(error: BaseException) -> bool:
    """Return whether ``error`` is a request to stop the worker, rather than a job failure.

    A job that calls ``sys.exit`` has failed, even with status 0. Otherwise, it would terminate one worker
    after another. Only the conventional exit status for SIGTERM counts as a stop request.
    """
    if isinstance(error, SystemExit):
        return error.code == 128 + signal.SIGTERM
    return not is_user_function_failure(error)


def parse_delay_s(delay: Duration | None) -> float:
    if delay is None:
        return 0.0
    if (delay_s := to_seconds(delay)) > MAX_DELAY_S:
        raise ValueError(f"a delay can be at most 100 years, got {delay!r}")
    return delay_s
