"""Lets calls that wait together share a request (decision 94). It does no I/O itself.

Rules:

- Calls are sorted into lanes: by the group of nodes that has their key, by whether they read or write, and by
  their timeout. A request has only one timeout, at whose end the node says whether a write was applied.
- A call that finds its lane free sends its own request at once. Calls that arrive meanwhile form a party,
  which leaves when that request has ended. A slow request blocks its lane only for ``PATIENCE_S``.
- No call enters a party that has left, so a read is never answered from a request that is older than it.
- A task of its own sends the party's request. So no caller's timeout or cancellation harms another call.
- That request is only the first attempt of each call. It is never repeated: a call without a result continues
  alone, by the rules in ``retries``.

Threads share the lanes without a lock, because a signal handler may make a call at any time. A race can only
cause an additional request. Whoever removes a seat from ``_Party.seats`` decides whether the call is sent.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf

from raftkv.client.forks import notify_after_fork
from raftkv.client.http import joined_calls
from raftkv.client.http.attempts import Attempt, EarlierAttempt, plan
from raftkv.client.http.endpoints import Endpoints
from raftkv.client.http.joined_calls import ALONE, Answer
from raftkv.client.http.retries import CallContext
from raftkv.client.http.transport import NoReply
from raftkv.client.requests import Query, Reply, Request
from raftkv.client.runtime.interface import Event, Runtime, Signal, Task
from raftkv.errors import RaftkvError

PATIENCE_S = 0.01
MAX_CALLS = 128
MAX_BYTES = 64 << 10

# A call with a shorter timeout has no time to wait for others.
_MIN_TIMEOUT_S = 10 * PATIENCE_S

# An older node, or a proxy, may not know joined requests. Then the lane joins no calls for this long.
_UNKNOWN_ROUTE, _UNSUPPORTED_S = (404, 405), 60.0

# If a node hands back all calls, they are large, of several groups, or refused. The next calls probably are,
# too, so the lane joins no calls for this long.
_JOIN_PAUSE_S = 1.0

# Each timeout has lanes of its own, and each reading of the table of shards makes new groups. So unused lanes
# are dropped when there are this many.
_MAX_LANES = 8
_NO_REPLY_IN_TIME = "no response in time"

# These are the modules and classes with which OpenTelemetry records the requests of the two clients.
_URLLIB3 = "opentelemetry.instrumentation.urllib3", "URLLib3Instrumentor"
_AIOHTTP = "opentelemetry.instrumentation.aiohttp_client", "AioHttpClientInstrumentor"

Send = Callable[[Attempt], Awaitable[Reply | RaftkvError]]


class Lane:
    """The calls that may share a request."""

    def __init__(self, width: int) -> None:
        """Up to ``width`` concurrent calls send requests of their own. Further calls form a party."""
        self._width = width
        self.calls: set[object] = set()
        self.party: _Party | None = None
        self.busy_until = -inf
        self.paused_until = -inf
        self._latest: object = None

    def is_free(self, now: float) -> bool:
        return self.party is None and (now >= self.busy_until or len(self.calls) < self._width)

    def is_in_use(self, now: float) -> bool:
        return bool(self.calls) or self.party is not None or now < max(self.busy_until, self.paused_until)

    def occupy(self, owner: object, now: float) -> None:
        """Marks the lane as busy, because ``owner`` sends a request."""
        self._latest, self.busy_until = owner, now + PATIENCE_S

    def release(self, owner: object) -> None:
        """Frees the lane after the request of ``owner``, unless a later request has occupied it."""
        if self._latest is owner:
            self._latest, self.busy_until = None, -inf
            if (party := self.party) is not None:
                party.changed.notify()


class _Party:
    """The calls that share one request."""

    def __init__(self, runtime: Runtime, lane: Lane) -> None:
        self.lane = lane
        self.changed = Signal(runtime)
        self.seats: dict[Seat, None] = {}
        # These calls were sent with the request, and haven't ended yet.
        self.sent: set[Seat] = set()
        self.size_bytes = 0
        self.is_closed = False
        self.task: Task[None] | None = None
        # The endpoint and its cluster are recorded when the request is sent. The client may have moved on to
        # another node by then.
        self.endpoint = self.cluster_id = ""

    def close(self) -> None:
        """Accept no more calls."""
        self.is_closed = True
        if self.lane.party is self:
            self.lane.party = None

    def take_seats(self) -> list[Seat]:
        self.close()
        return [seat for seat in self.seats.copy() if self.remove(seat)]

    def remove(self, seat: Seat) -> bool:
        """Removes a seat. Returns False if the seat was taken or removed before."""
        return self.seats.pop(seat, False) is None


class Seat:
    """One call's place in a party. Call ``leave`` when the call ends."""

    __slots__ = ("_party", "_runtime", "_woken", "answer", "began_at", "deadline", "request")

    def __init__(self, runtime: Runtime, party: _Party, request: Request, timeout_s: float) -> None:
        self._runtime, self._party, self.request = runtime, party, request
        self.began_at = runtime.time()
        self.deadline = self.began_at + timeout_s
        self.answer: Answer | None = None
        self._woken: Event | None = None

    @property
    def begun(self) -> EarlierAttempt:
        return EarlierAttempt(self.began_at, self._party.endpoint, self._party.cluster_id)

    def tell(self, answer: Answer) -> None:
        if self.answer is None:
            self.answer = answer
            if (woken := self._woken) is not None:
                woken.set()

    async def wait(self, until: float) -> Answer | None:
        """Waits for the answer. Returns None if the request is still in flight at the time ``until``."""
        woken = self._woken = self._runtime.event()
        if self.answer is None:
            timer = self._runtime.call_at(until, woken.set)
            try:
                await woken.wait()
            finally:
                timer.cancel()
        if self.answer is None and self._party.remove(self):
            # The party may never leave: an interruption can have kept its first caller from starting it.
            self._party.close()
            self.answer = ALONE
        return self.answer

    def leave(self) -> None:
        """Ends the call. If it still waits for its party to leave, it is never sent.

        The last call to leave frees the lane, so that the next calls of all these callers form one party.
        """
        party = self._party
        if party.remove(self) or self not in party.sent:
            return
        party.sent.discard(self)
        if not party.sent:
            party.lane.release(party)
            if self.answer is None and party.task is not None:
                self._runtime.cancel(party.task)


