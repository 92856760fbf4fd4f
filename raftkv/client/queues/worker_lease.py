"""Worker leases, with which a process holds the jobs that it has claimed from a queue.

If the response to a claim is lost, or a hung node executes the claim late, the job is orphaned: it stays
attached to a live lease although nobody runs it. Each lease therefore periodically reconciles the deliveries
(claimed jobs) that it has received with those that the cluster lists, and releases the orphans. A delivery
that the cluster no longer lists, although the lease is still valid, was cancelled.

A registration lease only lists an idle worker (``presence.py``). It gets no jobs, and isn't reconciled.

A process has one lease per queue. A lease per job would take two more writes, and one for all queues isn't
possible, because a lease belongs to one shard.
"""

import os
import socket
import time
from collections import defaultdict
from contextlib import AbstractAsyncContextManager, suppress
from enum import Enum, auto
from math import inf
from typing import Protocol

from raftkv.client.calls.leases import AsyncKeptLease, LeaseClientProtocol
from raftkv.client.forks import CLONE_SUSPECTED_AFTER_S
from raftkv.client.queues.ack_batcher import MIN_RUNNING_JOBS, AckBatcher
from raftkv.client.queues.calls import QueueApiClient
from raftkv.client.recipes.permissions import annotate_permission_error
from raftkv.client.requests import Request, build_json_request, build_query
from raftkv.client.runtime.interface import NextStepTiming, Notifier, Runtime, Task
from raftkv.errors import JobLost, RaftkvError
from raftkv.protocol.queues import escape_surrogates

# A job that was never received is released by the second periodic reconciliation that finds it.
RECONCILE_INTERVAL_S = 2.0
# Reconciliations share a thread pool, and may wait for a free thread indefinitely.
_RECONCILE_DELAY = NextStepTiming(delay_s=RECONCILE_INTERVAL_S, max_delay_s=inf, pool_key="worker leases")

# How long to wait before repeating a failed registration, which a full store rejects.
_REGISTRATION_RETRY_S = 10.0

# A worker keeps its lease for this long after a job, so that the next job doesn't wait for a new lease.
_ACTIVE_FOR_S = 20.0

# How long a dead worker may stay listed with a queue on which it was idle, unless its jobs' TTL is longer.
REGISTRATION_TTL_S = 60.0
# Each renewal is a log entry, and half of that TTL is ample time for retries.
_REGISTRATION_RENEWALS_PER_TTL = 2
# The time limit for revoking a registration lease, which isn't worth a long wait.
_UNREGISTRATION_TIMEOUT_S = 3.0

_MAX_HOST_CHARACTERS = 50


class _DeliveryState(Enum):
    # This process is working on the job.
    ACCEPTED = auto()
    # This process isn't working on the job, so reconciliation must release it.
    ORPHANED = auto()


class DeliveryWatcher(Protocol):
    """The state of one delivery in this process."""

    @property
    def lost(self) -> bool:
        """Whether the delivery has ended, or this process has begun to end it."""

    def mark_cancelled(self) -> None:
        """Record that the job was removed from its queue."""


def get_worker_name() -> str:
    """Return this process's ``host:pid``."""
    return f"{escape_surrogates(socket.gethostname())[:_MAX_HOST_CHARACTERS]}:{os.getpid()}"


