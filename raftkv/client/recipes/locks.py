"""Locks and elections: each client has an entry in the lock, attached to a lease that is renewed in the
background.

Pitfall: a process that was paused may believe that it still holds a lock that has expired. So pass the
``fencing_token`` to whatever the lock protects, and let that reject tokens smaller than the largest one it
has seen. The token grows with every new holder.
"""

from __future__ import annotations

import os
import secrets
import socket
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from math import inf
from types import TracebackType
from typing import Self

from raftkv.base.durations import Duration, to_seconds, to_timeout_s
from raftkv.client.calls.leases import AsyncKeptLease, LeaseClient, run_unless_lost
from raftkv.client.calls.locks import build_proclaim_request, wait_until_acquired
from raftkv.client.encoding import Data, build_path, decode_field, encode_field, encode_value
from raftkv.client.errors import LockLost
from raftkv.client.http.executor import RequestExecutor
from raftkv.client.operations import Compare
from raftkv.client.recipes.spare_leases import REUSE_WINDOW_S, LockLease, SpareLease, SpareLeasePool
from raftkv.client.retry_state import RetryState
from raftkv.client.runtime.interface import Timeout, expire_now
from raftkv.errors import CrossShard, NoSuchLease, PermissionDenied, RaftkvError


class BaseLock:
    """The base of locks and leaderships: an entry in the lock at ``_path``. One task may use it at a time."""

    _path: str
    _description: str

    def __init__(
        self,
        caller: RequestExecutor,
        calls: LeaseClient,
        spares: SpareLeasePool,
        name: str,
        *,
        ttl: Duration,
        wait: Duration | None,
        value: Data | None = None,
        sharing: Mapping[str, object] | None = None,
    ) -> None:
        """``sharing`` has the fields of the request that let other clients hold the lock at the same time."""
        self.name = name
        self._sharing_fields = sharing or {}
        self._executor = caller
        self._calls = calls
        self._spare_leases = spares if value is None else None
        self._ttl = ttl
        self._wait_s = to_timeout_s(wait)
        self._value = None if value is None else encode_value(value)
        self._kept_lease: AsyncKeptLease | None = None
        self._fencing_token: int | None = None
        # A campaign has one record of errors for all of its terms.
        self._campaign_retry_state: RetryState | None = None
        # This is the key of the lock's entry.
        self._entry_key = b""
        # This is the reason for the last loss, or "" if there was none.
        self._loss_reason = ""
        self._cancel_scope: AbstractAsyncContextManager[Timeout] | None = None

    @property
    def fencing_token(self) -> int:
        """A number that grows with each new holder. Reading this raises ``LockLost`` unless it was acquired.

        Pass it to whatever the lock protects, and let that reject tokens below the largest one it has seen.
        """
        if self._fencing_token is None:
            raise self._make_lost_error()
        return self._fencing_token

    @property
    def lease(self) -> int:
        """The id of its lease. Reading this raises ``LockLost`` unless it was acquired."""
        if self._kept_lease is None:
            raise self._make_lost_error()
        return self._kept_lease.id

    @property
    def lost(self) -> bool:
        """Whether the lock isn't held, or no longer, as far as this process can know."""
        return self._fencing_token is None or self._kept_lease is None or self._kept_lease.lost

    @property
    def valid_until(self) -> float:
        """The ``time.monotonic()`` until which it is held at least. It moves on with each renewal."""
        return (
            float("-inf")
            if self._kept_lease is None or self._fencing_token is None
            else self._kept_lease.valid_until
        )

    def check(self) -> None:
        """Make sure that it is still held, as far as this process can know. This sends no request.

        Raises:
            LockLost: It isn't held, or another client may hold it by now.
        """
        if self.lost:
            raise self._make_lost_error()

    def held(self) -> Compare:
        """Create the condition that this client is still the holder, which the cluster checks.

        A transaction with this condition is safe even if the process is paused before it is sent.

        Returns:
            A condition for ``when`` of a transaction.

        Raises:
            LockLost: It was not acquired.
        """
        return Compare(self._entry_key, "fencing_token", "==", self.fencing_token)

    def _make_lost_error(self) -> LockLost:
        """Returns the error that says why the lock isn't held."""
        self._record_loss_reason()
        if self._loss_reason:
            return LockLost(f"{self} was lost, and others may hold it now: {self._loss_reason}")
        return LockLost(f"{self} is not held: acquire it first")

    def _record_loss_reason(self) -> None:
        if self._fencing_token is not None and self._kept_lease is not None and self._kept_lease.lost:
            self._loss_reason = self._kept_lease.why_lost

    def __str__(self) -> str:
        return f"the {self._description} {self.name!r}"

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Wait until it is lost or released.

        Args:
            timeout: How long to wait, in seconds. None means no limit.

        Returns:
            True if it is lost or released, and False if it is still held after that time.
        """
        kept = self._kept_lease
        return kept is None or await kept.wait_lost(timeout)

    async def acquire(self, *, timeout: Duration | None = None) -> int:
        """Wait until this client is the holder, as the beginning of its block does.

        Once it is in the queue, it outlasts outages and refusals until ``wait`` is over. If it loses its
        place, it queues again.

        Args:
            timeout: The time limit of each request, in seconds. None means the client's. If no ``wait`` is
                given, it also limits the wait.

        Returns:
            The fencing token.

        Raises:
            LockHeld: Another client was the holder for all of ``wait``.
            LockLost: The lease expired at the end of the wait. Or this object has lost it before, and must
                be released first.
            RuntimeError: This object already holds it or waits for it. Use one object for each task or
                thread.
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        if self._kept_lease is not None:
            if self._fencing_token is not None and self._kept_lease.lost:
                raise LockLost(f"{self._make_lost_error()}. Release it, then acquire it again")
            raise RuntimeError(
                f"this object already holds {self} or waits for it: use one object for each task"
            )
        self._loss_reason = ""
        if self._campaign_retry_state is not None:
            return await self._acquire_with_retries(self._campaign_retry_state, timeout)
        with self._executor.new_retry_state(str(self)) as setbacks:
            token = await self._acquire_with_retries(setbacks, timeout)
            setbacks.record_success()
        return token

    async def _acquire_with_retries(self, setbacks: RetryState, timeout: Duration | None) -> int:
        runtime = self._executor.runtime
        wait_s = to_timeout_s(timeout) if self._wait_s is None else self._wait_s
        deadline = setbacks.deadline = inf if wait_s is None else runtime.time() + wait_s
        while True:
            try:
                return await self._acquire_once(setbacks, wait_s, timeout)
            except RaftkvError as error:
                await runtime.sleep(setbacks.backoff_or_raise(error))
            wait_s = None if wait_s is None else max(0.0, deadline - runtime.time())

    async def _acquire_once(
        self, setbacks: RetryState, wait_s: float | None, timeout: Duration | None
    ) -> int:
        spare = (
            None if self._spare_leases is None else self._spare_leases.pop(self.name, to_seconds(self._ttl))
        )
        if spare is not None:
            began_s = self._executor.runtime.time()
            try:
                return await self._acquire_with_lease(setbacks, spare, wait_s, timeout)
            except (NoSuchLease, PermissionDenied, CrossShard):
                # The spare lease was revoked, is used by another client, or belongs to no shard, so a new
                # lease is tried. But a late error isn't the spare's fault: the request was accepted, and has
                # waited.
                if self._executor.runtime.time() - began_s > REUSE_WINDOW_S:
                    raise
        return await self._acquire_with_lease(setbacks, None, wait_s, timeout)

    async def _acquire_with_lease(
        self, setbacks: RetryState, spare: SpareLease | None, wait_s: float | None, timeout: Duration | None
    ) -> int:
        kept = self._kept_lease = LockLease(
            self._executor, self._calls, self._spare_leases, self.name, self._ttl, spare=spare
        )
        try:
            await kept.start(timeout=timeout)
            setbacks.retries_at_startup = True
            value = describe_process() if self._value is None else self._value
            if spare is not None:
                value += f" ({secrets.token_hex(6)})".encode()
            path = build_path(self._path, self.name)
            fields = {**encode_field("value", value), **self._sharing_fields}
            granted = await run_unless_lost(
                kept,
                lambda: wait_until_acquired(
                    self._executor, path, kept.id, wait_s, fields, timeout=timeout, retry_state=setbacks
                ),
            )
            if granted is None:
                raise LockLost(f"the place in the queue for {self} was lost: {kept.why_lost}")
            if spare is not None and decode_field(granted, "value") != value:
                kept.is_held_by_clone = True
                raise NoSuchLease(f"a copy of this process holds {self} with the spare lease")
            self._entry_key, self._fencing_token = decode_field(granted, "key"), int(granted["fencing_token"])
            kept.track_lock(self._fencing_token)
        except BaseException:
            self._kept_lease = None
            await self._executor.runtime.run_cleanup(kept.stop(timeout=timeout))
            raise
        return self._fencing_token

    async def release(self, *, timeout: Duration | None = None) -> None:
        """Release the lock for the next client. If no node responds, it is released after the TTL.

        Args:
            timeout: The time limit in seconds. None means the TTL.
        """
        self._record_loss_reason()
        kept, self._kept_lease, self._fencing_token = self._kept_lease, None, None
        if kept is not None:
            await kept.stop(timeout=timeout)

    async def __aenter__(self) -> Self:
        await self.acquire()
        runtime = self._executor.runtime
        # The block of a blocking client can't be interrupted.
        if not runtime.has_threads:
            block = self._cancel_scope = runtime.timeout(None)
            runtime.spawn(self._cancel_if_lost(block, await block.__aenter__()))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Raises ``LockLost`` if it was lost in the block, unless the block raised another error."""
        block, self._cancel_scope = self._cancel_scope, None
        was_lost = self.lost
        has_failed = error is not None
        if block is not None:
            try:
                await block.__aexit__(kind, error, trace)
            except TimeoutError:
                # The block's error is only the cancellation by ``_cancel_if_lost``.
                has_failed = False
        await self.release()
        if was_lost and not has_failed:
            raise LockLost(f"{self} was lost before its block ended: {self._loss_reason}")

    async def _cancel_if_lost(self, block: AbstractAsyncContextManager[Timeout], timeout: Timeout) -> None:
        await self.wait_lost()
        # The wait also ends when the lock is released, which must not cancel the block.
        if self._cancel_scope is block and self._kept_lease is not None and self._kept_lease.lost:
            expire_now(timeout)


def describe_process() -> bytes:
    """Returns the default value of a lock's holder: the process id and the host name."""
    return os.fsencode(f"process {os.getpid()} on {socket.gethostname()}")