class Joiner:
    """Joins the concurrent calls of one client into shared requests. ``send`` makes one attempt."""

    def __init__(self, caller: CallContext, send: Send) -> None:
        self._caller, self._runtime, self._send = caller, caller.runtime, send

        # Starting a thread for a party costs more than the second request of two callers.
        self._width = 2 if caller.runtime.has_threads else 1
        self._lanes: dict[tuple[Endpoints, bool, Query, float], Lane] = {}
        self._tasks: set[Task[None]] = set()
        notify_after_fork(self)

    def after_fork(self) -> None:
        """Forgets the calls of the parent process, which must not be sent again."""
        self._lanes, self._tasks = {}, set()

    async def close(self) -> None:
        for task in self._tasks.copy():
            await self._runtime.stop(task)

    def lane_of(self, request: Request, timeout_s: float, now: float) -> Lane | None:
        """Returns the lane of a call, or None if the call neither waits for others nor makes them wait."""
        if timeout_s < _MIN_TIMEOUT_S or not joined_calls.fits(request) or _is_traced(self._runtime):
            return None
        group = self._caller.discovery.endpoints_for(request)
        name = group, request.is_write, joined_calls.shared_query(request), round(timeout_s, 2)
        if (lane := self._lanes.get(name)) is None:
            if len(self._lanes) >= _MAX_LANES:
                self._lanes = {key: each for key, each in self._lanes.copy().items() if each.is_in_use(now)}
            lane = self._lanes.setdefault(name, Lane(self._width))
        if (party := lane.party) and party.task is not None and not self._runtime.owns(party.task):
            party.close()
        return lane if now >= lane.paused_until else None

    def join(self, lane: Lane, request: Request, timeout_s: float) -> Seat:
        """Add a call to the next request of the lane."""
        party = lane.party
        is_first = party is None
        if party is None:
            party = lane.party = _Party(self._runtime, lane)
        seat = Seat(self._runtime, party, request, timeout_s)
        party.seats[seat] = None
        party.size_bytes += len(request.path) + len(request.body or b"")
        if is_first:
            self._start(party)
        if party.is_closed:
            # Another thread has closed the party meanwhile, perhaps without seeing this seat.
            if party.remove(seat):
                seat.answer = ALONE
        elif len(party.seats) >= MAX_CALLS or party.size_bytes >= MAX_BYTES:
            party.close()
            party.changed.notify()
        return seat

    async def try_from(self, seat: Seat, attempt: Attempt) -> Reply | RaftkvError:
        """Make an attempt of a call that has begun its first one in ``seat``."""
        if not attempt.is_resumed:
            return await self._send(attempt)
        answer = await seat.wait(seat.deadline)
        if answer is None:
            self._caller.endpoints.failed(attempt.endpoint, NoReply(_NO_REPLY_IN_TIME))
            return joined_calls.unanswered(attempt.endpoint, _NO_REPLY_IN_TIME)
        if answer is ALONE:
            attempt.limit_s = seat.deadline - self._runtime.time()
            return await self._send(attempt)
        return answer

    def _start(self, party: _Party) -> None:
        work = self._send_shared(party)
        try:
            # A process that is ending, or has too many threads, can't start another one.
            with suppress(RuntimeError):
                party.task = self._runtime.spawn(work)
                self._tasks.add(party.task)
                party.task.add_done_callback(partial(self._end, party))
                return
            work.close()
        finally:
            if party.task is None:
                self._end(party, None)

    def _end(self, party: _Party, task: Task[None] | None) -> None:
        """Cleans up after the party's task. Calls that the task hasn't sent continue alone."""
        self._tasks.discard(task)
        for seat in party.take_seats():
            seat.tell(ALONE)
        if not party.sent:
            party.lane.release(party)

    async def _send_shared(self, party: _Party) -> None:
        lane, time = party.lane, self._runtime.time
        await party.changed.until(
            lambda: party.is_closed or time() >= lane.busy_until, max(0.0, lane.busy_until - time())
        )
        lane.occupy(party, time())
        seats = party.take_seats()
        party.sent.update(seats)
        answers: list[Answer] = []
        try:
            answers = await self._answers(party, seats) if len(seats) > 1 else [ALONE] * len(seats)
        except (RaftkvError, RuntimeError, OSError, ValueError):
            # The client is closed, or can't read its credentials. Each call raises that when it continues.
            pass
        finally:
            answers = answers or [joined_calls.unanswered(party.endpoint, "it was given up") for _ in seats]

            # The lane stays occupied until the callers have resumed, also if this request took long.
            if party.sent:
                lane.occupy(party, time())
            for seat, answer in zip(seats, answers, strict=True):
                seat.tell(answer)

    async def _answers(self, party: _Party, seats: list[Seat]) -> list[Answer]:
        lane, now, requests = party.lane, self._runtime.time(), [seat.request for seat in seats]
        endpoints = self._caller.discovery.endpoints_for(requests[0])
        party.endpoint, party.cluster_id = endpoints.current, self._caller.cluster.id
        try:
            request = joined_calls.join(requests)
        except (TypeError, ValueError):
            return [ALONE] * len(seats)
        attempt = plan(
            request,
            party.endpoint,
            self._runtime.time,
            wait_s=0.0,
            left_s=max(seat.deadline for seat in seats) - now,
            rounds=0 if len(endpoints) > 1 else None,
            running=0,
        )
        response = await self._send(attempt)
        if isinstance(response, Reply):
            self._caller.discovery.begin()
        answers = joined_calls.split(response, requests)
        is_unsupported = response.status in _UNKNOWN_ROUTE
        if is_unsupported or all(each is ALONE for each in answers):
            lane.paused_until = now + (_UNSUPPORTED_S if is_unsupported else _JOIN_PAUSE_S)
        return answers


def _is_traced(runtime: Runtime) -> bool:
    """Whether OpenTelemetry may record a request of the caller. In a trace that isn't sampled, it doesn't.

    This imports nothing that the program hasn't.
    """
    module, name = _URLLIB3 if runtime.has_threads else _AIOHTTP
    instrumentor = getattr(sys.modules.get(module), name, None)
    if instrumentor is None or not instrumentor().is_instrumented_by_opentelemetry:
        return False
    context = sys.modules["opentelemetry.trace"].get_current_span().get_span_context()
    return bool(context.trace_flags.sampled or not context.is_valid)
