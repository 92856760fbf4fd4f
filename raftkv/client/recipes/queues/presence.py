"""Keeps a worker listed with each of its queues, whether it is idle or busy with another queue's job.

A worker is listed while a lease that it has registered with the queue exists. An unused lease is revoked, so
the worker holds a reference to one lease per queue. All of this happens in the background, and no failure
reaches the worker.
"""

from __future__ import annotations

from contextlib import suppress
from math import inf

from raftkv.client.recipes.queues.worker_lease import RECONCILE_INTERVAL_S, WorkerLease, WorkerLeasePool
from raftkv.client.runtime.interface import NextStepTiming
from raftkv.errors import RaftkvError

# In an outage, these steps block. They have their own thread pool, so as not to delay reconciliations.
_STEP_DELAY = NextStepTiming(delay_s=RECONCILE_INTERVAL_S, max_delay_s=inf, pool_key="worker presence")
# A claim also registers its worker, so give the first one time to spare a write.
_FIRST_STEP_DELAY = _STEP_DELAY._replace(delay_s=0.25)


class WorkerPresence:
    """Holds a registered lease of one queue until ``stop``, and replaces it if it is lost or retired."""

    def __init__(self, pool: WorkerLeasePool) -> None:
        self._pool = pool
        self._lease: WorkerLease | None = None
        self._is_stopped = False
        self._task = pool.runtime.spawn_periodic(self._hold_registered_lease, _FIRST_STEP_DELAY)

    def stop(self) -> None:
        """Allow the lease to be revoked. Idempotent and thread-safe."""
        self._is_stopped = True
        self._pool.runtime.cancel(self._task)
        if self._lease is not None:
            self._lease.remove_reference(self)

    async def _hold_registered_lease(self) -> NextStepTiming | None:
        # ``RuntimeError`` means that the client is closed.
        with suppress(RaftkvError, RuntimeError):
            previous = self._lease
            lease = await self._pool.acquire(self)
            # NB: Store the lease before checking. In a race, either this check sees the stop, or ``stop``
            # sees the lease.
            self._lease = lease
            if previous is not None and previous is not lease:
                previous.remove_reference(self)
            if self._is_stopped:
                lease.remove_reference(self)
                return None
            await lease.register_worker()
        return _STEP_DELAY
