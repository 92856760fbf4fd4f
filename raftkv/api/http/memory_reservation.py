"""Per-request memory accounting for all APIs. The node-wide limit, the byte budget, is in ``budget.py``.

Memory that is already in use is *charged* to the byte budget. ``adjust_received_bytes`` and
``adjust_response_bytes`` do only that, and never fail. ``charge_to_user`` also charges a user's share of the
budget, and raises at either limit.

Memory that a large read is about to use is *reserved* from a pool, in FIFO order.
For example, to list 4 MiB of keys while the pool has only 1 MiB free:

- The handler calls ``reserve`` as soon as it knows the size, and before it has changed anything.
- ``MemoryUnavailableError`` unwinds the handler, which frees the data that it has read.
- The server waits for the 4 MiB in ``wait_and_reserve``. (A stream calls this itself, between events.)
- The server calls the handler again. The request now holds the 4 MiB, so ``reserve`` succeeds.

Invariants:

- Up to ``MAX_UNRESERVED_BYTES`` (less over a WebSocket) need no reservation, so small requests never wait.
- A request that holds a reservation never waits for more. Its reservation grows immediately, and later
  requests wait longer.
- Requests forwarded by other groups (the clusters of a sharded store) use a separate pool and never call a
  further group, so waits can't form a cycle.

Restarting the handler also rechecks permissions and consistency. Reserving the largest possible size instead
would make the many small reads wait behind the large ones.

Clients that read slowly keep their reservations, and so delay other large reads. The wait queue has no
fairness between users.
"""

import asyncio
from math import inf

from raftkv.api.http.budget import RequestMemoryBudget
from raftkv.base.text import format_size
from raftkv.errors import Overloaded
from raftkv.state_machine.store.fair_share import NO_USER

# The reservation threshold: a request may use this much memory without reserving it.
MAX_UNRESERVED_BYTES = 128 << 10
# The lower reservation threshold for responses over a WebSocket, because one socket carries many calls.
MAX_UNRESERVED_WEBSOCKET_BYTES = 4 << 10
# A page of a listing is full once its keys and values reach this size.
PAGE_BYTES = 4 << 20
# The memory overhead per key in a response.
ITEM_OVERHEAD_BYTES = 400

# A request stops waiting for memory when this fraction of its time is left, so that it can still execute.
_EXECUTION_TIME_FRACTION = 0.25


class MemoryUnavailableError(Exception):
    """Raised when a handler can't reserve ``size_bytes`` of memory without waiting.

    The handler has changed nothing, and must be called again once the memory is reserved.
    """

    def __init__(self, size_bytes: int) -> None:
        super().__init__(f"{size_bytes} bytes must be reserved")
        self.size_bytes = size_bytes


