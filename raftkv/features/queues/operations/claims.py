"""Waiting for jobs, and claiming them.

A node only proposes a claim if it sees a due job, or is about to put one. The claim's revision is the
delivery's fencing token, so jobs that are claimed together share it.

The state machine picks the job. If workers read the first job and then tried to claim it, all but one would
fail, and each further worker would slow the queue down.
"""

import asyncio
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import islice
from math import inf

from raftkv.database.auth.guard import unguarded
from raftkv.database.auth.permissions import Action
from raftkv.database.auth.usage import check_fair_share
from raftkv.errors import JobLost, RaftkvError, ShuttingDown, TooManyRequests
from raftkv.features.queues.executor import (
    BACKGROUND_TIMEOUT_S,
    WORKER_ACTIONS,
    QueueExecutor,
    deadline_after,
)
from raftkv.features.queues.failures import FailureRecord
from raftkv.features.queues.operations.nacks import NackHandler
from raftkv.features.queues.operations.ordering import JobOrdering
from raftkv.features.queues.requests import QueueRequestContext, TakeJobOptions, TakeResult
from raftkv.features.queues.transitions import ClaimScope, absent_condition, total_put_bytes
from raftkv.features.queues.view import NextJobPreview, QueueView, StoredJob
from raftkv.state_machine.commands.commands import GrantLease
from raftkv.state_machine.commands.operations import Put, Txn
from raftkv.state_machine.commands.results import ClaimResult, LeaseResult, TxnResult

# The maximum number of requests that may wait for jobs on one node.
MAX_WAITING = 10_000
_WORKER_CRASHED_ERROR = "its worker has died or lost its lease, or its acknowledgement has failed"

# The limit on the size of the jobs that one write claims, unless it claims only one.
_MAX_CLAIM_BYTES = 64 << 10

# How long an acknowledgement waits for the worker's next job, so that the ack and the claim can share a log
# entry. On a busy machine, a shorter wait often expires between two puts of the same producer.
_NEXT_JOB_WAIT_S = 0.03

# The shortest wait for a delayed job to become due.
_MIN_WAIT_S = 0.001
_AUTO_LEASE_ID = 0


