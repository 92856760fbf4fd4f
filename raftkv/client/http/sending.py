"""Makes one attempt at one node, over REST or a WebSocket, and learns from the response.

Whether another attempt follows is decided in ``retries``.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import closing, suppress
from functools import partial

from raftkv.base.cluster_id import CLUSTER_HEADER, FORWARDED_HEADER, MEMBERS_HEADER, ClusterIdTracker
from raftkv.base.packed_headers import PACKED_PREFERENCE, PREFER_HEADER, unpack_headers
from raftkv.client.errors import MAYBE_DONE, StaleConnection, Unreachable, foreign_answer
from raftkv.client.http import allowed_endpoints
from raftkv.client.http.attempts import Attempt
from raftkv.client.http.availability import Availability
from raftkv.client.http.credentials import Credentials
from raftkv.client.http.discovery import EndpointDiscovery
from raftkv.client.http.endpoints import Endpoints
from raftkv.client.http.exchanges import Exchanges
from raftkv.client.http.limits import Limits
from raftkv.client.http.tls import Tls, TlsSettings
from raftkv.client.http.transport import (
    NO_CONNECTION_IN_TIME,
    NO_REPLY_IN_TIME,
    Foreign,
    NoReply,
    NotSent,
    Response,
    Stale,
)
from raftkv.client.http.websocket.socket_calls import (
    IDEMPOTENCY_KEY,
    ClientTransport,
    NeedsRest,
    SentCall,
    SocketCalls,
)
from raftkv.client.requests import Reply, Request, read_error
from raftkv.client.runtime.interface import Runtime
from raftkv.errors import NoQuorum, Outcome, RaftkvError, TimedOut, WrongCluster

_HEADER = CLUSTER_HEADER.lower()
_FORWARDED = FORWARDED_HEADER.lower()
_MEMBERS = MEMBERS_HEADER.lower()

# A node answers this without a quorum. A proxy that only passes on the API might turn away ``/livez``.
_CHECK = Request("GET", "/v1/cluster")


class _SentOnSocket(Exception):
    """Takes an attempt out of the queue for REST."""

    def __init__(self, call: SentCall) -> None:
        self.call = call


class Sender:
    """A client's connections, and what it knows about its cluster. All its calls share them."""

    def __init__(
        self,
        runtime: Runtime,
        transport: ClientTransport,
        endpoints: Endpoints,
        *,
        learn: bool,
        websocket: bool,
        tls: TlsSettings,
        credentials: Credentials,
    ) -> None:
        self.runtime = runtime
        self.endpoints = endpoints
        self.credentials = credentials
        self.cluster = ClusterIdTracker()
        self.availability = Availability()
        self.discovery = EndpointDiscovery(runtime, endpoints, self.exchange, is_on=learn)
        self.limits = Limits(runtime, self.discovery.group_of)
        context = Tls(tls).context
        self.sockets = SocketCalls(runtime, transport, context, is_on=websocket)
        self._exchanges = Exchanges(runtime, transport, context, only_nodes=True, limits=self.limits)

    def reopen(self) -> None:
        """Accepts calls again after ``close``. They may reach a new cluster, as in a program's next test."""
        self.cluster = ClusterIdTracker()
        self.discovery.reopen()
        self._exchanges.reopen()
        self.sockets.reopen()

    async def close(self) -> None:
        await self.discovery.close()
        await self._exchanges.close()
        await self.sockets.close()

    async def attempt(self, attempt: Attempt) -> Reply | RaftkvError:
        """Makes an attempt over REST. One that had to wait for other requests may use a WebSocket instead."""
        request = attempt.request
        endpoint = attempt.endpoint
        asked_for = self.cluster.id
        if not request.repeatable and (error := await self._check_for_node(attempt)):
            return error
        began_at = self.runtime.time()
        attempt.after_wait = partial(self._prefer_socket, request, endpoint)
        try:
            reply = await self.exchange(request, endpoint, attempt.limit_s, attempt)
        except _SentOnSocket as moved:
            with closing(moved.call):
                return await self.finish(moved.call, began_at, attempt)
        except (NotSent, NoReply) as failure:
            return _error_of(failure, request, endpoint)
        if (
            not asked_for
            and reply.status < 500
            and not self.cluster.pin_or_verify(reply.headers.get(_HEADER, ""))
        ):
            outcome = Outcome.NOT_APPLIED if request.method == "GET" else Outcome.UNKNOWN
            return WrongCluster(
                f"{endpoint} belongs to another cluster than the first node that answered", outcome=outcome
            )
        if not self.accept(request, reply):
            return read_error(reply)
        self.discovery.begin()
        self.sockets.note_response(request, reply)
        return reply

    def _prefer_socket(self, request: Request, endpoint: str) -> None:
        """Sends a request on a WebSocket if one is ready by now, and raises ``_SentOnSocket`` then."""
        if self.sockets.may_carry(request) and (
            call := self.sockets.send(request, (), endpoint, self.credentials, self.cluster.id)
        ):
            raise _SentOnSocket(call)

    async def finish(self, sent: SentCall, sent_at: float, attempt: Attempt) -> Reply | RaftkvError:
        """Finishes an attempt that was ``sent`` on a WebSocket. Its time limit counts from ``sent_at``."""
        request = attempt.request
        endpoint = attempt.endpoint
        deadline = sent_at + attempt.limit_s
        if sent.result is None:
            with suppress(TimeoutError):
                async with self.runtime.timeout(deadline - self.runtime.time()):
                    await sent.wait()
        if (result := sent.result) is None:
            result = NoReply(NO_REPLY_IN_TIME) if sent.has_left else NotSent(NO_CONNECTION_IN_TIME)

            # A call that is reported as unsent must not leave later.
            sent.close()
        if isinstance(result, NeedsRest):
            attempt.limit_s = deadline - self.runtime.time()
            attempt.request = request._replace(is_frequent=False)
            return await self.attempt(attempt)
        if not isinstance(result, Reply):
            self.endpoints.failed(endpoint, result)
            return _error_of(result, request, endpoint)
        if self.accept(request, result):
            return result
        if isinstance(error := read_error(result), NoQuorum | TimedOut):
            self.sockets.leave(endpoint)
        return error

    def accept(self, request: Request, reply: Reply) -> bool:
        """Returns whether a node's response is a success, and learns from it."""
        endpoint, status, headers, _ = reply
        self.endpoints.answered(endpoint)
        if _FORWARDED in headers:
            self.discovery.note_forwarded()
        if status < 300 or status == 304 or (status == 404 and request.absent_ok):
            self.discovery.note_members(endpoint, headers.get(_MEMBERS))
            return True
        return False

    async def _check_for_node(self, attempt: Attempt) -> RaftkvError | None:
        """Returns an error unless a node answers at the attempt's endpoint, or there is no other endpoint.

        A request that can't be repeated would end at another server or a hung node, with an unknown outcome.
        """
        endpoint = attempt.endpoint
        began_s = self.runtime.time()
        if len(self.endpoints) == 1 or self.endpoints.is_node(endpoint):
            return None
        try:
            await self.exchange(_CHECK, endpoint, attempt.connect_s)
        except (NotSent, NoReply) as failure:
            error = _error_of(failure, _CHECK, endpoint)
            error.outcome = Outcome.NOT_APPLIED
            return error
        attempt.limit_s -= self.runtime.time() - began_s
        return None

    async def exchange(
        self, request: Request, endpoint: str, timeout_s: float, attempt: Attempt | None = None
    ) -> Reply:
        """Returns the response of one node, whatever its status. The request is sent once.

        Raises ``NotSent`` or ``NoReply``, which includes ``Foreign``.
        """
        try:
            status, headers, body = await self._exchanges.exchange(
                self._addressed(request, endpoint), endpoint, timeout_s, attempt
            )
        except (NotSent, NoReply) as error:
            self.endpoints.failed(endpoint, error)
            raise
        self.endpoints.answered(endpoint)
        return Reply(endpoint, status, unpack_headers(headers), body)

    def _addressed(self, request: Request, endpoint: str) -> Request:
        if allowed_endpoints.current is not None:
            allowed_endpoints.check(endpoint)
        headers = {**self.credentials.headers(), **request.headers, PREFER_HEADER: PACKED_PREFERENCE}
        if request.key is not None:
            headers[IDEMPOTENCY_KEY] = request.key
        if self.cluster.id:
            headers[CLUSTER_HEADER] = self.cluster.id
        if self.endpoints.is_foreign(endpoint):
            # Behind a TCP load balancer, only a new connection can reach another server.
            headers["Connection"] = "close"
        return request._replace(headers=headers)

    # -- endless and large responses -------------------------------------------------------------------------

    async def open(self, endpoint: str, request: Request, *, head_s: float, stall_s: float) -> Response:
        """Returns a successful response of ``endpoint`` when its head arrives. The caller must close it.

        The head must arrive within ``head_s``, and each piece of the body within ``stall_s``.

        Raises ``RaftkvError``, also when the body is read.
        """
        try:
            response = await self._exchanges.open(
                self._addressed(request, endpoint), endpoint, head_s=head_s, stall_s=stall_s
            )
        except (NotSent, NoReply) as error:
            self.endpoints.failed(endpoint, error)
            raise _error_of(error, request, endpoint) from error
        self.endpoints.answered(endpoint)
        response = response._replace(
            headers=unpack_headers(response.headers), pieces=self._pieces(endpoint, response)
        )
        if _FORWARDED in response.headers:
            self.discovery.note_forwarded()
        if response.status >= 300:
            with closing(response):
                raise read_error(Reply(endpoint, response.status, response.headers, await response.read()))
        if self.cluster.pin_or_verify(response.headers.get(_HEADER, "")):
            self.discovery.note_members(endpoint, response.headers.get(_MEMBERS))
        return response

    async def _pieces(self, endpoint: str, response: Response) -> AsyncGenerator[bytes]:
        try:
            async for piece in response.pieces:
                yield piece
        except NoReply as error:
            self.endpoints.failed(endpoint, error)
            raise Unreachable(f"{endpoint}: {error}") from error


def _error_of(failure: NotSent | NoReply, request: Request, endpoint: str) -> RaftkvError:
    """Returns the error of an attempt that no node has answered."""
    if isinstance(failure, Foreign):
        return foreign_answer(endpoint, failure.status)
    kind = StaleConnection if isinstance(failure, Stale) else Unreachable
    if isinstance(failure, NotSent) or request.method == "GET":
        return kind(f"{endpoint}: {failure}")
    return kind(f"{endpoint}: {failure}. {MAYBE_DONE}", outcome=Outcome.UNKNOWN)
