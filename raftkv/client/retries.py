"""Chooses the node for a request, retries, and decides which error is raised. ``caller`` adds the I/O with
asyncio, and ``blocking_caller`` without. Must not import asyncio.

Rules:

- Reads, and writes with an idempotency key, are retried at the next node until there is a response or the
  timeout is over. Writes without a key are retried only if they were certainly not applied.
- An error that every node would return (400, 404, 409, 412 ...) is raised at once.
- Each attempt gets half of the remaining time, and at first only seconds, so that a node that hangs leaves
  time for the others.
- A write isn't sent again just before the timeout: a late response would make its outcome unknown.
- An error's outcome is ``unknown`` if any node may have received the write.
- Clusters are never mixed. A node of another cluster rejects the request (``known_cluster``), and the next
  node is tried. After a restore, a pending write is retried at the restored cluster, which has the
  idempotency keys of all writes that it contains.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, TypeVar

from raftkv.client.credentials import Credentials
from raftkv.client.endpoints import Endpoints
from raftkv.client.errors import MAYBE_DONE, Unreachable, other_cluster, read_error
from raftkv.client.http1 import NoReply, NotSent
from raftkv.client.requests import Query, Reply, Request
from raftkv.durations import Duration, seconds
from raftkv.errors import (
    NoSuccessor,
    Outcome,
    RaftkvError,
    TooManyKeys,
    TooManyLeases,
    TooManyLogins,
    WrongCluster,
)
from raftkv.known_cluster import FORWARDED, HEADER, REFUSED, KnownCluster

if TYPE_CHECKING:
    from raftkv.client.write_keys import WriteKeys

T = TypeVar("T")

IDEMPOTENCY_KEY = "Idempotency-Key"
_HEADER, _FORWARDED = HEADER.lower(), FORWARDED.lower()

_LEAST_SHARE_S = 0.5  # less than that is not halved any more
_FIRST_SHARE_S = 2.0  # twice that in the second round, and so on
_LAST_WRITE_S = 0.25  # a write needs this much time for another attempt, or a tenth of a short timeout
_MAX_DOUBLINGS = 20
_MAX_GRACE_S = 0.5  # how much longer the client waits than the node
_MAX_SERVER_TIMEOUT_MS = 60_000  # nodes reject a longer ?timeout=
_PAUSES_S = (0.05, 0.1, 0.2, 0.4)  # after each round of all nodes; the last from then on
_WRONG_ROUNDS = 4  # of all endpoints, after which they count as wrong if nothing listens at any of them
_ELSEWHERE = frozenset({REFUSED, 429, 502, 503, 504})  # another node, or the same one later, may succeed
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
        attempt: Callable[[Request, str, float], Awaitable[T | RaftkvError]],
        *,
        retry_s: float = float("inf"),
    ) -> T:
        """The first result of ``attempt(request, endpoint, time limit)`` that isn't an error. ``retry_s``:
        how long after the first attempt it may be repeated if its outcome is unknown.
        """
        deadline, repeatable_until = self._time() + timeout_s + request.wait_s, self._time() + retry_s
        unknown: RaftkvError | None = None
        answered: RaftkvError | None = None  # more useful than that the last node is unreachable
        tried, failures = 0, ""
        foreign: set[str] = set()
        while True:
            endpoints, asked_for = self.discovery.endpoints_for(request), self.cluster.id
            endpoint = endpoints.current
            share_s = _share_s(request, deadline - self._time(), tried, len(endpoints))
            result = await attempt(request, endpoint, share_s)
            if not isinstance(result, RaftkvError):
                self.discovery.begin()
                return result
            error = result
            if error.outcome == Outcome.UNKNOWN and request.method != "GET":
                unknown = error
            if error.status == REFUSED:
                if self.cluster.follow(asked_for, error.extra):
                    self.discovery.refresh()
                    continue
                foreign.add(endpoint)
                error = other_cluster(endpoint, self.cluster.id, error)
                if foreign.issuperset(endpoints.all):
                    raise unknown or error
            may_help = error.status in _ELSEWHERE and not isinstance(error, _EVERYWHERE)
            if not may_help and not isinstance(error, Unreachable):
                # These aren't recorded for the idempotency key: an earlier attempt may still succeed.
                if unknown is not None and (error.status == 507 or isinstance(error, TooManyKeys)):
                    error.outcome = Outcome.UNKNOWN
                raise error
            if unknown is not None and not (request.repeatable and self._time() < repeatable_until):
                raise unknown
            if answered is None or not isinstance(error, WrongCluster):
                answered = answered if isinstance(error, Unreachable) else error
            if tried < len(endpoints) or share_s > _LEAST_SHARE_S:  # else it may just have had no time
                failures = endpoints.failures
            endpoints.leave(endpoint)
            tried += 1
            self.discovery.refresh()
            pause_s = _pause_s(error, tried, len(endpoints))
            is_unapplied_write = request.method != "GET" and unknown is None
            needed_s = min(_LAST_WRITE_S, timeout_s / 10) if is_unapplied_write else 0.0
            is_over = self._time() + pause_s + needed_s >= deadline
            is_hopeless = tried >= _WRONG_ROUNDS * len(endpoints) and endpoints.are_wrong
            if is_over or (is_hopeless and not request.waits_for_start):
                raise unknown or answered or Unreachable(failures)
            await self._sleep(pause_s)

    async def _try(self, request: Request, endpoint: str, share_s: float) -> Reply | RaftkvError:
        asked_for = self.cluster.id
        try:
            reply = await self.exchange(request, endpoint, share_s, more=server_timeout(request, share_s))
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

    async def exchange(self, request: Request, endpoint: str, timeout_s: float, *, more: Query = ()) -> Reply:
        """One attempt at one node: its response, whatever the status. Raises ``NotSent`` or ``NoReply``."""
        sent = self._addressed(request, more)
        try:
            status, headers, body = await self._send(sent, endpoint, timeout_s)
        except (NotSent, NoReply) as error:
            self.endpoints.failed(endpoint, error)
            raise
        self.endpoints.answered(endpoint)
        if _FORWARDED in headers:
            self.discovery.note_forwarded()
        return Reply(endpoint, status, headers, body)

    def _addressed(self, request: Request, more: Query = ()) -> Request:
        cluster = {HEADER: self.cluster.id} if self.cluster.id else {}
        once = {} if request.key is None else {IDEMPOTENCY_KEY: request.key}
        headers = {**request.headers, **once, **self.credentials.headers(), **cluster}
        return request._replace(query=(*request.query, *more), headers=headers)

    @abstractmethod
    def _time(self) -> float:
        """Monotonic, in seconds."""

    @abstractmethod
    async def _sleep(self, pause_s: float) -> None: ...

    @abstractmethod
    async def _send(
        self, request: Request, endpoint: str, timeout_s: float
    ) -> tuple[int, Mapping[str, str], bytes]:
        """Status, headers and body of the response. Raises ``NotSent`` or ``NoReply``."""


def server_timeout(request: Request, share_s: float) -> Query:
    """The node gives up a little earlier than the client, so that the client learns the reason."""
    if not request.timed:
        return ()
    grace_s = min(_MAX_GRACE_S, share_s / 5)
    server_ms = min(max(1, round((share_s - request.wait_s - grace_s) * 1000)), _MAX_SERVER_TIMEOUT_MS)
    return (("timeout", f"{server_ms}ms"),)


def _share_s(request: Request, left_s: float, tried: int, nodes: int) -> float:
    """Time limit of the next attempt."""
    if left_s <= _LEAST_SHARE_S or request.wait_s:
        return left_s
    if not request.repeatable or nodes == 1:
        return left_s / 2
    doublings = min(tried // nodes, _MAX_DOUBLINGS)  # a watch may try for days
    return min(left_s / 2, _FIRST_SHARE_S * 2.0**doublings)


def above_zero(timeout: Duration) -> float:
    timeout_s = seconds(timeout)
    if timeout_s == 0:
        raise ValueError("the timeout must be above zero")
    return timeout_s


def _write_keys() -> WriteKeys:
    from raftkv.client.write_keys import WriteKeys  # noqa: PLC0415 - the command line doesn't need it

    return WriteKeys()


def _pause_s(error: RaftkvError, tried: int, nodes: int) -> float:
    """0 until every node was tried; then a pause, or the node's own ``retry_after_ms`` if that is shorter."""
    rounds, rest = divmod(tried, nodes)
    if rest:
        return 0.0
    pause_s = _PAUSES_S[min(rounds, len(_PAUSES_S)) - 1]
    return pause_s if error.retry_after_ms is None else min(pause_s, error.retry_after_ms / 1000)
