"""Tasks that compete for one lock, over the same WebSockets as their clients' other calls.

They manage their leases themselves, because ``AsyncClient.lock`` reads the real clock.
"""

import asyncio
from contextlib import suppress
from random import Random

from raftkv.client.async_client import AsyncClient
from raftkv.consensus.types import InvariantViolation
from raftkv.errors import LockHeld, NoSuchLease
from tools.shared_client.workload import UNAVAILABLE

_TTL_S = 2.0
_TIMEOUT_S = 1.0

# A lease's guaranteed lifetime, allowing for clock drift.
_MIN_LEASE_LIFETIME_S = _TTL_S / 2
_WAITS_S = (0.0, 0.05, 0.5)
_MEAN_HOLD_S = 0.05

# Fraction of waits that are cancelled, and the mean delay before cancellation.
_CANCEL_PROBABILITY = 0.3
_CANCEL_AFTER_S = 0.03


class LockWorkload:
    """A lock workload that checks mutual exclusion, and that fencing tokens increase."""

    def __init__(self, name: str, random: Random) -> None:
        self._name = name
        self._random = random
        self._token = 0

        # The holder's lease id -> the time until which the lease is certainly valid.
        self._holders: dict[int, float] = {}

    async def step(self, client: AsyncClient) -> None:
        """Try to acquire the lock, and hold it briefly."""
        safe_until = asyncio.get_running_loop().time() + _MIN_LEASE_LIFETIME_S
        with suppress(*UNAVAILABLE, NoSuchLease):
            lease = (await client.grant(_TTL_S, key=self._name, timeout=_TIMEOUT_S)).lease
            with suppress(*UNAVAILABLE, LockHeld, TimeoutError):
                self._record_holder(lease, await self._acquire(client, lease), safe_until)
                await asyncio.sleep(self._random.expovariate(1 / _MEAN_HOLD_S))
            self._holders.pop(lease, None)
            await client.revoke(lease, timeout=_TIMEOUT_S)

    async def _acquire(self, client: AsyncClient, lease: int) -> int:
        """Acquire the lock and return the fencing token. Raises ``TimeoutError`` on cancellation."""
        random = self._random
        cancel_after_s = (
            random.expovariate(1 / _CANCEL_AFTER_S) if random.random() < _CANCEL_PROBABILITY else None
        )
        async with asyncio.timeout(cancel_after_s):
            wait_s = random.choice(_WAITS_S)
            holder = await client.locks.acquire(self._name, lease, wait=wait_s, timeout=_TIMEOUT_S)
        return holder.fencing_token

    def _record_holder(self, lease: int, token: int, safe_until: float) -> None:
        now = asyncio.get_running_loop().time()
        if now >= safe_until:
            return
        if any(now < until for until in self._holders.values()):
            raise InvariantViolation(f"the lease {lease} gets the lock, but it is held: {self._holders}")
        if token <= self._token:
            raise InvariantViolation(f"the fencing token {token} follows {self._token}")
        self._holders[lease] = safe_until
        self._token = token
