"""Keeps a worker listed with each of its queues, whether it is idle or busy with another queue's job.

A worker is listed while a lease that it has registered with the queue exists. An unused lease is revoked, so
the worker holds a reference to one lease per queue:

- While it has the queue's jobs, and shortly afterwards, that is their lease. A worker of one queue keeps it.
- Otherwise, it is a *registration lease*, which never gets a job. So it needs no reconciliation, and its long
  TTL delays no redelivery.
- While the worker is stuck, it holds neither.

All of this happens in the background, and no failure reaches the worker.

A stuck worker doesn't exit, because its process may have other work.
"""

from collections.abc import Callable
from contextlib import suppress
from math import inf

from raftkv.client.queues.worker_lease import RECONCILE_INTERVAL_S, WorkerLease, WorkerLeasePool
from raftkv.client.runtime.interface import NextStepTiming
from raftkv.errors import RaftkvError

# In an outage, these steps block. They have their own thread pool, so as not to delay reconciliations.
_STEP_DELAY = NextStepTiming(delay_s=RECONCILE_INTERVAL_S, max_delay_s=inf, pool_key="worker presence")
# A claim also registers its worker, so give the first one time to spare a write.
_FIRST_STEP_DELAY = _STEP_DELAY._replace(delay_s=0.25)


class WorkerPresence:
    """Holds a registered lease of one queue until ``stop``, and replaces it if it is lost or retired."""

    def __init__(
        self, job_pool: WorkerLeasePool, idle_pool: WorkerLeasePool, is_stuck: Callable[[], bool]
    ) -> None:
        self._job_pool = job_pool
        self._idle_pool = idle_pool
        self._is_stuck = is_stuck
        # More than one only until the newest is registered, so that the listing has no gap.
        self._leases: set[WorkerLease] = set()
        self._is_stopped = False
        self._task = job_pool.runtime.spawn_periodic(self._hold_registered_lease, _FIRST_STEP_DELAY)
        job_pool.presences.add(self)

    def stop(self) -> None:
        """Allow the leases to be revoked. Idempotent and thread-safe."""
        self._is_stopped = True
        self._job_pool.presences.discard(self)
        self._job_pool.runtime.cancel(self._task)
        for lease in self._leases.copy():
            lease.remove_reference(self)

    async def _release_leases(self) -> None:
        while self._leases:
            lease = self._leases.pop()
            lease.remove_reference(self)
            await lease.revoke_if_unused()
        # A claim may have registered a lease that this presence doesn't hold yet.
        await self._job_pool.revoke_latest_if_unused()

    async def _hold_registered_lease(self) -> NextStepTiming | None:
        # ``RuntimeError`` means that the client is closed.
        with suppress(RaftkvError, RuntimeError):
            if self._is_stuck():
                await self._release_leases()
                return _STEP_DELAY
            pool = self._job_pool if self._job_pool.is_active else self._idle_pool
            lease = await pool.acquire(self)
            # NB: Store the lease before checking. In a race, either this check sees the stop, or ``stop``
            # sees the lease.
            self._leases.add(lease)
            if self._is_stopped:
                lease.remove_reference(self)
                return None
            with suppress(RaftkvError):
                await lease.register_worker()
            for previous in self._leases - {lease}:
                if lease.is_registered or not previous.is_registered:
                    previous.remove_reference(self)
                    self._leases.remove(previous)
                    await previous.revoke_if_unused()
        return _STEP_DELAY