class ClaimHandler:
    """Delivers jobs to workers."""

    def __init__(self, executor: QueueExecutor, ordering: JobOrdering, nacks: NackHandler) -> None:
        self._executor = executor
        self._ordering = ordering
        self._nacks = nacks

    async def wait_for_pending_claims(self) -> None:
        """Wait for this node's in-flight claims, including those whose requests were cancelled."""
        self._executor.require_permissions(Action.READ)
        await self._executor.wait_queue.wait_for_pending_claims()

    async def wait_for_job(self, until: float) -> None:
        """Wait until a job is available, or until the loop time ``until``, without claiming the job."""
        self._executor.require_permissions(Action.READ)
        get_wait_s = partial(self._authorize_and_get_wait_s, QueueRequestContext(until), Action.READ)
        with self._admit_waiting_request():
            await self._executor.wait_queue.observe(
                lambda jobs_ahead: get_wait_s(jobs_ahead=jobs_ahead), until
            )

    async def register_worker(self, lease: int, name: str, request: QueueRequestContext) -> None:
        """List a worker until ``lease`` ends, unless the lease already has one. Raises ``NoSuchLease``."""
        self._executor.require_permissions(*WORKER_ACTIONS)
        put = Put(self._executor.keys.worker_name_key(lease), name.encode(), lease=lease)
        self._executor.authorize(put)
        txn = Txn(compares=[absent_condition(put.key)], then=[put], otherwise=[])
        await self._executor.commit(txn, request, total_put_bytes([put]))

    async def take(
        self, worker: TakeJobOptions, wait_until: float, request: QueueRequestContext
    ) -> TakeResult:
        """Deliver the next job, waiting for one until the loop time ``wait_until``. Raises ``NoSuchLease``.

        If the call is cancelled during its claim, it tries to release the job in the background, unless the
        request has an idempotency key and can therefore be repeated.
        """
        self._executor.authorize_worker(worker)
        loop_time = asyncio.get_running_loop().time
        # Limit each claim to the time between the end of the wait and the deadline, so that a node without a
        # quorum fails promptly, however long the request may wait.
        claim_timeout_s = request.deadline - max(wait_until, loop_time())
        retry_deadline = request.deadline - claim_timeout_s / 2
        while True:
            incoming_job_bytes = None
            if loop_time() < wait_until and not self._can_skip_wait_queue(request):
                if worker.response_memory is not None:
                    worker.response_memory.release_reservation()
                with self._admit_waiting_request():
                    get_wait_s = partial(self._authorize_and_get_wait_s, request, *WORKER_ACTIONS)
                    incoming_job_bytes = await self._executor.wait_queue.enqueue_and_wait(
                        get_wait_s, wait_until
                    )

            claim_request = request._replace(deadline=min(request.deadline, loop_time() + claim_timeout_s))
            result = await self._try_take_job(worker, claim_request, incoming_job_bytes)
            if result.jobs:
                return result
            if result.should_retry:
                # A second claim is a second write, which an idempotency key can't cover.
                if request.idempotency_key is not None or loop_time() >= retry_deadline:
                    return result  # The client must retry.
            elif loop_time() >= wait_until:
                return result  # The wait is over, and no job is available.

    def _can_skip_wait_queue(self, request: QueueRequestContext) -> bool:
        """Return whether nobody else is waiting, and the request can be served right away."""
        return self._executor.wait_queue.has_no_waiters and self._can_respond_without_waiting(request)

    def _can_respond_without_waiting(self, request: QueueRequestContext, jobs_ahead: int = 0) -> bool:
        """Return whether the request was already applied, or a job remains after the in-flight claims.

        ``jobs_ahead`` is the number of further jobs to leave to other workers.
        """
        return (
            self._executor.has_stored_result(request)
            or self._peek_claimable_job(self._executor.unguarded_view(), jobs_ahead) is not None
        )

    def _peek_claimable_job(self, view: QueueView, jobs_ahead: int = 0) -> NextJobPreview | None:
        """Describe the job that remains after the in-flight claims, if a slot remains for it too."""
        wait_queue = self._executor.wait_queue
        limit = view.read_limit()
        if limit is not None and limit.free_slots <= wait_queue.pending_take_count + jobs_ahead:
            return None
        return view.peek_next_job(wait_queue.pending_claim_count + jobs_ahead)

    def _authorize_and_get_wait_s(
        self, request: QueueRequestContext, *actions: Action, jobs_ahead: int = 0
    ) -> float:
        """Return how long the request must wait for a job if the queue doesn't change (``inf``: forever).

        Also check that the user is still permitted ``actions``, because permissions may change during a wait.
        """
        self._executor.require_permissions(*actions)

        # Create the view first. Otherwise, a job that becomes due right after the check below would be seen
        # neither as available nor as delayed.
        view = self._executor.unguarded_view()
        if self._can_respond_without_waiting(request, jobs_ahead):
            return 0.0
        due_at_us = None if view.is_paused else view.next_due_at_us()
        return inf if due_at_us is None else max(_MIN_WAIT_S, (due_at_us - view.now_us) / 1e6)

    async def _try_take_job(
        self, worker: TakeJobOptions, request: QueueRequestContext, incoming_job_bytes: int | None
    ) -> TakeResult:
        """Make one attempt to claim a job. ``incoming_job_bytes`` is the size of a job being put, if any."""
        # Catch up with the leader before reporting an empty queue. Negative priorities require that too,
        # because ``claim_next`` then picks the next priority from this node's state.
        seems_empty = incoming_job_bytes is None and not self._can_respond_without_waiting(request)
        if seems_empty or self._executor.unguarded_view().has_keys_in(
            self._executor.keys.negative_priority_range
        ):
            await self._executor.catch_up(request)
            if not self._can_respond_without_waiting(request):
                await self._executor.wait_queue.wait_for_pending_claims()
        self._executor.authorize_worker(worker)
        if self._executor.has_stored_result(request):
            original_claim_result = await self._executor.fetch_stored_result(request)
            return await self.deliver_or_dead_letter(original_claim_result, worker, request)

        # Leave jobs that become due after this time to later requests, or this request might never finish.
        now_us = self._executor.node_state.next_timestamp_us()
        if not self._executor.unguarded_view(now_us).is_paused:
            has_time_left = await self._ordering.promote_due_jobs(now_us, request.without_idempotency_key)
            if not has_time_left:
                return TakeResult(should_retry=True)
        view = self._executor.unguarded_view(now_us)
        if (size_bytes := self._estimate_next_job_bytes(view, incoming_job_bytes)) is None:
            return TakeResult()
        if view.has_unpromoted_jobs and not view.is_paused:
            self._ordering.promote_in_background(now_us)
            if (next_job := view.peek_past_unpromoted_jobs()) is None:
                return TakeResult(should_retry=True)
            positions, size_bytes = next_job
            scope = self._executor.transitions.claim_within(view, positions)
        else:
            scope = self._executor.transitions.claim_next(view)
        if worker.response_memory is not None and not worker.response_memory.try_reserve(size_bytes):
            await worker.response_memory.wait_and_reserve(size_bytes, request.deadline)
            # The permissions may have changed during the wait.
            self._executor.require_permissions(*WORKER_ACTIONS)
        claim_task = self._executor.wait_queue.start_take(self._commit_claim(scope, worker, request))
        try:
            result = await asyncio.shield(claim_task)
        except asyncio.CancelledError:
            if request.idempotency_key is None:
                claim_task.add_done_callback(self._release_job_in_background)
            raise
        return await self.deliver_or_dead_letter(result, worker, request)

    def _estimate_next_job_bytes(self, view: QueueView, incoming_job_bytes: int | None = None) -> int | None:
        """Estimate the size of the job that one more claim would get. Return None if there is no such job."""
        next_job = self._peek_claimable_job(view)
        return incoming_job_bytes if next_job is None else max(next_job.size_bytes, incoming_job_bytes or 0)

    def _make_worker_name_puts(self, worker: TakeJobOptions, lease: int) -> list[Put]:
        """Return the put that stores the worker's name, unless a name is already stored for ``lease``."""
        if not worker.name:
            return []
        key = self._executor.keys.worker_name_key(lease)
        if self._executor.node_state.unguarded_store.get_row(key) is not None:
            return []
        return [Put(key, worker.name.encode(), lease=lease)]

    async def _commit_claim(
        self, scope: ClaimScope, worker: TakeJobOptions, request: QueueRequestContext
    ) -> TxnResult:
        """Commit a claim, first granting a lease if the worker has none."""
        lease = worker.lease
        if not lease:
            granted: LeaseResult = await self._executor.node_state.executor.execute(
                # ``key`` puts the lease in the queue's shard.
                GrantLease(
                    lease=_AUTO_LEASE_ID, ttl_ms=worker.new_lease_ttl_ms, key=self._executor.keys.prefix
                ),
                deadline=request.deadline,
                user=self._executor.authorizer.user,
            )
            lease = granted.lease
        return await self._executor.commit(
            scope.for_lease(lease, self._make_worker_name_puts(worker, lease)), request
        )

    async def deliver_or_dead_letter(
        self, result: TxnResult, worker: TakeJobOptions, request: QueueRequestContext, max_jobs: int = 1
    ) -> TakeResult:
        """Return the jobs that a transaction claimed.

        A job that has used up its attempts and keeps crashing its workers becomes a dead letter instead. A
        superseded job is replaced with its successor, which a later claim gets.
        """
        if not (jobs := self._find_claimed_jobs(result, max_jobs)):
            # Raise if the job is missing because its shard has moved. The stored result for the request's
            # idempotency key has moved too, so the new owner can respond to a retry.
            self._executor.node_state.sharding.require_local_range(
                self._executor.keys.prefix, self._executor.keys.end
            )
        # A job that can't be moved must not withhold the others, which are already claimed.
        ignored_error = RaftkvError if len(jobs) > 1 else JobLost
        delivered_jobs = []
        for job in jobs:
            if (successor := job.superseded_by) is not None:
                with suppress(ignored_error), unguarded():
                    if not await self._nacks.start_successor(job, successor, request):
                        await self._nacks.drop_claim(job, request.without_idempotency_key)
            elif job.should_dead_letter(worker.max_attempts):
                with suppress(ignored_error), unguarded():
                    await self._nacks.move_to_dead_letters(
                        job,
                        FailureRecord(_WORKER_CRASHED_ERROR),
                        job.attempts - 1,  # This delivery never reaches a worker.
                        request.without_idempotency_key,
                    )
            else:
                delivered_jobs.append(job)
        return TakeResult(delivered_jobs, should_retry=not delivered_jobs)

    def _find_claimed_jobs(self, result: TxnResult, max_jobs: int = 1) -> list[StoredJob]:
        """Return the jobs claimed by a transaction's last operations, if their deliveries still run."""
        # Bypass ``unguarded_view``, so that the job is delivered even if its shard has since started to move.
        view = QueueView(
            self._executor.node_state.unguarded_store,
            self._executor.keys,
            self._executor.node_state.next_timestamp_us(),
        )
        # After an ack, the claim is in a nested transaction.
        results = result.results
        while results and isinstance(results[-1], TxnResult):
            results = results[-1].results
        if results is None:
            # The request is a duplicate, and only the revision of the original result is available.
            keys = list(islice(view.iter_keys_claimed_at(result.revision), max_jobs))
        elif results and isinstance(results[-1], ClaimResult):
            keys = [claim.claimed[0] for claim in results if isinstance(claim, ClaimResult) and claim.claimed]
        else:
            # Any claim before an ack's deletes is one of the client's own operations.
            return []
        jobs = map(view.get_job_by_store_key, keys)
        return [job for job in jobs if job is not None and job.fencing_token == result.revision]

    def _release_job_in_background(self, claim_task: asyncio.Task[TxnResult]) -> None:
        """Return the job that ``claim_task`` has claimed to the queue, because its request was cancelled."""

        async def release() -> None:
            # If this fails, the job returns to the queue when its lease ends.
            with suppress(RaftkvError), unguarded():
                for job in self._find_claimed_jobs(await claim_task):
                    await self._nacks.end_delivery(
                        job,
                        self._executor.transitions.release(job),
                        QueueRequestContext(deadline_after(BACKGROUND_TIMEOUT_S)),
                    )

        self._executor.node_state.start_background_task(release())

    async def prepare_next_claim(
        self, worker: TakeJobOptions, max_jobs: int, request: QueueRequestContext
    ) -> Txn | None:
        """Return the transaction that claims the next jobs, or None to leave that to a later ``take``."""
        view = self._executor.unguarded_view()
        if not view.can_claim_immediately:
            return None
        job_count, size_bytes = self._estimate_next_jobs(view, max_jobs)
        limit = view.read_limit()
        # Don't hold the last slots for a job that may not come.
        if not job_count and (limit is None or limit.free_slots > 0):
            incoming_job_bytes = await self._wait_briefly_for_job(request)
            view = self._executor.unguarded_view()
            if not view.can_claim_immediately:
                return None
            job_count, size_bytes = self._estimate_next_jobs(view, max_jobs)
            if incoming_job_bytes is not None:
                job_count = 1
                size_bytes = max(size_bytes, incoming_job_bytes)
        elif limit is None and not self._executor.wait_queue.has_no_waiters:
            # Leave the job to the workers that are already waiting. With a limit, they usually wait for a
            # slot, and passing that on would take one more write for each job.
            return None
        if not job_count:
            return None
        if worker.response_memory is not None and not worker.response_memory.try_reserve(size_bytes):
            return None
        name_puts = self._make_worker_name_puts(worker, worker.lease)
        return self._executor.transitions.claim_next(view).after_ack(worker.lease, name_puts, job_count)

    def _estimate_next_jobs(self, view: QueueView, max_jobs: int) -> tuple[int, int]:
        """Estimate the number and the total size of the jobs that one more write can claim."""
        job_count = 0
        size_bytes = 0
        for job in islice(view.peek_next_jobs(self._executor.wait_queue.pending_claim_count), max_jobs):
            if job_count and size_bytes + job.size_bytes > _MAX_CLAIM_BYTES:
                break
            job_count += 1
            size_bytes += job.size_bytes
        return job_count, size_bytes

    async def _wait_briefly_for_job(self, request: QueueRequestContext) -> int | None:
        """Wait for a job, ahead of the idle workers. If woken for a job being put, return its size."""
        now_s = asyncio.get_running_loop().time()
        # Wait for at most a tenth of the request's remaining time.
        until = now_s + min(_NEXT_JOB_WAIT_S, (request.deadline - now_s) / 10)
        incoming_job_bytes = None
        get_wait_s = partial(self._authorize_and_get_wait_s, request, *WORKER_ACTIONS)
        with suppress(ShuttingDown):
            incoming_job_bytes = await self._executor.wait_queue.enqueue_and_wait(
                get_wait_s, until, in_front=True
            )
        self._executor.require_permissions(*WORKER_ACTIONS)
        return incoming_job_bytes

    def _admit_waiting_request(self) -> AbstractContextManager[None]:
        """Check the limits on waiting requests, and return a context in which this request counts as one."""
        waiter_quota = self._executor.node_state.waiter_quota
        user = self._executor.authorizer.user
        if waiter_quota.total_usage >= MAX_WAITING:
            raise TooManyRequests(
                f"{MAX_WAITING} requests are already waiting for jobs on this node (a fixed limit); "
                "try another node",
                retry_after_ms=1000,
            )
        check_fair_share(waiter_quota, user, MAX_WAITING, "requests that may wait for jobs (a fixed limit)")
        return waiter_quota.reserve_slot(user)
