"""Fixed limits on a client's concurrent HTTP requests, which bound its connections and threads.

There is a separate limit for each combination of:

- endpoint, so that a hung node doesn't block requests to other nodes;
- group (one cluster of a sharded store), because a healthy node may be forwarding to a group that is down;
- request kind, so that a request never queues behind requests of another kind.

A stream or download counts only until its response starts, although it keeps its connection afterwards.

Of the calls that wait for a lock or a change, only the oldest ``MAX_LONG_POLLS`` use long polls, which wait
on the node. The others send periodic *short polls*, to which the node responds immediately.

Threads share the limits without a lock, because a signal handler may make a call at any time.

The limits of urllib3 and aiohttp don't distinguish request kinds, so calls that wait for a lock could keep
its holder from renewing or releasing it. Nor can urllib3's wait be interrupted.
"""

from collections.abc import Callable, Hashable
from typing import Literal, Self

from raftkv.client.forks import register_fork_listener
from raftkv.client.requests import Request
from raftkv.client.runtime.interface import Runtime

# Each kind of request has its own limit. A request is "ordinary" unless it is one of these:
# - urgent: renews a lease.
# - release: releases a lease, lock or job.
# - poll: a long or short poll.
# - slow: waits for all members to apply a write, or for the node to reach a revision.
RequestKind = Literal["ordinary", "urgent", "release", "poll", "slow"]

# The maximum number of concurrent long polls per client.
MAX_LONG_POLLS = 64

# ``admission.py`` adapts the number of concurrent calls to the load. This is its upper bound if each call
# needs its own connection.
MAX_HTTP_CALLS = 64

# The "poll" limit leaves spare capacity for short polls.
MAX_REQUESTS_PER_ENDPOINT: dict[RequestKind, int] = {
    "ordinary": 32,
    "urgent": 8,
    "release": 32,
    "poll": MAX_LONG_POLLS + 8,
    "slow": 16,
}

# How many calls per group and request kind a blocking client may hedge (also send to a second node) at a
# time. Each needs extra threads.
MAX_HEDGED_CALLS = 16

# The interval between a call's short polls. It is extended if the total rate would exceed the maximum.
_SHORT_POLL_INTERVAL_S = 1.0
_MAX_SHORT_POLLS_PER_S = 200


def classify_request(request: Request) -> RequestKind:
    if request.is_lease_renewal:
        return "urgent"
    if request.is_release:
        return "release"
    params = dict(request.query)
    if "wait" in params:
        return "poll"
    return "slow" if request.waits_for_members or "min_revision" in params else "ordinary"


class FifoSemaphoreState:
    """The state of a fair semaphore: a queue, whose first ``size`` permits are admitted.

    ``Permit`` has the operations.
    """

    def __init__(self, runtime: Runtime, size: int) -> None:
        self.runtime = runtime
        self.size = size
        self.permits: list[Permit] = []


class Permit:
    """A position in a ``FifoSemaphoreState``'s queue, held for the duration of a ``with`` block.

    Entering the block joins the queue without blocking. Call ``wait`` to block until the permit is admitted.
    """

    __slots__ = ("_semaphore", "_wake")

    def __init__(self, semaphore: FifoSemaphoreState) -> None:
        self._semaphore = semaphore
        # Set only while the holder is blocked in ``wait``.
        self._wake: Callable[[], object] | None = None

    def __enter__(self) -> Self:
        self._semaphore.permits.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        semaphore = self._semaphore
        semaphore.permits.remove(self)
        # Wake all admitted permits, not just the last, because other threads may be releasing concurrently.
        for permit in semaphore.permits[: semaphore.size]:
            if (wake := permit._wake) is not None:
                wake()

    @property
    def is_admitted(self) -> bool:
        """Whether the permit is in the queue, and close enough to the front for its holder to proceed."""
        semaphore = self._semaphore
        return self in semaphore.permits[: semaphore.size]

    @property
    def is_available(self) -> bool:
        """Whether the permit would be admitted immediately if it joined the queue now."""
        return len(self._semaphore.permits) < self._semaphore.size

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the permit is admitted or ``timeout_s`` has elapsed. A timeout doesn't raise."""
        runtime = self._semaphore.runtime
        wakeup = runtime.create_event()
        timer = None if timeout_s is None else runtime.call_at(runtime.time() + timeout_s, wakeup.set)
        self._wake = wakeup.set
        try:
            if not self.is_admitted:
                await wakeup.wait()
        finally:
            self._wake = None
            if timer is not None:
                timer.cancel()


class LongPollPermit(Permit):
    """The permit of a polling call. The call uses short polls until it is admitted, and long polls after."""

    __slots__ = ("_is_short_poll",)

    def prepare_poll_request(self, request: Request) -> Request:
        """Return the request, converted from a long poll to a short poll if the permit isn't admitted.

        The choice is recorded for ``pause_after_short_poll``, so call this method first.
        """
        self._is_short_poll = request.is_long_poll and not self.is_admitted
        if not self._is_short_poll:
            return request
        # A short poll asks the node to wait for only a moment.
        return request._replace(query=(*request.query, ("wait", "1ms")), is_long_poll=False)

    async def pause_after_short_poll(self, remaining_s: float) -> None:
        """Wait until the next short poll is due or the permit is admitted, for up to ``remaining_s``.

        After a long poll, this returns immediately.
        """
        if self._is_short_poll:
            interval_s = max(_SHORT_POLL_INTERVAL_S, len(self._semaphore.permits) / _MAX_SHORT_POLLS_PER_S)
            await self.wait(min(remaining_s, interval_s))


class ClientSemaphores:
    """The semaphores of one client. The caller must enter each new permit in a ``with`` statement."""

    def __init__(self, runtime: Runtime, get_group_name: Callable[[Request], str]) -> None:
        self._runtime = runtime
        self._get_group_name = get_group_name
        self._semaphores: dict[Hashable, FifoSemaphoreState] = {}
        register_fork_listener(self)

    def after_fork(self) -> None:
        self._semaphores = {}

    def new_request_permit(self, request: Request, endpoint: str) -> Permit:
        kind = classify_request(request)
        semaphore_key = (endpoint, self._get_group_name(request), kind)
        return Permit(self._get_or_create_semaphore(semaphore_key, MAX_REQUESTS_PER_ENDPOINT[kind]))

    def new_hedge_permit(self, request: Request) -> Permit:
        # Calls that are meant to wait, as for a lock, get a separate limit, because they may hold threads for
        # hours during an outage.
        is_waiting_call = request.wait_s > 0
        semaphore_key = ("hedges", self._get_group_name(request), classify_request(request), is_waiting_call)
        return Permit(self._get_or_create_semaphore(semaphore_key, MAX_HEDGED_CALLS))

    def new_poll_permit(self) -> LongPollPermit:
        return LongPollPermit(self._get_or_create_semaphore("polls", MAX_LONG_POLLS))

    def _get_or_create_semaphore(self, key: Hashable, size: int) -> FifoSemaphoreState:
        semaphore = self._semaphores.get(key)
        if semaphore is None:
            # Another thread may be creating the same semaphore.
            semaphore = self._semaphores.setdefault(key, FifoSemaphoreState(self._runtime, size))
        return semaphore
