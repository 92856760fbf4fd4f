"""Chooses the node for a request, retries, and decides which error is raised. ``caller`` adds the I/O with
asyncio, and ``blocking_caller`` without. Must not import asyncio.

Rules:

- Reads, and writes with an idempotency key, are retried at the next node until there is a response or the
  timeout is over. Writes without a key are retried only if they were certainly not applied.
- An error that every node would return (400, 404, 409, 412 ...) is raised at once.
- While a token's file is being replaced, a rejected request is retried with its other tokens.
- No attempt is given up before the timeout: a slow node can't be told from one that hangs. If a node is
  silent for its share of the time (half of the rest, and at first only seconds), the next one is asked, too.
  The first complete response counts.
- A request that waits on purpose has its timeout after the wait. Until then, every attempt has the whole
  timeout. A node waits only for seconds: the caller repeats a request whose response is "not yet".
- A write isn't sent again just before the timeout: a late response would make its outcome unknown.
- An error's outcome is ``unknown`` if any node may have received the write.
- Clusters are never mixed. A node of another cluster rejects the request (``known_cluster``), and the next
  node is tried. After a restore, a pending write is retried at the restored cluster, which has the
  idempotency keys of all writes that it contains.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Mapping
from math import inf
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from raftkv.base.cluster_id import FORWARDED, HEADER, REFUSED, KnownCluster
from raftkv.base.durations import Duration, seconds
from raftkv.client.errors import MAYBE_DONE, Unreachable, other_cluster, read_error
from raftkv.client.http.attempts import LEAST_SHARE_S, Attempt, Running, plan
from raftkv.client.http.credentials import Credentials
from raftkv.client.http.endpoints import Endpoints
from raftkv.client.http.http1 import NoReply, NotSent
from raftkv.client.requests import Reply, Request
from raftkv.errors import (
    CrossShard,
    NoSuccessor,
    Outcome,
    RaftkvError,
    TooManyKeys,
    TooManyLeases,
    TooManyLogins,
    Unauthenticated,
    WrongCluster,
)

if TYPE_CHECKING:
    from raftkv.client.http.idempotency import WriteKeys

T = TypeVar("T")

IDEMPOTENCY_KEY = "Idempotency-Key"
_HEADER, _FORWARDED = HEADER.lower(), FORWARDED.lower()

_LAST_WRITE_S = 0.25  # a write needs this much time for another attempt, or a tenth of a short timeout
_PAUSES_S = (0.05, 0.1, 0.2, 0.4)  # after each round of all nodes; the last from then on
_WRONG_ROUNDS = 4  # of all endpoints, after which they count as wrong if nothing listens at any of them
_ELSEWHERE = frozenset({REFUSED, 408, 429, 502, 503, 504})  # another node, or the same one later, may succeed
_EVERYWHERE = (TooManyKeys, TooManyLeases, TooManyLogins, NoSuccessor)  # not with these, though


class GivenEndpoints:
    """The base of ``EndpointDiscovery``: it learns nothing."""

    def __init__(self, endpoints: Endpoints) -> None:
        self._endpoints = endpoints

    def endpoints_for(self, request: Request) -> Endpoints:
        return self._endpoints

    def begin(self) -> None:
        """A node has answered."""

    def refresh(self) -> None:
        """A node has failed."""

    def note_forwarded(self) -> None:
        """A node has forwarded a request to another group."""


class BaseCaller(ABC):
    def __init__(
        self,
        endpoints: Endpoints,
        timeout: Duration,
        *,
        idempotent: bool,
        credentials: Credentials | None = None,
    ) -> None:
        """``credentials``: None: as in the environment."""
        self.credentials = credentials or Credentials()
        self.endpoints = endpoints
        self.timeout_s = above_zero(timeout)
        self.discovery = GivenEndpoints(endpoints)
        self.cluster = KnownCluster()
        self._keys = _write_keys() if idempotent else None

    @property
    def idempotent(self) -> bool:
        """Whether writes get an idempotency key of the client's own."""
        return self._keys is not None

    async def call(self, request: Request, timeout: Duration | None = None) -> Reply:
        """The first successful response (2xx, 304; 404 if the request allows it). Raises ``RaftkvError``."""
        timeout_s = self.timeout_s if timeout is None else above_zero(timeout)
        if request.is_write and request.key is None and self._keys is not None:
            with self._keys.one() as key:
                keyed = request._replace(key=key)
                return await self.first_success(keyed, timeout_s, self._try, retry_s=self._keys.max_retry_s)
        if request.is_write and request.key is None:
            request = request._replace(repeatable=False)
        return await self.first_success(request, timeout_s, self._try)

    async def first_success(
        self,
        request: Request,
        timeout_s: float,
        send: Callable[[Attempt], Coroutine[Any, Any, T | RaftkvError]],
        *,
        retry_s: float = inf,
        discard: Callable[[T], None] = lambda result: None,
    ) -> T:
        """The first result of ``send`` that isn't an error. ``retry_s``: how long after the first attempt it
        may be repeated if its outcome is unknown. ``discard`` gets the results that come too late.
        """
        running: Running[T | RaftkvError] = self._running(
            lambda result: None if isinstance(result, RaftkvError) else discard(result)
        )
        try:
            result = await _Call(self, request, running, timeout_s, retry_s).run(send)
        finally:
            running.abandon()
        self.discovery.begin()
        return result

    async def _try(self, attempt: Attempt) -> Reply | RaftkvError:
        request, endpoint, asked_for = attempt.request, attempt.endpoint, self.cluster.id
        try:
            reply = await self.exchange(request, endpoint, attempt.limit_s, attempt)
        except NotSent as error:
            return Unreachable(f"{endpoint}: {error}")
        except NoReply as error:
            maybe = "" if request.method == "GET" else f". {MAYBE_DONE}"
            return Unreachable(f"{endpoint}: {error}{maybe}", outcome=Outcome.UNKNOWN)
        if not asked_for and reply.status < 500 and not self.cluster.hear(reply.headers.get(_HEADER, "")):
            outcome = Outcome.NOT_APPLIED if request.method == "GET" else Outcome.UNKNOWN
            return WrongCluster(
                f"{endpoint} belongs to another cluster than the first node that answered", outcome=outcome
            )
        if reply.status < 300 or reply.status == 304 or (reply.status == 404 and request.absent_ok):
            return reply
        return read_error(reply)

    async def exchange(
        self, request: Request, endpoint: str, timeout_s: float, attempt: Attempt | None = None
    ) -> Reply:
        """The response of one node, whatever the status. Raises ``NotSent`` or ``NoReply``."""
        try:
            status, headers, body = await self._send(self._addressed(request), endpoint, timeout_s, attempt)
        except (NotSent, NoReply) as error:
            self.endpoints.failed(endpoint, error)
            raise
        self.endpoints.answered(endpoint)
        if _FORWARDED in headers:
            self.discovery.note_forwarded()
        return Reply(endpoint, status, headers, body)

    def _addressed(self, request: Request) -> Request:
        cluster = {HEADER: self.cluster.id} if self.cluster.id else {}
        once = {} if request.key is None else {IDEMPOTENCY_KEY: request.key}
        headers = {**self.credentials.headers(), **request.headers, **once, **cluster}
        return request._replace(headers=headers)

    @abstractmethod
    def _time(self) -> float:
        """Monotonic, in seconds."""

    @abstractmethod
    def _running(self, discard: Callable[[T], None]) -> Running[T]:
        """For a new call. ``discard`` gets the results of abandoned attempts."""

    @abstractmethod
    async def _send(
        self, request: Request, endpoint: str, timeout_s: float, attempt: Attempt | None
    ) -> tuple[int, Mapping[str, str], bytes]:
        """Status, headers and body of the response. Raises ``NotSent`` or ``NoReply``."""


