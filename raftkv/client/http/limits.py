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

from raftkv.client.forks import notify_after_fork
from raftkv.client.requests import Request
from raftkv.client.runtime.interface import Runtime

Kind = Literal["ordinary", "urgent", "release", "poll", "slow"]

# This many calls of a client may wait at a node.
MAX_LONG_POLLS = 64

# This is the largest size of a lane (``admission.py``) whose calls each need a connection.
MAX_CALLS = 64

# These limits are for each endpoint. Long polls leave room for the calls that only ask.
MAX_REQUESTS: dict[Kind, int] = {
    "ordinary": 32,
    "urgent": 8,
    "release": 32,
    "poll": MAX_LONG_POLLS + 8,
    "slow": 16,
}

# A blocking client needs threads to hedge. This limit of calls is for each group of nodes, and each kind.
MAX_HEDGED_CALLS = 16

# A call that may not wait at a node asks again after this pause, or later if that would exceed the rate.
_PAUSE_S = 1.0
_MAX_POLLS_PER_S = 200


def kind_of(request: Request) -> Kind:
    if request.is_urgent:
        return "urgent"
    if request.is_release:
        return "release"
    names = dict(request.query)
    if "wait" in names:
        return "poll"
    return "slow" if request.waits_for_members or "min_revision" in names else "ordinary"


class Limit:
    """A queue whose first ``size`` places are admitted."""

    def __init__(self, runtime: Runtime, size: int) -> None:
        self.runtime = runtime
        self.size = size
        self.places: list[Place] = []


class Place:
    """A place in the queue of a ``Limit``, for the time of a ``with`` block."""

    __slots__ = ("_limit", "_wake")

    def __init__(self, limit: Limit) -> None:
        self._limit = limit
        self._wake: Callable[[], object] | None = None

    def __enter__(self) -> Self:
        self._limit.places.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        limit = self._limit
        limit.places.remove(self)
        # All are looked at, because other threads may be leaving at the same time.
        for place in limit.places[: limit.size]:
            if (wake := place._wake) is not None:
                wake()

    @property
    def is_admitted(self) -> bool:
        limit = self._limit
        return self in limit.places[: limit.size]

    @property
    def has_room(self) -> bool:
        """Whether the place would be admitted at once."""
        return len(self._limit.places) < self._limit.size

    async def wait(self, timeout_s: float | None = None) -> None:
        """Waits until the place is admitted, or for at most ``timeout_s``."""
        runtime = self._limit.runtime
        woken = runtime.event()
        timer = None if timeout_s is None else runtime.call_at(runtime.time() + timeout_s, woken.set)
        self._wake = woken.set
        try:
            if not self.is_admitted:
                await woken.wait()
        finally:
            self._wake = None
            if timer is not None:
                timer.cancel()


class Poll(Place):
    """The place of a call that repeats its request until the response is no longer "not yet"."""

    __slots__ = ("_is_short",)

    def limited(self, request: Request) -> Request:
        """Returns the request, changed so that the node responds at once unless this call may wait there."""
        self._is_short = request.polls and not self.is_admitted
        if not self._is_short:
            return request
        return request._replace(query=(*request.query, ("wait", "1ms")), polls=False)

    async def pause(self, left_s: float) -> None:
        """Waits until the next request is due, but for at most ``left_s``."""
        if self._is_short:
            await self.wait(min(left_s, max(_PAUSE_S, len(self._limit.places) / _MAX_POLLS_PER_S)))


class Limits:
    """The limits of one client. Each method returns a place that has yet to be entered."""

    def __init__(self, runtime: Runtime, group_of: Callable[[Request], str]) -> None:
        self._runtime = runtime
        self._group_of = group_of
        self._limits: dict[Hashable, Limit] = {}
        notify_after_fork(self)

    def after_fork(self) -> None:
        self._limits = {}

    def request(self, request: Request, endpoint: str) -> Place:
        kind = kind_of(request)
        return Place(self._limit((endpoint, self._group_of(request), kind), MAX_REQUESTS[kind]))

    def hedge(self, request: Request) -> Place:
        # A call that outlasts outages may keep its threads for hours.
        name = "hedges", self._group_of(request), kind_of(request), request.wait_s > 0
        return Place(self._limit(name, MAX_HEDGED_CALLS))

    def poll(self) -> Poll:
        return Poll(self._limit("polls", MAX_LONG_POLLS))

    def _limit(self, name: Hashable, size: int) -> Limit:
        return self._limits.get(name) or self._limits.setdefault(name, Limit(self._runtime, size))
