"""Sends requests to the cluster: chooses the node, retries, and decides which error is raised.

Rules:

- Reads, and writes with an idempotency key, are retried at the next node until there is a response or the
  timeout is over. Writes without a key are retried only if they were certainly not applied.
- An error that every node would return (400, 404, 409, 412 ...) is raised at once.
- Each attempt gets half of the remaining time, and at first only seconds, so that a node that hangs leaves
  time for the others.
- An error's outcome is ``unknown`` if any node may have received the write.
- Clusters are never mixed. A node of another cluster rejects the request (``known_cluster``), and the next
  node is tried. After a restore, a pending write is retried at the restored cluster, which has the
  idempotency keys of all writes that it contains.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import closing
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from raftkv.client.connections import Absent, Connections, NoReply, NotSent, Response
from raftkv.client.credentials import Credentials
from raftkv.client.discovery import EndpointDiscovery
from raftkv.client.endpoints import Endpoints
from raftkv.client.errors import MAYBE_DONE, Unreachable, other_cluster, read_error
from raftkv.client.requests import Query, Reply, Request
from raftkv.client.tls import TlsSettings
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
_MAX_DOUBLINGS = 20
_MAX_GRACE_S = 0.5  # how much longer the client waits than the node
_MAX_SERVER_TIMEOUT_MS = 60_000  # nodes reject a longer ?timeout=
_PAUSES_S = (0.05, 0.1, 0.2, 0.4)  # after each round of all nodes; the last from then on
_WRONG_ROUNDS = 4  # of all endpoints, after which they count as wrong if nothing listens at any of them
_ELSEWHERE = frozenset({REFUSED, 429, 502, 503, 504})  # another node, or the same one later, may succeed
_EVERYWHERE = (TooManyKeys, TooManyLeases, TooManyLogins, NoSuccessor)  # not with these, though


class Download(NamedTuple):
    """A response whose body is still arriving: its first piece, and the rest in ``response.pieces``."""

    endpoint: str
    response: Response
    first: bytes


class Caller:
    """For one event loop at a time. Close it."""

    def __init__(
        self,
        endpoints: Endpoints,
        timeout: Duration,
        *,
        learn: bool,
        idempotent: bool,
        tls: TlsSettings | None = None,
        credentials: Credentials | None = None,
        connections: Connections | None = None,
    ) -> None:
        """``tls`` and ``credentials``: None: as in the environment. ``connections``: None: its own."""
        self.tls = tls or TlsSettings.of()
        self.credentials = credentials or Credentials()
        self.endpoints = endpoints
        self.timeout_s = _above_zero(timeout)
        self.discovery = EndpointDiscovery(endpoints, self.exchange, is_on=learn)
        self.cluster = KnownCluster()
        self._keys = _write_keys() if idempotent else None
        self._connections = connections
        self._closed = False

    @property
    def idempotent(self) -> bool:
        """Whether writes get an idempotency key of the client's own."""
        return self._keys is not None

    async def close(self) -> None:
        self._closed = True
        connections, self._connections = self._connections, None
        if connections is None:
            return
        if connections.loop is not asyncio.get_running_loop():
            connections.abandon()
            return
        await self.discovery.close()
        await connections.close()

    # -- one response ----------------------------------------------------------------------------------------

    async def call(self, request: Request, timeout: Duration | None = None) -> Reply:
        """The first successful response (2xx, 304; 404 if the request allows it). Raises ``RaftkvError``."""
        timeout_s = self.timeout_s if timeout is None else _above_zero(timeout)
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
        loop = asyncio.get_running_loop()
        deadline, repeatable_until = loop.time() + timeout_s + request.wait_s, loop.time() + retry_s
        unknown: RaftkvError | None = None
        answered: RaftkvError | None = None  # more useful than that the last node is unreachable
        tried = 0
        foreign: set[str] = set()
        while True:
            endpoints, asked_for = self.discovery.endpoints_for(request), self.cluster.id
            endpoint = endpoints.current
            share_s = _share_s(request, deadline - loop.time(), tried, len(endpoints))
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
            if unknown is not None and not (request.repeatable and loop.time() < repeatable_until):
                raise unknown
            if answered is None or not isinstance(error, WrongCluster):
                answered = answered if isinstance(error, Unreachable) else error
            endpoints.leave(endpoint)
            tried += 1
            self.discovery.refresh()
            pause_s = _pause_s(error, tried, len(endpoints))
            is_over = loop.time() + pause_s >= deadline
            is_hopeless = tried >= _WRONG_ROUNDS * len(endpoints) and endpoints.are_wrong
            if is_over or (is_hopeless and not request.waits_for_start):
                advice = "Check the endpoints, and whether the cluster is running"
                raise unknown or answered or Unreachable(f"no node answered: {endpoints.failures}. {advice}")
            await asyncio.sleep(pause_s)

    async def _try(self, request: Request, endpoint: str, share_s: float) -> Reply | RaftkvError:
        asked_for = self.cluster.id
        try:
            reply = await self.exchange(request, endpoint, share_s, more=_server_timeout(request, share_s))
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
            status, headers, body = await self._connected().exchange(sent, endpoint, timeout_s)
        except (NotSent, NoReply) as error:
            self.endpoints.failed(endpoint, str(error), is_absent=isinstance(error, Absent))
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

    def _connected(self) -> Connections:
        """The connections of the event loop that runs now. The previous loop has ended, or belongs to another
        process.
        """
        before = self._connections
        if before is not None and before.loop is asyncio.get_running_loop():
            return before
        if self._closed:
            raise RuntimeError("this client is closed")
        if before is not None:
            if before.loop is not None and before.loop.is_running():
                raise RuntimeError(
                    "this AsyncClient is in use on another event loop: make one for each, or use a "
                    "raftkv.Client, which all threads may share"
                )
            before.abandon()
        self.discovery.restart()
        self._connections = Connections(self.tls)
        return self._connections

    # -- endless and large responses -------------------------------------------------------------------------

    async def open(self, endpoint: str, request: Request, *, head_s: float, stall_s: float) -> Response:
        """A successful response of ``endpoint``, as soon as its head arrives, within ``head_s``. Each piece
        of the body may take ``stall_s``. Close it.

        Raises ``RaftkvError``, also when the body is read.
        """
        try:
            response = await self._connected().open(
                self._addressed(request), endpoint, head_s=head_s, stall_s=stall_s
            )
        except (NotSent, NoReply) as error:
            raise self._unreachable(endpoint, error) from error
        self.endpoints.answered(endpoint)
        response = response._replace(pieces=self._pieces(endpoint, response))
        if response.status >= 300:
            with closing(response):
                raise read_error(Reply(endpoint, response.status, response.headers, await response.read()))
        self.cluster.hear(response.headers.get(_HEADER, ""))
        return response

    async def _pieces(self, endpoint: str, response: Response) -> AsyncGenerator[bytes]:
        try:
            async for piece in response.pieces:
                yield piece
        except NoReply as error:
            raise self._unreachable(endpoint, error) from error

    def _unreachable(self, endpoint: str, error: NotSent | NoReply) -> Unreachable:
        self.endpoints.failed(endpoint, str(error), is_absent=isinstance(error, Absent))
        return Unreachable(f"{endpoint}: {error}")

    async def download(
        self, request: Request, *, stall_s: float, timeout: Duration | None = None
    ) -> Download:
        """A successful response of the first node that starts to send one within the timeout. Close it."""

        async def begin(request: Request, endpoint: str, share_s: float) -> Download | RaftkvError:
            timed = request._replace(query=(*request.query, *_server_timeout(request, share_s)))
            try:
                response = await self.open(endpoint, timed, head_s=share_s, stall_s=stall_s)
            except RaftkvError as error:
                return error
            try:
                return Download(endpoint, response, await anext(response.pieces, b""))
            except BaseException as error:
                response.close()
                if isinstance(error, RaftkvError):
                    return error
                raise

        timeout_s = self.timeout_s if timeout is None else _above_zero(timeout)
        return await self.first_success(request, timeout_s, begin)


class Calls:
    """Methods for one topic. All parts of a client share a ``caller``."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    @property
    def cluster_id(self) -> str:
        """Id of the cluster; "" before its first response. It changes when the cluster is restored or
        recovered.
        """
        return self._caller.cluster.id

    async def _json(self, request: Request, timeout: Duration | None = None) -> dict[str, Any]:
        """The JSON object in the response."""
        return (await self._caller.call(request, timeout)).json()

    async def _look(self, path: str, query: Query = (), timeout: Duration | None = None) -> dict[str, Any]:
        """The same for a GET."""
        return await self._json(Request("GET", path, query), timeout)


def _server_timeout(request: Request, share_s: float) -> Query:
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


def _above_zero(timeout: Duration) -> float:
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