class _Call(Generic[T]):
    """One call, from its first attempt to its result."""

    def __init__(
        self,
        caller: BaseCaller,
        request: Request,
        running: Running[T | RaftkvError],
        timeout_s: float,
        retry_s: float,
    ) -> None:
        self._caller, self._request, self._running, self._timeout_s = caller, request, running, timeout_s
        self._time = caller._time
        self._next_at = now = self._time()  # when the next attempt starts; inf: none is planned
        self._waits_until = now + request.wait_s
        self._deadline = self._waits_until + timeout_s
        self._repeatable_until = now + retry_s if request.repeatable else -inf
        self._latest: Attempt | None = None  # until it has failed, or is overdue
        self._endpoints = caller.endpoints  # of the latest attempt
        self._asked_for: dict[Attempt, str] = {}  # the cluster
        self._tried = 0
        self._foreign: set[str] = set()  # endpoints of other clusters
        self._unknown: RaftkvError | None = None
        self._answered: RaftkvError | None = None  # more useful than that the last node is unreachable
        self._failures = ""
        self._other_tokens = caller.credentials.alternatives()

    async def run(self, send: Callable[[Attempt], Coroutine[Any, Any, T | RaftkvError]]) -> T:
        while self._running or self._next_at < inf:
            if self._time() >= self._next_at:
                attempt = self._begin()
                self._running.start(attempt, send(attempt))
            latest = self._latest if self._request.repeatable else None
            ended = await self._running.next((latest.overdue_at if latest else self._next_at) - self._time())
            if ended is None:
                if latest is not None and self._time() >= latest.overdue_at:
                    self._move_on(latest, None)
            elif isinstance(result := ended[1], RaftkvError):
                self._failed(ended[0], result)
            else:
                return await self._most_complete(result)
        raise self._unknown or self._answered or Unreachable(self._failures)

    def _begin(self) -> Attempt:
        request, now = self._request, self._time()
        endpoints = self._endpoints = self._caller.discovery.endpoints_for(request)
        attempt = self._latest = plan(
            request,
            endpoints.current,
            self._time,
            wait_s=max(0.0, self._waits_until - now),
            left_s=min(self._timeout_s, self._deadline - now),
            rounds=self._tried // len(endpoints) if request.repeatable and len(endpoints) > 1 else None,
            running=len(self._running),
        )
        self._next_at, self._asked_for[attempt] = inf, self._caller.cluster.id
        return attempt

    async def _most_complete(self, result: T) -> T:
        """Only the attempt that has applied a large transaction or batch gets its results."""
        while self._running and isinstance(result, Reply) and result.lacks_results:
            ended = await self._running.next(inf)
            if ended is not None and not isinstance(ended[1], RaftkvError):
                result = ended[1]
        return result

    def _failed(self, attempt: Attempt, error: RaftkvError) -> None:
        """Raises the error that ends the call, if any."""
        caller, asked_for = self._caller, self._asked_for.pop(attempt)
        if error.outcome == Outcome.UNKNOWN and self._request.method != "GET":
            self._unknown = error
        is_rejected = isinstance(error, Unauthenticated) and attempt is self._latest
        if is_rejected and (other := next(self._other_tokens, None)):
            self._request = self._request._replace(headers={**self._request.headers, **other})
            self._latest, self._next_at = None, self._time()
            return
        if error.status == REFUSED:
            if caller.cluster.follow(asked_for, error.extra):
                caller.discovery.refresh()
                if attempt is self._latest:
                    self._latest, self._next_at = None, self._time()
                return
            self._foreign.add(attempt.endpoint)
            error = other_cluster(attempt.endpoint, caller.cluster.id, error)
            if self._foreign.issuperset(self._endpoints.all):
                error.outcome = Outcome.UNKNOWN if self._may_be_applied else error.outcome
                raise self._unknown or error
        may_help = error.status in _ELSEWHERE and not isinstance(error, _EVERYWHERE)
        if not may_help and not isinstance(error, Unreachable):
            if self._may_be_applied and _is_of_one_attempt(error):
                error.outcome = Outcome.UNKNOWN
            raise error
        if not isinstance(error, Unreachable if self._answered is None else Unreachable | WrongCluster):
            self._answered = error
        if self._tried < len(self._endpoints) or attempt.share_s > LEAST_SHARE_S or not self._failures:
            self._failures = self._endpoints.failures  # else it may just have had no time
        if attempt is self._latest:
            self._move_on(attempt, error.retry_after_ms)

    @property
    def _may_be_applied(self) -> bool:
        return self._unknown is not None or (self._request.method != "GET" and len(self._running) > 0)

    def _move_on(self, attempt: Attempt, retry_after_ms: int | None) -> None:
        """The latest attempt has failed, or is overdue. Plan the next one, if there is time for it."""
        request, endpoints, self._latest = self._request, self._endpoints, None
        if self._may_be_applied and self._time() >= self._repeatable_until:
            return
        endpoints.leave(attempt.endpoint)
        self._tried += 1
        self._caller.discovery.refresh()
        next_at = self._time() + _pause_s(retry_after_ms, self._tried, len(endpoints))
        is_unapplied_write = request.method != "GET" and self._unknown is None
        needed_s = min(_LAST_WRITE_S, self._timeout_s / 10) if is_unapplied_write else 0.0
        is_hopeless = self._tried >= _WRONG_ROUNDS * len(endpoints) and endpoints.are_wrong
        if next_at + needed_s < self._deadline and (request.waits_for_start or not is_hopeless):
            self._next_at = next_at


def above_zero(timeout: Duration) -> float:
    timeout_s = seconds(timeout)
    if timeout_s == 0:
        raise ValueError("the timeout must be above zero")
    return timeout_s


def _write_keys() -> WriteKeys:
    from raftkv.client.http.idempotency import WriteKeys  # noqa: PLC0415 - the command line doesn't need it

    return WriteKeys()


def _is_of_one_attempt(error: RaftkvError) -> bool:
    """Whether it isn't recorded for the idempotency key, so that another attempt may have succeeded."""
    return error.status in (401, 403, 500, 507) or isinstance(error, CrossShard | TooManyKeys | TooManyLogins)


def _pause_s(retry_after_ms: int | None, tried: int, nodes: int) -> float:
    """0 until every node was tried; then a pause, or the node's own ``retry_after_ms`` if that is shorter."""
    rounds, rest = divmod(tried, nodes)
    if rest:
        return 0.0
    pause_s = _PAUSES_S[min(rounds, len(_PAUSES_S)) - 1]
    return pause_s if retry_after_ms is None else min(pause_s, retry_after_ms / 1000)
