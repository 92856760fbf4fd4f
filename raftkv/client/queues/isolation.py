"""Job isolation: a job that may crash its process runs alone, so that a crash affects no other job.

The cluster decides which jobs are suspect (``must_run_alone`` in ``features/queues/view.py``).

All workers of a client share one ``JobIsolationLock``. They hold it in shared mode while waiting for or
running a job, and upgrade it to exclusive mode to run a job alone.

The store can't tell which job has killed a process, so without isolation, all its jobs would keep dying
together. Isolating after every crash would stall a busy worker for each job of a failed host.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from raftkv.client.forks import register_fork_listener
from raftkv.client.runtime.interface import Notifier, Runtime, Timeout, expire_now

# How long an upgrade waits for the other holders before it proceeds anyway. Another job may hang, or may wait
# for a job that the exclusive lock blocks.
_UPGRADE_TIMEOUT_S = 600.0


class JobIsolationLock:
    """A shared lock held by active workers, which one holder can upgrade to exclusive mode. Thread-safe.

    A ``holder`` is any object that identifies one acquisition of the lock.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.after_fork()
        register_fork_listener(self)

    def after_fork(self) -> None:
        """Initialize the lock as unheld. A forked child doesn't run its parent's workers."""
        self._holders: set[object] = set()
        # The holders that have requested an upgrade. Only the first succeeds.
        self._upgraders: list[object] = []
        self._notifier = Notifier(self._runtime)

    @property
    def allows_new_holders(self) -> bool:
        return not self._upgraders

    async def acquire_shared_and_fetch[T](self, holder: object, fetch_job: Callable[[], Awaitable[T]]) -> T:
        """Acquire the lock in shared mode, and return the result of ``fetch_job`` with the lock still held.

        If another holder upgrades meanwhile, cancel ``fetch_job``, release the lock, and start over once
        exclusive mode has ended. The caller must call ``release``, even after an error.
        """
        while True:
            await self._notifier.wait_until(lambda: not self._upgraders)
            self._holders.add(holder)
            with suppress(TimeoutError):
                # The timeout has no deadline, and serves as a cancel scope that ``expire_now`` triggers.
                async with self._runtime.timeout(None) as cancel_scope:
                    with self._notifier.subscribe(partial(self._interrupt_if_upgrading, cancel_scope)):
                        if not self._upgraders:
                            return await fetch_job()
            self.release(holder)

    def _interrupt_if_upgrading(self, cancel_scope: Timeout) -> None:
        if self._upgraders:
            expire_now(cancel_scope)

    async def try_upgrade(self, holder: object) -> bool:
        """Make the lock exclusive, and wait up to ``_UPGRADE_TIMEOUT_S`` for other holders to release it.

        Return False if another holder upgraded first. Otherwise return True, even if the wait timed out.
        """
        # Appending is atomic, so threads need no lock.
        self._upgraders.append(holder)
        if self._upgraders[0] is not holder:
            return False
        self._notifier.notify()
        await self._notifier.wait_until(lambda: len(self._holders) == 1, _UPGRADE_TIMEOUT_S)
        return True

    def release(self, holder: object) -> None:
        """Remove a holder, and end its upgrade, if any. Idempotent."""
        self._holders.discard(holder)
        with suppress(ValueError):
            self._upgraders.remove(holder)
        self._notifier.notify()
