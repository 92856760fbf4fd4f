"""Locks and elections: each client has a place in a queue, attached to a lease that is renewed in the
background.

Pitfall: a process that was paused may believe that it still holds a lock that has expired. So pass the
``fencing_token`` to whatever the lock protects, and let that reject tokens smaller than the largest one it
has seen. The token grows with every new holder.
"""

from __future__ import annotations

import os
import socket
from collections.abc import AsyncGenerator
from contextlib import aclosing
from types import TracebackType
from typing import Any, Self, Unpack

from raftkv.base.durations import Duration, limit
from raftkv.client.calls.leases import AsyncKeptLease, LeaseCalls
from raftkv.client.encoding import Data, data_bytes, field, name_path, read_field
from raftkv.client.errors import LockLost
from raftkv.client.http.caller import Caller, Calls
from raftkv.client.http.streams import StreamOptions, follow
from raftkv.client.operations import Compare, CreateRevision
from raftkv.client.requests import Request, json_request, query_of
from raftkv.client.results import Holder, LockInfo, read, read_holder
from raftkv.client.runtime.interface import Signal, Task
from raftkv.errors import LockHeld


class Held:
    """A lock or a leadership: a place in the queue at ``_path``. For one task at a time."""

    _path: str
    _what: str

    def __init__(
        self, caller: Caller, name: str, *, ttl: Duration, wait: Duration | None, value: Data | None = None
    ) -> None:
        self.name = name
        self._caller = caller
        self._ttl = ttl
        self._wait_s = limit(wait)
        self._value = None if value is None else data_bytes(value)
        self._kept: AsyncKeptLease | None = None
        self._token: int | None = None
        self._key = b""  # of the place in the queue
        self._why_lost = ""  # the last time, if it was

    @property
    def fencing_token(self) -> int:
        """A number that grows with each new holder. Reading this raises ``LockLost`` unless it was acquired.

        Pass it to whatever the lock protects, and let that reject tokens below the largest one it has seen.
        """
        if self._token is None:
            raise self._error()
        return self._token

    @property
    def lease(self) -> int:
        """The id of its lease. Reading this raises ``LockLost`` unless it was acquired."""
        if self._kept is None:
            raise self._error()
        return self._kept.id

    @property
    def lost(self) -> bool:
        """Whether it isn't held, or no longer, as far as this process can know."""
        return self._token is None or self._kept is None or self._kept.lost

    def check(self) -> None:
        """Make sure that it is still held, as far as this process can know. This sends no request.

        Raises:
            LockLost: It isn't held, or another client may hold it by now.
        """
        if self.lost:
            raise self._error()

    def held(self) -> Compare:
        """Create the condition that this client is still the holder, which the cluster checks.

        A transaction with this condition is safe even if the process is paused before it is sent.

        Returns:
            A condition for ``when`` of a transaction.

        Raises:
            LockLost: It was not acquired.
        """
        return CreateRevision(self._key) == self.fencing_token

    def _error(self) -> LockLost:
        """The reason why it isn't held."""
        self._note_loss()
        if self._why_lost:
            return LockLost(f"{self} was lost, and others may hold it now: {self._why_lost}")
        return LockLost(f"{self} is not held: acquire it first")

    def _note_loss(self) -> None:
        if self._token is not None and self._kept is not None and self._kept.lost:
            self._why_lost = self._kept.why_lost

    def __str__(self) -> str:
        return f"the {self._what} {self.name!r}"

    async def wait_lost(self) -> None:
        """Wait until it is lost or released."""
        if self._kept is not None:
            await self._kept.wait_lost()

    async def acquire(self) -> int:
        """Wait until this client is the holder, as the beginning of its block does.

        Returns:
            The fencing token.

        Raises:
            LockHeld: Another client was the holder for all of ``wait``.
            LockLost: The lease expired during the wait. Or this object has lost it before, and must be
                released first.
            RuntimeError: This object already holds it or waits for it. Use one object for each task or
                thread.
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        if self._kept is not None:
            if self._token is not None and self._kept.lost:
                raise LockLost(f"{self._error()}. Release it, then acquire it again")
            raise RuntimeError(
                f"this object already holds {self} or waits for it: use one object for each task"
            )
        self._why_lost = ""
        kept = self._kept = AsyncKeptLease(LeaseCalls(self._caller), self._ttl, self.name)
        try:
            await kept.start()
            value = this_process() if self._value is None else self._value
            path = name_path(self._path, self.name)
            granted = await acquired_while_kept(self._caller, path, kept, self._wait_s, value, what=self)
            self._key, self._token = read_field(granted, "key"), int(granted["fencing_token"])
        except BaseException:
            self._kept = None
            await self._caller.runtime.clean_up(kept.stop())
            raise
        return self._token

    async def release(self) -> None:
        """Release it, so that the next client gets it. If no node responds, that happens after the TTL."""
        self._note_loss()
        kept, self._kept, self._token = self._kept, None, None
        if kept is not None:
            await kept.stop()

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Raises ``LockLost`` if it was lost in the block, unless the block raised another error."""
        was_lost = self.lost
        await self.release()
        if was_lost and error is None:
            raise LockLost(f"{self} was lost before its block ended: {self._why_lost}")


