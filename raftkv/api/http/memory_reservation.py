"""The memory of one request, whichever API it belongs to. ``budget.py`` has that of the whole node.

Memory that is already in use is counted. ``MemoryReservation.charge_bytes`` may reject it, and the ``count_`` methods never
do. Large reads reserve their memory before they use it, and wait for it in turn (decision 72).

A handler calls ``MemoryReservation.reserve`` as soon as it knows that it needs much memory, and before it has
changed anything. If there is none, ``MemoryUnavailable`` unwinds the handler, which frees what it has read. The server
then waits for the memory, and calls the handler again. Streams wait between their events instead.

Rules:

- Up to ``SMALL_BYTES`` need no reservation, so small requests never wait.
- A request that has memory never waits for more: its reservation grows, and later requests wait longer.
- Requests of other groups have their own pool, and never ask a further group. So no wait is circular.
"""

from __future__ import annotations

import asyncio
from math import inf

from raftkv.api.http.budget import ByteBudget
from raftkv.base.text import format_size
from raftkv.errors import Overloaded
from raftkv.state_machine.store.fair_share import NO_USER

SMALL_BYTES = 128 << 10
# A call on a WebSocket reserves a larger answer than this, because one socket has many calls.
TINY_BYTES = 4 << 10
# A page of a list has this much of keys and values.
PAGE_BYTES = 4 << 20
# A key in a response takes this much memory, besides its own bytes.
ITEM_BYTES = 400

# A request that has waited keeps this share of its time for its work.
_WORK_TIME_SHARE = 0.25


class MemoryUnavailable(Exception):
    """Raised if a handler lacks ``size_bytes`` of memory.

    The handler has changed nothing, and must be called again once the memory is reserved.
    """

    def __init__(self, size_bytes: int) -> None:
        super().__init__(f"{size_bytes} bytes must be reserved")
        self.size_bytes = size_bytes


class MemoryReservation:
    """The memory of one request or stream. Its owner must ``release`` it."""

    # The amounts have defaults in the class, because most requests never change them.
    reserved_bytes = 0
    received_bytes = 0
    response_bytes = 0
    _charged_bytes = 0

    # The held bytes count towards this user's share.
    _charged_user = NO_USER

    def __init__(self, budget: ByteBudget, *, is_forwarded: bool = False) -> None:
        """``is_forwarded`` says that the request comes from another group."""
        self.budget = budget
        self._pool = budget.group_pool if is_forwarded else budget.client_pool

    def release(self) -> None:
        """Return all memory. Call this when the response was sent, or never will be."""
        if self.reserved_bytes:
            self.resize_reservation(0)
        if self._charged_bytes:
            self.release_charged_bytes()
        if counted_bytes := self.received_bytes + self.response_bytes:
            self.budget.add_usage(-counted_bytes)
            self.received_bytes = 0
            self.response_bytes = 0

    # -- memory that is in use -----------------------------------------------------------------------------

    def charge_bytes(self, size_bytes: int, user: str = NO_USER) -> None:
        """Count ``size_bytes`` more towards the byte budget and ``user``'s share of it, if both have room.

        Raises ``Overloaded`` if the budget is used up, and ``UserLimitExceeded`` if the user's share is.
        """
        self.budget.charge_user(user, size_bytes)
        self._charged_user = user
        self._charged_bytes += size_bytes

    def release_charged_bytes(self) -> None:
        """Return the bytes that ``charge_bytes`` has counted."""
        if self._charged_bytes:
            self.budget.release(self._charged_user, self._charged_bytes)
            self._charged_bytes = 0

    def add_received_bytes(self, change_bytes: int) -> None:
        """Add ``change_bytes``, which may be negative, to the messages that the client has sent."""
        self.received_bytes += change_bytes
        self.budget.add_usage(change_bytes)

    def add_response_bytes(self, change_bytes: int) -> None:
        """Add ``change_bytes``, which may be negative, to the response that is being built or sent."""
        self.response_bytes += change_bytes
        self.budget.add_usage(change_bytes)

    # -- memory that will be used --------------------------------------------------------------------------

    def reserve(self, size_bytes: int) -> None:
        """Reserve at least ``size_bytes`` in total.

        Raises ``MemoryUnavailable`` if that isn't possible now, after which the handler is called again. So the first
        reservation must come before the handler changes anything. A stream uses ``wait_and_reserve`` instead.
        """
        if size_bytes > SMALL_BYTES and not self.try_reserve(size_bytes):
            raise MemoryUnavailable(size_bytes)

    def try_reserve(self, size_bytes: int) -> bool:
        """Like ``reserve``, but returns whether the memory is reserved, instead of raising."""
        if size_bytes <= max(SMALL_BYTES, self.reserved_bytes):
            return True
        if not self.reserved_bytes and (self._pool.waiters or not self._pool.can_reserve(size_bytes)):
            return False
        self.resize_reservation(size_bytes)
        return True

    async def wait_and_reserve(self, size_bytes: int, deadline: float = inf) -> None:
        """Wait until at least ``size_bytes`` are reserved.

        Raises ``Overloaded`` shortly before ``deadline``.
        """
        if self.try_reserve(size_bytes):
            return
        pool = self._pool
        loop = asyncio.get_running_loop()
        pool.waiters[self] = size_bytes, (turn := loop.create_future())
        try:
            async with asyncio.timeout(
                None if deadline == inf else (deadline - loop.time()) * (1 - _WORK_TIME_SHARE)
            ):
                await turn
        except TimeoutError:
            raise Overloaded(
                f"other large reads use the {format_size(pool.limit_bytes)} that this node has for them "
                "(--max-buffer-bytes), so the request wasn't executed: try again in a moment, read less at "
                "once, or ask another node",
                retry_after_ms=1000,
            ) from None
        finally:
            pool.waiters.pop(self, None)
            pool.wake_waiters()

    def resize_reservation(self, size_bytes: int) -> None:
        """Set the reservation to ``size_bytes`` without waiting, because that memory is already in use."""
        self._pool.reserved_bytes += size_bytes - self.reserved_bytes
        self.reserved_bytes = size_bytes
        self._pool.wake_waiters()

    def release_reservation(self) -> None:
        if self.reserved_bytes:
            self.resize_reservation(0)
