"""Worker slots. Each slot runs one job at a time, so the number of slots is the worker's concurrency.

A slot waits for a job from any of the worker's queues. To save requests, it then stays with that queue for a
burst of jobs (``JobBurst``): the write that acknowledges one job also prefetches the next.

A job that may crash its process must run alone. Each burst therefore holds the client's ``JobIsolationLock``
in shared mode, and upgrades it to exclusive mode for such a *suspect*.

The slot normally keeps the suspect while the running jobs finish. But if one of them kills the process, that
counts as a crash of the suspect, too. So on its last attempt, the suspect waits in its queue instead.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from math import inf

from raftkv.base.durations import Duration
from raftkv.client.queues.claimed_job import ClaimedJob
from raftkv.client.queues.fetcher import JobFetcher
from raftkv.client.queues.isolation import Upgrade
from raftkv.client.queues.job_limits import JobBurst, JobPermit
from raftkv.client.recipes.base import logger
from raftkv.client.recipes.lifecycle import ActivityStopped, StoppableActivity
from raftkv.errors import RaftkvError

# How often a client that has released a suspect checks whether another worker has taken it.
_SUSPECT_POLL_S = 2.0


class WorkerSlot:
    """Claims one job at a time. Create a slot with ``open_slot``.

    ``activity`` reports graceful shutdown. ``worker_max_jobs``, which may be ``inf``, is used here only to
    size the bursts.
    """

    def __init__(self, fetcher: JobFetcher, activity: StoppableActivity, worker_max_jobs: float) -> None:
        self.activity = activity
        self._fetcher = fetcher
        # All queues belong to one client, so they share its runtime and its lock.
        any_queue = fetcher.sources[0]
        self._runtime = any_queue.lifecycle.runtime
        self._worker_lock = any_queue.worker_lock
        self._worker_max_jobs = worker_max_jobs
        self._burst = self._new_burst()

        # The job claimed by the last acknowledgement. The slot keeps the worker lock for this job.
        self._prefetched_job: ClaimedJob | None = None

    @asynccontextmanager
    async def hold_next_job(
        self, prefetch_permit: JobPermit | None = None
    ) -> AsyncIterator[ClaimedJob | None]:
        """Claim and yield a job, which holds the worker lock until its delivery or the block ends.

        Yields None if the fetcher has no more jobs. Raises ``ActivityStopped`` on graceful shutdown.

        With ``prefetch_permit``, the job's acknowledgement may prefetch another job, if the worker's
        ``max_jobs`` allows it. The caller must then call this method again, to collect that job.
        """
        job = None
        try:
            if (job := await self._claim_next_job()) is not None:
                self._burst.jobs_started += 1
                self._worker_lock.mark_running(self._burst)
                job.mark_started_by_worker(prefetch_permit)
            yield job
        finally:
            if job is not None:
                self._prefetched_job = job.pop_prefetched_job()
            if self._prefetched_job is None:
                self._burst.release_worker_lock()

    async def close(self) -> None:
        """Release the prefetched job, if any, and revoke unused leases."""
        await self._release_prefetched_job()
        for queue in self._fetcher.sources:
            await queue.lease_pool.revoke_latest_if_unused()
            await queue.registration_pool.revoke_latest_if_unused()

    def _new_burst(self) -> JobBurst:
        return JobBurst(
            self._runtime, self.activity, self._worker_lock, len(self._fetcher.sources), self._worker_max_jobs
        )

    async def _claim_next_job(self) -> ClaimedJob | None:
        """Return the prefetched job if it may still run, or else the first job of a new burst."""
        if self._prefetched_job is not None and (self._prefetched_job.lost or self._burst.is_preempted):
            await self._release_prefetched_job()
        job, self._prefetched_job = self._prefetched_job, None
        if job is None:
            job = await self._fetch_job_in_new_burst()
        while job is not None and job.runs_alone:
            if (job := await self._isolate(job)) is not None:
                return job
            job = await self._fetch_job_in_new_burst()
        return job

    async def _fetch_job_in_new_burst(self) -> ClaimedJob | None:
        """Start a new burst, and wait for its first job. Return None if the fetcher has no more jobs."""
        self._burst.release_worker_lock()
        self._burst = self._new_burst()
        job = await self.activity.wait_unless_stopped(
            lambda: self._worker_lock.acquire_shared_and_fetch(self._burst, self._fetcher.fetch)
        )
        if job is not None:
            self._burst.start(job.claimer.api.name)
            job.burst = self._burst
        return job

    async def _release_prefetched_job(self) -> None:
        job, self._prefetched_job = self._prefetched_job, None
        if job is not None:
            try:
                await self._runtime.shield(_release_job(job))
            finally:
                self._burst.release_worker_lock()

    async def _isolate(self, suspect: ClaimedJob) -> ClaimedJob | None:
        """Upgrade the worker lock, wait a limited time for other jobs to finish, and return the job to run.

        If that isn't ``suspect``, it has been released. None means that the slot must fetch another job.
        """
        queue_name = suspect.claimer.api.name
        has_spare_attempt = suspect.delivery.attempt < suspect.claimer.max_attempts
        may_start = False
        try:
            if (upgrade := self._worker_lock.try_upgrade(self._burst, queue_name)) is None:
                return None
            logger.info("%r runs alone, because it may have crashed its workers", suspect)
            may_start = await self.activity.wait_unless_stopped(
                lambda: self._worker_lock.wait_until_alone(waits_for_jobs=has_spare_attempt)
            )
        finally:
            if not may_start:
                await self._runtime.run_cleanup(_release_job(suspect))
        if may_start:
            return suspect
        return await self.activity.wait_unless_stopped(lambda: self._reclaim_when_alone(suspect, upgrade))

    async def _reclaim_when_alone(self, suspect: ClaimedJob, upgrade: Upgrade) -> ClaimedJob | None:
        """Wait for the other jobs, and claim from the queue of a released suspect, unless that is gone."""
        api = suspect.claimer.api
        # If exclusive mode ends first, the other slots must not get the suspect.
        upgrade.avoided_queues.add(api.name)
        try:
            while not await self._worker_lock.wait_until_alone(_SUSPECT_POLL_S):
                if (await api.get_json(api.build_job_path(suspect.delivery.id), None))["state"] != "waiting":
                    return None
            job = await suspect.claimer.claim_job(deadline=-inf)
        except RaftkvError:
            # The job is gone, or the next fetch will report the error.
            return None
        self._worker_lock.stop_avoiding(upgrade, api.name)
        if job is not None:
            job.burst = self._burst
            if not job.runs_alone:
                self._worker_lock.downgrade(self._burst)
        return job


async def _release_job(job: ClaimedJob) -> None:
    """Return a job to its queue without counting the attempt, as on graceful shutdown."""
    await job.fail_or_release(ActivityStopped())


@asynccontextmanager
async def open_slot(
    fetcher: JobFetcher, grace: Duration | None, worker_max_jobs: float = inf
) -> AsyncIterator[WorkerSlot]:
    """Yield a new slot. Graceful shutdown exits the block without an error."""
    lifecycle = fetcher.sources[0].lifecycle
    with lifecycle.track_activity(grace) as activity:
        slot = WorkerSlot(fetcher, activity, worker_max_jobs)
        runtime = lifecycle.runtime
        try:
            with suppress(ActivityStopped):
                yield slot
        except GeneratorExit:
            # The application has left its loop over the queue. Skip the cleanup: the garbage collector may be
            # the caller, so nothing can be awaited. Such a loop never prefetches a job.
            raise
        except BaseException:
            # Like ``shield``, this survives cancellation, but it may stop waiting after Ctrl-C.
            await runtime.run_cleanup(slot.close())
            raise
        await runtime.shield(slot.close())
