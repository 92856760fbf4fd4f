"""Kept leases: leases that the client renews in the background, and monitors for loss.

For example, a lease with a TTL of 9 s is requested at time 0. Its first renewal is sent at 3 s, and confirmed
at 4 s. Times count from the send, so the lease is now valid until 12 s, and the next renewal is due at 6 s.
Unless another renewal is confirmed by 12 s, the lease is lost.

A restore or a recovery gives the cluster a new id. When the client adopts that id (a *cluster switch*), its
existing leases are lost too.
"""

import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from types import TracebackType
from typing import Protocol

from raftkv.base.durations import Duration, to_seconds, to_timeout_s
from raftkv.client.encoding import Key, decode_key, encode_key
from raftkv.client.errors import Unreachable
from raftkv.client.logs import logger
from raftkv.client.results import DeleteResult, LeaseInfo
from raftkv.client.retry_state import RetryState, is_transient
from raftkv.client.runtime.background import BackgroundService
from raftkv.client.runtime.interface import NextStepTiming, Notifier, Runtime, expire_now
from raftkv.client.runtime.suspends import (
    SUSPEND_CHECK_INTERVAL_S,
    SuspendAwareTimestamp,
    suspend_aware_sleep,
    suspend_aware_timeout,
)
from raftkv.errors import LeaseLost, NoSuchLease, RaftkvError
from raftkv.protocol.cluster_id import ClusterIdPin

_RENEWALS_PER_TTL = 3
_TRANSIENT_RETRY_DELAY_S = 0.05
# A renewal is retried less often after a non-transient error, because a person has to fix the cause.
_NON_TRANSIENT_RETRIES_PER_TTL = 10
_CLUSTER_SWITCH_REASON = "the cluster was restored from a backup or recovered"


class LeaseClientProtocol(Protocol):
    """The part of ``AsyncClient`` that ``AsyncKeptLease`` uses, including some of its private members."""

    @property
    def _cluster_tracker(self) -> ClusterIdPin:
        """The tracker of the cluster id, which changes after a restore or a recovery."""

    async def grant(
        self, ttl: Duration, *, key: Key | None = None, timeout: Duration | None = None
    ) -> LeaseInfo: ...

    async def keep_alive(self, lease: int, *, timeout: Duration | None = None) -> LeaseInfo: ...

    async def revoke(self, lease: int, *, timeout: Duration | None = None) -> DeleteResult: ...

    def _timeout_on_shutdown(self) -> AbstractAsyncContextManager[None]:
        """Return a context manager that applies a short timeout once the client is shutting down."""

    def _new_retry_state(self, description: str) -> RetryState: ...

    def _get_lease_group(self, lease: int) -> str:
        """Identify the Raft group that owns the lease. Only a sharded store has several groups."""


