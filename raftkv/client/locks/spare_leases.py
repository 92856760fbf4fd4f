"""Spare leases, which save one request when a client quickly reacquires the same lock.

Each acquisition needs its own lease: once that lease is revoked, a delayed duplicate of a request can't
acquire the lock again. To avoid a separate grant request, the request that revokes a lease also obtains a
spare lease for the next acquisition.

Processes cloned from one VM snapshot share their spare leases, and a node treats a second lock request with
the same lease as a retry. Random bytes in the lock's value therefore identify the real holder. If the
application defines that value, the lock gets no spare lease.

The lock request can't grant the lease itself: a client that is cancelled before the response wouldn't know
its lease, and the lock would stay held for a whole TTL.
"""

import time
from typing import NamedTuple

from raftkv.base.durations import Duration
from raftkv.client.calls.leases import AsyncKeptLease, LeaseClientProtocol
from raftkv.client.encoding import encode_duration, encode_key
from raftkv.client.forks import CLONE_SUSPECTED_AFTER_S, register_fork_listener, reset_if_forked
from raftkv.client.http.executor import RequestExecutor
from raftkv.client.native import create_native_lock
from raftkv.client.requests import Request, build_query
from raftkv.client.runtime.suspends import SuspendAwareTimestamp

# Per-client limit, which includes spare leases that are too old to use but haven't expired. Concurrent
# releases can exceed it.
MAX_SPARES = 64

# Longer TTLs get no spare lease, so that many short-lived programs don't fill the cluster's lease table.
MAX_SPARE_TTL_S = 60.0

# A lock gets a spare lease only if it is released twice within this window, and the lease is usable only for
# this long. At lower rates, saving a request isn't worth a lease that may go unused.
REUSE_WINDOW_S = 1.0
_MAX_TRACKED_LOCKS = 64

# A spare lease is usable only for this fraction of its TTL, after which its first renewal is due.
_USABLE_TTL_FRACTION = 1 / 3


class SpareLease(NamedTuple):
    """A lease granted in advance for a lock. It has no keys and isn't renewed, so it expires if unused."""

    lock_name: str
    ttl_s: float
    lease_id: int
    requested_at: SuspendAwareTimestamp
    requested_at_unix_s: float

    @property
    def is_usable(self) -> bool:
        """Whether the lease is new enough to be used."""
        # After a gap in wall-clock time, this process may be one of several clones of a VM snapshot. They
        # shouldn't wait for the lock with the same lease, because any of them could revoke it.
        may_be_cloned = abs(time.time() - self.requested_at_unix_s) >= CLONE_SUSPECTED_AFTER_S
        max_age_s = min(REUSE_WINDOW_S, self.ttl_s * _USABLE_TTL_FRACTION)
        return not may_be_cloned and self.requested_at.age_s < max_age_s


class SpareLeasePool:
    """The spare leases of one client. Thread-safe."""

    def __init__(self) -> None:
        self._reset()
        register_fork_listener(self)

    def after_fork(self) -> None:
        """Discard all spare leases, because two processes with the same lease would both hold the lock."""
        self._reset()

    def _reset(self) -> None:
        self._mutex = create_native_lock()
        self._spares: list[SpareLease] = []
        # The time of each lock's last release, oldest first.
        self._released_at_s: dict[str, float] = {}

    def record_release(self, lock_name: str, ttl_s: float) -> bool:
        """Record the release of a lock, and return whether a spare lease is worth requesting."""
        now_s = time.monotonic()
        with self._mutex:
            previous_release_at_s = self._released_at_s.pop(lock_name, float("-inf"))
            was_just_released = now_s - previous_release_at_s < REUSE_WINDOW_S
            self._released_at_s[lock_name] = now_s
            if len(self._released_at_s) > _MAX_TRACKED_LOCKS:
                least_recent_lock = next(iter(self._released_at_s))
                del self._released_at_s[least_recent_lock]
            # Forget the spare leases that have expired.
            self._spares = [spare for spare in self._spares if spare.requested_at.age_s < spare.ttl_s]
            return was_just_released and ttl_s <= MAX_SPARE_TTL_S and len(self._spares) < MAX_SPARES

    def add(self, spare: SpareLease) -> None:
        with self._mutex:
            self._spares.append(spare)

    def pop_usable(self, lock_name: str, ttl_s: float) -> SpareLease | None:
        """Remove and return a recent spare lease for this lock and TTL, if there is one."""
        reset_if_forked()
        with self._mutex:
            for spare in self._spares:
                # A granted lease's TTL is rounded to milliseconds.
                if (spare.lock_name, spare.ttl_s) == (lock_name, round(ttl_s, 3)) and spare.is_usable:
                    self._spares.remove(spare)
                    return spare
        return None


class LockLease(AsyncKeptLease):
    """The lease for one acquisition of a lock: ``spare`` if given, otherwise a new lease.

    If ``spare_pool`` is given, revoking the lease may add the next spare lease to that pool.
    """

    def __init__(
        self,
        executor: RequestExecutor,
        lease_client: LeaseClientProtocol,
        spare_pool: SpareLeasePool | None,
        lock_name: str,
        ttl: Duration,
        *,
        spare: SpareLease | None,
    ) -> None:
        super().__init__(executor.runtime, lease_client, ttl, key=lock_name)
        self._executor = executor
        self._spare_pool = spare_pool
        self._lock_name = lock_name
        self._spare = spare
        # Set by the lock if a clone of this process has acquired it first with the same spare lease. Revoking
        # the lease would then release the clone's lock.
        self.is_held_by_clone = False

    async def _grant(self, timeout: Duration | None) -> tuple[int, SuspendAwareTimestamp]:
        """Return the lease's id, and when it was requested. A spare lease needs no request."""
        if self._spare is None:
            return await super()._grant(timeout)
        self.ttl_s = self._spare.ttl_s
        return self._spare.lease_id, self._spare.requested_at

    async def _revoke(self, lease: int, timeout: Duration) -> None:
        if self.is_held_by_clone:
            return
        pool = self._spare_pool
        if pool is not None and pool.record_release(self._lock_name, self.ttl_s):
            await self._revoke_and_request_spare(lease, pool, timeout)
        else:
            await super()._revoke(lease, timeout)

    async def _revoke_and_request_spare(self, lease_id: int, pool: SpareLeasePool, timeout: Duration) -> None:
        """Revoke a lease, and obtain a spare lease for ``pool`` with the same request."""
        spare_lease_query = build_query(
            new_ttl=encode_duration(self.ttl_s), new_key=encode_key(self._lock_name)
        )
        request = Request(
            "DELETE",
            f"/v1/leases/{lease_id}",
            spare_lease_query,
            # Send an idempotency key, unless the client has disabled them.
            accepts_idempotency_key=self._executor.generates_idempotency_keys,
            allows_websocket=True,
            is_release=True,
        )
        requested_at = SuspendAwareTimestamp()
        requested_at_unix_s = time.time()
        response = await self._executor.call_json(request, timeout)
        if spare_id := response.get("new_lease"):
            pool.add(
                SpareLease(self._lock_name, self.ttl_s, int(spare_id), requested_at, requested_at_unix_s)
            )
