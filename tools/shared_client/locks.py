"""Tasks that wait for one lock, on the WebSockets that also carry the other calls of their clients."""

from __future__ import annotations

import asyncio
from random import Random

from raftkv.client.async_client import AsyncClient
from raftkv.client.errors import LockLost
from raftkv.client.recipes.locks import AsyncLock
from raftkv.consensus.types import InvariantBroken
from raftkv.errors import LockHeld, NoSuchLease
from tools.shared_client.workload import UNAVAILABLE

_TTL_S, _TIMEOUT_S = 2.0, 1.0
_WAITS_S = (0.0, 0.05, 0.5)
_MEAN_HOLD_S = 0.05

# This share of the waits is cancelled, after this time on average.
_CANCELLED, _CANCEL_AFTER_S = 0.3, 0.03


class SharedLock:
    """Checks that the lock has one holder at a time, and that its fencing tokens grow."""

    def __init__(self, name: str, random: Random) -> None:
        self.name = name
        self._random = random
        self._holder: AsyncLock | None = None
        self._token = 0

    async def step(self, client: AsyncClient) -> None:
        """Tries to get the lock, and holds it for a moment."""
        random = self._random
        lock = client.lock(self.name, ttl=_TTL_S, wait=random.choice(_WAITS_S))
        cancel_after_s = random.expovariate(1 / _CANCEL_AFTER_S) if random.random() < _CANCELLED else None
        try:
            async with asyncio.timeout(cancel_after_s):
                await lock.acquire(timeout=_TIMEOUT_S)
        except (LockHeld, LockLost, NoSuchLease, TimeoutError, *UNAVAILABLE):
            return
        if not lock.lost:
            self._note_holder(lock)
        await asyncio.sleep(random.expovariate(1 / _MEAN_HOLD_S))
        await lock.release()

    def _note_holder(self, lock: AsyncLock) -> None:
        if self._holder is not None and not self._holder.lost:
            raise InvariantBroken(f"two tasks hold {lock}")
        if lock.fencing_token <= self._token:
            raise InvariantBroken(f"the fencing token {lock.fencing_token} follows {self._token}")
        self._holder, self._token = lock, lock.fencing_token
