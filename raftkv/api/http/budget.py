"""A limit on the memory that clients can make a node use (``--max-buffer-bytes``).

Memory is counted in two ways:

- Memory in use is charged to the ``RequestMemoryBudget``: incoming request bodies, unread responses and watch
  events. Small requests and responses aren't charged, because their number is limited.
- A large read reserves memory from a ``MemoryPool`` in advance (see ``memory_reservation.py``).

The two pools add up to three quarters of the budget, so that unread large responses leave memory for other
requests.
"""

import asyncio
from collections import OrderedDict
from typing import Protocol

from raftkv.base.text import format_size
from raftkv.database.auth.usage import check_fair_share
from raftkv.errors import Overloaded
from raftkv.state_machine.store.fair_share import FairShareQuota


class RequestMemoryBudget:
    """Tracks and limits the memory used by one node's requests.

    The limit is soft: requests in progress may exceed it. New memory-intensive requests are then rejected.
    """

    __slots__ = (
        "_bytes_by_user",
        "_limit_bytes",
        "client_pool",
        "forwarded_pool",
        "is_exhausted",
        "max_paused_stream_bytes",
        "paused_stream_bytes",
        "used_bytes",
    )

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes

        self._bytes_by_user = FairShareQuota()
        self.used_bytes = 0

        # An attribute rather than a property, because it is read on the hot path.
        self.is_exhausted = False
        # Reservations for large reads. Requests forwarded by other groups (the clusters of a sharded store)
        # have a separate pool, so that two groups can't deadlock by waiting for each other's memory.
        self.client_pool = MemoryPool(limit_bytes // 2)
        self.forwarded_pool = MemoryPool(limit_bytes // 4)
        # Messages buffered for etcd streams whose clients have stopped reading, possibly forever. They may
        # use a quarter of the budget, and so may the unread data on their connections.
        self.paused_stream_bytes = 0
        self.max_paused_stream_bytes = limit_bytes // 4

    @property
    def has_waiters(self) -> bool:
        """Whether any large read is waiting for memory."""
        return bool(self.client_pool.waiters or self.forwarded_pool.waiters)

    def adjust_used_bytes(self, delta_bytes: int) -> None:
        """Add ``delta_bytes``, which may be negative, to the memory in use."""
        self.used_bytes += delta_bytes
        self.is_exhausted = self.used_bytes >= self._limit_bytes

    def charge_user(self, user: str, size_bytes: int) -> None:
        """Charge ``size_bytes`` to the budget and to ``user``'s share, until ``refund_user``.

        Raises ``Overloaded`` if the budget is exhausted, and ``UserLimitExceeded`` if the user's share is.
        """
        self.raise_if_exhausted()
        check_fair_share(
            self._bytes_by_user, user, self._limit_bytes, "memory for requests (--max-buffer-bytes)"
        )
        self._bytes_by_user.add(user, size_bytes)
        self.adjust_used_bytes(size_bytes)

    def refund_user(self, user: str, size_bytes: int) -> None:
        """Undo ``charge_user``."""
        self._bytes_by_user.add(user, -size_bytes)
        self.adjust_used_bytes(-size_bytes)

    def is_exhausted_excluding(self, excluded_bytes: int) -> bool:
        """Return whether the budget would be exhausted even if ``excluded_bytes`` were freed."""
        return self.used_bytes - excluded_bytes >= self._limit_bytes

    def raise_if_exhausted(self) -> None:
        """Raise ``Overloaded`` if the budget is exhausted."""
        if self.is_exhausted:
            raise Overloaded(
                f"requests and responses use {format_size(self.used_bytes)} of this node's memory, and the "
                f"limit is {format_size(self._limit_bytes)} (--max-buffer-bytes): retry shortly, or "
                "try another node",
                retry_after_ms=1000,
            )


class _MemoryWaiter(Protocol):
    """A request that waits for a ``MemoryPool``. The pool sets ``reserved_bytes`` when it grants them."""

    reserved_bytes: int


class MemoryPool:
    """Memory that requests reserve in FIFO order. An oversized request waits until nothing is reserved."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.reserved_bytes = 0
        # Each waiter's requested bytes, and the future that is resolved when they are granted.
        self.waiters: OrderedDict[_MemoryWaiter, tuple[int, asyncio.Future[None]]] = OrderedDict()

    def can_reserve(self, size_bytes: int) -> bool:
        is_unused = self.reserved_bytes == 0
        return is_unused or self.reserved_bytes + size_bytes <= self.limit_bytes

    def grant_waiting_reservations(self) -> None:
        """Grant reservations in FIFO order, stopping at the first waiter that doesn't fit."""
        while self.waiters:
            waiter, (size_bytes, granted) = next(iter(self.waiters.items()))
            if not self.can_reserve(size_bytes):
                return
            del self.waiters[waiter]
            # The future is already done if the waiter was cancelled or has timed out.
            if not granted.done():
                waiter.reserved_bytes = size_bytes
                self.reserved_bytes += size_bytes
                granted.set_result(None)