class WorkerLease:
    """A lease and its deliveries. The lease is reference-counted, and is revoked once it is unused.

    Threads share it without a lock, relying on atomic set and dict operations.
    """

    def __init__(self, pool: WorkerLeasePool, kept_lease: AsyncKeptLease) -> None:
        # The underlying lease, which is renewed in the background.
        self.kept_lease = kept_lease
        self._pool = pool
        self._api = pool.api

        self.worker_name = get_worker_name()
        # The earliest time for the next registration attempt, or ``inf`` once the cluster has the name.
        self._registration_due_at_s = -inf

        # The lease isn't revoked while it has references: a token for each in-flight claim request, and the
        # receipt of each accepted delivery.
        self._references: set[object] = set()
        self._last_used_at_wall_s = time.time()
        self._active_until_s = -inf
        # A retired lease gets no new jobs. Processes cloned from one VM snapshot would share the lease, and
        # release each other's jobs as orphans, so either sign of cloning retires it: idleness, or an orphan.
        self._is_retired = False

        # Keyed by receipt, the id of a delivery. If a response races with a reconciliation, the first
        # ``setdefault`` wins.
        self._delivery_states: dict[str, _DeliveryState] = {}

        # The accepted deliveries, by receipt.
        self._watchers: dict[str, DeliveryWatcher] = {}

        # Orphaned deliveries to report as crashed when they are released, so that their attempts count.
        self._crashed_receipts: set[str] = set()
        # Deliveries that the last reconciliation found, but that this process hadn't received.
        self._unknown_receipts: set[str] = set()
        self._reconcile_task: Task[None] | None = None
        # Keyed by ``max_attempts``, the only field besides the lease in which claims can differ.
        self.ack_batchers = defaultdict[int, AckBatcher](lambda: AckBatcher(pool.api))

    @property
    def should_batch_acks(self) -> bool:
        return len(self._delivery_states) >= MIN_RUNNING_JOBS

    def start_reconciling(self) -> None:
        self._reconcile_task = self._pool.runtime.spawn_periodic(
            self._run_periodic_maintenance, _RECONCILE_DELAY
        )

    @property
    def is_reconcile_task_running(self) -> bool:
        """Whether the reconciliation task is running in this process and event loop."""
        task = self._reconcile_task
        return task is not None and self._pool.runtime.owns_task(task) and not task.done()

    def try_add_reference(self, reference: object) -> bool:
        """Add a reference, or return False if the lease is retired. Retires an idle or lost lease first."""
        if self._is_idle or self._is_lost_or_revoked:
            self._is_retired = True

        # NB: Add the reference before checking. In a race, either this method sees the retirement, or
        # ``revoke_if_unused`` sees the reference.
        self._references.add(reference)
        if self._is_retired:
            self._references.discard(reference)
            return False
        return True

    def retire(self) -> None:
        self._is_retired = True

    def remove_reference(self, reference: object) -> None:
        self._last_used_at_wall_s = time.time()
        self._references.discard(reference)

    @property
    def is_active(self) -> bool:
        """Whether the lease has a job, or has recently had one."""
        return bool(self._watchers) or self._pool.runtime.time() < self._active_until_s

    @property
    def is_registered(self) -> bool:
        """Whether the lease lists this process as a worker."""
        return self._registration_due_at_s == inf and not self._is_lost_or_revoked

    def mark_registered(self) -> None:
        self._registration_due_at_s = inf

    async def register_worker(self) -> None:
        """List this process as a worker of the queue until the lease ends, unless that is done already.

        Raises ``RaftkvError``. After that, calls do nothing for ``_REGISTRATION_RETRY_S``.
        """
        now_s = self._pool.runtime.time()
        if now_s < self._registration_due_at_s:
            return
        self._registration_due_at_s = now_s + _REGISTRATION_RETRY_S
        document = {"lease": self.kept_lease.id, "worker": self.worker_name}
        await self._api.send(build_json_request("POST", "/workers", document), timeout=None)
        self.mark_registered()

    def try_accept_delivery(self, receipt: str) -> bool:
        """Record a received delivery. Return False if reconciliation has already marked it as orphaned."""
        self._references.add(receipt)
        state = self._delivery_states.setdefault(receipt, _DeliveryState.ACCEPTED)
        if state is _DeliveryState.ORPHANED:
            self._references.discard(receipt)
            return False
        return True

    def watch_delivery(self, receipt: str, watcher: DeliveryWatcher) -> None:
        """Tell ``watcher`` if its accepted delivery is cancelled."""
        self._watchers[receipt] = watcher

    async def confirm_exists(self) -> bool:
        """Return whether the cluster confirms this lease, so that its end can't explain a missing claim."""
        timeout_s = min(self._api.executor.timeout_s, self.kept_lease.ttl_s)
        if self._is_lost_or_revoked:
            return False
        try:
            async with self.timeout_on_shutdown():
                await self._pool.lease_client.keep_alive(self.kept_lease.id, timeout=timeout_s)
        except RaftkvError:
            return False
        return not self._is_lost_or_revoked

    def on_delivery_ended(self, receipt: str) -> None:
        """Forget a delivery that the cluster no longer has."""
        self._active_until_s = self._pool.runtime.time() + _ACTIVE_FOR_S
        self._watchers.pop(receipt, None)
        self._delivery_states.pop(receipt, None)
        self.remove_reference(receipt)

    def abandon_delivery(self, receipt: str, *, uses_attempt: bool) -> None:
        """Mark a delivery as orphaned, for example because the request to end it may have failed.

        The next reconciliation releases it if the cluster still has it. With ``uses_attempt``, the release is
        reported as a crash, so that the attempt counts.
        """
        self._watchers.pop(receipt, None)
        if uses_attempt:
            self._crashed_receipts.add(receipt)
        self._delivery_states[receipt] = _DeliveryState.ORPHANED
        self.remove_reference(receipt)

    def timeout_on_shutdown(self) -> AbstractAsyncContextManager[None]:
        """Return a timeout for cleanup requests, which applies only while the client shuts down."""
        return self._pool.lease_client._timeout_on_shutdown()

    async def release_orphaned_jobs(self) -> None:
        """Release the lease's jobs that this process isn't running. Best effort, with a time limit."""
        # ``RuntimeError`` means that the client is closed.
        with suppress(RaftkvError, RuntimeError):
            async with self.timeout_on_shutdown():
                await self._reconcile_deliveries(is_periodic=False)

    async def revoke_if_unused(self) -> None:
        """If the lease has no references, retire it, release its orphaned jobs and revoke it."""
        if self._references:
            return
        self._is_retired = True
        # Check again, because another thread may have just added a reference (see ``try_add_reference``).
        if self._references:
            return
        try:
            # Release first, because revoking the lease would use up an attempt of each remaining job.
            await self.release_orphaned_jobs()
        finally:
            # ``stop`` revokes the lease. ``RuntimeError`` means that the client is closed.
            with suppress(RuntimeError):
                await self.kept_lease.stop(timeout=self._pool.revocation_timeout_s)

    async def stop_reconciling_if_lease_ended(self) -> None:
        if self._is_lost_or_revoked and self._reconcile_task is not None:
            await self._pool.runtime.cancel_and_wait(self._reconcile_task)

    @property
    def _is_lost_or_revoked(self) -> bool:
        return self.kept_lease.lost

    @property
    def _is_idle(self) -> bool:
        """Whether the lease has been unused for so long that the process may have been cloned meanwhile."""
        if self._references or (self._pool.presences and self.is_active):
            return False
        # Use the wall clock, because the monotonic clock may stop while a process is in a memory snapshot.
        return abs(time.time() - self._last_used_at_wall_s) >= CLONE_SUSPECTED_AFTER_S

    async def _run_periodic_maintenance(self) -> NextStepTiming | None:
        """Revoke the lease, or reconcile and register it. Return when to run again, or None to stop."""
        if self._is_idle or self._is_retired:
            await self.revoke_if_unused()
        if self._is_lost_or_revoked:
            return None
        try:
            with suppress(RaftkvError):
                await self._reconcile_deliveries(is_periodic=True)
                # A process that waits in ``get`` or in a loop over the queue is a worker, too.
                await self.register_worker()
        except RuntimeError:
            # The client is closed.
            return None
        return _RECONCILE_DELAY

    async def _reconcile_deliveries(self, *, is_periodic: bool) -> None:
        """Fetch the lease's deliveries, release the orphaned ones, and report the cancelled ones."""
        if not self._pool.gets_jobs:
            return
        timeout_s = self._api.executor.timeout_s
        if not is_periodic:
            # The caller of ``release_orphaned_jobs`` is waiting, so each request gets at most one TTL.
            timeout_s = min(timeout_s, self.kept_lease.ttl_s)
        # NB: Copy first. The listing is linearizable, so it has each delivery that was received before the
        # request, unless that has ended. It may lack later ones, however late its response arrives.
        watchers = self._watchers.copy()
        receipts = await self._fetch_receipts(timeout_s)
        for receipt in receipts:
            watchers.pop(receipt, None)
        # A request of this process may have ended the others.
        removed = [watcher for watcher in watchers.values() if not watcher.lost]
        if removed and await self.confirm_exists():
            for watcher in removed:
                watcher.mark_cancelled()

        previously_unknown = self._unknown_receipts
        self._unknown_receipts = {receipt for receipt in receipts if receipt not in self._delivery_states}
        for receipt in receipts:
            is_first_sighting = receipt in self._unknown_receipts and receipt not in previously_unknown
            if is_periodic and is_first_sighting:
                continue  # The response to the claim may still be in flight.
            # Mark an unknown delivery as orphaned, so that a late response can't start its job.
            state = self._delivery_states.setdefault(receipt, _DeliveryState.ORPHANED)
            if state is _DeliveryState.ACCEPTED:
                continue
            with suppress(JobLost):
                release_fields = {"receipt": receipt, "crashed": receipt in self._crashed_receipts}
                await self._api.report_job_outcome("/release", release_fields, timeout=timeout_s)
                # A clone of this process may have claimed the job, so stop sharing the lease with it.
                self._is_retired = True

    async def _fetch_receipts(self, timeout_s: float) -> list[str]:
        # Use the priority of a release, so as not to queue behind the client's ordinary calls.
        request = Request(
            "GET", "/jobs", build_query(lease=self.kept_lease.id), allows_websocket=True, is_release=True
        )
        response = await self._api.send(request, timeout_s)
        return [job["receipt"] for job in response["jobs"]]