async def acquired(
    caller: Caller, path: str, lease: int, wait_s: float | None, value: bytes = b""
) -> dict[str, Any]:
    """Wait until ``lease`` holds the lock or leadership at ``path``. Returns its ``fencing_token`` and
    ``key``. Raises ``LockHeld`` after ``wait_s``, and ``NoSuchLease``.

    NB: the lease keeps its place in the queue, also after an error. To give up, revoke or release it.
    """
    runtime = caller.runtime
    deadline = float("inf") if wait_s is None else runtime.time() + wait_s
    # NB: without an idempotency key: a repeated request finds the place of its lease.
    request = json_request("POST", path, {"lease": lease, **(field("value", value) if value else {})})
    if wait_s != 0:
        request = request._replace(query=query_of(keep_place=True), polls=True)
    while True:
        try:
            return (await caller.call(request._replace(wait_s=max(0.0, deadline - runtime.time())))).json()
        except LockHeld:
            if runtime.time() >= deadline:
                raise


async def acquired_while_kept(
    caller: Caller, path: str, kept: AsyncKeptLease, wait_s: float | None, value: bytes, *, what: object
) -> dict[str, Any]:
    """As ``acquired``, but raises ``LockLost`` as soon as the lease is lost. ``what``: names the lock."""
    runtime, ended = caller.runtime, Signal(caller.runtime)
    waiting = runtime.spawn(acquired(caller, path, kept.id, wait_s, value))
    tasks: tuple[Task[object], ...] = (waiting, runtime.spawn(kept.wait_lost()))
    try:
        for task in tasks:
            task.add_done_callback(ended.notify)
        await ended.until(lambda: any(task.done() for task in tasks))
        if not waiting.done() or (kept.lost and not waiting.exception()):  # the response may be old
            raise LockLost(f"the place in the queue for {what} was lost: {kept.why_lost}")
        return waiting.result()
    finally:
        for task in tasks:
            runtime.cancel(task)
        for task in tasks:
            await runtime.stop(task)


def proclamation(path: str, lease: int, value: bytes) -> Request:
    """Changes the value of ``lease``, the leader of the election at ``path``."""
    return json_request("PUT", path, field("value", value), query=query_of(lease=lease), is_write=True)


def this_process() -> bytes:
    """What a lock shows as its holder."""
    return os.fsencode(f"process {os.getpid()} on {socket.gethostname()}")


class AsyncLock(Held):
    """A distributed lock. Get one from ``AsyncClient.lock``, and use it in an ``async with`` block."""

    _path, _what = "/v1/locks", "lock"


