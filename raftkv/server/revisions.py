"""Support for ``min_revision``: delays a read until this node has applied the requested revision.

Waiting reads are checked after each turn that may have changed the state machine.
The revision advances at no other time.
"""

import asyncio
import heapq
from collections.abc import Callable
from itertools import count

from raftkv.errors import RaftkvError, RevisionNotReached, ShardMoved, ShuttingDown, TooManyRequests

# Reads beyond this limit are rejected with HTTP 429.
MAX_WAITING = 20_000


class RevisionWaiters:
    """The reads that are waiting for a revision."""

    def __init__(self, get_revision: Callable[[], int], max_waiting: int = MAX_WAITING) -> None:
        """Create an empty queue. ``get_revision`` returns the state machine's current revision."""
        self._get_revision = get_revision
        self._max_waiting = max_waiting
        self._loop = asyncio.get_running_loop()
        self._sequence = count()

        # A min-heap of (revision, tie-breaker, future).
        self._waiter_heap: list[tuple[int, int, asyncio.Future[None]]] = []

        # The number of heap items whose read has timed out or whose client has disconnected.
        self._abandoned_count = 0

    def __len__(self) -> int:
        """Return the number of reads that are still waiting."""
        return len(self._waiter_heap) - self._abandoned_count

    async def wait_for_revision(self, revision: int, deadline: float) -> None:
        """Wait until this node has applied ``revision``, at most until ``deadline`` (event loop time).

        Raises ``RevisionNotReached``, ``ShardMoved``, ``TooManyRequests`` or ``ShuttingDown``.
        """
        if self._get_revision() >= revision:
            return
        if len(self) >= self._max_waiting:
            raise TooManyRequests(
                "too many reads are waiting for a revision on this node", retry_after_ms=100
            )
        waiter: asyncio.Future[None] = self._loop.create_future()
        heapq.heappush(self._waiter_heap, (revision, next(self._sequence), waiter))
        try:
            async with asyncio.timeout_at(deadline):
                await waiter
        except TimeoutError:
            raise RevisionNotReached(
                f"this node is at revision {self._get_revision()} and did not get to {revision} in time; "
                "it is behind or partitioned, or no such revision has been acknowledged",
                retry_after_ms=1000,
                extra={"revision": self._get_revision()},
            ) from None
        finally:
            if waiter.cancelled():
                self._on_waiter_abandoned()

    def _on_waiter_abandoned(self) -> None:
        """Count an abandoned read, and prune the heap once more than half of its items are abandoned."""
        self._abandoned_count += 1
        if self._abandoned_count * 2 > len(self._waiter_heap):
            self._waiter_heap = [
                (revision, sequence, waiter)
                for revision, sequence, waiter in self._waiter_heap
                if not waiter.done()
            ]
            heapq.heapify(self._waiter_heap)
            self._abandoned_count = 0

    def after_turn(self) -> None:
        """Wake the reads whose revision has been reached."""
        current_revision = self._get_revision() if self._waiter_heap else 0
        while self._waiter_heap and self._waiter_heap[0][0] <= current_revision:
            _, _, waiter = heapq.heappop(self._waiter_heap)
            if waiter.done():
                self._abandoned_count -= 1
            else:
                waiter.set_result(None)

    def on_shards_changed(self) -> None:
        """Fail all waiting reads, so that they check again which Raft group owns their shard.

        After a shard has moved, a read may be waiting for a revision of another group.
        """
        self._fail_all(lambda: ShardMoved("a shard has moved while this read was waiting", retry_after_ms=10))

    def stop(self) -> None:
        """Fail all waiting reads."""
        self._fail_all(lambda: ShuttingDown("this node is stopping; try another node", retry_after_ms=1000))

    def _fail_all(self, make_error: Callable[[], RaftkvError]) -> None:
        for _, _, waiter in self._waiter_heap:
            if not waiter.done():
                waiter.set_exception(make_error())
        self._waiter_heap = []
        self._abandoned_count = 0
