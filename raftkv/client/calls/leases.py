"""Leases: grant, inspect, and renew them in the background."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from types import TracebackType

from raftkv.base.durations import Duration, seconds
from raftkv.client.encoding import Key, duration_text, field, key_bytes
from raftkv.client.errors import LeaseLost, Unreachable
from raftkv.client.http.caller import Calls
from raftkv.client.requests import Request, json_request, query_of
from raftkv.client.results import DeleteResult, LeaseInfo, read, read_lease
from raftkv.client.runtime.background import Background
from raftkv.client.runtime.interface import Signal
from raftkv.errors import NoSuchLease, RaftkvError

_RENEWALS = 3  # in the life of a lease
_LEAST_PAUSE_S = 0.05


class LeaseCalls(Calls):
    async def grant(
        self, ttl: Duration, *, key: Key | None = None, id: int | None = None, timeout: Duration | None = None
    ) -> LeaseInfo:
        """Create a lease. Keys that are attached to it are deleted when it ends.

        You must renew it with ``keep_alive``. To have it renewed for you, use ``kept_lease`` instead.

        Args:
            ttl: How long it lives after each renewal, in seconds. The minimum is 0.1.
            key: One of the keys that it is for. A sharded store requires this, and all keys of the lease must
                then have the same ``{tag}``.
            id: The id of the lease, from 1 to 2**52. None lets the cluster choose it.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The id and the TTL of the lease. Up to 2,000 keys can be attached to it.

        Raises:
            LeaseExists: A lease with this ``id`` exists already.
            TooManyLeases: The cluster has 200,000 leases, or the user has its share of them.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
        about = None if key is None else key_bytes(key)
        named = {} if about is None else field("key", about)
        document = {"ttl": duration_text(ttl)} | ({} if id is None else {"id": id}) | named
        # NB: without an idempotency key, if the cluster chooses the id: a lost lease ends by itself.
        request = json_request("POST", "/v1/leases", document, is_write=id is not None, about=about)
        return read_lease(await self._json(request, timeout))

    async def keep_alive(self, lease: int, *, timeout: Duration | None = None) -> LeaseInfo:
        """Renew a lease once, so that it lives for its whole TTL again.

        Args:
            lease: The id of the lease.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The id and the TTL of the lease.

        Raises:
            NoSuchLease: The lease has ended, or never existed.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
        request = Request("POST", f"/v1/leases/{lease}/keepalive")
        return read_lease(await self._json(request, timeout))

    async def revoke(self, lease: int, *, timeout: Duration | None = None) -> DeleteResult:
        """End a lease now, and delete the keys that are attached to it.

        Args:
            lease: The id of the lease.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The number of deleted keys, and the revision of the store afterwards.

        Raises:
            NoSuchLease: The lease has ended, or never existed.
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
        # NB: repeated without an idempotency key, it raises ``NoSuchLease`` where the first attempt ended it.
        request = Request("DELETE", f"/v1/leases/{lease}", is_write=self._caller.idempotent)
        return read(DeleteResult, await self._json(request, timeout))

    async def lease(self, lease: int, *, timeout: Duration | None = None) -> LeaseInfo:
        """Read the state of a lease, without renewing it.

        Args:
            lease: The id of the lease.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            Its TTL, its remaining time and its keys.

        Raises:
            NoSuchLease: The lease has ended, or never existed.
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        return read_lease(await self._look(f"/v1/leases/{lease}", timeout=timeout))

    async def leases(self, *, timeout: Duration | None = None) -> tuple[LeaseInfo, ...]:
        """List all leases.

        Args:
            timeout: The time limit for each page of leases, in seconds. None means the client's.

        Returns:
            The leases without their keys, ordered by id.

        Raises:
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        found: list[LeaseInfo] = []
        after: int | None = None
        while True:
            document = await self._look("/v1/leases", query_of(after=after), timeout)
            found += map(read_lease, document["leases"])
            after = document.get("after")
            if after is None:
                return tuple(found)

    def kept_lease(
        self, ttl: Duration, *, key: Key | None = None, survives_outages: bool = False
    ) -> AsyncKeptLease:
        """Prepare a lease that is renewed in the background. Use the result as a context manager.

        The lease is granted when the block begins, and revoked when it ends. If it was lost in between, the
        end of the block raises ``LeaseLost``.

        Args:
            ttl: How long the lease outlives this process, in seconds. The minimum is 0.1. It is renewed three
                times within this time.
            key: One of the keys that it is for, as in ``grant``. A sharded store requires this.
            survives_outages: Whether it counts as lost only when the cluster says so, however long no node
                responds. Don't use this if the lease must exclude other processes.

        Returns:
            The lease, which isn't granted yet.
        """
        return AsyncKeptLease(self, ttl, key, survives_outages=survives_outages)