class AsyncLeadership(Held):
    """A candidacy in an election. Get one from ``AsyncClient.campaign``.

    Within its ``async with`` block, this client is the leader.
    """

    _path, _what = "/v1/elections", "leadership of"

    async def proclaim(self, value: Data) -> None:
        """Change the value that other clients see, and remain the leader.

        Args:
            value: The new value, as bytes or text.

        Raises:
            LockLost: This client knows that it isn't the leader.
            NotHolder: The cluster says that this client isn't the leader.
            NoSuchLease: The cluster says that the lease has ended.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
        self.check()
        await self._caller.call(proclamation(name_path(self._path, self.name), self.lease, data_bytes(value)))


class LockCalls(Calls):
    def lock(
        self, name: str, *, ttl: Duration = 10.0, wait: Duration | None = None, value: Data | None = None
    ) -> AsyncLock:
        """Prepare a distributed lock. Use the result as a context manager, or call its ``acquire``.

        Clients get the lock in the order in which they have asked for it. The beginning of the block raises
        ``LockHeld`` if ``wait`` runs out, and its end raises ``LockLost`` if the lock was lost in between.

        A process that was paused may believe that it still holds a lock that has expired. To be safe from
        that, use the lock's ``held`` in transactions, and pass its ``fencing_token`` to other systems.

        Args:
            name: The name of the lock. It can't be empty or contain a NUL character.
            ttl: If this process dies, the lock is released after this time, in seconds. The minimum is 0.1.
                It must be longer than any call into C code that keeps the interpreter lock.
            wait: How long to wait for the lock, in seconds. 0 means only one try, and None means no limit.
            value: What other clients see of the holder. None means the process id and the host name.

        Returns:
            The lock, which isn't acquired yet.
        """
        return AsyncLock(self._caller, name, ttl=ttl, wait=wait, value=value)

    async def lock_info(self, name: str, *, timeout: Duration | None = None) -> LockInfo:
        """Read who holds a lock, without acquiring it.

        Args:
            name: The name of the lock.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The holder, which is None if the lock is free, and the number of clients that wait.

        Raises:
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        document = await self._look(name_path("/v1/locks", name), timeout=timeout)
        return read(LockInfo, document, name=name, holder=read_holder(document.get("holder")))

    def campaign(
        self, election: str, value: Data | None = None, *, ttl: Duration = 10.0, wait: Duration | None = None
    ) -> AsyncLeadership:
        """Prepare to run in an election. Use the result as a context manager, or call its ``acquire``.

        The block begins when all earlier candidates have resigned or died, and this client resigns at its
        end. The errors and the pitfalls are those of ``lock``.

        Args:
            election: The name of the election. It can't be empty or contain a NUL character.
            value: What other clients see of the leader, such as its address. None means the process id and
                the host name.
            ttl: If this process dies, the next candidate takes over after this time, in seconds. The minimum
                is 0.1.
            wait: How long to wait for the leadership, in seconds. 0 means only one try, and None means no
                limit.

        Returns:
            The leadership, which isn't acquired yet.
        """
        return AsyncLeadership(self._caller, election, ttl=ttl, wait=wait, value=value)

    async def leader(self, election: str, *, timeout: Duration | None = None) -> Holder | None:
        """Read the leader of an election, without taking part in it.

        Args:
            election: The name of the election.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The leader and its value, or None if there is no leader.

        Raises:
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        document = await self._look(name_path("/v1/elections", election), timeout=timeout)
        return read_holder(document.get("leader"))

    async def observe(self, election: str, **options: Unpack[StreamOptions]) -> AsyncGenerator[Holder | None]:
        """Follow the leader of an election, without taking part in it. The iteration is endless.

        Args:
            election: The name of the election.
            **options: ``patience`` and ``on_moved``, as described in ``StreamOptions``. By default, it looks
                for another node for as long as it takes.

        Yields:
            The leader now, and again after each change of the leader or its value. None means that there is
            no leader. States that last only a moment may be skipped.

        Raises:
            RaftkvError: No node accepted the request in time, at first or after a broken connection.
        """
        path = name_path("/v1/elections", election, "observe")
        async with aclosing(follow(self._caller, path, has_ids=False, **options)) as groups:
            async for group in groups:
                for event in group.events:
                    if "leader" in event.data:
                        yield read_holder(event.data["leader"])
