"""Limits that decide whether a queue worker may claim another job.

A worker has one or more *slots*, which each run one job at a time. To save a request, the acknowledgement of
a job can also prefetch the next job of the same queue. Two limits apply:

- Fairness: a slot must not keep prefetching from one queue while the other queues starve (``JobBurst``).
- Total: all slots together start at most ``max_jobs`` jobs (``JobBudget``, charged through ``JobPermit``).
"""

from itertools import count

from raftkv.client.queues.isolation import JobIsolationLock
from raftkv.client.recipes.lifecycle import StoppableActivity
from raftkv.client.runtime.interface import Runtime

# With several queues, a burst ends after this many jobs, or with the first job to finish after this time.
MAX_BURST_JOBS = 32
MAX_BURST_S = 0.25


class JobBurst:
    """A series of consecutive jobs from one queue in one slot.

    The slot holds ``worker_lock`` in shared mode during the burst. A job that must run alone
    (``isolation.py``) upgrades that lock to exclusive mode, which stops all bursts from prefetching.

    ``worker_max_jobs`` is ``inf`` if the worker has no limit.
    """

    def __init__(
        self,
        runtime: Runtime,
        activity: StoppableActivity,
        worker_lock: JobIsolationLock,
        queue_count: int,
        worker_max_jobs: float,
    ) -> None:
        # Tells whether the worker is shutting down.
        self.activity = activity
        self.jobs_started = 0
        self._runtime = runtime
        self._worker_lock = worker_lock
        self._is_only_queue = queue_count == 1
        # Set by ``start``, when the first job has arrived.
        self._queue_name = ""
        self._deadline = 0.0

        # A worker that exits after ``worker_max_jobs`` should serve every queue before then. With 12 jobs and
        # 3 queues, for example, a burst has at most 4 jobs. The limit may be fractional.
        self._max_burst_jobs = min(MAX_BURST_JOBS, worker_max_jobs / queue_count)

    def start(self, queue_name: str) -> None:
        self._queue_name = queue_name
        self._deadline = self._runtime.time() + MAX_BURST_S

    def release_worker_lock(self) -> None:
        """Release the worker lock. This is idempotent, and never affects the slot's later bursts."""
        self._worker_lock.release(self)

    @property
    def is_preempted(self) -> bool:
        """Whether a job needs to run alone, or the worker is stopping."""
        return not self._worker_lock.allows_new_holders or self.activity.is_stopping

    @property
    def can_continue(self) -> bool:
        """Whether the current job's acknowledgement may prefetch another job."""
        return (
            not self.is_preempted
            and self._is_within_limits
            and self._worker_lock.allows_claim(self._queue_name, self)
        )

    @property
    def _is_within_limits(self) -> bool:
        # A single queue has no other queues to starve.
        if self._is_only_queue:
            return True
        has_room_for_next_job = self.jobs_started + 1 <= self._max_burst_jobs
        return has_room_for_next_job and self._runtime.time() < self._deadline


class JobBudget:
    """The number of jobs that a worker's slots may start in total, which may be ``inf``. Thread-safe."""

    def __init__(self, max_jobs: float) -> None:
        self.max_jobs = max_jobs
        # Unlike ``+= 1``, advancing an ``itertools.count`` is atomic, so no lock is needed.
        self._consume_attempts = count()
        self._is_exhausted = False

    def try_consume(self) -> bool:
        """Count one job. Return False if no more may start."""
        return not self._is_exhausted and next(self._consume_attempts) < self.max_jobs

    def exhaust(self) -> None:
        """Allow no further jobs, regardless of how many have started."""
        self._is_exhausted = True


class JobPermit:
    """Permission to start one job.

    A slot may ask twice for the same job: before it tries to prefetch the job, and again in its main loop.
    The permit charges the budget only once.
    """

    def __init__(self, budget: JobBudget) -> None:
        self._budget = budget
        self._is_acquired = False

    def try_acquire(self) -> bool:
        """Return whether the job may start, charging the budget on the first success."""
        if not self._is_acquired:
            self._is_acquired = self._budget.try_consume()
        return self._is_acquired
