"""The queue worker, which calls a function for each job and then acknowledges, fails or releases the job.

A worker serves one or more queues, and runs one job at a time in each ``WorkerSlot``. The slots share one
``JobFetcher``. They are asyncio tasks or, for the blocking client, threads in which these coroutines block.
"""

import inspect
import sys
import threading
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from math import inf
from typing import NamedTuple

from raftkv.base.durations import Duration
from raftkv.client.atomic import AtomicCounter
from raftkv.client.callbacks import reject_unrun
from raftkv.client.queues.claimed_job import ClaimedJob, JobClaimer, is_task_cancelling
from raftkv.client.queues.fetcher import JobFetcher
from raftkv.client.queues.job import AsyncJob
from raftkv.client.queues.job_limits import JobBudget, JobPermit
from raftkv.client.queues.presence import WorkerPresence
from raftkv.client.queues.slot import WorkerSlot, open_slot
from raftkv.client.queues.tracebacks import format_thread_stack
from raftkv.client.recipes.base import logger
from raftkv.client.recipes.lifecycle import (
    ActivityStopped,
    StoppableActivity,
    TimeLimitExceeded,
    is_user_function_failure,
)
from raftkv.client.runtime.interface import Notifier, Task, wait_for_task
from raftkv.errors import JobLost, RaftkvError

JobFunction = Callable[[AsyncJob], Awaitable[object]]

# How long to wait for an interrupted or cancelled function to return.
_INTERRUPT_TIMEOUT_S = 2.0


class QueueHandlerConfig(NamedTuple):
    """A queue, with the function and time limit for its jobs."""

    source: JobClaimer
    function: JobFunction
    time_limit_s: float | None


class _JobFunctionOutcome(Enum):
    """The outcomes of a job's function that aren't represented by an exception."""

    SUCCEEDED = auto()
    # The job was cancelled, or its lease is lost.
    JOB_LOST = auto()


