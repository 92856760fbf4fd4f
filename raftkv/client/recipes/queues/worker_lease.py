"""The lease with which a process holds its jobs of one queue.

A response can be lost, and a node that hangs can claim a job long after it was asked. Such a job would stay
with a lease that lives on. So the lease is *checked* every few seconds: the jobs that the cluster has given
it, but that this process doesn't work on, are released.

A lease gets no new jobs after a pause, or after it had such a job. Otherwise copies of the process from a
memory snapshot would share it, and release each other's jobs. Threads share a lease without a lock.
"""

from __future__ import annotations

import os
import socket
import time
from contextlib import suppress
from math import inf

from raftkv.base.queues import escape_surrogates
from raftkv.client.calls.leases import AsyncKeptLease, LeaseClient
from raftkv.client.calls.queues import QueueApiClient
from raftkv.client.forks import SNAPSHOT_PAUSE_S
from raftkv.client.recipes.permissions import needing
from raftkv.client.requests import Request, build_query
from raftkv.client.runtime.interface import Pause, Runtime, Signal, Task
from raftkv.errors import JobLost, RaftkvError

# A job that was never received is released by the second check that finds it.
CHECK_S = 2.0
_PAUSE = Pause(CHECK_S, inf, "worker leases")


def worker_name() -> str:
    """Returns ``host:pid`` of this process."""
    return f"{escape_surrogates(socket.gethostname())[:50]}:{os.getpid()}"


class WorkerLease:
    """One lease and its deliveries. It ends by itself when nothing uses it."""

    def __init__(self, owner: WorkerLeases, kept: AsyncKeptLease) -> None:
        self.kept = kept
        self._owner = owner
        self._calls = owner.calls

        # Requests for jobs include the worker's name, until a node of 0.2.0 rejects that field.
        self.name_field = {"worker": worker_name()}

        # Each request for a job, and each job, is a user.
        self._users: set[object] = set()
        self._used_s = time.time()
        self._is_retired = False

        # Each receipt is mapped to whether this process works on its job. Otherwise it has given the job up.
        self._is_held: dict[str, bool] = {}

        # The attempts of these deliveries count, although they must still be released.
        self._crashed: set[str] = set()
        self._unknown: set[str] = set()
        self._checking: Task[None] | None = None

    def start_checking(self) -> None:
        self._checking = self._owner.runtime.repeat(self._step, _PAUSE)

    @property
    def is_checked(self) -> bool:
        """Whether the lease still belongs here, and not to the parent process or to another event loop."""
        checking = self._checking
        return checking is not None and self._owner.runtime.owns(checking) and not checking.done()

    def maybe_use(self, user: object) -> bool:
        """Adds a user, unless the lease gets no new jobs. Returns whether it did."""
        if self._is_idle or self.kept.lost:
            self._is_retired = True

        # NB: The user is added before the check, so either this sees the end, or the end sees the user.
        self._users.add(user)
        if self._is_retired:
            self._users.discard(user)
        return user in self._users

    def retire(self) -> None:
        self._is_retired = True

    def leave(self, user: object) -> None:
        self._used_s = time.time()
        self._users.discard(user)

    def hold(self, receipt: str) -> bool:
        """Records a delivery that has arrived. Returns False if a check has given it up already."""
        self._users.add(receipt)
        if not self._is_held.setdefault(receipt, True):
            self._users.discard(receipt)
        return receipt in self._users

    def note_end(self, receipt: str) -> None:
        """Records that the cluster has ended a delivery."""
        self._is_held.pop(receipt, None)
        self.leave(receipt)

    def give_up(self, receipt: str, *, is_crash: bool) -> None:
        """Leaves a delivery to the next check, because a request may have failed to end it."""
        if is_crash:
            self._crashed.add(receipt)
        self._is_held[receipt] = False
        self.leave(receipt)

    async def check_now(self) -> None:
        """Releases all jobs that this process doesn't work on, if a node answers soon."""
        # ``RuntimeError`` means that the client is closed.
        with suppress(RaftkvError, RuntimeError):
            async with self._owner.leases._limit_release_time():
                await self._check(is_patient=False)

    async def end_if_unused(self) -> None:
        if self._users:
            return
        self._is_retired = True
        if self._users:
            return
        try:
            # The mere end of the lease would use up an attempt of each job that it still has.
            await self.check_now()
        finally:
            with suppress(RuntimeError):
                await self.kept.stop()

    async def stop_checking(self) -> None:
        if self.kept.lost and self._checking is not None:
            await self._owner.runtime.stop(self._checking)

    @property
    def _is_idle(self) -> bool:
        # The monotonic clock may stand still while a process is saved.
        return not self._users and abs(time.time() - self._used_s) >= SNAPSHOT_PAUSE_S

    async def _step(self) -> Pause | None:
        if self._is_idle or self._is_retired:
            await self.end_if_unused()
        if self.kept.lost:
            return None
        try:
            with suppress(RaftkvError):
                await self._check(is_patient=True)
        except RuntimeError:
            return None
        return _PAUSE

    async def _check(self, *, is_patient: bool) -> None:
        """With ``is_patient``, a delivery that may be on its way is left to the next check."""
        timeout_s = min(self._calls.executor.timeout_s, inf if is_patient else self.kept.ttl_s)
        request = Request(
            "GET", "/jobs", build_query(lease=self.kept.id), allows_websocket=True, is_release=True
        )
        found = await self._calls.send(request, timeout_s)
        receipts = [each["receipt"] for each in found["jobs"]]
        earlier, self._unknown = self._unknown, {each for each in receipts if each not in self._is_held}
        for receipt in receipts:
            is_new = receipt in self._unknown and receipt not in earlier
            if (is_patient and is_new) or self._is_held.setdefault(receipt, False):
                continue
            with suppress(JobLost):
                release = {"receipt": receipt, "crashed": receipt in self._crashed}
                await self._calls.end_delivery("/release", release, timeout=timeout_s)
                self._is_retired = True


