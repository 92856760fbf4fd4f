"""Reads that wait until this node has applied a revision (``min_revision``). They are checked after each
turn, because revisions don't grow in between.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from itertools import count

from raftkv.errors import RaftkvError, RevisionNotReached, ShardMoved, ShuttingDown, TooManyRequests

# Further reads get 429.
MAX_WAITING = 20_000


class RevisionWaiters:
    def __init__(self, revision: Callable[[], int], max_waiting: int = MAX_WAITING) -> None:
        """``revision`` returns the current revision of the state machine."""
        self._revision = revision
        self._max_waiting = max_waiting
        self._loop = asyncio.get_running_loop()
        self._sequence = count()

        # This is a heap with the lowest revision first. ``_abandoned_count`` of its reads are abandoned: they have timed
        # out, or their clients have disconnected.
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []

        self._abandoned_count = 0

    def __len__(self) -> int:
        """The number of waiting reads."""
        return len(self._waiting) - self._abandoned_count

    async def wait_for_revision(self, revision: int, deadline: float) -> None:
        """Wait for ``revision``. Raises ``RevisionNotReached``, ``ShardMoved``, ``TooManyRequests`` or
        ``ShuttingDown``.
        """
        if self._revision() >= revision:
            return
        if len(self) >= self._max_waiting:
            raise TooManyRequests(
                "too many reads are waiting for a revision on this node", retry_after_ms=100
            )
        waiter: asyncio.Future[None] = self._loop.create_future()
        heapq.heappush(self._waiting, (revision, next(self._sequence), waiter))
        try:
            async with asyncio.timeout_at(deadline):
                await waiter
        except TimeoutError:
            raise RevisionNotReached(
                f"this node is at revision {self._revision()} and did not get to {revision} in time; it is "
                "behind or cut off, or no such revision has been acknowledged",
                retry_after_ms=1000,
                extra={"revision": self._revision()},
            ) from None
        finally:
            if waiter.cancelled():
                self._on_waiter_abandoned()

    def _on_waiter_abandoned(self) -> None:
        """Remove abandoned reads from the heap when they are more than half of it."""
        self._abandoned_count += 1
        if self._abandoned_count * 2 > len(self._waiting):
            self._waiting = [each for each in self._waiting if not each[2].done()]
            heapq.heapify(self._waiting)
            self._abandoned_count = 0

    def after_turn(self) -> None:
        """Complete the reads whose revision is reached."""
        now = self._revision() if self._waiting else 0
        while self._waiting and self._waiting[0][0] <= now:
            waiter = heapq.heappop(self._waiting)[2]
            if waiter.done():
                self._abandoned_count -= 1
            else:
                waiter.set_result(None)

    def on_shards_changed(self) -> None:
        """Have all waiting reads check their shards again: their revisions may be of another group."""
        self._fail_all(lambda: ShardMoved("a shard has moved while this read was waiting", retry_after_ms=10))

    def stop(self) -> None:
        """Fail all waiting reads."""
        self._fail_all(lambda: ShuttingDown("this node is stopping; ask another", retry_after_ms=1000))

    def _fail_all(self, error: Callable[[], RaftkvError]) -> None:
        for _, _, waiter in self._waiting:
            if not waiter.done():
                waiter.set_exception(error())
        self._waiting, self._abandoned_count = [], 0
