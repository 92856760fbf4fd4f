"""Job isolation: a job that may crash its process runs alone, so that a crash affects no other job.

The store can't tell which job has killed a process, so without isolation, all its jobs would keep dying
together. After two crashes in a row, the cluster calls a job a *suspect* (``must_run_alone`` in
``features/queues/view.py``). Isolating after one would stall a busy worker for each job of a failed host.

All workers of a client share one ``JobIsolationLock``. They hold it in shared mode while waiting for or
running a job, and upgrade it for a suspect:

- The upgrade keeps new jobs out for ten minutes, which include the wait for the running ones. Any job may
  hang, or wait for a job that the lock blocks.
- Until it ends, there is no second upgrade. A crash can make a suspect a dead letter, so two never run
  together. The client releases the second, and avoids its queue, where that job is next again.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf

from raftkv.client.forks import register_fork_listener
from raftkv.client.runtime.interface import Notifier, Runtime, Timeout, expire_now

MAX_EXCLUSIVE_S = 600.0

# A timer may fire slightly early. Waiting at least this long for the rest avoids a busy loop.
_MIN_WAIT_S = 0.001


@dataclass(frozen=True, slots=True, eq=False)
class Upgrade:
    """One suspect's use of the lock. Until it ends, no worker claims from ``avoided_queues``."""

    holder: object
    exclusive_until_s: float
    avoided_queues: set[str] = field(default_factory=set)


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
        # The holders that have started a job. The others release the lock as soon as it is upgraded.
        self._running_holders: set[object] = set()
        # The requested upgrades. Only the first succeeds.
        self._upgrades: list[Upgrade] = []
        self._notifier = Notifier(self._runtime)
        self._avoided_queues_notifier = Notifier(self._runtime)

    @property
    def _upgrade(self) -> Upgrade | None:
        # Unlike a check and a lookup, this is atomic.
        return next(iter(self._upgrades), None)

    @property
    def _remaining_exclusive_s(self) -> float:
        return 0.0 if (upgrade := self._upgrade) is None else upgrade.exclusive_until_s - self._runtime.time()

    @property
    def allows_new_holders(self) -> bool:
        return not self._upgrades or self._remaining_exclusive_s <= 0

    def allows_claim(self, queue_name: str, holder: object = None) -> bool:
        """Return whether the queue isn't avoided, and ``holder`` doesn't have to end its upgrade first."""
        if not self._upgrades or (upgrade := self._upgrade) is None:
            return True
        return upgrade.holder is not holder and queue_name not in upgrade.avoided_queues

    def subscribe_to_allowed_claims(self, listener: Callable[[], object]) -> AbstractContextManager[None]:
        """During the block, call ``listener`` whenever a queue may no longer be avoided."""
        return self._avoided_queues_notifier.subscribe(listener)

    # -- shared mode ---------------------------------------------------------------------------------------

    async def acquire_shared_and_fetch[T](self, holder: object, fetch_job: Callable[[], Awaitable[T]]) -> T:
        """Acquire the lock in shared mode, and return the result of ``fetch_job`` with the lock still held.

        If another holder upgrades meanwhile, cancel ``fetch_job``, release the lock, and start over once
        exclusive mode has ended. The caller must call ``release``, even after an error.
        """
        while True:
            while not self.allows_new_holders:
                await self._wait_while_exclusive(lambda: False)
            self._holders.add(holder)
            with suppress(TimeoutError):
                # The timeout has no deadline, and serves as a cancel scope that ``expire_now`` triggers.
                async with self._runtime.timeout(None) as cancel_scope:
                    with self._notifier.subscribe(partial(self._interrupt_if_exclusive, cancel_scope)):
                        if self.allows_new_holders:
                            return await fetch_job()
            self.release(holder)

    def _interrupt_if_exclusive(self, cancel_scope: Timeout) -> None:
        if not self.allows_new_holders:
            expire_now(cancel_scope)

    def mark_running(self, holder: object) -> None:
        """Record that the holder starts a job."""
        self._running_holders.add(holder)
        if self._upgrades:
            self._notifier.notify()

    def release(self, holder: object) -> None:
        """Remove a holder, and end its upgrade, if any. Idempotent."""
        self._holders.discard(holder)
        self._running_holders.discard(holder)
        self.downgrade(holder)

    # -- exclusive mode ------------------------------------------------------------------------------------

    def try_upgrade(self, holder: object, queue_name: str) -> Upgrade | None:
        """Make the lock exclusive. If another holder has upgraded it, avoid the queue, and return None."""
        self._running_holders.discard(holder)
        upgrade = Upgrade(holder, self._runtime.time() + MAX_EXCLUSIVE_S)
        # Appending is atomic, so threads need no lock.
        self._upgrades.append(upgrade)
        if (first := self._upgrades[0]) is not upgrade:
            first.avoided_queues.add(queue_name)
            self.downgrade(holder)
            return None
        self._notifier.notify()
        return upgrade

    async def wait_until_alone(self, timeout_s: float = inf, *, waits_for_jobs: bool = True) -> bool:
        """After an upgrade, return True once the other holders have left, or exclusive mode has ended.

        Return False after ``timeout_s``, or without ``waits_for_jobs``, as soon as one of them runs a job.
        """

        def may_start() -> bool:
            return len(self._holders) == 1 or self.allows_new_holders

        def is_decided() -> bool:
            return may_start() or (bool(self._running_holders) and not waits_for_jobs)

        deadline_s = self._runtime.time() + timeout_s
        while not is_decided() and (remaining_s := deadline_s - self._runtime.time()) > 0:
            await self._wait_while_exclusive(is_decided, remaining_s)
        return may_start()

    def stop_avoiding(self, upgrade: Upgrade, queue_name: str) -> None:
        upgrade.avoided_queues.discard(queue_name)
        self._avoided_queues_notifier.notify()

    def downgrade(self, holder: object) -> None:
        """End the holder's upgrade, if any."""
        for upgrade in self._upgrades.copy():
            if upgrade.holder is holder:
                # Another thread may release the same holder.
                with suppress(ValueError):
                    self._upgrades.remove(upgrade)
                self._avoided_queues_notifier.notify()
        self._notifier.notify()

    async def _wait_while_exclusive(self, condition: Callable[[], bool], timeout_s: float = inf) -> None:
        """Wait for ``condition``, but no longer than the current upgrade is exclusive."""
        timeout_s = max(_MIN_WAIT_S, min(timeout_s, self._remaining_exclusive_s))
        await self._notifier.wait_until(lambda: self.allows_new_holders or condition(), timeout_s)
