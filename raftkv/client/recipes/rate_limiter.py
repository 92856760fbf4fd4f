"""A rate limiter with fixed windows. The first permit begins a window, and the cluster ends it with a TTL.

| key | value |
|---|---|
| ``rate-limiters/{NAME}/window`` | the permits of this window, which is also the key's version |
| ``rate-limiters/{NAME}/limit`` | the rate and the length of this window |
| ``rate-limiters/{NAME}/waiting/LEASE`` | empty. Newcomers leave a permit for each such waiter |

Waiters queue for the lock ``rate-limiters/{NAME}/waiting``, and the first one watches the window.
"""

from __future__ import annotations

from math import inf
from typing import cast

from raftkv.base.durations import Duration, limit, seconds
from raftkv.client.calls.leases import AsyncKeptLease
from raftkv.client.calls.locks import AsyncLocks
from raftkv.client.encoding import whole_number
from raftkv.client.errors import RateLimited
from raftkv.client.operations import Get, GetRange, Increment, Put, Txn, Value, Version, absent
from raftkv.client.recipes.base import RecipeCalls, prefix_of, until_changed
from raftkv.client.results import Item, OpResult, RangeResult, TxnResult
from raftkv.client.runtime.interface import Runtime
from raftkv.errors import BadRequest, LockHeld
from raftkv.kv.store.lease import MIN_TTL_MS

MAX_RATE = 1_000_000_000
_WAITER_TTL_S = 10.0
_COUNTED_WAITERS = 500


class AsyncRateLimiter:
    """A limit that all processes share. Get one from ``AsyncClient.rate_limiter``. Tasks can share it.

    Attributes:
        name: The name of the limiter.
        rate: The number of permits in a window.
        per_s: The length of a window, in seconds.
    """

    def __init__(
        self, runtime: Runtime, calls: RecipeCalls, locks: AsyncLocks, name: str, *, rate: int, per: Duration
    ) -> None:
        self.name = name
        self.rate = whole_number("rate", rate, MAX_RATE)
        self.per_s = seconds(per)
        if self.per_s * 1000 < MIN_TTL_MS:
            raise ValueError(f"per must be at least {MIN_TTL_MS / 1000} s, got {per!r}")
        self._runtime = runtime
        self._calls = calls
        self._locks = locks
        prefix = prefix_of("rate-limiters", name)
        self._window, self._limit, self._waiting = f"{prefix}window", f"{prefix}limit", f"{prefix}waiting"
        self._text = f"{self.rate} per {round(self.per_s, 3):.15g} s"

    async def try_acquire(self) -> bool:
        """Take a permit if one is left, and no one waits for it. This is one write, or two if others wait.

        Returns:
            Whether this call has got a permit.

        Raises:
            BadRequest: The current window has another rate or length. Nothing was changed.
            RaftkvError: The call failed. It may have used up a permit.
        """
        return await self._try() is not None

    async def acquire(self, wait: Duration | None = None) -> int:
        """Take a permit, and wait for one if necessary. Those who wait get theirs in order.

        Args:
            wait: How long to wait, in seconds. None means no limit.

        Returns:
            A fencing token, which is larger for each later permit.

        Raises:
            RateLimited: There was no permit within ``wait``.
            BadRequest: The current window has another rate or length. Nothing was changed.
            RaftkvError: The call failed. It may have used up a permit.
        """
        wait_s = limit(wait)
        deadline = inf if wait_s is None else self._runtime.time() + wait_s
        if (token := await self._try()) is None and wait_s != 0:
            token = await self._queue_up(deadline)
        if token is None:
            raise RateLimited(f"the rate limiter {self.name!r} had no permit in time: it allows {self._text}")
        return token

    async def _try(self) -> int | None:
        """NB: waiters take their turns slowly. If all newcomers joined them, that would set the rate."""
        start, end = f"{self._waiting}/", f"{self._waiting}0"
        look = GetRange(start=start, end=end, limit=_COUNTED_WAITERS, keys_only=True), Get(self._window)
        first = Txn((Version(start, end=end) == 0,), (self._take(),), (*look, Get(self._limit)))
        result = await self._calls.commit(first)
        if self._has_permit(result):
            return result.revision
        if result.succeeded:
            return None
        waiters, window = cast("tuple[RangeResult, Item | None]", result.results[:2])
        if waiters.more or len(waiters.items) + (window.version if window else 0) >= self.rate:
            return None
        result = await self._calls.commit(self._take(leaving=len(waiters.items)))
        return result.revision if self._has_permit(result) else None

    async def _queue_up(self, deadline: float) -> int | None:
        lease = AsyncKeptLease(self._runtime, self._calls, _WAITER_TTL_S, self._waiting)
        try:
            await lease.start()
            await self._calls.commit(Txn(then=(Put(f"{self._waiting}/{lease.id}", b"", lease=lease.id),)))
            wait_s = None if deadline == inf else max(0.0, deadline - self._runtime.time())
            await self._locks.acquire(self._waiting, lease.id, wait=wait_s)
            while True:
                result = await self._calls.commit(self._take())
                if self._has_permit(result):
                    return result.revision
                if (left_s := deadline - self._runtime.time()) <= 0:
                    return None
                await until_changed(self._calls, self._window, result.revision, left_s)
        except LockHeld:
            return None
        finally:
            await self._runtime.clean_up(lease.stop())

    def _take(self, leaving: int = 0) -> Txn:
        """Its last operation writes if there is a permit, and otherwise reads the limit."""
        begin = Put(self._limit, self._text, ttl=self.per_s), Put(self._window, "1", ttl=self.per_s)
        has_room = Value(self._limit) == self._text, Version(self._window) < self.rate - leaving
        count = Txn(has_room, (Increment(self._window),), (Get(self._limit),))
        return Txn((absent(self._window),), begin, (count,))

    def _has_permit(self, last: OpResult) -> bool:
        while isinstance(last, TxnResult):
            last = last.results[-1]
        if isinstance(last, Item) and last.text != self._text:
            raise BadRequest(
                f"the rate limiter {self.name!r} is in use with {last.text}, not {self._text}. Nothing was "
                "changed. The limit can change when the window has ended"
            )
        return not isinstance(last, Item | None)
