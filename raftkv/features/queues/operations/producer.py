"""Adding and replacing jobs."""

from collections.abc import Sequence

from raftkv.database.auth.permissions import Action
from raftkv.errors import ConditionFailed
from raftkv.features.queues.executor import QueueExecutor
from raftkv.features.queues.operations.ordering import JobOrdering
from raftkv.features.queues.operations.reused_ids import rename_dead_letter, try_rename_dead_letters
from raftkv.features.queues.requests import (
    REPEAT_LABEL,
    ClientWritesResult,
    NewJob,
    QueueRequestContext,
    check_only_txn,
    extract_client_write_results,
    is_successful_txn,
    join_further_jobs,
    unconditional_txn,
)
from raftkv.features.queues.transitions import merge, total_put_bytes
from raftkv.features.queues.view import StoredJob
from raftkv.state_machine.commands.operations import Txn
from raftkv.state_machine.commands.results import TxnResult


class JobProducer:
    """Serves a queue's producers."""

    def __init__(self, executor: QueueExecutor, ordering: JobOrdering) -> None:
        self._executor = executor
        self._ordering = ordering

    async def put(
        self,
        jobs: Sequence[NewJob],
        writes: Txn | None,
        adds_bytes: int,
        request: QueueRequestContext,
        further_jobs: Txn | None = None,
    ) -> tuple[Sequence[bool | None], ClientWritesResult]:
        """Add each job unless another job has its id. A dead letter with that id gets one of its own.

        ``writes`` is an optional transaction from the client, which adds ``adds_bytes`` to the store. If it
        is given, all jobs and the writes are applied atomically. Raises ``ConditionFailed`` if its conditions
        don't hold. ``further_jobs``, from ``plan_further_jobs``, is treated like ``writes``.

        Return whether each job was added (None for a duplicate request whose results weren't stored), and the
        result of ``writes``.
        """
        self._executor.require_permissions(Action.WRITE)
        if writes is not None:
            self._executor.authorize(writes)
        additions = await self._ordering.plan_additions(jobs, request)
        change = merge(additions)
        adds_bytes += total_put_bytes(change.then)
        if writes is None and further_jobs is None and len(jobs) > 1:
            outcome = await self._put_jobs_in_separate_txns(jobs, additions, adds_bytes, request)
        else:
            # Add all jobs and apply the client's writes, or do nothing.
            writes = writes or unconditional_txn([])
            all_writes, adds_bytes = join_further_jobs(writes, adds_bytes, further_jobs)
            result = await self._commit_new_jobs_with_writes(change, jobs, all_writes, request, adds_bytes)
            outcome = [result.succeeded] * len(jobs), extract_client_write_results(result, writes)
        await try_rename_dead_letters(self._executor, (job.id for job in jobs), request)
        return outcome

    async def _commit_new_jobs_with_writes(
        self, change: Txn, jobs: Sequence[NewJob], writes: Txn, request: QueueRequestContext, adds_bytes: int
    ) -> TxnResult:
        """Commit the ``change`` that adds ``jobs``, with the client's writes. Raises ``ConditionFailed``."""
        # On failure, evaluate the client's conditions alone, to distinguish them from the node's.
        otherwise = [check_only_txn(writes.compares)] if writes.compares else []
        txn = Txn([*change.compares, *writes.compares], [*writes.then, *change.then], otherwise)
        # Don't wake workers early for jobs whose put depends on the client's conditions.
        incoming_jobs = () if writes.compares else jobs
        result = await self._commit_new_jobs(txn, incoming_jobs, request, adds_bytes)
        if not result.succeeded and result.results:
            client_conditions_hold = is_successful_txn(result.results[-1])
            if not client_conditions_hold:
                raise ConditionFailed(
                    "a condition doesn't hold, so no job was added, and nothing was written"
                )
        return result

    async def _put_jobs_in_separate_txns(
        self, jobs: Sequence[NewJob], job_txns: Sequence[Txn], adds_bytes: int, request: QueueRequestContext
    ) -> tuple[Sequence[bool | None], ClientWritesResult]:
        """Add each job in its own nested transaction, so that an id in use doesn't block the other jobs."""
        result = await self._commit_new_jobs(unconditional_txn(job_txns), jobs, request, adds_bytes)
        no_client_writes = ClientWritesResult(result.revision, results=())
        if result.results is None:
            return [None] * len(jobs), no_client_writes
        return [is_successful_txn(job_result) for job_result in result.results], no_client_writes

    async def _commit_new_jobs(
        self, txn: Txn, incoming_jobs: Sequence[NewJob], request: QueueRequestContext, adds_bytes: int
    ) -> TxnResult:
        """Check the quota, and commit the put.

        Waiting workers are woken for ``incoming_jobs`` first, so that their claims can share its log entry.
        """
        await self._executor.require_room_for_jobs(adds_bytes, request)
        with self._executor.node_state.admission.reserve_bytes(adds_bytes):
            if not self._executor.wait_queue.has_no_waiters and not self._executor.has_stored_result(request):
                sizes = self._claimable_job_sizes(incoming_jobs)
                if sizes:
                    await self._executor.wait_queue.wake_for_incoming_jobs(sizes)
            return await self._executor.commit(txn, request, adds_bytes)

    def _claimable_job_sizes(self, jobs: Sequence[NewJob]) -> list[int]:
        """Return the sizes of the new jobs that could be claimed immediately after their put."""
        view = self._executor.unguarded_view()
        if not view.can_claim_immediately:
            return []
        due_jobs = (job for job in jobs if not job.delay_ms and (job.due_at_ms or 0) * 1000 <= view.now_us)
        sizes = [
            len(job.value) for job in due_jobs if job.priority >= 0 and view.get_job_by_id(job.id) is None
        ]
        return sizes if (limit := view.read_limit()) is None else sizes[: max(0, limit.free_slots)]

    async def replace(
        self,
        job: NewJob,
        writes: Txn,
        adds_bytes: int,
        request: QueueRequestContext,
        further_jobs: Txn | None = None,
    ) -> ClientWritesResult:
        """Add a job in place of the job and the dead letter with its id, or as a running job's successor.

        ``writes``, ``adds_bytes`` and ``further_jobs`` are as for ``put``. Raises ``ConditionFailed``.

        After a conflict, the next write has a derived idempotency key. All duplicates of the request must
        derive the same one, or each would be applied.
        """
        self._executor.require_permissions(Action.WRITE)
        if writes.then or writes.compares:
            self._executor.authorize(writes)
        if job.priority and not job.delay_ms:
            await self._ordering.catch_up_and_promote_jobs(request)
        all_writes, adds_bytes = join_further_jobs(writes, adds_bytes, further_jobs)

        # Only one of N concurrent compare-and-swaps succeeds, so without the lock they would take N² writes.
        async with self._executor.wait_queue.lock_replacement(job.id, request.deadline):
            while True:
                # A dead letter that has lost this id to an earlier job isn't the one to replace.
                await rename_dead_letter(self._executor, job.id, request)
                change = self._plan_replacement(job)
                change_bytes = total_put_bytes(change.then)
                result = await self._commit_new_jobs_with_writes(
                    change, [job], all_writes, request, adds_bytes + change_bytes
                )
                if result.succeeded:
                    return extract_client_write_results(result, writes)
                # A duplicate request replays the same conflicts, until it finds the write that succeeded.
                request = request.with_derived_idempotency_key(REPEAT_LABEL)

    def _plan_replacement(self, job: NewJob) -> Txn:
        """Return the transaction that implements ``replace``, if the job with this id hasn't changed."""
        view = self._executor.unguarded_view()
        old_job = view.get_job_by_id(job.id)
        delay_us = self._ordering.compute_delay_us(job)
        position = None if old_job is None or delay_us > 0 else _find_place_to_keep(old_job, job, view.now_us)
        if old_job is not None and old_job.claim is not None:
            position = position or self._ordering.allocate_position(priority=0, delay_us=delay_us)
            return self._executor.transitions.set_successor(old_job, job.place_at(position))
        position = position or self._ordering.allocate_position(job.priority, delay_us)
        return self._executor.transitions.replace(old_job, view.get_id_entry(job.id), job.place_at(position))


def _find_place_to_keep(old_job: StoredJob, new_job: NewJob, now_us: int) -> int | None:
    """Return the position of what the due ``new_job`` replaces, if that is due and has the same priority."""
    if old_job.successor is not None:
        position = old_job.successor.position
        priority = old_job.successor.priority
    elif old_job.claim is None:
        position = old_job.parsed_key.position
        priority = old_job.priority
    else:
        return None
    return position if position < now_us and priority == new_job.priority else None