class WorkerLeasePool:
    """A client's worker leases for one queue. Only the latest lease gets new jobs.

    Without ``gets_jobs``, they are registration leases.
    """

    def __init__(
        self,
        runtime: Runtime,
        lease_client: LeaseClientProtocol,
        api: QueueApiClient,
        ttl_s: float,
        *,
        gets_jobs: bool,
    ) -> None:
        self.runtime = runtime
        self.lease_client = lease_client
        self.api = api
        self.gets_jobs = gets_jobs
        self._ttl_s = ttl_s
        # The presences of the running workers. While there are any, an active lease doesn't become idle.
        self.presences: set[object] = set()
        self._latest_lease: WorkerLease | None = None

        # The references of the callers that wait for a new lease. The first requests it on behalf of all.
        self._waiters: list[object] = []
        self._waiter_notifier = Notifier(runtime)

    @property
    def is_active(self) -> bool:
        return self._latest_lease is not None and self._latest_lease.is_active

    @property
    def revocation_timeout_s(self) -> float | None:
        """The time limit for revoking a lease. None means its TTL."""
        return None if self.gets_jobs else _UNREGISTRATION_TIMEOUT_S

    async def acquire(self, reference: object) -> WorkerLease:
        """Add ``reference`` to a lease that accepts new jobs, and return that lease.

        The caller must call the lease's ``remove_reference`` afterwards. Raises ``RaftkvError``.
        """
        if (latest := self._try_acquire_latest_lease(reference)) is not None:
            return latest

        self._waiters.append(reference)
        try:
            # Wait for our turn to request a lease, unless we can acquire an earlier waiter's lease first. The
            # wait has a timeout, because after a fork the first waiter may belong to the parent process.
            await self._waiter_notifier.wait_until(
                lambda: (
                    self._waiters[0] is reference or self._try_acquire_latest_lease(reference) is not None
                ),
                RECONCILE_INTERVAL_S,
            )
            # Acquiring a lease twice with the same reference is harmless.
            while (latest := self._try_acquire_latest_lease(reference)) is None:
                await self._grant_lease()
            return latest
        finally:
            self._waiters.remove(reference)
            self._waiter_notifier.notify()

    async def _grant_lease(self) -> None:
        kept_lease = AsyncKeptLease(
            self.runtime,
            self.lease_client,
            self._ttl_s,
            self.api.prefix,
            renewals_per_ttl=None if self.gets_jobs else _REGISTRATION_RENEWALS_PER_TTL,
        )
        with annotate_permission_error("read,write", self.api.prefix):
            await kept_lease.start()
        lease = WorkerLease(self, kept_lease)
        lease.start_reconciling()

        # This may replace a lease that another task just obtained, which is revoked once it is unused.
        self._latest_lease = lease

    async def revoke_latest_if_unused(self) -> None:
        """Revoke the latest lease now, unless it is in use."""
        if (latest := self._latest_lease) is not None and latest.is_reconcile_task_running:
            await latest.revoke_if_unused()
            await latest.stop_reconciling_if_lease_ended()

    def _try_acquire_latest_lease(self, reference: object) -> WorkerLease | None:
        """Add ``reference`` to the latest lease and return that lease, or None if it isn't usable."""
        latest = self._latest_lease
        if latest is not None and latest.is_reconcile_task_running and latest.try_add_reference(reference):
            return latest
        return None
