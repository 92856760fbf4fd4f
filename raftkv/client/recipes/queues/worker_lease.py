"""The lease with which a process holds its jobs of one queue.

A response can be lost, and a node that hangs can claim a job long after it was asked. Such a job would stay
with a lease that lives on. So the lease is *checked* every few seconds: the jobs that the cluster has given
it, but that this process doesn't work on, are released.

A lease gets no new jobs after a pause, or after it had such a job. Otherwise copies of the process from a
memory snapshot would share it, and release each other's jobs. Threads share a lease without a lock.
"""

from __future__ import annotations

import os
import socket
import time
from contextlib import suppress
from math import inf

from raftkv.base.queues import escape_surrogates
from raftkv.client.calls.leases import AsyncKeptLease, LeaseClient
from raftkv.client.calls.queues import QueueApiClient
from raftkv.client.forks import SNAPSHOT_PAUSE_S
from raftkv.client.recipes.permissions import annotate_permission_error
from raftkv.client.requests import Request, build_query
from raftkv.client.runtime.interface import Notifier, Runtime, StepDelay, Task
from raftkv.errors import JobLost, RaftkvError

# A job that was never received is released by the second check that finds it.
RECONCILE_INTERVAL_S = 2.0
_RECONCILE_DELAY = StepDelay(RECONCILE_INTERVAL_S, inf, "worker leases")


def get_worker_name() -> str:
    """Returns ``host:pid`` of this process."""
    return f"{escape_surrogates(socket.gethostname())[:50]}:{os.getpid()}"


class WorkerLease:
    """One lease and its deliveries. It ends by itself when nothing uses it."""

    def __init__(self, owner: WorkerLeasePool, kept: AsyncKeptLease) -> None:
        self.kept_lease = kept
        self._pool = owner
        self._calls = owner.calls

        # Requests for jobs include the worker's name, until a node of 0.2.0 rejects that field.
        self.name_field = {"worker": get_worker_name()}

        # Each request for a job, and each job, is a user.
        self._users: set[object] = set()
        self._last_used_s = time.time()
        self._is_retired = False

        # Each receipt is mapped to whether this process works on its job. Otherwise it has given the job up.
        self._is_held_by_receipt: dict[str, bool] = {}

        # The attempts of these deliveries count, although they must still be released.
        self._crashed_receipts: set[str] = set()
        self._unknown_receipts: set[str] = set()
        self._reconcile_task: Task[None] | None = None

    def start_reconciling(self) -> None:
        self._reconcile_task = self._pool.runtime.spawn_periodic(self._run_maintenance, _RECONCILE_DELAY)

    @property
    def is_reconciling(self) -> bool:
        """Whether the lease still belongs here, and not to the parent process or to another event loop."""
        checking = self._reconcile_task
        return checking is not None and self._pool.runtime.owns_task(checking) and not checking.done()

    def try_add_user(self, user: object) -> bool:
        """Adds a user, unless the lease gets no new jobs. Returns whether it did."""
        if self._is_idle or self.kept_lease.lost:
            self._is_retired = True

        # NB: The user is added before the check, so either this sees the end, or the end sees the user.
        self._users.add(user)
        if self._is_retired:
            self._users.discard(user)
        return user in self._users

    def retire(self) -> None:
        self._is_retired = True

    def remove_user(self, user: object) -> None:
        self._last_used_s = time.time()
        self._users.discard(user)

    def try_hold_delivery(self, receipt: str) -> bool:
        """Records a delivery that has arrived. Returns False if a check has given it up already."""
        self._users.add(receipt)
        if not self._is_held_by_receipt.setdefault(receipt, True):
            self._users.discard(receipt)
        return receipt in self._users

    def on_delivery_ended(self, receipt: str) -> None:
        """Records that the cluster has ended a delivery."""
        self._is_held_by_receipt.pop(receipt, None)
        self.remove_user(receipt)

    def abandon_delivery(self, receipt: str, *, is_crash: bool) -> None:
        """Leaves a delivery to the next check, because a request may have failed to end it."""
        if is_crash:
            self._crashed_receipts.add(receipt)
        self._is_held_by_receipt[receipt] = False
        self.remove_user(receipt)

    async def release_orphaned_jobs(self) -> None:
        """Releases all jobs that this process doesn't work on, if a node answers soon."""
        # ``RuntimeError`` means that the client is closed.
        with suppress(RaftkvError, RuntimeError):
            async with self._pool.lease_calls._limit_release_time():
                await self._reconcile_deliveries(skip_new=False)

    async def revoke_if_unused(self) -> None:
        if self._users:
            return
        self._is_retired = True
        if self._users:
            return
        try:
            # The mere end of the lease would use up an attempt of each job that it still has.
            await self.release_orphaned_jobs()
        finally:
            with suppress(RuntimeError):
                await self.kept_lease.stop()

    async def stop_reconciling_if_lost(self) -> None:
        if self.kept_lease.lost and self._reconcile_task is not None:
            await self._pool.runtime.cancel_and_wait(self._reconcile_task)

    @property
    def _is_idle(self) -> bool:
        # The monotonic clock may stand still while a process is saved.
        return not self._users and abs(time.time() - self._last_used_s) >= SNAPSHOT_PAUSE_S

    async def _run_maintenance(self) -> StepDelay | None:
        if self._is_idle or self._is_retired:
            await self.revoke_if_unused()
        if self.kept_lease.lost:
            return None
        try:
            with suppress(RaftkvError):
                await self._reconcile_deliveries(skip_new=True)
        except RuntimeError:
            return None
        return _RECONCILE_DELAY

    async def _reconcile_deliveries(self, *, skip_new: bool) -> None:
        """With ``is_patient``, a delivery that may be on its way is left to the next check."""
        timeout_s = min(self._calls.executor.timeout_s, inf if skip_new else self.kept_lease.ttl_s)
        request = Request(
            "GET", "/jobs", build_query(lease=self.kept_lease.id), allows_websocket=True, is_release=True
        )
        found = await self._calls.send(request, timeout_s)
        receipts = [each["receipt"] for each in found["jobs"]]
        earlier, self._unknown_receipts = (
            self._unknown_receipts,
            {each for each in receipts if each not in self._is_held_by_receipt},
        )
        for receipt in receipts:
            is_new = receipt in self._unknown_receipts and receipt not in earlier
            if (skip_new and is_new) or self._is_held_by_receipt.setdefault(receipt, False):
                continue
            with suppress(JobLost):
                release = {"receipt": receipt, "crashed": receipt in self._crashed_receipts}
                await self._calls.end_delivery("/release", release, timeout=timeout_s)
                self._is_retired = True


