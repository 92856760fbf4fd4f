"""Cancelling, retrying and removing jobs, pausing or limiting a queue, and managing its dead letters."""

from collections.abc import Callable, Sequence
from itertools import islice
from typing import NamedTuple

from raftkv.database.auth.permissions import Action
from raftkv.database.large_requests import TimeSlicer
from raftkv.errors import UpgradeUnfinished
from raftkv.features.queues.dead_letter_groups import (
    MAX_LABEL_CHARACTERS,
    DeadLetterCursor,
    DeadLetterFilter,
    DeadLetterGroupSummary,
    extract_error_type,
    extract_task_name,
)
from raftkv.features.queues.executor import MAX_TXN_BYTES, MAX_TXN_JOBS, QueueExecutor
from raftkv.features.queues.operations.ordering import JobOrdering
from raftkv.features.queues.operations.reused_ids import try_rename_dead_letter
from raftkv.features.queues.requests import (
    CancelJobResult,
    QueueRequestContext,
    is_successful_txn,
    unconditional_txn,
)
from raftkv.features.queues.transitions import total_put_bytes
from raftkv.features.queues.view import JobState, StoredDeadLetter, StoredJob
from raftkv.state_machine.commands.feature_levels import QUEUE_LIMIT_LEVEL
from raftkv.state_machine.commands.operations import Delete, Put, Txn
from raftkv.state_machine.commands.results import DeleteResult, TxnResult

# Limits on the dead letters that one request scans.
_MAX_SCAN_JOBS = 1_000
_MAX_SCAN_BYTES = 16 << 20

# The maximum batch size when deleting or requeuing a group of dead letters. The result of a larger batch
# could be too large to store (``MAX_STORED_RESULT_BYTES``), so a duplicate request couldn't report how many
# were removed.
_MAX_DEAD_LETTER_REMOVALS = 16


class CountCursor(NamedTuple):
    """When a queue's jobs were counted, and the position at which their removal resumes.

    The time is needed because a delayed job becomes a waiting one without a write.
    """

    revision: int
    now_us: int
    after: bytes = b""


def _has_deleted_keys(result: TxnResult) -> bool:
    return any(
        isinstance(op_result, DeleteResult) and op_result.deleted for op_result in result.results or ()
    )