class RequestMemoryTracker:
    """Tracks the memory that one request or stream uses and reserves. The owner must call ``release_all``."""

    # Class-level defaults, because most requests never change these counters.
    reserved_bytes = 0
    received_bytes = 0
    response_bytes = 0
    _user_charged_bytes = 0

    # The user whose share of the budget ``_user_charged_bytes`` counts towards.
    _charged_user = NO_USER

    def __init__(self, budget: RequestMemoryBudget, *, is_forwarded: bool = False) -> None:
        """Select the pool to reserve from. ``is_forwarded`` marks a request from another group."""
        self.budget = budget
        self._pool = budget.forwarded_pool if is_forwarded else budget.client_pool

    def release_all(self) -> None:
        """Release all of the request's memory, reserved or in use, once the response is sent or abandoned."""
        if self.reserved_bytes:
            self.resize_reservation(0)
        if self._user_charged_bytes:
            self.release_user_charge()
        if charged_bytes := self.received_bytes + self.response_bytes:
            self.budget.adjust_used_bytes(-charged_bytes)
            self.received_bytes = 0
            self.response_bytes = 0

    # -- memory that is in use -----------------------------------------------------------------------------

    def charge_to_user(self, size_bytes: int, user: str = NO_USER) -> None:
        """Charge ``size_bytes`` to the byte budget and to ``user``'s share of it.

        Raises ``Overloaded`` if the budget is exhausted, and ``UserLimitExceeded`` if the user's share is.
        """
        self.budget.charge_user(user, size_bytes)
        self._charged_user = user
        self._user_charged_bytes += size_bytes

    def release_user_charge(self) -> None:
        """Release all bytes charged by ``charge_to_user``."""
        if self._user_charged_bytes:
            self.budget.refund_user(self._charged_user, self._user_charged_bytes)
            self._user_charged_bytes = 0

    def adjust_received_bytes(self, delta_bytes: int) -> None:
        """Adjust the memory charged for messages from the client. ``delta_bytes`` may be negative."""
        self.received_bytes += delta_bytes
        self.budget.adjust_used_bytes(delta_bytes)

    def adjust_response_bytes(self, delta_bytes: int) -> None:
        """Adjust the memory charged for the response in progress. ``delta_bytes`` may be negative."""
        self.response_bytes += delta_bytes
        self.budget.adjust_used_bytes(delta_bytes)

    # -- memory that will be used --------------------------------------------------------------------------

    def reserve(self, size_bytes: int) -> None:
        """Reserve at least ``size_bytes`` in total.

        Raises ``MemoryUnavailableError`` if the request would have to wait. Because the handler is then
        called again, it must make its first reservation before it changes anything. Streams use
        ``wait_and_reserve`` instead.
        """
        if size_bytes > MAX_UNRESERVED_BYTES and not self.try_reserve(size_bytes):
            raise MemoryUnavailableError(size_bytes)

    def try_reserve(self, size_bytes: int) -> bool:
        """Reserve memory like ``reserve``, but return False instead of raising."""
        if size_bytes <= max(MAX_UNRESERVED_BYTES, self.reserved_bytes):
            return True
        # Only a first reservation can fail. It must fit, and must not overtake waiting requests.
        if not self.reserved_bytes and (self._pool.waiters or not self._pool.can_reserve(size_bytes)):
            return False
        self.resize_reservation(size_bytes)
        return True

    async def wait_and_reserve(self, size_bytes: int, deadline: float = inf) -> None:
        """Wait until at least ``size_bytes`` are reserved.

        Raises ``Overloaded`` when only ``_EXECUTION_TIME_FRACTION`` of the time until ``deadline`` (in event
        loop time) is left.
        """
        if self.try_reserve(size_bytes):
            return
        pool = self._pool
        loop = asyncio.get_running_loop()
        # The pool makes the reservation on this request's behalf, and then resolves this future.
        granted = loop.create_future()
        pool.waiters[self] = size_bytes, granted
        try:
            timeout_s = None if deadline == inf else (deadline - loop.time()) * (1 - _EXECUTION_TIME_FRACTION)
            async with asyncio.timeout(timeout_s):
                await granted
        except TimeoutError:
            raise Overloaded(
                f"other large reads use the {format_size(pool.limit_bytes)} that this node has for them "
                "(--max-buffer-bytes), so the request wasn't executed: retry shortly, read less at "
                "once, or try another node",
                retry_after_ms=1000,
            ) from None
        finally:
            pool.waiters.pop(self, None)
            pool.grant_waiting_reservations()

    def resize_reservation(self, size_bytes: int) -> None:
        """Set the reservation to ``size_bytes``, even if that exceeds the pool's limit.

        This doesn't wait, because the memory may already be in use.
        """
        self._pool.reserved_bytes += size_bytes - self.reserved_bytes
        self.reserved_bytes = size_bytes
        self._pool.grant_waiting_reservations()

    def release_reservation(self) -> None:
        """Release the reserved memory. Memory that is in use stays charged, until ``release_all``."""
        if self.reserved_bytes:
            self.resize_reservation(0)
