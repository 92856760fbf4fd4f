"""Locks and elections: each client has a place in a queue, attached to a lease that is renewed in the
background.

Pitfall: a process that was paused may believe that it still holds a lock that has expired. So pass the
``fencing_token`` to whatever the lock protects, and let that reject tokens smaller than the largest one it
has seen. The token grows with every new holder.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncGenerator
from contextlib import aclosing
from types import TracebackType
from typing import Any, Self, Unpack

from raftkv.base.durations import Duration, limit
from raftkv.client.calls.leases import KeptLease, LeaseCalls
from raftkv.client.encoding import Data, data_bytes, field, name_path, read_field
from raftkv.client.errors import LockLost
from raftkv.client.http.caller import Caller, Calls
from raftkv.client.http.streams import StreamOptions, follow
from raftkv.client.operations import Compare, CreateRevision
from raftkv.client.requests import Request, json_request, query_of
from raftkv.client.results import Holder, LockInfo, read, read_holder
from raftkv.errors import LockHeld


class Held:
    """A lock or a leadership: a place in the queue at ``_path``. For one task at a time."""

    _path: str
    _what: str

    def __init__(
        self, caller: Caller, name: str, *, ttl: Duration, wait: Duration | None, value: Data | None = None
    ) -> None:
        """``ttl``: if this process dies, others can acquire it after this time. Longer than any call into C
        code that doesn't release the interpreter lock, because that stops the renewals. ``wait``: how long to
        wait for it; None: without a limit. ``value``: shown to other clients; None: host and process id.
        """
        self.name = name
        self._caller = caller
        self._ttl = ttl
        self._wait_s = limit(wait)
        self._value = None if value is None else data_bytes(value)
        self._kept: KeptLease | None = None
        self._token: int | None = None
        self._key = b""  # of the place in the queue
        self._why_lost = ""  # the last time, if it was

    @property
    def fencing_token(self) -> int:
        """Grows with every new holder. Raises ``LockLost`` if it isn't held."""
        if self._token is None:
            raise self._error()
        return self._token

    @property
    def lease(self) -> int:
        """Id of its lease. Raises ``LockLost`` if it isn't held."""
        if self._kept is None:
            raise self._error()
        return self._kept.id

    @property
    def lost(self) -> bool:
        """Whether it isn't held, or no longer, as far as this process can know."""
        return self._token is None or self._kept is None or self._kept.lost

    def check(self) -> None:
        """Raises ``LockLost`` if it is no longer held."""
        if self.lost:
            raise self._error()

    def held(self) -> Compare:
        """A condition for ``when`` of a transaction: the transaction is applied only while this client holds
        the lock, according to the cluster. Raises ``LockLost`` if it was not acquired.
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
        """Return when it is lost or released."""
        if self._kept is not None:
            await self._kept.wait_lost()

    async def acquire(self) -> int:
        """Wait for it, and return its fencing token.

        Raises ``LockHeld`` if another client holds it for all of ``wait``. Raises ``LockLost`` if the lease
        expired while waiting, or if this object has lost the lock before: release it first.
        """
        if self._kept is not None:
            if self._token is not None and self._kept.lost:
                raise LockLost(f"{self._error()}. Release it, then acquire it again")
            raise RuntimeError(
                f"this object already holds {self} or waits for it: use one object for each task"
            )
        self._why_lost = ""
        kept = self._kept = KeptLease(LeaseCalls(self._caller), self._ttl, self.name)
        try:
            await kept.start()
            value = this_process() if self._value is None else self._value
            path = name_path(self._path, self.name)
            granted = await acquired_while_kept(self._caller, path, kept, self._wait_s, value, what=self)
            self._key, self._token = read_field(granted, "key"), int(granted["fencing_token"])
        except BaseException:
            self._kept = None
            await asyncio.shield(kept.stop())
            raise
        return self._token

    async def release(self) -> None:
        """Release it, so that the next client gets it. If no node responds, it is released when its lease
        expires.
        """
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
    loop = asyncio.get_running_loop()
    deadline = float("inf") if wait_s is None else loop.time() + wait_s
    # NB: without an idempotency key: a repeated request finds the place of its lease.
    request = json_request("POST", path, {"lease": lease, **(field("value", value) if value else {})})
    if wait_s != 0:
        request = request._replace(query=query_of(keep_place=True), polls=True)
    while True:
        try:
            return (await caller.call(request._replace(wait_s=max(0.0, deadline - loop.time())))).json()
        except LockHeld:
            if loop.time() >= deadline:
                raise


async def acquired_while_kept(
    caller: Caller, path: str, kept: KeptLease, wait_s: float | None, value: bytes, *, what: object
) -> dict[str, Any]:
    """As ``acquired``, but raises ``LockLost`` as soon as the lease is lost. ``what``: names the lock."""
    waiting = asyncio.create_task(acquired(caller, path, kept.id, wait_s, value))
    losing = asyncio.create_task(kept.wait_lost())
    try:
        await asyncio.wait({waiting, losing}, return_when=asyncio.FIRST_COMPLETED)
        if not waiting.done() or (kept.lost and not waiting.exception()):  # the response may be old
            raise LockLost(f"the place in the queue for {what} was lost: {kept.why_lost}")
        return waiting.result()
    finally:
        for task in (waiting, losing):
            task.cancel()
        await asyncio.gather(waiting, losing, return_exceptions=True)


def proclamation(path: str, lease: int, value: bytes) -> Request:
    """Changes the value of ``lease``, the leader of the election at ``path``."""
    return json_request("PUT", path, field("value", value), query=query_of(lease=lease), is_write=True)


def this_process() -> bytes:
    """What a lock shows as its holder."""
    return os.fsencode(f"process {os.getpid()} on {socket.gethostname()}")


class Lock(Held):
    """``async with client.lock("name", ttl=10) as lock: ... lock.fencing_token``"""

    _path, _what = "/v1/locks", "lock"


class Leadership(Held):
    """``async with client.campaign("name", "me", ttl=10) as leadership``: in the block, this client is the
    leader.
    """

    _path, _what = "/v1/elections", "leadership of"

    async def proclaim(self, value: Data) -> None:
        """Change the value that other clients see. Raises ``NoSuchLease`` or ``LockLost``."""
        self.check()
        await self._caller.call(proclamation(name_path(self._path, self.name), self.lease, data_bytes(value)))


class LockCalls(Calls):
    def lock(
        self, name: str, *, ttl: Duration = 10.0, wait: Duration | None = None, value: Data | None = None
    ) -> Lock:
        """A lock, to be acquired by ``async with``. For the arguments, see ``Held``."""
        return Lock(self._caller, name, ttl=ttl, wait=wait, value=value)

    async def lock_info(self, name: str, *, timeout: Duration | None = None) -> LockInfo:
        """The holder of a lock, and the number of clients that wait for it."""
        document = await self._look(name_path("/v1/locks", name), timeout=timeout)
        return read(LockInfo, document, name=name, holder=read_holder(document.get("holder")))

    def campaign(
        self, election: str, value: Data | None = None, *, ttl: Duration = 10.0, wait: Duration | None = None
    ) -> Leadership:
        """Become the leader, by ``async with``, after all earlier candidates have resigned or died."""
        return Leadership(self._caller, election, ttl=ttl, wait=wait, value=value)

    async def leader(self, election: str, *, timeout: Duration | None = None) -> Holder | None:
        """The leader and its value, or None."""
        document = await self._look(name_path("/v1/elections", election), timeout=timeout)
        return read_holder(document.get("leader"))

    async def observe(self, election: str, **options: Unpack[StreamOptions]) -> AsyncGenerator[Holder | None]:
        """The leader now, and again after each change of the leader or its value. Endless. Short-lived states
        may be skipped.
        """
        path = name_path("/v1/elections", election, "observe")
        async with aclosing(follow(self._caller, path, has_ids=False, **options)) as groups:
            async for group in groups:
                for event in group.events:
                    if "leader" in event.data:
                        yield read_holder(event.data["leader"])