class QueueAdmin:
    """Serves a queue's operators."""

    def __init__(self, executor: QueueExecutor, ordering: JobOrdering) -> None:
        self._executor = executor
        self._ordering = ordering

    async def cancel(
        self, job_id: bytes, request: QueueRequestContext, own_id: bytes | None = None
    ) -> CancelJobResult:
        """Remove the job with this id and its successor, or else the dead letter.

        With ``own_id``, remove only that dead letter.

        If the job changes concurrently, try again. With an idempotency key, the client must retry instead.
        """
        self._executor.require_permissions(Action.WRITE)
        while True:
            await self._executor.catch_up(request)
            # Otherwise, a dead letter would get this id back, and a repeated call would remove it.
            await try_rename_dead_letter(self._executor, job_id, request)
            view = self._executor.unguarded_view()
            id_entry = view.get_id_entry(job_id) if own_id is None else None
            letter = view.get_dead_letter(own_id or job_id)
            if id_entry is None and letter is None and request.idempotency_key is None:
                # There is nothing to remove, and no stored result of an earlier attempt to fetch.
                return CancelJobResult(is_removed=False, should_retry=False)
            if letter is None and own_id is not None:
                result = await self._executor.fetch_stored_result(request)
                return CancelJobResult(_has_deleted_keys(result), should_retry=False)
            if letter is None:
                txn = self._executor.transitions.cancel(job_id, view.get_job_by_id(job_id), id_entry)
            else:
                txn = self._executor.transitions.delete_dead_letters([letter])
            result = await self._executor.commit(txn, request)
            if result.succeeded or request.idempotency_key is not None:
                return CancelJobResult(_has_deleted_keys(result), should_retry=not result.succeeded)

    async def retry(self, job_id: bytes, request: QueueRequestContext, own_id: bytes | None = None) -> bool:
        """Requeue a dead letter as a new job, or else make a job that awaits its next attempt due now.

        With ``own_id``, requeue only that dead letter. Return False if there is nothing to retry, or if it
        changes concurrently.
        """
        self._executor.require_permissions(Action.WRITE)
        await self._executor.catch_up(request)
        view = self._executor.unguarded_view()
        dead_letter = view.get_dead_letter(own_id or job_id)
        job = view.get_job_by_id(job_id) if own_id is None else None
        if dead_letter is not None:
            result = await self._delete_or_requeue_dead_letters([dead_letter], request, requeue=True)
        elif job is not None and job.attempts and job.claim is None and job.successor is None:
            if view.get_job_state(job) == "waiting":
                return True
            result = await self._make_job_due(job, request)
        elif request.idempotency_key is not None:
            # An earlier attempt of this request may have moved it.
            result = await self._executor.fetch_stored_result(request)
        else:
            return False
        return result.succeeded

    async def _make_job_due(self, job: StoredJob, request: QueueRequestContext) -> TxnResult:
        """Move a delayed job behind the due jobs of its priority, unless it has changed."""
        if job.priority:
            await self._ordering.catch_up_and_promote_jobs(request)
        txn = self._executor.transitions.move(job, self._ordering.allocate_position(job.priority, delay_us=0))
        return await self._executor.commit(txn, request, total_put_bytes(txn.then))

    async def _delete_or_requeue_dead_letters(
        self, jobs: Sequence[StoredDeadLetter], request: QueueRequestContext, *, requeue: bool
    ) -> TxnResult:
        """Delete or requeue the dead letters atomically.

        Do nothing if any of them has changed or, with ``requeue``, if a job has the id of one of them.
        """
        if not requeue:
            return await self._executor.commit(self._executor.transitions.delete_dead_letters(jobs), request)
        if any(job.priority for job in jobs):
            await self._ordering.catch_up_and_promote_jobs(request)
        positions = [self._ordering.allocate_position(job.priority, delay_us=0) for job in jobs]
        txn = self._executor.transitions.requeue_dead_letters(jobs, positions)
        return await self._executor.commit(txn, request, total_put_bytes(txn.then))

    async def remove_job_batch(
        self, state: JobState | None, request: QueueRequestContext
    ) -> tuple[int, bool]:
        """Remove one batch of the jobs in ``state`` (None for waiting and delayed), but never a running job.

        Return the number of removed jobs, and whether more may remain.
        """
        self._executor.require_permissions(Action.WRITE)
        await self._executor.catch_up(request)
        jobs = islice(self._executor.unguarded_view().iter_removable_jobs(state), MAX_TXN_JOBS)
        return await self._remove_jobs(list(jobs), request)

    async def remove_counted_job_batch(
        self, state: JobState | None, cursor: CountCursor, request: QueueRequestContext
    ) -> tuple[int, CountCursor | None]:
        """Like ``remove_job_batch``, but spare the jobs that have arrived or changed since they were counted.

        Return the number of removed jobs, and the next cursor (None at the end).
        """
        self._executor.require_permissions(Action.WRITE)
        await self._executor.catch_up(request)
        jobs, after = self._executor.unguarded_view(cursor.now_us).find_unchanged_jobs(
            state, cursor.after, max_revision=cursor.revision, limit=MAX_TXN_JOBS
        )
        removed_count, _ = await self._remove_jobs(jobs, request)
        return removed_count, None if after is None else cursor._replace(after=after)

    async def _remove_jobs(
        self, jobs: Sequence[StoredJob | StoredDeadLetter], request: QueueRequestContext
    ) -> tuple[int, bool]:
        if removals := [self._make_removal_txn(job) for job in jobs]:
            # A job that was claimed in the meantime is skipped, because claiming changes its key's revision.
            result = await self._executor.commit(unconditional_txn(removals), request)
        elif request.idempotency_key is not None:
            result = await self._executor.fetch_stored_result(request)
        else:
            return 0, False
        removed_count = sum(map(is_successful_txn, result.results or ()))
        may_have_more = result.succeeded  # Only a transaction with removals succeeds.
        return removed_count, may_have_more

    def _make_removal_txn(self, job: StoredJob | StoredDeadLetter) -> Txn:
        if isinstance(job, StoredDeadLetter):
            return self._executor.transitions.delete_dead_letters([job])
        return self._executor.transitions.clear(job)

    async def set_paused(self, request: QueueRequestContext, *, is_paused: bool) -> int:
        """Pause or resume the queue, and return the revision. Running jobs aren't affected."""
        self._executor.require_permissions(Action.WRITE)
        keys = self._executor.keys
        change = Put(keys.paused_key, b"") if is_paused else Delete(keys.paused_key)
        return await self._commit_setting(unconditional_txn([change]), request)

    async def set_max_running(self, request: QueueRequestContext, limit: int | None) -> int:
        """Set or remove the limit on running jobs, and return the revision. Raises ``UpgradeUnfinished``."""
        self._executor.require_permissions(Action.WRITE)
        await self._executor.catch_up(request)
        level = self._executor.node_state.executor.unguarded_machine.feature_level
        if limit is not None and level < QUEUE_LIMIT_LEVEL:
            raise UpgradeUnfinished(
                "the limit wasn't set, because a member of an older release would ignore it. Upgrade all "
                "members, start those that are down, and try again",
                retry_after_ms=1000,
            )
        return await self._commit_setting(self._executor.transitions.set_max_running(limit), request)

    async def _commit_setting(self, txn: Txn, request: QueueRequestContext) -> int:
        # A full store is a good reason to slow a queue down, so the quota only applies to a new queue.
        keys = self._executor.keys
        is_new = not self._executor.node_state.unguarded_store.count(keys.prefix, keys.end)
        result = await self._executor.commit(txn, request, total_put_bytes(txn.then) if is_new else 0)
        return result.revision

    async def count_dead_letters_by_group(
        self, start_id: bytes, max_bytes: int
    ) -> tuple[list[DeadLetterGroupSummary], bytes | None]:
        """Group one page of dead letters. Also return the next page's ``start_id``, or None at the end."""
        self._executor.require_permissions(Action.READ)
        groups: dict[tuple[str, str], DeadLetterGroupSummary] = {}
        size_bytes = 0

        def count_job(job: StoredDeadLetter) -> bool:
            """Count ``job`` in its group, and return whether the scan should continue."""
            nonlocal size_bytes
            group_key = (extract_task_name(job), extract_error_type(job))
            if group_key not in groups:
                own_id = self._executor.unguarded_view().get_own_id(job)
                groups[group_key] = DeadLetterGroupSummary(
                    *group_key,
                    example_id=job.id,
                    example_letter=own_id.decode(errors="backslashreplace"),
                    example_error=job.failure.error[:MAX_LABEL_CHARACTERS],
                )
                size_bytes += groups[group_key].size_bytes
            groups[group_key].count += 1
            return size_bytes < max_bytes

        next_id = await self._scan_dead_letters(start_id, count_job)
        return list(groups.values()), next_id

    async def delete_or_requeue_dead_letter_group(
        self,
        group_filter: DeadLetterFilter,
        cursor: DeadLetterCursor | None,
        request: QueueRequestContext,
        *,
        requeue: bool,
    ) -> tuple[int, DeadLetterCursor | None]:
        """Delete or requeue one batch of a group.

        Return the number of deleted or requeued dead letters, and the next cursor (None at the end).
        """
        self._executor.require_permissions(Action.READ, Action.WRITE)
        await self._executor.catch_up(request)
        store = self._executor.node_state.unguarded_store
        max_revision, start_id = cursor or DeadLetterCursor(store.revision, b"")
        batch: list[StoredDeadLetter] = []

        def maybe_add_to_batch(job: StoredDeadLetter) -> bool:
            """Add ``job`` to the batch if it qualifies and fits. Return whether the scan should continue."""
            if job.item.mod_revision > max_revision or not group_filter.matches(job):
                return True
            if batch and sum(len(dead.item.value) for dead in (*batch, job)) > MAX_TXN_BYTES:
                return False
            batch.append(job)
            return len(batch) < _MAX_DEAD_LETTER_REMOVALS

        next_id = await self._scan_dead_letters(start_id, maybe_add_to_batch)
        results = None
        if batch:
            results = (await self._delete_or_requeue_dead_letters(batch, request, requeue=requeue)).results

            # Scan these jobs again next time: after a conflict or a duplicate request, they still exist.
            next_id = batch[0].stored_id
        elif request.idempotency_key is not None:
            results = (await self._executor.fetch_stored_result(request)).results

        deleted_keys = sum(isinstance(result, DeleteResult) for result in results or ())
        removed_count = deleted_keys // 2  # A dead letter has two keys: its payload and its failure.
        next_cursor = None if next_id is None else DeadLetterCursor(max_revision, next_id)
        return removed_count, next_cursor

    async def _scan_dead_letters(
        self, start_id: bytes, visit: Callable[[StoredDeadLetter], bool]
    ) -> bytes | None:
        """Visit dead letters until ``visit`` returns False or a scan limit is reached.

        Other tasks may run during the scan. Return the first id that wasn't visited, or None at the end.
        """
        view = self._executor.unguarded_view()
        slicer = TimeSlicer()
        size_bytes = 0
        for job_id in view.list_dead_letter_ids(start_id, _MAX_SCAN_JOBS):
            await slicer.maybe_yield()
            start_id = job_id + b"\0"
            if (job := view.get_stored_dead_letter(job_id)) is not None:
                size_bytes += view.estimate_job_bytes(job)
                if not visit(job) or size_bytes >= _MAX_SCAN_BYTES:
                    break

        # The new view raises if the shard has moved during the scan.
        return next(iter(self._executor.unguarded_view().list_dead_letter_ids(start_id, 1)), None)