class AsyncLock(BaseLock):
    """A distributed lock, or a permit of a semaphore. Get one from ``AsyncClient.lock`` or ``semaphore``.

    Use it in an ``async with`` block. If it is lost, the block is cancelled, and raises ``LockLost``.
    """

    _path = "/v1/locks"
    _description = "lock"


class AsyncReadWriteLock:
    """A lock for many readers or one writer. Get one from ``AsyncClient.read_write_lock``."""

    def __init__(self, lock: Callable[..., AsyncLock]) -> None:
        self._lock_factory = lock

    def read(self) -> AsyncLock:
        """Return a new lock for one reader, which isn't acquired yet. Up to 250 readers hold it together."""
        return self._lock_factory(sharing={"shared": True})

    def write(self) -> AsyncLock:
        """Return a new lock for one writer, which isn't acquired yet."""
        return self._lock_factory()


class AsyncLeadership(BaseLock):
    """A candidacy in an election. Get one from ``AsyncClient.campaign``.

    Within its ``async with`` block, this client is the leader. If that ends, the block is cancelled, and
    raises ``LockLost``.
    """

    _path = "/v1/elections"
    _description = "leadership of"

    async def proclaim(self, value: Data, *, timeout: Duration | None = None) -> None:
        """Change the value that other clients see, and remain the leader.

        Args:
            value: The new value, as bytes or text.
            timeout: The time limit in seconds. None means the client's.

        Raises:
            LockLost: This client knows that it isn't the leader.
            NotHolder: The cluster says that this client isn't the leader.
            NoSuchLease: The cluster says that the lease has ended.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
        self.check()
        request = build_proclaim_request(build_path(self._path, self.name), self.lease, encode_value(value))
        await self._executor.call(request, timeout)