class AsyncKeptLease(BackgroundService):
    """A lease that is renewed in the background. Get one from the client's ``kept_lease``.

    By default, the lease is lost when the cluster reports it gone, or one TTL after the last confirmed
    renewal was *sent*. That is never later than its expiry in the cluster, however slow the network is.
    System suspend counts toward the TTL. The lease is also lost as soon as the client switches to a restored
    or recovered cluster.

    With ``survives_outages``, renewals are retried indefinitely, so an outage causes no loss. The lease may
    then expire in the cluster before this client notices, so don't use it for mutual exclusion.

    A call into C code that holds the GIL blocks renewals, so the TTL must be longer than any such call.
    """

    def __init__(
        self,
        runtime: Runtime,
        client: LeaseClientProtocol,
        ttl: Duration,
        key: Key | None = None,
        *,
        survives_outages: bool = False,
        get_abandon_reason: Callable[[], str] = lambda: "",
        renewals_per_ttl: int | None = None,
    ) -> None:
        super().__init__(runtime)
        self._client = client
        # A key that will be attached to the lease. In a sharded store, it selects the lease's group.
        self._routing_key = key
        self._survives_outages = survives_outages
        # Called before each renewal. Returns a reason to abandon the lease, or "" to renew it.
        self._get_abandon_reason = get_abandon_reason
        self._renewals_per_ttl = renewals_per_ttl or _RENEWALS_PER_TTL
        self.ttl_s = to_seconds(ttl)
        self._lease_id: int | None = None
        self._granting_cluster_id: str | None = None
        # The grant counts as the first renewal.
        self._confirmed_renewal_sent_at: SuspendAwareTimestamp | None = None
        # Whether the lease was stopped, or its loss was noticed. The clock can make ``lost`` true earlier.
        self._has_ended = False
        self._end_notifier = Notifier(self._runtime)
        self._loss_reason: str | None = None
        # The previous renewal's error, unless transient. It explains a loss better than the final timeout.
        self._last_non_transient_error: RaftkvError | None = None
        self._tracked_fencing_tokens: frozenset[int] = frozenset()
        # Service registrations set this hook. It receives the response to each renewal sent afterwards.
        self._on_renewal: Callable[[LeaseInfo], Awaitable[None]] | None = None

    @property
    def id(self) -> int:
        """The id of the lease. Reading this raises ``LeaseLost`` before the lease is granted."""
        if self._lease_id is None:
            raise LeaseLost("the lease was not granted yet")
        return self._lease_id

    @property
    def lost(self) -> bool:
        """Whether the lease has ended or may have ended. This is also true before it is granted."""
        return time.monotonic() >= self.valid_until

    @property
    def valid_until(self) -> float:
        """The ``time.monotonic()`` at which ``lost`` becomes true, unless the lease is renewed first.

        This is normally ``renewed_until``, or ``inf`` with ``survives_outages``. It is ``-inf`` before the
        grant, and once the lease is stopped or known to be lost.
        """
        if self._lease_id is None or self._has_ended or self._has_switched_cluster:
            return float("-inf")
        return float("inf") if self._survives_outages else self.renewed_until

    @property
    def renewed_until(self) -> float:
        """The ``time.monotonic()`` at which the last confirmed renewal expires, or 0 before the grant.

        Unlike ``valid_until``, this isn't affected by a loss or by ``survives_outages``.
        """
        sent_at = self._confirmed_renewal_sent_at
        return 0.0 if sent_at is None else sent_at.adjusted_monotonic_s + self.ttl_s

    @property
    def why_lost(self) -> str:
        """Why the lease was lost, and when, if that was recorded. Only meaningful if ``lost`` is true."""
        if self._loss_reason is None and self._has_switched_cluster:
            return _CLUSTER_SWITCH_REASON
        return self._loss_reason or f"the lease was not renewed within its TTL of {self.ttl_s:g} s"

    @property
    def _has_switched_cluster(self) -> bool:
        """Whether the client now uses a different cluster than the one that granted the lease."""
        if not self._granting_cluster_id:
            return False
        current_cluster_id = self._client._cluster_tracker.id
        return bool(current_cluster_id) and current_cluster_id != self._granting_cluster_id

    def check(self) -> None:
        """Check that the lease is still valid, without sending a request.

        Raises:
            LeaseLost: The lease has ended, or may have ended.
        """
        if self.lost:
            raise LeaseLost(f"lease {self.id} is lost: {self.why_lost}")

    def track_lock(self, fencing_token: int) -> None:
        """Treat the lease as lost once a renewal shows that a lock or leadership was released, by anyone.

        Renewal then stops. This method sends no request.

        Args:
            fencing_token: The token that ``locks.acquire`` or ``elections.acquire`` returned for this lease.
        """
        self._tracked_fencing_tokens |= {fencing_token}

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Wait until the lease is lost or revoked.

        Args:
            timeout: How long to wait, in seconds. None means no limit.

        Returns:
            True if the lease was lost or revoked, or False if the wait timed out.
        """
        timeout_s = to_timeout_s(timeout)
        if self._task is None or self._runtime.owns_task(self._task):
            return await self._end_notifier.wait_until(lambda: self._has_ended, timeout_s)

        # The event loop that renewed the lease has exited, so just wait for the lease to expire.
        remaining_s = max(0.0, self.renewed_until - time.monotonic())
        sleep_s = remaining_s if timeout_s is None else min(remaining_s, timeout_s)
        await suspend_aware_sleep(self._runtime, sleep_s)
        return sleep_s >= remaining_s

    async def start(self, *, timeout: Duration | None = None) -> None:
        """Obtain the lease and start renewing it. Entering the context manager also does this.

        Args:
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Raises:
            RaftkvError: The lease wasn't granted. See the client's ``grant`` for the reasons.
        """
        if self._has_ended:
            # This is a restart. If a cluster switch ended the previous lease, its renewal task may still run.
            await super().stop()
        self._has_ended = False
        self._tracked_fencing_tokens = frozenset()

        lease_id, sent_at, cluster_id = await self._grant_and_identify_cluster(timeout)
        self._lease_id = lease_id
        self._granting_cluster_id = cluster_id

        # A slow grant uses up much of the TTL, so renew immediately. This happens if one node hung and
        # another granted the lease later.
        if sent_at.age_s > self.ttl_s / 2:
            renewal_sent_at = SuspendAwareTimestamp()
            with suppress(RaftkvError):
                await self._client.keep_alive(self._lease_id, timeout=timeout or self.ttl_s)
                sent_at = renewal_sent_at
        self._confirmed_renewal_sent_at = sent_at
        self._start_renewals(self._lease_id)

    async def _grant_and_identify_cluster(
        self, timeout: Duration | None
    ) -> tuple[int, SuspendAwareTimestamp, str]:
        """Request a new lease. Return its id, when the request was sent, and the granting cluster's id."""
        cluster_tracker = self._client._cluster_tracker
        while True:
            cluster_id_before_grant = cluster_tracker.id
            is_first_contact = not cluster_id_before_grant
            lease_id, sent_at = await self._grant(timeout)
            if is_first_contact:
                return lease_id, sent_at, cluster_tracker.id
            if cluster_tracker.id == cluster_id_before_grant:
                return lease_id, sent_at, cluster_id_before_grant
            # The client switched clusters during the request, so either may have granted the lease. Retry.

    async def _grant(self, timeout: Duration | None) -> tuple[int, SuspendAwareTimestamp]:
        """Request a new lease, and return its id and the time at which the request was sent."""
        sent_at = SuspendAwareTimestamp()
        lease_info = await self._client.grant(self.ttl_s, key=self._routing_key, timeout=timeout)
        self.ttl_s = lease_info.ttl_s
        return lease_info.lease, sent_at

    async def _revoke(self, lease: int, timeout: Duration) -> None:
        """Send the revocation. ``LockLease`` overrides this and ``_grant``, to obtain leases in advance."""
        await self._client.revoke(lease, timeout=timeout)

    async def stop(self, *, timeout: Duration | None = None) -> None:
        """Call ``end``, but ignore a failed revocation, after which the lease expires with its TTL.

        Args:
            timeout: The time limit in seconds. None means the TTL.
        """
        with suppress(RaftkvError):
            await self.end(self.ttl_s if timeout is None else timeout)

    async def end(self, timeout: Duration) -> None:
        """Stop renewing the lease and revoke it. For a best-effort variant that ignores errors, use ``stop``.

        Args:
            timeout: The time limit in seconds, capped at three seconds during graceful shutdown.

        Raises:
            RaftkvError: The revocation may have failed, in which case the lease expires after its TTL.
        """
        await self._runtime.shield(self._stop_and_revoke(timeout))

    async def _stop_and_revoke(self, timeout: Duration) -> None:
        await super().stop()
        if self._lease_id is not None and not self._has_ended:
            self._mark_ended()

            # An earlier attempt may have revoked the lease already.
            with suppress(NoSuchLease):
                async with self._client._timeout_on_shutdown():
                    await self._revoke(self._lease_id, timeout)

    def _mark_ended(self) -> None:
        self._has_ended = True
        self._end_notifier.notify()

    def _mark_lost(self, reason: str) -> None:
        if self._has_ended:
            return
        self._loss_reason = f"{reason} (noticed at {datetime.fromtimestamp(time.time(), UTC):%F %T} UTC)"
        key_suffix = (
            "" if self._routing_key is None else f" for {decode_key(encode_key(self._routing_key))!r}"
        )
        logger.warning("Lease %d%s is lost, along with its keys and locks: %s", self.id, key_suffix, reason)
        self._mark_ended()

    def _start_renewals(self, lease_id: int) -> None:
        """Start the periodic renewal task, and listen for cluster switches while it runs."""
        retry_state = self._client._new_retry_state(f"the renewal of lease {lease_id}")
        renew = partial(self._attempt_renewal, lease_id, retry_state)
        self._last_non_transient_error = None
        task = self._runtime.spawn_periodic(renew, self._next_renewal_delay())
        self._task = task
        listeners = self._client._cluster_tracker.switch_listeners

        def mark_lost_if_switched() -> None:
            # Waiters in another event loop or in the parent process can't be woken from here.
            if self._has_switched_cluster and self._runtime.owns_task(task):
                self._mark_lost(_CLUSTER_SWITCH_REASON)

        def clean_up(_: object) -> None:
            listeners.pop(mark_lost_if_switched, None)
            retry_state.clear()

        listeners[mark_lost_if_switched] = None  # the dict serves as an ordered set
        task.add_done_callback(clean_up)
        mark_lost_if_switched()

    def _next_renewal_delay(self, delay_s: float | None = None) -> NextStepTiming:
        """Return the delay before the next renewal: ``delay_s`` if given, otherwise the regular interval.

        The delay never extends past ``valid_until``.
        """
        now_s = time.monotonic()
        if delay_s is None:
            # The interval starts when the last renewal was sent, not when its response arrived. Otherwise the
            # latencies of two renewals would add up.
            last_sent_at_s = self.renewed_until - self.ttl_s
            delay_s = last_sent_at_s + self.ttl_s / self._renewals_per_ttl - now_s
        remaining_s = self.valid_until - now_s

        # In the blocking client, renewals with the same ``pool_key`` share a thread pool. A renewal with a
        # long TTL waits longer for an unresponsive node, and must not hold up renewals with a short TTL or
        # for another Raft group. Each group and range of TTLs therefore gets its own pool.
        group = self._client._get_lease_group(self.id)
        ttl_bucket = int(self.ttl_s).bit_length()  # 4-7 s, 8-15 s, and so on
        return NextStepTiming(
            delay_s=max(0.0, min(delay_s, remaining_s)), max_delay_s=remaining_s, pool_key=(group, ttl_bucket)
        )

    async def _attempt_renewal(self, lease_id: int, retry_state: RetryState) -> NextStepTiming | None:
        """Attempt a renewal, and return the delay before the next one, or None if the lease is lost."""
        loss_reason: str | None
        loss_reason = _CLUSTER_SWITCH_REASON if self._has_switched_cluster else self._get_abandon_reason()
        if loss_reason:
            self._mark_lost(loss_reason)
            return None
        sent_at = SuspendAwareTimestamp()

        # Capture both before sending. A lock or service registration that is added while the renewal is in
        # flight may be missing from the response, and must not be mistaken for a removed one.
        tracked_tokens = self._tracked_fencing_tokens
        on_renewal = self._on_renewal
        try:
            renewal = await self._send_keepalive(lease_id)
        except NoSuchLease:
            loss_reason = "the lease has expired or was revoked, or an earlier backup was restored"
        except RaftkvError as error:
            if not self.lost:
                return self._handle_renewal_error(error, retry_state)
            cause = self._last_non_transient_error or error
            loss_reason = f"the lease could not be renewed within its TTL of {self.ttl_s:g} s: {cause}"
        except RuntimeError as error:
            # The client was closed.
            loss_reason = f"the lease can't be renewed: {error}"
        else:
            loss_reason = self._find_loss_reason(renewal, tracked_tokens)
        if loss_reason:
            self._mark_lost(loss_reason)
            return None

        retry_state.record_success()
        self._confirmed_renewal_sent_at = sent_at
        self._last_non_transient_error = None
        if on_renewal is not None:
            await on_renewal(renewal)
        return self._next_renewal_delay()

    def _find_loss_reason(self, renewal: LeaseInfo, tracked_tokens: frozenset[int]) -> str | None:
        """Return why the lease counts as lost although ``renewal`` succeeded, or None if it is valid."""
        if self._has_switched_cluster:
            return _CLUSTER_SWITCH_REASON
        # None if the node can't tell, for example while the lease's shard is moving.
        held_tokens = renewal.fencing_tokens
        if held_tokens is not None and not tracked_tokens.issubset(held_tokens):
            # The lease no longer holds a lock or leadership that was passed to ``track_lock``.
            return "its entry was removed by a forced release or resignation"
        return None

    def _handle_renewal_error(self, error: RaftkvError, retry_state: RetryState) -> NextStepTiming:
        """Record the error unless it is transient, and return the delay before the retry."""
        if is_transient(error):
            self._last_non_transient_error = None
            return self._next_renewal_delay(_TRANSIENT_RETRY_DELAY_S)

        self._last_non_transient_error = error
        retry_state.record_failure(error)
        return self._next_renewal_delay(
            max(_TRANSIENT_RETRY_DELAY_S, self.ttl_s / _NON_TRANSIENT_RETRIES_PER_TTL)
        )

    async def _send_keepalive(self, lease_id: int) -> LeaseInfo:
        """Send a keepalive. It times out at ``renewed_until``, or after a TTL with ``survives_outages``."""
        remaining_s = self.ttl_s if self._survives_outages else self.renewed_until - time.monotonic()
        if remaining_s > 0:
            # The outer timeout only matters after a system suspend. It is slightly longer, so that the call
            # normally times out first, with a more informative error.
            with suppress(TimeoutError):
                async with suspend_aware_timeout(self._runtime, remaining_s + SUSPEND_CHECK_INTERVAL_S):
                    return await self._client.keep_alive(lease_id, timeout=remaining_s)
        raise Unreachable("no renewal was confirmed in time")

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Stop the lease. Raise ``LeaseLost`` if it was lost, unless the block raised another error."""
        was_lost = self.lost
        await self.stop()
        if was_lost and error is None:
            raise LeaseLost(f"lease {self._lease_id} was lost before its block ended: {self.why_lost}")


async def run_unless_lease_lost[T](lease: AsyncKeptLease, call: Callable[[], Awaitable[T]]) -> T | None:
    """Run ``call`` in this task and return its result, or abort it and return None if ``lease`` is lost."""
    # The timeout has no deadline. It expires, and so aborts ``call``, only when the lease ends.
    with suppress(TimeoutError):
        async with lease._runtime.timeout(None) as cancel_scope:
            with lease._end_notifier.subscribe(lambda: expire_now(cancel_scope)):
                if not lease._has_ended:
                    result = await call()

                    # Check again, because the lease may have expired while the response was in transit.
                    return None if lease.lost else result
    return None


@asynccontextmanager
async def start_lease_and_stop_on_error(
    lease: AsyncKeptLease, timeout: Duration | None = None
) -> AsyncIterator[None]:
    """Start ``lease`` for a block that attaches something to it, and stop it only if the block raises."""
    await lease.start(timeout=timeout)
    try:
        yield
    except BaseException:
        await lease._runtime.run_cleanup(lease.stop(timeout=timeout))
        raise
