"""Blocking wrappers for locks, leader elections and automatically renewed leases.

A lock or lease belongs to the process that acquired it. In a forked child, it counts as lost.
"""

from raftkv.base.durations import Duration
from raftkv.client.calls.leases import AsyncKeptLease
from raftkv.client.errors import LockLost
from raftkv.client.locks.calls import AsyncElections, AsyncLocks
from raftkv.client.locks.lock import AsyncLeadership, AsyncLock, AsyncReadWriteLock, BaseLock
from raftkv.client.sync.wrapper import BlockingContextWrapper, BlockingWrapper, make_blocking
from raftkv.errors import LeaseLost


class _LeaseBackedWrapper[LockOrLeaseT: BaseLock | AsyncKeptLease](BlockingContextWrapper[LockOrLeaseT]):
    _exit_raises_in_forked_child = True

    @property
    def lost(self) -> bool:
        """Whether the lock or lease isn't held, as far as this process knows."""
        return self._is_forked_copy or self._inner.lost

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Wait until the lock or lease is lost or released.

        Args:
            timeout: How long to wait, in seconds. None means no limit.

        Returns:
            True if it is lost or released, and False on timeout.
        """
        return self._is_forked_copy or self._runner.run(self._inner.wait_lost(timeout))


class KeptLease(_LeaseBackedWrapper[AsyncKeptLease]):
    """A lease that is renewed in the background. Get one from the client's ``kept_lease``.

    By default, the lease is lost when the cluster reports it gone, or one TTL after the last confirmed
    renewal was *sent*. That is never later than its expiry in the cluster, however slow the network is. It is
    also lost as soon as the client switches to a restored or recovered cluster.

    With ``survives_outages``, renewals are retried indefinitely, so an outage causes no loss. The lease may
    then expire in the cluster before this client notices, so don't use it for mutual exclusion.

    A C call that holds the GIL blocks renewals, so the TTL must be longer than any such call.
    """

    _fork_error_type = LeaseLost

    @property
    def id(self) -> int:
        """The id of the lease. Reading this raises ``LeaseLost`` before the lease is granted."""
        return self._inner.id

    @property
    def ttl_s(self) -> float:
        """How long the lease lives after each renewal, in seconds."""
        return self._inner.ttl_s

    @property
    def valid_until(self) -> float:
        """The ``time.monotonic()`` at which ``lost`` becomes true, unless the lease is renewed first.

        This is normally ``renewed_until``, or ``inf`` with ``survives_outages``. It is ``-inf`` before the
        grant, and once the lease is stopped or known to be lost.
        """
        return self._inner.valid_until

    @property
    def renewed_until(self) -> float:
        """The ``time.monotonic()`` at which the last confirmed renewal expires, or 0 before the grant.

        Unlike ``valid_until``, this isn't affected by a loss or by ``survives_outages``.
        """
        return self._inner.renewed_until

    @property
    def why_lost(self) -> str:
        """Why the lease was lost, and when, if that was recorded. Only meaningful if ``lost`` is true."""
        return self._inner.why_lost

    check = make_blocking(AsyncKeptLease.check)
    track_lock = make_blocking(AsyncKeptLease.track_lock)
    start = make_blocking(AsyncKeptLease.start, binds_to_process=True)
    # Both revoke the lease. If that fails, ``end`` raises, whereas ``stop`` lets the lease expire.
    stop = make_blocking(AsyncKeptLease.stop)
    end = make_blocking(AsyncKeptLease.end)


class _BaseBlockingLock[LockT: BaseLock](_LeaseBackedWrapper[LockT]):
    _fork_error_type = LockLost

    @property
    def name(self) -> str:
        """The name of the lock or election."""
        return self._inner_without_fork_check.name

    @property
    def fencing_token(self) -> int:
        """A number that increases with each new holder. Raises ``LockLost`` unless the lock was acquired.

        Pass it to the protected resource, which should reject tokens below the largest it has seen.
        """
        return self._inner.fencing_token

    @property
    def lease(self) -> int:
        """The id of the lock's lease. Raises ``LockLost`` unless the lock was acquired."""
        return self._inner.lease

    @property
    def valid_until(self) -> float:
        """The ``time.monotonic()`` until which the lock is guaranteed. Each renewal extends it."""
        return float("-inf") if self._is_forked_copy else self._inner.valid_until

    check = make_blocking(BaseLock.check)
    held = make_blocking(BaseLock.held)
    acquire = make_blocking(BaseLock.acquire, binds_to_process=True)
    release = make_blocking(BaseLock.release)


class Lock(_BaseBlockingLock[AsyncLock]):
    """A distributed lock, or a permit of a semaphore. Get one from ``Client.lock`` or ``semaphore``.

    Use it in a ``with`` block.
    """


class ReadWriteLock(BlockingWrapper[AsyncReadWriteLock]):
    """A lock for many readers or one writer. Get one from ``Client.read_write_lock``."""

    read = make_blocking(AsyncReadWriteLock.read, Lock)
    write = make_blocking(AsyncReadWriteLock.write, Lock)


class Leadership(_BaseBlockingLock[AsyncLeadership]):
    """A candidacy in an election. Get one from ``Client.campaign``.

    Within its ``with`` block, this client is the leader.
    """

    proclaim = make_blocking(AsyncLeadership.proclaim)


class Locks(BlockingWrapper[AsyncLocks]):
    """``client.locks``: low-level lock operations, for a lease that you renew yourself."""

    acquire = make_blocking(AsyncLocks.acquire)
    release = make_blocking(AsyncLocks.release)


class Elections(BlockingWrapper[AsyncElections]):
    """``client.elections``: low-level election operations, for a lease that you renew yourself."""

    info = make_blocking(AsyncElections.info)
    acquire = make_blocking(AsyncElections.acquire)
    release = make_blocking(AsyncElections.release)
    proclaim = make_blocking(AsyncElections.proclaim)
