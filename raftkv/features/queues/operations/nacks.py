"""Negative acknowledgements (nacks), which end a delivery with a retry, release, dead letter or successor."""

import zlib
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime

from raftkv.database.auth.permissions import Action
from raftkv.errors import DiskFull, JobLost, QuotaExceeded, RaftkvError
from raftkv.features.queues.executor import QueueExecutor
from raftkv.features.queues.failures import FailureRecord
from raftkv.features.queues.keys import JobKey
from raftkv.features.queues.operations.ordering import JobOrdering
from raftkv.features.queues.operations.reused_ids import rename_dead_letter
from raftkv.features.queues.requests import SUCCESSOR_LABEL, QueueRequestContext, is_successful_txn
from raftkv.features.queues.successors import StoredSuccessor
from raftkv.features.queues.transitions import DeliveryEnding, DeliveryReceipt, total_put_bytes
from raftkv.features.queues.view import StoredJob
from raftkv.state_machine.commands.results import TxnResult

_MAX_BACKOFF_S = 3600.0
_MAX_BACKOFF_DOUBLINGS = 64  # Prevents a float overflow.
_MAX_JITTER_FRACTION = 0.25

# An error is truncated to this length if there is no capacity for its complete record.
_SHORT_ERROR_BYTES = 200

# In a full store, an error of this length fits in the space freed by deleting a dead job's old keys.
_FULL_STORE_ERROR_BYTES = 40