class QueueWorker:
    """Runs jobs until shutdown, until ``max_jobs`` is reached or, with ``until_empty``, until none is due.

    The worker is *stuck* while all remaining slots are in functions that have exceeded their time limit or,
    if they block, the shutdown grace period. It calls ``on_stuck`` each time, from any thread, after trying
    to fail or release the jobs of blocking functions.
    """

    def __init__(
        self,
        handlers: Sequence[QueueHandlerConfig],
        *,
        grace: Duration | None,
        until_empty: bool,
        max_jobs: int | None,
        on_stuck: Callable[[], object] | None,
    ) -> None:
        self._handlers = {handler.source: handler for handler in handlers}
        self._lifecycle = handlers[0].source.lifecycle
        self._runtime = self._lifecycle.runtime
        self._grace = grace
        self._fetcher = JobFetcher(list(self._handlers), until_empty=until_empty)
        self._job_budget = JobBudget(inf if max_jobs is None else max_jobs)
        # The number of slots that haven't finished. Set by ``run``.
        self._live_slot_count = AtomicCounter()
        self._slot_activities: list[StoppableActivity] = []
        # The slots that may still claim a job. The worker is listed with its queues while there are any.
        self._working_slots: set[WorkerSlot] = set()
        self._presences: list[WorkerPresence] = []
        self._on_stuck = on_stuck
        self._function_returned_notifier = Notifier(self._runtime)

        # Jobs whose blocking functions are running.
        self._running_jobs: set[ClaimedJob] = set()
        # Set after Ctrl-C, once no further blocking function may start.
        self._interruption: ActivityStopped | None = None
        # Jobs whose functions have timed out but are still running, with the kind of timeout.
        self._stuck_jobs: dict[ClaimedJob, type[Exception]] = {}
        # Decides which thread reports that the worker is stuck. Replaced when a stuck function returns.
        self._stuck_report_permit = AtomicCounter(1)
        # Set if a function returned no awaitable. ``run`` raises it once all slots have finished.
        self._usage_error: TypeError | None = None

    async def run(self, concurrency: int) -> None:
        """Run ``concurrency`` slots, the first in the caller's task. An error in any slot stops them all."""
        self._live_slot_count = AtomicCounter(concurrency)
        try:
            for source in self._handlers:
                # A worker of one queue waits in claims, so it needs the lease for its jobs even when idle.
                idle_pool = source.lease_pool if len(self._handlers) == 1 else source.registration_pool
                self._presences.append(
                    WorkerPresence(source.lease_pool, idle_pool, self._is_stuck_past_time_limit)
                )
            with self._fetcher:
                await self._run_slots(concurrency)
        finally:
            self._stop_presences()
        if self._usage_error is not None:
            raise self._usage_error

    async def _run_slots(self, concurrency: int) -> None:
        runtime = self._runtime
        slot_tasks: list[Task[None]] = []
        try:
            # Handle SIGTERM until all slots finish, because only the caller's thread may receive signals, and
            # its own slot may finish first.
            with self._lifecycle.stop_on_sigterm():
                for _ in range(concurrency - 1):
                    slot_tasks.append(runtime.spawn(self._run_slot()))
                await self._run_slot()
                for task in slot_tasks:
                    await wait_for_task(runtime, task)
                    task.result()
        finally:
            for task in slot_tasks:
                runtime.cancel(task)
            if runtime.has_threads and isinstance(sys.exception(), KeyboardInterrupt):
                await self._abandon_slots(slot_tasks)
            else:
                for task in slot_tasks:
                    await runtime.cancel_and_wait(task)

    async def _abandon_slots(self, slot_tasks: Sequence[Task[None]]) -> None:
        """After Ctrl-C, release the jobs of the other threads, without waiting for their functions."""
        self._interruption = ActivityStopped("its worker was interrupted")
        self._job_budget.exhaust()
        try:
            await self._runtime.run_cleanup(self._release_running_jobs(slot_tasks, self._interruption))
        finally:
            for activity in self._slot_activities.copy():
                self._lifecycle.abandon_activity(activity)

    async def _release_running_jobs(self, slot_tasks: Sequence[Task[None]], reason: ActivityStopped) -> None:
        """Release the running jobs concurrently, and wait for the cleanup of the slots that have none."""

        async def release(job: ClaimedJob) -> None:
            # Release first, or the interrupted function could report a failure.
            await job.abort(reason)
            job.try_interrupt(reason)

        tasks = [*slot_tasks, *(self._runtime.spawn(release(job)) for job in self._running_jobs.copy())]
        notifier = Notifier(self._runtime)
        for task in tasks:
            task.add_done_callback(notifier.notify)
        await notifier.wait_until(lambda: sum(not task.done() for task in tasks) <= len(self._running_jobs))

    async def _run_slot(self) -> None:
        try:
            async with open_slot(self._fetcher, self._grace, self._job_budget.max_jobs) as slot:
                self._slot_activities.append(slot.activity)
                self._working_slots.add(slot)
                try:
                    await self._run_jobs(slot)
                finally:
                    # Do this before the last slot closes, so that it can revoke the leases.
                    self._working_slots.remove(slot)
                    if not self._working_slots:
                        self._stop_presences()
        except Exception:
            self._stop_slots()
            raise
        self._live_slot_count.try_decrement()
        self._report_if_all_slots_stuck()

    def _stop_presences(self) -> None:
        for presence in self._presences:
            presence.stop()

    def _stop_slots(self) -> None:
        self._job_budget.exhaust()
        for activity in self._slot_activities.copy():
            activity.stop()

    def _is_stuck(self) -> bool:
        return 0 < self._live_slot_count.value <= len(self._stuck_jobs)

    def _is_stuck_past_time_limit(self) -> bool:
        return self._is_stuck() and TimeLimitExceeded in self._stuck_jobs.copy().values()

    def _add_stuck_job(self, job: ClaimedJob, reason: type[Exception]) -> None:
        self._stuck_jobs[job] = reason
        self._report_if_all_slots_stuck()

    def _discard_stuck_job(self, job: ClaimedJob) -> None:
        if self._stuck_jobs.pop(job, None) is not None:
            self._stuck_report_permit = AtomicCounter(1)

    def _report_if_all_slots_stuck(self) -> None:
        """Log an error and call ``on_stuck``, once each time that the worker gets stuck."""
        # NB: Read the permit before checking, or a race with a returning function could use up the next one.
        permit = self._stuck_report_permit
        if not (self._is_stuck() and permit.try_decrement()):
            return
        if self._is_stuck_past_time_limit():
            logger.error(
                "A queue worker is stuck, and takes no jobs until a function returns: %r still run after "
                "their time limit. Send SIGKILL and restart it, or exit in on_stuck under a supervisor",
                list(self._stuck_jobs.copy()),
            )
        if self._on_stuck is None:
            return
        try:
            reject_unrun(self._on_stuck())
        except BaseException as error:
            if not is_user_function_failure(error):
                raise
            logger.exception("on_stuck has failed. To end the process from there, call os._exit")

    async def _run_jobs(self, slot: WorkerSlot) -> None:
        permit = JobPermit(self._job_budget)
        while permit.try_acquire():
            # Acknowledging this job may prefetch the next one, which acquires ``next_permit`` early.
            # ``try_acquire`` is idempotent.
            next_permit = JobPermit(self._job_budget)
            async with slot.hold_next_job(prefetch_permit=next_permit) as job:
                if job is None:
                    return
                await self._run_job(slot.activity, job)
            permit = next_permit

    async def _run_job(self, activity: StoppableActivity, job: ClaimedJob) -> None:
        """Call the job's function, then acknowledge, fail or release the job unless the function did."""
        if job.is_cancelled:
            # That happened while it waited, for example to run alone.
            return
        handler = self._handlers[job.claimer]
        is_blocking_client = self._runtime.has_threads
        call_function = self._call_blocking_function if is_blocking_client else self._call_async_function
        try:
            outcome = await call_function(activity, handler, job)
        except TypeError as usage_error:
            # The function returned no awaitable. It may have done its work, so the job must not run again.
            # Raising here would cancel the other slots, which would release jobs in the same state.
            self._usage_error = usage_error
            self._stop_slots()
            with suppress(RaftkvError):
                await job.fail(repr(usage_error), traceback="", is_final=True)
            return
        except BaseException as interruption:
            # The worker itself is interrupted, for example by cancellation or Ctrl-C. Unless the job is
            # finished, release or fail it, depending on the cause.
            await job.report_outcome(interruption)
            raise
        match outcome:
            case _JobFunctionOutcome.SUCCEEDED:
                try:
                    await job.ack_and_prefetch()
                except RaftkvError as failure:
                    if not (job.is_cancelled or job.was_reported_lost):
                        logger.warning("%r is done, but may be delivered again: %s", job, failure)
            case _JobFunctionOutcome.JOB_LOST | JobLost() if job.is_cancelled:
                # The cancellation is logged already.
                pass
            case _JobFunctionOutcome.JOB_LOST:
                job.on_lease_lost()
            case ActivityStopped() | TimeLimitExceeded():
                # The shutdown grace period expired (release the job), or its time limit did (fail it).
                await job.abort(outcome)
            case error:
                logger.error("%r has failed: %r", job, error, exc_info=error)
                await job.fail_or_release(error)

    async def _call_async_function(
        self, activity: StoppableActivity, handler: QueueHandlerConfig, job: ClaimedJob
    ) -> _JobFunctionOutcome | BaseException:
        """Run a coroutine function, and cancel it if the job is lost.

        Its errors and timeouts are returned, to distinguish them from an interruption of the worker itself.
        """

        def start_function() -> Awaitable[object]:
            result = handler.function(AsyncJob(job))
            # ``run_user_function`` rejects a result that isn't awaitable.
            return await_and_mark_finished(result) if inspect.isawaitable(result) else result

        async def await_and_mark_finished(result: Awaitable[object]) -> None:
            # The slot may be cancelled before it learns that this task has ended.
            try:
                reject_unrun(await result)
            finally:
                # If the function has blocked the event loop, the timer is due before the slot resumes.
                if stuck_timer is not None:
                    stuck_timer.cancel()
            job.is_finished = not is_task_cancelling(self._runtime.current_task())

        async def call_function() -> _JobFunctionOutcome | BaseException:
            error = await activity.run_user_function(start_function, time_limit_s=handler.time_limit_s)
            return _JobFunctionOutcome.SUCCEEDED if error is None else error

        # A coroutine can suppress its cancellation, or hang in its cleanup.
        stuck_timer = None
        if handler.time_limit_s is not None:
            stuck_timer = self._runtime.call_at(
                self._runtime.time() + handler.time_limit_s + _INTERRUPT_TIMEOUT_S,
                partial(self._add_stuck_job, job, TimeLimitExceeded),
            )
        try:
            outcome = await job.run_until_lost(call_function)
        finally:
            if stuck_timer is not None:
                stuck_timer.cancel()
            self._discard_stuck_job(job)
        return _JobFunctionOutcome.JOB_LOST if outcome is None else outcome

    async def _call_blocking_function(
        self, activity: StoppableActivity, handler: QueueHandlerConfig, job: ClaimedJob
    ) -> _JobFunctionOutcome | BaseException:
        """Run a blocking function, returning errors as ``_call_async_function`` does.

        The function can't be cancelled, but it can check whether its job is lost.
        """
        thread_id = threading.get_ident()
        has_returned = False

        async def call_function() -> None:
            nonlocal has_returned
            try:
                # NB: Add the job before checking. In a race, either this check sees the interruption, or
                # ``_release_running_jobs`` sees the job.
                self._running_jobs.add(job)
                if self._interruption is not None:
                    raise self._interruption
                await handler.function(AsyncJob(job))
                job.is_finished = True
            finally:
                self._running_jobs.discard(job)
                has_returned = True
                self._function_returned_notifier.notify()

        async def wait_for_return() -> bool:
            notifier = self._function_returned_notifier
            return await notifier.wait_until(lambda: has_returned, _INTERRUPT_TIMEOUT_S)

        async def interrupt_or_abandon(reason: Exception) -> None:
            """Called from another thread when the time limit or the shutdown grace period expires."""
            # Interrupting works only while the function runs a coroutine (``ClaimedJob.interruptible``).
            is_interrupted = job.try_interrupt(reason)
            if is_interrupted and await wait_for_return():
                return
            await job.abort_stuck_job(reason, format_thread_stack(thread_id))
            if isinstance(reason, TimeLimitExceeded) and not is_interrupted:
                # A function that checks ``job.lost`` isn't stuck.
                await wait_for_return()
            if not has_returned:
                self._add_stuck_job(job, type(reason))

        try:
            error = await activity.run_user_function(
                call_function, time_limit_s=handler.time_limit_s, on_overdue=interrupt_or_abandon
            )
        finally:
            self._discard_stuck_job(job)
        return _JobFunctionOutcome.SUCCEEDED if error is None else error
