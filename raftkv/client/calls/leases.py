"""Leases that are renewed in the background."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from types import TracebackType
from typing import Protocol, TypeVar

from raftkv.base.cluster_id import ClusterIdTracker
from raftkv.base.durations import Duration, to_seconds, to_timeout_s
from raftkv.client.encoding import Key
from raftkv.client.errors import Unreachable
from raftkv.client.logs import logger
from raftkv.client.results import DeleteResult, LeaseInfo
from raftkv.client.retry_state import RetryState, is_transient
from raftkv.client.runtime.background import BackgroundService
from raftkv.client.runtime.interface import Notifier, Runtime, StepDelay, expire_now
from raftkv.client.runtime.suspends import (
    SUSPEND_CHECK_INTERVAL_S,
    Instant,
    suspend_aware_sleep,
    suspend_aware_timeout,
)
from raftkv.errors import LeaseLost, NoSuchLease, RaftkvError

T = TypeVar("T")

# A lease is renewed this many times per TTL.
_RENEWALS_PER_TTL = 3
_MIN_RETRY_DELAY_S = 0.05
_CLUSTER_SWITCHED = "the cluster was restored from a backup or recovered"


class LeaseClient(Protocol):
    """The methods of the client that a kept lease needs."""

    @property
    def _known_cluster(self) -> ClusterIdTracker: ...

    async def grant(
        self, ttl: Duration, *, key: Key | None = None, timeout: Duration | None = None
    ) -> LeaseInfo: ...

    async def keep_alive(self, lease: int, *, timeout: Duration | None = None) -> LeaseInfo: ...

    async def revoke(self, lease: int, *, timeout: Duration | None = None) -> DeleteResult: ...

    def _limit_release_time(self) -> AbstractAsyncContextManager[None]: ...

    def _new_retry_state(self, what: str) -> RetryState: ...

    def _get_lease_group(self, lease: int) -> str: ...


class AsyncKeptLease(BackgroundService):
    """A lease that is renewed in the background. Get one from the client's ``kept_lease``.

    It counts as lost when the cluster says so, or when the TTL has passed since the last confirmed renewal
    was *sent*. That is never later than the cluster ends it, however slow the network is. A suspend of
    the machine counts toward the TTL. The lease is also lost as soon as the client switches to a restored or
    recovered cluster.

    A call into C code that doesn't release the interpreter lock stops the renewals, so the TTL must be longer
    than any such call.
    """

    def __init__(
        self,
        runtime: Runtime,
        calls: LeaseClient,
        ttl: Duration,
        key: Key | None = None,
        *,
        survives_outages: bool = False,
        # ``why_give_up`` is called before each renewal. It returns a reason to give up, or "" to renew.
        get_abandon_reason: Callable[[], str] = lambda: "",
    ) -> None:
        super().__init__(runtime)
        self._client = calls
        self._key = key
        self._survives_outages = survives_outages
        self._get_abandon_reason = get_abandon_reason
        self.ttl_s = to_seconds(ttl)
        self._lease: int | None = None
        # The id of the cluster that granted the lease.
        self._cluster_id = ""
        # This is when the grant or the last confirmed renewal was sent.
        self._renewed_at: Instant | None = None
        self._has_ended = False
        self._changed = Notifier(self._runtime)
        self._loss_reason = ""
        # If the previous renewal was refused, that explains a loss better than the end of the time does.
        self._last_rejection: RaftkvError | None = None
        self._tracked_tokens: frozenset[int] = frozenset()
        # Called with the response to each renewal that was sent after it was set.
        self._on_renewal: Callable[[LeaseInfo], Awaitable[None]] | None = None

    @property
    def id(self) -> int:
        """The id of the lease. Reading this raises ``LeaseLost`` before the lease is granted."""
        if self._lease is None:
            raise LeaseLost("the lease was not granted yet")
        return self._lease

    @property
    def lost(self) -> bool:
        """Whether the lease has ended or may have ended. This is also true before it is granted."""
        return time.monotonic() >= self.valid_until

    @property
    def valid_until(self) -> float:
        """The ``time.monotonic()`` until which the lease certainly lives, or ``-inf`` if it is lost."""
        if self._lease is None or self._has_ended or self._has_switched_cluster:
            return float("-inf")
        return float("inf") if self._survives_outages else self.renewed_until

    @property
    def renewed_until(self) -> float:
        """The ``time.monotonic()`` at which the last confirmed renewal ends, even if the lease is lost."""
        return 0.0 if self._renewed_at is None else self._renewed_at.monotonic_s + self.ttl_s

    @property
    def why_lost(self) -> str:
        """If the lease is lost, a text that says when and why."""
        if not self._loss_reason and self._has_switched_cluster:
            return _CLUSTER_SWITCHED
        return self._loss_reason or f"the lease was not renewed within its TTL of {self.ttl_s:g} s"

    @property
    def _has_switched_cluster(self) -> bool:
        return bool(self._cluster_id) and self._client._known_cluster.id not in ("", self._cluster_id)

    def check(self) -> None:
        """Make sure that the lease is still alive. This sends no request.

        Raises:
            LeaseLost: The lease has ended, or may have ended.
        """
        if self.lost:
            raise LeaseLost(f"lease {self.id} is lost: {self.why_lost}")

    def track_lock(self, fencing_token: int) -> None:
        """Treat the lease as lost once a renewal shows that a lock or leadership was released, by anyone.

        The lease is then no longer renewed. This sends no request, and has no effect with nodes of 0.3.0.

        Args:
            fencing_token: The token that ``locks.acquire`` or ``elections.acquire`` returned for this lease.
        """
        self._tracked_tokens |= {fencing_token}

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Wait until the lease is lost or revoked.

        Args:
            timeout: How long to wait, in seconds. None means no limit.

        Returns:
            True if it is lost or revoked, and False if it still lives after that time.
        """
        timeout_s = to_timeout_s(timeout)
        if self._task is None or self._runtime.owns_task(self._task):
            return await self._changed.wait_until(lambda: self._has_ended, timeout_s)

        # The event loop that renewed the lease has ended, so the lease just runs out.
        left_s = max(0.0, self.renewed_until - time.monotonic())
        await suspend_aware_sleep(self._runtime, left_s if timeout_s is None else min(left_s, timeout_s))
        return timeout_s is None or left_s <= timeout_s

    async def start(self, *, timeout: Duration | None = None) -> None:
        """Get the lease and start to renew it, as the beginning of its block does.

        Args:
            timeout: The time limit in seconds. None means the client's.

        Raises:
            RaftkvError: The lease wasn't granted, for one of the reasons that the client's ``grant`` lists.
        """
        if self._has_ended:
            # After a cluster switch, the previous lease's renewal may still be scheduled.
            await super().stop()
        self._has_ended = False
        self._tracked_tokens = frozenset()

        # If the client switches clusters during the request, either one may have granted the lease.
        cluster = self._client._known_cluster
        while True:
            cluster_id = cluster.id
            lease, sent = await self._grant(timeout)
            if cluster_id in ("", cluster.id):
                break
        self._lease = lease
        self._cluster_id = cluster_id or cluster.id

        # A slow grant leaves little of the TTL, so renew at once. This happens if one node hung, and another
        # granted the lease later.
        if sent.age_s > self.ttl_s / 2:
            now = Instant()
            with suppress(RaftkvError):
                await self._client.keep_alive(self._lease, timeout=timeout or self.ttl_s)
                sent = now
        self._renewed_at = sent
        self._start_renewals(self._lease)

    async def _grant(self, timeout: Duration | None) -> tuple[int, Instant]:
        """Get a new lease. Returns its id, and the time at which the request was sent."""
        sent = Instant()
        granted = await self._client.grant(self.ttl_s, key=self._key, timeout=timeout)
        self.ttl_s = granted.ttl_s
        return granted.lease, sent

    async def _revoke(self, lease: int, timeout: Duration) -> None:
        await self._client.revoke(lease, timeout=timeout)

    async def stop(self, *, timeout: Duration | None = None) -> None:
        """Stop the renewals, and revoke the lease. If no node responds, it ends after its TTL.

        Args:
            timeout: The time limit in seconds. None means the TTL.
        """
        with suppress(RaftkvError):
            await self.end(self.ttl_s if timeout is None else timeout)

    async def end(self, timeout: Duration) -> None:
        """Stop the renewals and revoke the lease, and report if that fails.

        Args:
            timeout: The time limit in seconds. During an orderly stop, it is three seconds at most.

        Raises:
            RaftkvError: The lease may not be revoked. In that case, it ends after its TTL.
        """
        await self._runtime.shield(self._stop_and_revoke(timeout))

    async def _stop_and_revoke(self, timeout: Duration) -> None:
        await super().stop()
        if self._lease is not None and not self._has_ended:
            self._mark_ended()

            # An earlier attempt may have revoked the lease already.
            with suppress(NoSuchLease):
                async with self._client._limit_release_time():
                    await self._revoke(self._lease, timeout)

    def _mark_ended(self) -> None:
        self._has_ended = True
        self._changed.notify()

    def _mark_lost(self, reason: str) -> None:
        if self._has_ended:
            return
        self._loss_reason = f"{reason} (noticed at {datetime.fromtimestamp(time.time(), UTC):%F %T} UTC)"
        purpose = "" if self._key is None else f" for {self._key!r}"
        logger.warning("Lease %d%s is lost, and so is all that it holds: %s", self.id, purpose, reason)
        self._mark_ended()

    def _start_renewals(self, lease: int) -> None:
        setbacks = self._client._new_retry_state(f"the renewal of lease {lease}")
        renew = partial(self._renew, lease, setbacks)
        self._last_rejection = None
        task = self._runtime.spawn_periodic(renew, self._next_renewal_delay())
        self._task = task
        listeners = self._client._known_cluster.switch_listeners

        def check_cluster() -> None:
            # Waiters in another event loop or in the parent process can't be woken from here.
            if self._has_switched_cluster and self._runtime.owns_task(task):
                self._mark_lost(_CLUSTER_SWITCHED)

        def clean_up(_: object) -> None:
            listeners.pop(check_cluster, None)
            setbacks.clear()

        listeners[check_cluster] = None
        task.add_done_callback(clean_up)
        check_cluster()

    def _next_renewal_delay(self, delay_s: float | None = None) -> StepDelay:
        """Returns the pause before the next renewal. Without ``delay_s``, that is the regular one."""
        now = time.monotonic()
        if delay_s is None:
            # NB: times count from the request, not from its response. Otherwise the delays of two renewals
            # would add up.
            delay_s = self.renewed_until - self.ttl_s + self.ttl_s / _RENEWALS_PER_TTL - now
        left_s = self.valid_until - now

        # A renewal only waits behind those with a similar TTL, which leave a silent node just as early.
        lane = self._client._get_lease_group(self.id), int(self.ttl_s).bit_length()
        return StepDelay(max(0.0, min(delay_s, left_s)), left_s, lane)

    async def _renew(self, lease: int, setbacks: RetryState) -> StepDelay | None:
        """Tries one renewal. Returns the pause before the next one, or None if the lease is lost."""
        reason = _CLUSTER_SWITCHED if self._has_switched_cluster else self._get_abandon_reason()
        if not reason:
            sent = Instant()

            # Read these first: the response may lack an entry that is created while the renewal is in flight.
            tracked_tokens = self._tracked_tokens
            on_renewal = self._on_renewal
            try:
                renewal = await self._renew_once(lease)
            except NoSuchLease:
                reason = "the lease has expired or was revoked, or an earlier backup was restored"
            except RaftkvError as error:
                if not self.lost:
                    return self._handle_renewal_error(error, setbacks)
                cause = self._last_rejection or error
                reason = f"the lease could not be renewed within its TTL of {self.ttl_s:g} s: {cause}"
            except RuntimeError as error:
                # The client was closed.
                reason = f"the lease can't be renewed: {error}"
            else:
                if self._has_switched_cluster:
                    reason = _CLUSTER_SWITCHED
                elif renewal.fencing_tokens is not None and tracked_tokens.difference(renewal.fencing_tokens):
                    reason = "its entry was removed by a forced release or resignation"
                else:
                    setbacks.record_success()
                    self._renewed_at, self._last_rejection = sent, None
                    if on_renewal is not None:
                        await on_renewal(renewal)
                    return self._next_renewal_delay()
        self._mark_lost(reason)
        return None

    def _handle_renewal_error(self, error: RaftkvError, setbacks: RetryState) -> StepDelay:
        self._last_rejection = None if is_transient(error) else error
        if self._last_rejection is None:
            return self._next_renewal_delay(_MIN_RETRY_DELAY_S)

        # A refusal gets a longer pause, because a person must correct it.
        setbacks.record_failure(error)
        return self._next_renewal_delay(max(_MIN_RETRY_DELAY_S, self.ttl_s / 10))

    async def _renew_once(self, lease: int) -> LeaseInfo:
        left_s = self.ttl_s if self._survives_outages else self.renewed_until - time.monotonic()
        if left_s > 0:
            # Without a suspend, the call's own timeout comes first, whose error says more.
            with suppress(TimeoutError):
                async with suspend_aware_timeout(self._runtime, left_s + SUSPEND_CHECK_INTERVAL_S):
                    return await self._client.keep_alive(lease, timeout=left_s)
        raise Unreachable("no renewal was answered in time")

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Raises ``LeaseLost`` if the lease was lost in the block, unless the block raised another error."""
        was_lost = self.lost
        await self.stop()
        if was_lost and error is None:
            raise LeaseLost(f"lease {self._lease} was lost before its block ended: {self.why_lost}")


async def run_unless_lost(lease: AsyncKeptLease, call: Callable[[], Awaitable[T]]) -> T | None:
    """Run ``call`` in this task, and return its result. Returns None as soon as ``lease`` is lost."""
    with suppress(TimeoutError):
        async with lease._runtime.timeout(None) as timeout:
            with lease._changed.subscribe(lambda: expire_now(timeout)):
                if not lease._has_ended:
                    result = await call()

                    # The response may be old, so the lease is checked again.
                    return None if lease.lost else result
    return None


@asynccontextmanager
async def start_with_rollback(lease: AsyncKeptLease, timeout: Duration | None = None) -> AsyncIterator[None]:
    """Start ``lease``, for a block that attaches something to it. It is stopped only if the block fails."""
    await lease.start(timeout=timeout)
    try:
        yield
    except BaseException:
        await lease._runtime.run_cleanup(lease.stop(timeout=timeout))
        raise
