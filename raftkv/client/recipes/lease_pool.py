"""Leases that are used for one thing at a time, and then again. That saves two writes for each use."""

from __future__ import annotations

import time
from contextlib import suppress

from raftkv.client.calls.leases import AsyncKeptLease, LeaseCalls
from raftkv.client.encoding import Key
from raftkv.client.forks import SNAPSHOT_S
from raftkv.client.runtime.interface import Runtime, Task


class LeasePool:
    """A pool of kept leases. Unused leases end within one TTL, so the pool needn't be closed.

    ``key`` is one of the keys that the leases are for, which selects their shard.

    A lease is only used again after a short pause. Otherwise copies of the process from a memory snapshot
    would share it, and find each other's jobs in its receipt.
    """

    def __init__(self, runtime: Runtime, calls: LeaseCalls, ttl_s: float, key: Key) -> None:
        self._runtime, self._calls, self._ttl_s, self._key = runtime, calls, ttl_s, key
        # Each lease has the ``time.time()`` at which it was given back.
        self._unused: list[tuple[AsyncKeptLease, float]] = []
        self._ending: Task[None] | None = None

    async def take(self) -> AsyncKeptLease:
        """Returns a lease without keys. The caller must stop the lease, or give it back."""
        self._forget_abandoned()
        while (unused := self._pop()) is not None:
            lease, since_s = unused
            if not lease.lost and abs(time.time() - since_s) < SNAPSHOT_S:
                return lease
            await lease.stop()
        lease = AsyncKeptLease(self._runtime, self._calls, self._ttl_s, self._key)
        await lease.start()
        return lease

    async def give_back(self, lease: AsyncKeptLease) -> None:
        """Keeps a lease for its next use. This doesn't fail, because the caller's work has succeeded."""
        self._unused.append((lease, time.time()))
        if self._ending is None:
            try:
                self._ending = self._runtime.spawn(self._end_later())
            except RuntimeError:
                # The process can't start the thread that would end the lease later.
                await self.end_unused()

    async def _end_later(self) -> None:
        await self._runtime.sleep(self._ttl_s)
        self._ending = None
        await self.end_unused()

    async def end_unused(self) -> None:
        """End the unused leases now."""
        await self._runtime.shield(self._end_unused())

    async def _end_unused(self) -> None:
        self._forget_abandoned()
        ending, self._ending = self._ending, None
        if ending is not None:
            await self._runtime.stop(ending)
        for lease, _ in list(iter(self._pop, None)):
            # ``RuntimeError`` means that the client is closed.
            with suppress(RuntimeError):
                await lease.stop()

    def _forget_abandoned(self) -> None:
        """Forgets leases that belong to the parent process, another event loop, or a closed client."""
        if (ending := self._ending) is not None and (ending.cancelled() or not self._runtime.owns(ending)):
            self._unused, self._ending = [], None

    def _pop(self) -> tuple[AsyncKeptLease, float] | None:
        try:
            # Popping is atomic, so threads need no lock.
            return self._unused.pop()
        except IndexError:
            return None