class NackHandler:
    """Returns running jobs to their queue, or gives up on them."""

    def __init__(self, executor: QueueExecutor, ordering: JobOrdering) -> None:
        self._executor = executor
        self._ordering = ordering

    async def fail(
        self,
        receipt: DeliveryReceipt,
        failure: FailureRecord,
        get_retry_delay_s: Callable[[int], float],
        request: QueueRequestContext,
        *,
        max_attempts: int,
    ) -> bool:
        """Record a failed delivery, and return whether the job became a dead letter.

        ``get_retry_delay_s`` is called with the number of attempts so far. Raises ``JobLost``.
        """
        if (job := await self._find_job_by_receipt(receipt, request)) is None:
            return _is_dead_letter(await self._replay_result_or_raise_job_lost(receipt, request))
        failure = failure._replace(
            worker=self._executor.unguarded_view().get_worker_name(job),
            started=self._executor.format_claim_time(job),
        )
        if not self._executor.node_state.admission.can_store_traceback(
            len(bytes(failure)), self._executor.unguarded_view().count_failure_records()
        ):
            failure = failure._replace(error=failure.truncated(_SHORT_ERROR_BYTES).error, traceback="")
        if job.attempts >= max_attempts:
            return _is_dead_letter(await self.move_to_dead_letters(job, failure, job.attempts, request))
        delay_us = round(get_retry_delay_s(job.attempts) * 1e6)
        if job.priority and not delay_us:
            await self._ordering.catch_up_and_promote_jobs(request)
        await self._schedule_retry(
            job, self._ordering.allocate_position(job.priority, delay_us), failure, request
        )
        return False

    async def _schedule_retry(
        self, job: StoredJob, position: int, failure: FailureRecord, request: QueueRequestContext
    ) -> None:
        """Requeue a job for its next attempt, and store as much of ``failure`` as capacity allows."""
        admission = self._executor.node_state.admission
        with suppress(QuotaExceeded, DiskFull):
            record = bytes(failure)
            if admission.can_admit(len(record)):
                await self.end_delivery(job, self._executor.transitions.retry(job, position, record), request)
                return
        # The complete record doesn't fit. Store a short one, or else just delete any outdated record.
        with suppress(QuotaExceeded):
            if admission.can_store_short_error:
                short = bytes(failure.truncated(_SHORT_ERROR_BYTES))
                ending = self._executor.transitions.retry(job, position, short, is_record_exempt=True)
                await self.end_delivery(job, ending, request)
                return
        await self.end_delivery(job, self._executor.transitions.retry(job, position, None), request)

    async def release(
        self,
        receipt: DeliveryReceipt,
        request: QueueRequestContext,
        *,
        is_crash: bool = False,
        delay_ms: int = 0,
    ) -> None:
        """Return a running job to its position in the queue, or delay it by ``delay_ms``. Raises ``JobLost``.

        With ``is_crash``, the delivery counts as an attempt that crashed its worker. Otherwise, it doesn't
        count as an attempt.
        """
        if (job := await self._find_job_by_receipt(receipt, request)) is None:
            await self._replay_result_or_raise_job_lost(receipt, request)
        else:
            position = self._ordering.allocate_position(job.priority, delay_ms * 1000) if delay_ms else None
            await self.end_delivery(
                job, self._executor.transitions.release(job, position, is_crash=is_crash), request
            )

    async def _find_job_by_receipt(
        self, receipt: DeliveryReceipt, request: QueueRequestContext
    ) -> StoredJob | None:
        """Return the job that ``receipt`` refers to, or None if that delivery has ended."""
        self._executor.require_permissions(Action.WRITE)
        key = self._executor.keys.jobs_prefix + receipt.key_suffix
        job = self._executor.unguarded_view().get_job_by_store_key(key)
        if job is None or job.fencing_token != receipt.fencing_token:
            # This node may not have applied the claim yet.
            await self._executor.catch_up(request)
            job = self._executor.unguarded_view().get_job_by_store_key(key)
        return job if job is not None and job.fencing_token == receipt.fencing_token else None

    async def _replay_result_or_raise_job_lost(
        self, receipt: DeliveryReceipt, request: QueueRequestContext
    ) -> TxnResult:
        """Return the stored result if an earlier attempt of this request ended the delivery.

        Raises ``JobLost`` otherwise.
        """
        for write in request, request.with_derived_idempotency_key(SUCCESSOR_LABEL):
            if self._executor.has_stored_result(write):
                result = await self._executor.fetch_stored_result(write)
                if result.succeeded:
                    return result
        raise make_job_lost_error(JobKey.parse(receipt.key_suffix))

    async def move_to_dead_letters(
        self, job: StoredJob, failure: FailureRecord, attempts: int, request: QueueRequestContext
    ) -> TxnResult:
        """Turn a running job into a dead letter, unless its successor takes over.

        ``failure`` is shortened as far as the quota requires.
        """
        await rename_dead_letter(self._executor, job.parsed_key.id, request)
        failed_at = datetime.fromtimestamp(
            self._executor.node_state.next_timestamp_us() / 1e6, UTC
        ).isoformat(timespec="seconds")
        failure = failure._replace(time=failed_at, attempts=attempts, priority=job.priority)
        if not self._executor.node_state.admission.can_admit(len(bytes(failure))):
            failure = failure.truncated(_SHORT_ERROR_BYTES)

        with suppress(QuotaExceeded):
            return await self.end_delivery(
                job, self._executor.transitions.dead_letter(job, bytes(failure)), request
            )

        # The store is full, so shorten the error further.
        shortest_record = failure.truncated(_FULL_STORE_ERROR_BYTES)
        type_only_record = failure.with_error_type_only().truncated(_SHORT_ERROR_BYTES)
        has_long_error_type = len(type_only_record.error) > len(shortest_record.error)
        if has_long_error_type and self._executor.node_state.admission.can_store_short_error:
            # Dead letters are grouped by error type, so exceed the quota rather than cut the type.
            with suppress(QuotaExceeded):
                ending = self._executor.transitions.dead_letter(
                    job, bytes(type_only_record), is_record_exempt=True
                )
                return await self.end_delivery(job, ending, request)
        return await self.end_delivery(
            job, self._executor.transitions.dead_letter(job, bytes(shortest_record)), request
        )

    async def end_delivery(
        self, job: StoredJob, ending: DeliveryEnding, request: QueueRequestContext
    ) -> TxnResult:
        """Commit ``ending``, or let the job's successor take over. Raises ``JobLost``.

        The limits on client requests don't apply, so any accepted job can be retried or become a dead letter.
        """
        executor = self._executor
        if job.successor is None:
            try:
                result = await executor.commit(ending.txn, request, ending.adds_bytes)
            except QuotaExceeded as error:
                # Another user may have added jobs far beyond this user's limit. They must still end.
                if "user" not in error.extra or executor.node_state.executor.admission.may_grow_store(
                    ending.txn
                ):
                    raise
                result = await executor.commit(ending.txn, request)
            if result.succeeded:
                return result
        else:
            result = await executor.commit(executor.transitions.supersede(job), request)
        if not result.succeeded:
            txn = executor.transitions.supersede(job)
            result = await executor.commit(txn, request.with_derived_idempotency_key(SUCCESSOR_LABEL))
        return await self._finish_superseding(job, result, request)

    async def start_successor(
        self, job: StoredJob, successor: StoredSuccessor, request: QueueRequestContext
    ) -> bool:
        """Replace a superseded job with its successor. Return False if either has changed."""
        txn = self._executor.transitions.start_successor(job, successor)
        result = await self._executor.commit(txn, request.without_idempotency_key, total_put_bytes(txn.then))
        return result.succeeded

    async def try_start_successor(self, job_id: bytes, request: QueueRequestContext) -> None:
        """Start the successor of a delivery that has just ended. If this fails, the job's next claim does."""
        with suppress(RaftkvError):
            job = self._executor.unguarded_view().get_job_by_id(job_id)
            if job is not None and job.claim is None and job.successor is not None:
                await self.start_successor(job, job.successor, request)

    async def drop_claim(self, job: StoredJob, request: QueueRequestContext) -> None:
        """End the delivery of a job that has a successor. Raises ``JobLost``."""
        result = await self._executor.commit(self._executor.transitions.supersede(job), request)
        await self._finish_superseding(job, result, request)

    async def _finish_superseding(
        self, job: StoredJob, result: TxnResult, request: QueueRequestContext
    ) -> TxnResult:
        """Start the job's successor and return ``result``. Raises ``JobLost`` if that is a failure."""
        if not result.succeeded:
            raise make_job_lost_error(job.parsed_key)
        await self.try_start_successor(job.parsed_key.id, request)
        return result


def _is_dead_letter(result: TxnResult) -> bool:
    """Return whether ``fail`` has made a dead letter. A duplicate's result may be from another transition."""
    has_not_dead_marker = result.results and is_successful_txn(result.results[-1])
    return not has_not_dead_marker


def compute_backoff_s(initial_s: float, receipt: DeliveryReceipt, attempts: int) -> float:
    """Return the retry delay after ``attempts`` failures: exponential backoff, minus up to 25% jitter.

    The jitter is derived from the delivery's ``receipt``, so that a simulation needs no random numbers.
    """
    pseudo_random = zlib.crc32(b"%b %d" % receipt) / 2**32  # In the range [0, 1).
    uncapped_s = initial_s * 2.0 ** min(attempts - 1, _MAX_BACKOFF_DOUBLINGS)
    cap_s = max(initial_s, _MAX_BACKOFF_S)
    return min(cap_s, uncapped_s) * (1 - _MAX_JITTER_FRACTION * pseudo_random)


def make_job_lost_error(job_key: JobKey) -> JobLost:
    return JobLost(
        f"this delivery of the job {job_key.id.decode(errors='backslashreplace')!r} has ended: the job was "
        "acknowledged or cancelled, or it returned to the queue because its lease ended. Nothing was changed"
    )