class WorkerLeasePool:
    """The leases of one client for one queue. Only the latest one gets new jobs."""

    def __init__(self, runtime: Runtime, leases: LeaseClient, calls: QueueApiClient, ttl_s: float) -> None:
        self.runtime = runtime
        self.lease_calls = leases
        self.calls = calls
        self._ttl_s = ttl_s
        self._latest_lease: WorkerLease | None = None

        # These users need a new lease. The first one gets it for all.
        self._waiters: list[object] = []
        self._changed = Notifier(runtime)

    async def acquire(self, user: object) -> WorkerLease:
        """Returns a lease that may get a job. The caller must ``remove_user`` it. Raises ``RaftkvError``."""
        if (latest := self._try_acquire_latest(user)) is not None:
            return latest
        self._waiters.append(user)
        try:
            # The wait is limited, because the first user may belong to the parent process.
            await self._changed.wait_until(
                lambda: self._waiters[0] is user or self._try_acquire_latest(user), RECONCILE_INTERVAL_S
            )
            while (latest := self._try_acquire_latest(user)) is None:
                await self._grant_lease()
            return latest
        finally:
            self._waiters.remove(user)
            self._changed.notify()

    async def _grant_lease(self) -> None:
        kept = AsyncKeptLease(self.runtime, self.lease_calls, self._ttl_s, self.calls.prefix)
        with annotate_permission_error("read,write", self.calls.prefix):
            await kept.start()
        lease = WorkerLease(self, kept)
        lease.start_reconciling()

        # If another task was faster, its lease ends by itself.
        self._latest_lease = lease

    async def revoke_unused(self) -> None:
        """Ends the latest lease now, unless something uses it."""
        if (latest := self._latest_lease) is not None and latest.is_reconciling:
            await latest.revoke_if_unused()
            await latest.stop_reconciling_if_lost()

    def _try_acquire_latest(self, user: object) -> WorkerLease | None:
        latest = self._latest_lease
        return latest if latest is not None and latest.is_reconciling and latest.try_add_user(user) else None