class WorkerLeases:
    """The leases of one client for one queue. Only the latest one gets new jobs."""

    def __init__(self, runtime: Runtime, leases: LeaseClient, calls: QueueApiClient, ttl_s: float) -> None:
        self.runtime = runtime
        self.leases = leases
        self.calls = calls
        self._ttl_s = ttl_s
        self._latest: WorkerLease | None = None

        # These users need a new lease. The first one gets it for all.
        self._asking: list[object] = []
        self._changed = Signal(runtime)

    async def use(self, user: object) -> WorkerLease:
        """Returns a lease that may get a job. The caller must ``leave`` it. Raises ``RaftkvError``."""
        if (latest := self._usable(user)) is not None:
            return latest
        self._asking.append(user)
        try:
            # The wait is limited, because the first user may belong to the parent process.
            await self._changed.until(lambda: self._asking[0] is user or self._usable(user), CHECK_S)
            while (latest := self._usable(user)) is None:
                await self._grant()
            return latest
        finally:
            self._asking.remove(user)
            self._changed.notify()

    async def _grant(self) -> None:
        kept = AsyncKeptLease(self.runtime, self.leases, self._ttl_s, self.calls.prefix)
        with needing("read,write", self.calls.prefix):
            await kept.start()
        lease = WorkerLease(self, kept)
        lease.start_checking()

        # If another task was faster, its lease ends by itself.
        self._latest = lease

    async def end_unused(self) -> None:
        """Ends the latest lease now, unless something uses it."""
        if (latest := self._latest) is not None and latest.is_checked:
            await latest.end_if_unused()
            await latest.stop_checking()

    def _usable(self, user: object) -> WorkerLease | None:
        latest = self._latest
        return latest if latest is not None and latest.is_checked and latest.maybe_use(user) else None