class AsyncKeptLease(Background):
    """A lease that is renewed in the background. Get one from the client's ``kept_lease``.

    It counts as lost when the cluster says so, or when the TTL has passed since the last confirmed renewal
    was *sent*. That is never later than the cluster ends it, however slow the network is. It is also lost
    when the cluster is restored or recovered.

    A call into C code that doesn't release the interpreter lock stops the renewals, so the TTL must be longer
    than any such call.
    """

    def __init__(
        self, calls: LeaseCalls, ttl: Duration, key: Key | None = None, *, survives_outages: bool = False
    ) -> None:
        super().__init__(calls._caller.runtime)
        self._calls = calls
        self._key = key
        self._survives_outages = survives_outages
        self.ttl_s = seconds(ttl)
        self._lease: int | None = None
        self._valid_until = 0.0
        self._has_ended = False
        self._changed = Signal(self._runtime)
        self._why_lost = ""

    @property
    def id(self) -> int:
        """The id of the lease. Reading this raises ``LeaseLost`` before the lease is granted."""
        if self._lease is None:
            raise LeaseLost("the lease was not granted yet")
        return self._lease

    @property
    def lost(self) -> bool:
        """Whether the lease has ended or may have ended. This is also true before it is granted."""
        return time.monotonic() >= self.valid_until

    @property
    def valid_until(self) -> float:
        """Until when the lease certainly lives, in seconds of ``time.monotonic()``, or ``-inf`` if lost."""
        if self._lease is None or self._has_ended:
            return float("-inf")
        return float("inf") if self._survives_outages else self._valid_until

    @property
    def why_lost(self) -> str:
        """If the lease is lost, a text that says when and why."""
        return self._why_lost or f"the lease was not renewed within its TTL of {self.ttl_s:g} s"

    def check(self) -> None:
        """Make sure that the lease is still alive. This sends no request.

        Raises:
            LeaseLost: The lease has ended, or may have ended.
        """
        if self.lost:
            raise LeaseLost(f"lease {self.id} is lost: {self.why_lost}")

    async def wait_lost(self) -> None:
        """Wait until the lease is lost or revoked."""
        if self._task is None or self._runtime.owns(self._task):
            await self._changed.until(lambda: self._has_ended)
        else:  # the loop that renewed it has ended
            await self._runtime.sleep(max(0.0, self._valid_until - time.monotonic()))

    async def start(self) -> None:
        """Get the lease and start to renew it, as the beginning of its block does.

        Raises:
            RaftkvError: The lease wasn't granted, for one of the reasons that the client's ``grant`` lists.
        """
        self._has_ended = False
        sent = time.monotonic()
        granted = await self._calls.grant(self.ttl_s, key=self._key)
        self._lease, self.ttl_s = granted.lease, granted.ttl_s
        self._valid_until = sent + self.ttl_s
        self._task = self._runtime.spawn(self._keep(granted.lease))

    async def stop(self) -> None:
        """Stop the renewals, and revoke the lease. If no node responds, it ends after its TTL."""
        with suppress(RaftkvError):
            await self.end(self.ttl_s)

    async def end(self, timeout: Duration) -> None:
        """Stop the renewals and revoke the lease, and report if that fails.

        Args:
            timeout: The time limit in seconds.

        Raises:
            RaftkvError: The lease may not be revoked. In that case, it ends after its TTL.
        """
        await super().stop()
        if self._lease is not None and not self._has_ended:
            self._note_end()
            with suppress(NoSuchLease):  # an earlier attempt may have ended it
                await self._calls.revoke(self._lease, timeout=timeout)

    def _note_end(self) -> None:
        self._has_ended = True
        self._changed.notify()

    def _lose(self, reason: str) -> None:
        self._why_lost = f"{reason} (noticed at {datetime.fromtimestamp(time.time(), UTC):%F %T} UTC)"
        self._note_end()

    async def _keep(self, lease: int) -> None:
        pause_s, cluster = self.ttl_s / _RENEWALS, self._calls.cluster_id
        while True:
            left_s = self._valid_until - time.monotonic()
            await self._runtime.sleep(pause_s if self._survives_outages else max(0.0, min(pause_s, left_s)))
            sent = time.monotonic()
            left_s = self.ttl_s if self._survives_outages else self._valid_until - sent
            try:
                if left_s <= 0:
                    raise Unreachable("no renewal was answered in time")
                await self._calls.keep_alive(lease, timeout=left_s)
            except RaftkvError as error:
                if isinstance(error, NoSuchLease):
                    self._lose("the lease has expired or was revoked, or an earlier backup was restored")
                    return
                if time.monotonic() >= self.valid_until:
                    self._lose(f"the lease could not be renewed within its TTL of {self.ttl_s:g} s: {error}")
                    return
                pause_s = _LEAST_PAUSE_S
            except RuntimeError as error:  # the client was closed
                self._lose(f"the lease can't be renewed: {error}")
                return
            else:
                if self._calls.cluster_id != cluster:
                    self._lose("the cluster was restored from a backup or recovered")
                    return
                self._valid_until = sent + self.ttl_s
                pause_s = self.ttl_s / _RENEWALS

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Raises ``LeaseLost`` if the lease was lost in the block, unless the block raised another error."""
        was_lost = self.lost
        await self.stop()
        if was_lost and error is None:
            raise LeaseLost(f"lease {self._lease} was lost before its block ended: {self.why_lost}")


@asynccontextmanager
async def starting(lease: AsyncKeptLease) -> AsyncIterator[None]:
    """Start ``lease``, for a block that attaches something to it. It is stopped only if the block fails."""
    await lease.start()
    try:
        yield
    except BaseException:
        await lease._runtime.clean_up(lease.stop())
        raise
