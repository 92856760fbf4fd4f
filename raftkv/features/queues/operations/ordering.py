"""Where a job goes in its queue, and the promotion of delayed jobs to their priorities (see ``keys.py``).

A band has one position per millisecond, so a burst gets ahead of the clock. A new job is therefore placed
after the last one in its band. A delayed job keeps its real due time, or it would be claimed too early. The
next request for a job promotes it, so nodes need no periodic work.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from raftkv.database.auth.permissions import Action
from raftkv.errors import RaftkvError
from raftkv.features.queues.executor import (
    BACKGROUND_TIMEOUT_S,
    MAX_TXN_BYTES,
    MAX_TXN_JOBS,
    QueueExecutor,
    deadline_after,
)
from raftkv.features.queues.keys import (
    CLOCK_SKEW_ALLOWANCE_US,
    encode_priority_position,
    priority_position_range,
)
from raftkv.features.queues.requests import NewJob, QueueRequestContext, unconditional_txn
from raftkv.features.queues.view import QueueView
from raftkv.state_machine.commands.operations import Delete, Operation, Txn

# The number of writes that a request waits for when it promotes due jobs.
_MAX_PROMOTION_WRITES = 3


class JobOrdering:
    """Allocates positions, and promotes jobs."""

    def __init__(self, executor: QueueExecutor) -> None:
        self._executor = executor

    async def plan_additions(self, jobs: Sequence[NewJob], request: QueueRequestContext) -> list[Txn]:
        """Place new jobs in the queue, and return the transaction that adds each."""
        if any(job.priority and not job.delay_ms for job in jobs):
            await self.catch_up_and_promote_jobs(request)
        placed = [
            job.place_at(self.allocate_position(job.priority, self.compute_delay_us(job))) for job in jobs
        ]
        return [self._executor.transitions.add(job) for job in placed]

    def compute_delay_us(self, job: NewJob) -> int:
        if job.due_at_ms is None:
            return job.delay_ms * 1000
        return job.due_at_ms * 1000 - self._executor.node_state.next_timestamp_us()

    def allocate_position(self, priority: int, delay_us: int) -> int:
        """Return a new job's position: the number in its key by which the queue is sorted."""
        now_us = self._executor.node_state.next_timestamp_us()
        if delay_us > 0:
            return now_us + delay_us
        if priority:
            return self._allocate_position_for_priority(priority, now_us)
        # Backdate the job, so that it is also due on a node whose clock lags slightly.
        return now_us - CLOCK_SKEW_ALLOWANCE_US

    def _allocate_position_for_priority(self, priority: int, due_at_us: int) -> int:
        """Allocate a position behind all jobs of ``priority``, for a job that is due at ``due_at_us``."""
        priority_range = priority_position_range(priority)
        last_allocated = self._executor.wait_queue.last_position_by_priority
        last_stored = self._executor.unguarded_view(due_at_us).last_job_position_in(priority_range)
        first_free = max(last_stored, last_allocated.get(priority, 0)) + 1
        position_by_time = encode_priority_position(priority, (due_at_us - CLOCK_SKEW_ALLOWANCE_US) // 1000)
        position = min(max(position_by_time, first_free), priority_range[-1])
        last_allocated[priority] = position
        return position

    async def catch_up_and_promote_jobs(self, request: QueueRequestContext) -> None:
        """Catch up with the leader and promote due jobs, so that a new job is queued behind them."""
        await self._executor.catch_up(request)
        await self.promote_due_jobs(
            self._executor.node_state.next_timestamp_us(), request.without_idempotency_key
        )

    async def promote_due_jobs(self, now_us: int, request: QueueRequestContext) -> bool:
        """Move delayed jobs that are now due behind the other jobs of their priority.

        Stop after ``_MAX_PROMOTION_WRITES``, including those of concurrent requests, even if jobs remain.
        Return False if half of the request's remaining time has passed before that.
        """
        wait_queue = self._executor.wait_queue
        loop_time = asyncio.get_running_loop().time
        halfway_deadline = (loop_time() + request.deadline) / 2
        max_write_count = wait_queue.promotion_write_count + _MAX_PROMOTION_WRITES

        def should_promote() -> bool:
            is_within_limit = wait_queue.promotion_write_count < max_write_count
            return is_within_limit and self._executor.unguarded_view(now_us).has_unpromoted_jobs

        while should_promote():
            async with wait_queue.lock_promotion(request.deadline):
                if not should_promote():
                    break
                if loop_time() >= halfway_deadline:
                    return False

                # A promotion frees as much as it adds, so a full store accepts it.
                promotions = self._plan_promotions(self._executor.unguarded_view(now_us))
                await self._executor.commit(unconditional_txn(promotions), request)
                wait_queue.promotion_write_count += 1
        return True

    def promote_in_background(self, now_us: int) -> None:
        """Promote all jobs that are due at ``now_us``, so that urgent ones don't wait for slow workers."""

        async def promote() -> None:
            # If this fails, the next request for a job starts it again.
            with suppress(RaftkvError):
                while self._executor.unguarded_view(now_us).has_unpromoted_jobs:
                    self._executor.require_permissions(Action.WRITE)
                    request = QueueRequestContext(deadline_after(BACKGROUND_TIMEOUT_S))
                    await self.promote_due_jobs(now_us, request)

        if (
            self._executor.wait_queue.promotion_task is None
            or self._executor.wait_queue.promotion_task.done()
        ):
            self._executor.wait_queue.promotion_task = self._executor.node_state.start_background_task(
                promote()
            )

    def _plan_promotions(self, view: QueueView) -> list[Operation]:
        """Return the operations that promote the next batch of jobs, and delete obsolete priority keys."""
        operations: list[Operation] = []
        size_bytes = 0
        for priority_key, job in view.list_promotable_jobs(MAX_TXN_JOBS):
            if job is None or not job.priority:
                operations.append(Delete(priority_key))
                continue
            size_bytes += len(job.item.value)
            if operations and size_bytes > MAX_TXN_BYTES:
                break
            position = self._allocate_position_for_priority(job.priority, job.parsed_key.position)
            operations.append(self._executor.transitions.move(job, position))
        return operations
