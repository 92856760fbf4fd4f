"""Makes one attempt at one node, over REST or a WebSocket, and learns from the response.

Whether another attempt follows is decided in ``retries``.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import closing, suppress
from functools import partial

from raftkv.base.cluster_id import CLUSTER_HEADER, FORWARDED_HEADER, MEMBERS_HEADER, ClusterIdTracker
from raftkv.base.packed_headers import PACKED_PREFERENCE, PREFER_HEADER, unpack_headers
from raftkv.client.errors import UNKNOWN_OUTCOME_MESSAGE, StaleConnection, Unreachable, make_non_node_error
from raftkv.client.http import allowed_endpoints
from raftkv.client.http.attempts import RequestAttempt
from raftkv.client.http.availability import AvailabilityTracker
from raftkv.client.http.credentials import Credentials
from raftkv.client.http.discovery import EndpointDiscovery
from raftkv.client.http.endpoints import EndpointPool
from raftkv.client.http.limits import ConcurrencyLimits
from raftkv.client.http.session import HttpSession
from raftkv.client.http.tls import TlsContextLoader, TlsSettings
from raftkv.client.http.transport import (
    CONNECT_TIMEOUT_MESSAGE,
    RESPONSE_TIMEOUT_MESSAGE,
    IdleConnectionClosed,
    NonNodeResponse,
    NoResponse,
    RequestNotSent,
    StreamingResponse,
)
from raftkv.client.http.websocket.dispatcher import (
    IDEMPOTENCY_KEY_HEADER,
    ClientTransport,
    RestFallbackRequired,
    WebSocketCall,
    WebSocketDispatcher,
)
from raftkv.client.requests import BufferedResponse, Request, parse_error
from raftkv.client.runtime.interface import Runtime
from raftkv.errors import NoQuorum, Outcome, RaftkvError, TimedOut, WrongCluster

_CLUSTER_HEADER = CLUSTER_HEADER.lower()
_FORWARDED_HEADER = FORWARDED_HEADER.lower()
_MEMBERS_HEADER = MEMBERS_HEADER.lower()

# A node answers this without a quorum. A proxy that only passes on the API might turn away ``/livez``.
_PROBE_REQUEST = Request("GET", "/v1/cluster")


class _SwitchedToWebSocket(Exception):
    """Takes an attempt out of the queue for REST."""

    def __init__(self, call: WebSocketCall) -> None:
        self.call = call


class RequestSender:
    """A client's connections, and what it knows about its cluster. All its calls share them."""

    def __init__(
        self,
        runtime: Runtime,
        transport: ClientTransport,
        endpoints: EndpointPool,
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
        self.availability = AvailabilityTracker()
        self.discovery = EndpointDiscovery(runtime, endpoints, self.send_once, enabled=learn)
        self.limits = ConcurrencyLimits(runtime, self.discovery.get_group_name)
        context = TlsContextLoader(tls).get_context
        self.sockets = WebSocketDispatcher(runtime, transport, context, enabled=websocket)
        self._session = HttpSession(runtime, transport, context, only_nodes=True, limits=self.limits)

    def reopen(self) -> None:
        """Accepts calls again after ``close``. They may reach a new cluster, as in a program's next test."""
        self.cluster = ClusterIdTracker()
        self.discovery.reopen()
        self._session.reopen()
        self.sockets.reopen()

    async def close(self) -> None:
        await self.discovery.close()
        await self._session.close()
        await self.sockets.close()

    async def send_attempt(self, attempt: RequestAttempt) -> BufferedResponse | RaftkvError:
        """Makes an attempt over REST. One that had to wait for other requests may use a WebSocket instead."""
        request = attempt.request
        endpoint = attempt.endpoint
        asked_for = self.cluster.id
        if not request.repeatable and (error := await self._probe_endpoint(attempt)):
            return error
        began_at = self.runtime.time()
        attempt.after_wait = partial(self._try_switch_to_websocket, request, endpoint)
        try:
            reply = await self.send_once(request, endpoint, attempt.limit_s, attempt)
        except _SwitchedToWebSocket as moved:
            with closing(moved.call):
                return await self.finish_websocket_attempt(moved.call, began_at, attempt)
        except (RequestNotSent, NoResponse) as failure:
            return _to_client_error(failure, request, endpoint)
        if (
            not asked_for
            and reply.status < 500
            and not self.cluster.pin_or_verify(reply.headers.get(_CLUSTER_HEADER, ""))
        ):
            outcome = Outcome.NOT_APPLIED if request.method == "GET" else Outcome.UNKNOWN
            return WrongCluster(
                f"{endpoint} belongs to another cluster than the first node that answered", outcome=outcome
            )
        if not self.process_response(request, reply):
            return parse_error(reply)
        self.discovery.ensure_started()
        self.sockets.on_rest_response(request, reply)
        return reply

    def _try_switch_to_websocket(self, request: Request, endpoint: str) -> None:
        """Sends a request on a WebSocket if one is ready by now, and raises ``_SwitchedToWebSocket`` then."""
        if self.sockets.can_send(request) and (
            call := self.sockets.send(request, (), endpoint, self.credentials, self.cluster.id)
        ):
            raise _SwitchedToWebSocket(call)

    async def finish_websocket_attempt(
        self, sent: WebSocketCall, sent_at: float, attempt: RequestAttempt
    ) -> BufferedResponse | RaftkvError:
        """Finishes an attempt that was ``sent`` on a WebSocket. Its time limit counts from ``sent_at``."""
        request = attempt.request
        endpoint = attempt.endpoint
        deadline = sent_at + attempt.limit_s
        if sent.result is None:
            with suppress(TimeoutError):
                async with self.runtime.timeout(deadline - self.runtime.time()):
                    await sent.wait()
        if (result := sent.result) is None:
            result = (
                NoResponse(RESPONSE_TIMEOUT_MESSAGE)
                if sent.was_sent
                else RequestNotSent(CONNECT_TIMEOUT_MESSAGE)
            )

            # A call that is reported as unsent must not leave later.
            sent.close()
        if isinstance(result, RestFallbackRequired):
            attempt.limit_s = deadline - self.runtime.time()
            attempt.request = request._replace(allows_websocket=False)
            return await self.send_attempt(attempt)
        if not isinstance(result, BufferedResponse):
            self.endpoints.record_failure(endpoint, result)
            return _to_client_error(result, request, endpoint)
        if self.process_response(request, result):
            return result
        if isinstance(error := parse_error(result), NoQuorum | TimedOut):
            self.sockets.retire_and_back_off(endpoint)
        return error

    def process_response(self, request: Request, reply: BufferedResponse) -> bool:
        """Returns whether a node's response is a success, and learns from it."""
        endpoint, status, headers, _ = reply
        self.endpoints.record_response(endpoint)
        if _FORWARDED_HEADER in headers:
            self.discovery.on_request_forwarded()
        if status < 300 or status == 304 or (status == 404 and request.not_found_ok):
            self.discovery.on_members_checksum(endpoint, headers.get(_MEMBERS_HEADER))
            return True
        return False

    async def _probe_endpoint(self, attempt: RequestAttempt) -> RaftkvError | None:
        """Returns an error unless a node answers at the attempt's endpoint, or there is no other endpoint.

        A request that can't be repeated would end at another server or a hung node, with an unknown outcome.
        """
        endpoint = attempt.endpoint
        began_s = self.runtime.time()
        if len(self.endpoints) == 1 or self.endpoints.is_confirmed_node(endpoint):
            return None
        try:
            await self.send_once(_PROBE_REQUEST, endpoint, attempt.connect_timeout_s)
        except (RequestNotSent, NoResponse) as failure:
            error = _to_client_error(failure, _PROBE_REQUEST, endpoint)
            error.outcome = Outcome.NOT_APPLIED
            return error
        attempt.limit_s -= self.runtime.time() - began_s
        return None

    async def send_once(
        self, request: Request, endpoint: str, timeout_s: float, attempt: RequestAttempt | None = None
    ) -> BufferedResponse:
        """Returns the response of one node, whatever its status. The request is sent once.

        Raises ``RequestNotSent`` or ``NoResponse``, which includes ``NonNodeResponse``.
        """
        try:
            status, headers, body = await self._session.fetch(
                self._prepare_request(request, endpoint), endpoint, timeout_s, attempt
            )
        except (RequestNotSent, NoResponse) as error:
            self.endpoints.record_failure(endpoint, error)
            raise
        self.endpoints.record_response(endpoint)
        return BufferedResponse(endpoint, status, unpack_headers(headers), body)

    def _prepare_request(self, request: Request, endpoint: str) -> Request:
        if allowed_endpoints.current is not None:
            allowed_endpoints.check_allowed(endpoint)
        headers = {**self.credentials.get_headers(), **request.headers, PREFER_HEADER: PACKED_PREFERENCE}
        if request.idempotency_key is not None:
            headers[IDEMPOTENCY_KEY_HEADER] = request.idempotency_key
        if self.cluster.id:
            headers[CLUSTER_HEADER] = self.cluster.id
        if self.endpoints.is_non_node(endpoint):
            # Behind a TCP load balancer, only a new connection can reach another server.
            headers["Connection"] = "close"
        return request._replace(headers=headers)

    # -- endless and large responses -------------------------------------------------------------------------

    async def open_stream(
        self, endpoint: str, request: Request, *, head_s: float, stall_s: float
    ) -> StreamingResponse:
        """Returns a successful response of ``endpoint`` when its head arrives. The caller must close it.

        The head must arrive within ``head_s``, and each piece of the body within ``stall_s``.

        Raises ``RaftkvError``, also when the body is read.
        """
        try:
            response = await self._session.open_stream(
                self._prepare_request(request, endpoint), endpoint, head_s=head_s, stall_s=stall_s
            )
        except (RequestNotSent, NoResponse) as error:
            self.endpoints.record_failure(endpoint, error)
            raise _to_client_error(error, request, endpoint) from error
        self.endpoints.record_response(endpoint)
        response = response._replace(
            headers=unpack_headers(response.headers), chunks=self._iter_chunks(endpoint, response)
        )
        if _FORWARDED_HEADER in response.headers:
            self.discovery.on_request_forwarded()
        if response.status >= 300:
            with closing(response):
                raise parse_error(
                    BufferedResponse(endpoint, response.status, response.headers, await response.read())
                )
        if self.cluster.pin_or_verify(response.headers.get(_CLUSTER_HEADER, "")):
            self.discovery.on_members_checksum(endpoint, response.headers.get(_MEMBERS_HEADER))
        return response

    async def _iter_chunks(self, endpoint: str, response: StreamingResponse) -> AsyncGenerator[bytes]:
        try:
            async for piece in response.chunks:
                yield piece
        except NoResponse as error:
            self.endpoints.record_failure(endpoint, error)
            raise Unreachable(f"{endpoint}: {error}") from error


def _to_client_error(failure: RequestNotSent | NoResponse, request: Request, endpoint: str) -> RaftkvError:
    """Returns the error of an attempt that no node has answered."""
    if isinstance(failure, NonNodeResponse):
        return make_non_node_error(endpoint, failure.status)
    kind = StaleConnection if isinstance(failure, IdleConnectionClosed) else Unreachable
    if isinstance(failure, RequestNotSent) or request.method == "GET":
        return kind(f"{endpoint}: {failure}")
    return kind(f"{endpoint}: {failure}. {UNKNOWN_OUTCOME_MESSAGE}", outcome=Outcome.UNKNOWN)
