"""How many requests a client has in progress, and so how many connections and threads (decision 126).

Rules:

- Each endpoint has its own limits, so a node that hangs doesn't hold up the requests to other nodes.
- So has each group of nodes at an endpoint, because a node forwards the requests for a group that is down.
- Each kind of request has its own limit, so no request waits behind those of another kind.
- A stream or download only counts until its response begins. Then it keeps its connection.
- Of the calls that wait for a lock or a change, the oldest ones wait at a node. The others ask now and then.

Threads share the limits without a lock, because a signal handler may make a call at any time.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Literal, Self

from raftkv.client.forks import register_fork_listener
from raftkv.client.requests import Request
from raftkv.client.runtime.interface import Runtime

RequestKind = Literal["ordinary", "urgent", "release", "poll", "slow"]

# This many calls of a client may wait at a node.
MAX_LONG_POLLS = 64

# This is the largest size of a lane (``admission.py``) whose calls each need a connection.
MAX_CALLS = 64

# These limits are for each endpoint. Long polls leave room for the calls that only ask.
MAX_REQUESTS: dict[RequestKind, int] = {
    "ordinary": 32,
    "urgent": 8,
    "release": 32,
    "poll": MAX_LONG_POLLS + 8,
    "slow": 16,
}

# A blocking client needs threads to hedge. This limit of calls is for each group of nodes, and each kind.
MAX_HEDGED_CALLS = 16

# A call that may not wait at a node asks again after this pause, or later if that would exceed the rate.
_POLL_INTERVAL_S = 1.0
_MAX_POLLS_PER_S = 200


def classify_request(request: Request) -> RequestKind:
    if request.is_urgent:
        return "urgent"
    if request.is_release:
        return "release"
    names = dict(request.query)
    if "wait" in names:
        return "poll"
    return "slow" if request.waits_for_members or "min_revision" in names else "ordinary"


class FifoSemaphore:
    """A queue whose first ``size`` places are admitted."""

    def __init__(self, runtime: Runtime, size: int) -> None:
        self.runtime = runtime
        self.size = size
        self.permits: list[Permit] = []


class Permit:
    """A place in the queue of a ``FifoSemaphore``, for the time of a ``with`` block."""

    __slots__ = ("_semaphore", "_wake")

    def __init__(self, limit: FifoSemaphore) -> None:
        self._semaphore = limit
        self._wake: Callable[[], object] | None = None

    def __enter__(self) -> Self:
        self._semaphore.permits.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        limit = self._semaphore
        limit.permits.remove(self)
        # All are looked at, because other threads may be leaving at the same time.
        for place in limit.permits[: limit.size]:
            if (wake := place._wake) is not None:
                wake()

    @property
    def is_admitted(self) -> bool:
        limit = self._semaphore
        return self in limit.permits[: limit.size]

    @property
    def is_available(self) -> bool:
        """Whether the place would be admitted at once."""
        return len(self._semaphore.permits) < self._semaphore.size

    async def wait(self, timeout_s: float | None = None) -> None:
        """Waits until the place is admitted, or for at most ``timeout_s``."""
        runtime = self._semaphore.runtime
        woken = runtime.create_event()
        timer = None if timeout_s is None else runtime.call_at(runtime.time() + timeout_s, woken.set)
        self._wake = woken.set
        try:
            if not self.is_admitted:
                await woken.wait()
        finally:
            self._wake = None
            if timer is not None:
                timer.cancel()


class LongPollPermit(Permit):
    """The place of a call that repeats its request until the response is no longer "not yet"."""

    __slots__ = ("_is_short_poll",)

    def limit_wait(self, request: Request) -> Request:
        """Returns the request, changed so that the node responds at once unless this call may wait there."""
        self._is_short_poll = request.is_long_poll and not self.is_admitted
        if not self._is_short_poll:
            return request
        return request._replace(query=(*request.query, ("wait", "1ms")), is_long_poll=False)

    async def wait_for_next_poll(self, left_s: float) -> None:
        """Waits until the next request is due, but for at most ``left_s``."""
        if self._is_short_poll:
            await self.wait(
                min(left_s, max(_POLL_INTERVAL_S, len(self._semaphore.permits) / _MAX_POLLS_PER_S))
            )


class ConcurrencyLimits:
    """The limits of one client. Each method returns a place that has yet to be entered."""

    def __init__(self, runtime: Runtime, group_of: Callable[[Request], str]) -> None:
        self._runtime = runtime
        self._get_group = group_of
        self._semaphores: dict[Hashable, FifoSemaphore] = {}
        register_fork_listener(self)

    def after_fork(self) -> None:
        self._semaphores = {}

    def new_request_permit(self, request: Request, endpoint: str) -> Permit:
        kind = classify_request(request)
        return Permit(self._get_semaphore((endpoint, self._get_group(request), kind), MAX_REQUESTS[kind]))

    def new_hedge_permit(self, request: Request) -> Permit:
        # A call that outlasts outages may keep its threads for hours.
        name = "hedges", self._get_group(request), classify_request(request), request.wait_s > 0
        return Permit(self._get_semaphore(name, MAX_HEDGED_CALLS))

    def new_poll_permit(self) -> LongPollPermit:
        return LongPollPermit(self._get_semaphore("polls", MAX_LONG_POLLS))

    def _get_semaphore(self, name: Hashable, size: int) -> FifoSemaphore:
        return self._semaphores.get(name) or self._semaphores.setdefault(
            name, FifoSemaphore(self._runtime, size)
        )
