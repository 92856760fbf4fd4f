"""Limits the memory that clients can make a node use: bodies that are arriving, responses that they haven't
read, and events for watches. Small requests and responses aren't counted, since their number is limited.

Large reads also reserve their memory (``memory_reservation.py``). Together they get three quarters of the budget,
so their unread responses leave room for other requests.

Streams of etcd's API may stay paused for any time. So the messages that they keep get a quarter of the
budget, and so does the unread data of their connections (decision 71).
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import Protocol

from raftkv.base.text import format_size
from raftkv.database.auth.usage import check_fair_share
from raftkv.errors import Overloaded
from raftkv.state_machine.store.fair_share import FairShareQuota


class ByteBudget:
    """Limits the memory that the requests of one node take.

    Requests in progress may exceed the budget. New requests are rejected then.
    """

    __slots__ = (
        "_limit_bytes",
        "_shares",
        "client_pool",
        "group_pool",
        "is_exhausted",
        "max_paused_bytes",
        "paused_bytes",
        "used_bytes",
    )

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes

        # This counts the bytes that each user's requests hold.
        self._shares = FairShareQuota()
        self.used_bytes = 0

        # This is an attribute instead of a property, because every request reads it.
        self.is_exhausted = False
        self.client_pool = MemoryPool(limit_bytes // 2)
        self.group_pool = MemoryPool(limit_bytes // 4)
        self.paused_bytes = 0
        self.max_paused_bytes = limit_bytes // 4

    @property
    def has_waiters(self) -> bool:
        """Whether large reads wait for memory."""
        return bool(self.client_pool.waiters or self.group_pool.waiters)

    def add_usage(self, change_bytes: int) -> None:
        """Add ``change_bytes``, which may be negative, to the memory in use."""
        self.used_bytes += change_bytes
        self.is_exhausted = self.used_bytes >= self._limit_bytes

    def charge_user(self, user: str, size_bytes: int) -> None:
        """Count bytes of a request of ``user``, until ``release``. Raises ``Overloaded``, ``UserLimitExceeded``."""
        self.check_capacity()
        check_fair_share(self._shares, user, self._limit_bytes, "memory for requests (--max-buffer-bytes)")
        self._shares.add(user, size_bytes)
        self.add_usage(size_bytes)

    def release(self, user: str, size_bytes: int) -> None:
        self._shares.add(user, -size_bytes)
        self.add_usage(-size_bytes)

    def is_exhausted_without(self, own_bytes: int) -> bool:
        return self.used_bytes - own_bytes >= self._limit_bytes

    def check_capacity(self) -> None:
        """Raises ``Overloaded`` if the budget is used up."""
        if self.is_exhausted:
            raise Overloaded(
                f"requests and responses use {format_size(self.used_bytes)} of this node's memory, and the "
                f"limit is {format_size(self._limit_bytes)} (--max-buffer-bytes): try again in a moment, or "
                "ask another node",
                retry_after_ms=1000,
            )


class _MemoryWaiter(Protocol):
    reserved_bytes: int


class MemoryPool:
    """Memory that requests get in turn. A request that needs more than all of it runs alone."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.reserved_bytes = 0
        self.waiters: OrderedDict[_MemoryWaiter, tuple[int, asyncio.Future[None]]] = OrderedDict()

    def can_reserve(self, size_bytes: int) -> bool:
        return not self.reserved_bytes or self.reserved_bytes + size_bytes <= self.limit_bytes

    def wake_waiters(self) -> None:
        """Give memory to the first requests that wait, as far as it lasts."""
        while self.waiters:
            waiter, (size_bytes, turn) = next(iter(self.waiters.items()))
            if not self.can_reserve(size_bytes):
                return
            del self.waiters[waiter]
            if not turn.done():
                waiter.reserved_bytes = size_bytes
                self.reserved_bytes += size_bytes
                turn.set_result(None)
