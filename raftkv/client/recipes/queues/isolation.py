"""Lets a job that may crash its process run alone, so that it takes no other job with it.

All workers of a client share one lock. A worker holds it while it waits for a job, and while it runs one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

from raftkv.client.forks import register_fork_listener
from raftkv.client.runtime.interface import Notifier, Runtime, Timeout, expire_now

T = TypeVar("T")

# The wait is limited, because another job may hang, or wait for a job that the exclusive lock holds back.
_UPGRADE_TIMEOUT_S = 600.0


class WorkerLock:
    """A shared lock of the active workers, which one of them can upgrade to run alone. Threads may share it.

    A ``holder`` is any object that stands for one acquisition of the lock.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.after_fork()
        register_fork_listener(self)

    def after_fork(self) -> None:
        self._holders: set[object] = set()
        # These holders have tried to upgrade the lock. The first of them has succeeded.
        self._upgraders: list[object] = []
        self._changed = Notifier(self._runtime)

    @property
    def is_shared(self) -> bool:
        return not self._upgraders

    async def acquire(self, holder: object, wait: Callable[[], Awaitable[T]]) -> T:
        """Acquires the lock once it is shared, and returns the result of ``wait``.

        An upgrade cancels ``wait``, which is called again when the lock is shared again.
        """
        while True:
            await self._changed.wait_until(lambda: not self._upgraders)
            self._holders.add(holder)
            with suppress(TimeoutError):
                async with self._runtime.timeout(None) as timeout:
                    with self._changed.subscribe(partial(self._interrupt_if_upgrading, timeout)):
                        if not self._upgraders:
                            return await wait()
            self.release(holder)

    def _interrupt_if_upgrading(self, timeout: Timeout) -> None:
        if self._upgraders:
            expire_now(timeout)

    async def upgrade(self, holder: object) -> bool:
        """Makes the lock exclusive, and waits until the other holders have released it.

        Returns False if another holder has upgraded it first.
        """
        # Appending is atomic, so threads need no lock.
        self._upgraders.append(holder)
        if self._upgraders[0] is not holder:
            return False
        self._changed.notify()
        await self._changed.wait_until(lambda: len(self._holders) == 1, _UPGRADE_TIMEOUT_S)
        return True

    def release(self, holder: object) -> None:
        """Removes a holder, and ends its upgrade, if any. This may be repeated."""
        self._holders.discard(holder)
        with suppress(ValueError):
            self._upgraders.remove(holder)
        self._changed.notify()
