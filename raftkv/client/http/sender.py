"""Sends a single attempt of a request to one node, over REST or a WebSocket.

Responses also update the client's view of the cluster: the cluster id, which endpoints respond, and whether
the membership has changed. The ``retries`` module decides whether another attempt follows.
"""

from collections.abc import AsyncGenerator, Iterable
from contextlib import closing, suppress
from functools import partial

from raftkv.client.errors import (
    UNKNOWN_OUTCOME_MESSAGE,
    StaleConnection,
    Unreachable,
    make_invalid_response_error,
)
from raftkv.client.http import allowed_endpoints
from raftkv.client.http.address_checks import CHECK_TIMEOUT_S, AddressProblem
from raftkv.client.http.attempts import RequestAttempt
from raftkv.client.http.availability import AvailabilityTracker
from raftkv.client.http.credentials import Credentials
from raftkv.client.http.discovery import EndpointDiscovery
from raftkv.client.http.endpoints import EndpointPool
from raftkv.client.http.hedge_budget import HedgeBudget
from raftkv.client.http.limits import ClientSemaphores
from raftkv.client.http.session import HttpSession
from raftkv.client.http.tls import TlsContextLoader, TlsSettings
from raftkv.client.http.transport import (
    CONNECT_TIMEOUT_MESSAGE,
    RESPONSE_TIMEOUT_MESSAGE,
    IdleConnectionClosed,
    NonNodeResponseError,
    NoResponse,
    RequestNotSent,
    StreamingResponse,
)
from raftkv.client.http.websocket.dispatcher import (
    IDEMPOTENCY_KEY_HEADER,
    RestFallbackRequired,
    WebSocketCall,
    WebSocketCapableTransport,
    WebSocketDispatcher,
)
from raftkv.client.requests import BufferedResponse, Request, parse_error_response
from raftkv.client.runtime.interface import Runtime, wait_for_task
from raftkv.errors import NoQuorum, Outcome, RaftkvError, TimedOut, WrongCluster
from raftkv.protocol.cluster_id import CLUSTER_HEADER, FORWARDED_HEADER, MEMBERS_HEADER, ClusterIdPin
from raftkv.protocol.packed_headers import PACKED_PREFERENCE, PREFER_HEADER, unpack_headers

# The names of response headers are looked up in lowercase.
_CLUSTER_HEADER = CLUSTER_HEADER.lower()
_FORWARDED_HEADER = FORWARDED_HEADER.lower()
_MEMBERS_HEADER = MEMBERS_HEADER.lower()

# Checks that a node is running, and needs no quorum. ``/livez`` isn't used, because a proxy that forwards
# only the API might reject it.
_PROBE_REQUEST = Request("GET", "/v1/cluster")


class _SwitchedToWebSocket(Exception):
    """Aborts a queued REST attempt, because its request was sent on a WebSocket instead."""

    def __init__(self, call: WebSocketCall) -> None:
        self.call = call


class RequestSender:
    """Owns the connections and the view of the cluster that all calls of one client share."""

    def __init__(
        self,
        runtime: Runtime,
        transport: WebSocketCapableTransport,
        endpoints: EndpointPool,
        *,
        discover: bool,
        websocket: bool,
        tls: TlsSettings,
        credentials: Credentials,
    ) -> None:
        self.runtime = runtime
        self.endpoints = endpoints
        self.credentials = credentials
        self.cluster_id_tracker = ClusterIdPin()
        self.availability = AvailabilityTracker()
        self.discovery = EndpointDiscovery(
            runtime, endpoints, self.send_http_request, self._fetch_cluster_id, enabled=discover
        )
        self.limits = ClientSemaphores(runtime, self.discovery.group_name_for)
        self.hedge_budget = HedgeBudget(runtime.time, self.discovery.group_name_for)
        get_tls_context = TlsContextLoader(tls).get_context
        self.websockets = WebSocketDispatcher(runtime, transport, get_tls_context, enabled=websocket)
        self._session = HttpSession(
            runtime, transport, get_tls_context, requires_node_response=True, limits=self.limits
        )

    def reopen(self) -> None:
        """Accept calls again after ``close``.

        The cluster id is reset, because the calls may reach a new cluster, as in a test suite's next test.
        """
        self.cluster_id_tracker = ClusterIdPin()
        self.discovery.reopen()
        self._session.reopen()
        self.websockets.reopen()

    async def close(self) -> None:
        await self.discovery.close()
        await self._session.close()
        await self.websockets.close()

    async def send_attempt(self, attempt: RequestAttempt) -> BufferedResponse | RaftkvError:
        """Send an attempt over REST, and return the successful response or the error.

        If too many requests are in flight, the attempt waits for a permit from ``ClientSemaphores``. If a
        WebSocket becomes ready during that wait, the request is sent on the WebSocket instead.
        """
        request = attempt.request
        endpoint = attempt.endpoint
        expected_cluster_id = self.cluster_id_tracker.id
        if not request.repeatable:
            probe_error = await self._probe_endpoint_if_unconfirmed(attempt)
            if probe_error:
                return probe_error
        started_at_s = self.runtime.time()
        # This callback runs inside ``send_http_request``, and may raise ``_SwitchedToWebSocket``.
        attempt.after_permit_wait = partial(self._divert_to_websocket_if_ready, request, endpoint)
        try:
            response = await self.send_http_request(request, endpoint, attempt.timeout_s, attempt)
        except _SwitchedToWebSocket as switched:
            with closing(switched.call):
                return await self.finish_websocket_attempt(switched.call, started_at_s, attempt)
        except (RequestNotSent, NoResponse) as failure:
            return _to_client_error(failure, request, endpoint)
        self.websockets.record_rest_response(endpoint)
        # If the request carried no cluster id, the node couldn't check it, so the client does. The first id
        # that the client sees is pinned, and all later ones must match it.
        must_verify = not expected_cluster_id and response.status < 500
        if must_verify and not self.cluster_id_tracker.pin_or_verify(
            response.headers.get(_CLUSTER_HEADER, "")
        ):
            return _make_wrong_cluster_error(request, endpoint)
        if not self.record_response_and_check_success(request, response):
            return parse_error_response(response)
        self.discovery.ensure_started()
        # The response may offer a WebSocket for later requests.
        self.websockets.record_socket_offer(request, response)
        return response

    def _divert_to_websocket_if_ready(self, request: Request, endpoint: str) -> None:
        """If a WebSocket has become ready, send the request on it and raise ``_SwitchedToWebSocket``."""
        if not self.websockets.should_try_websocket(request):
            return
        # No timeout parameters are passed, because the request already contains them.
        call = self.websockets.try_send(request, (), endpoint, self.credentials, self.cluster_id_tracker.id)
        if call is not None:
            raise _SwitchedToWebSocket(call)

    async def finish_websocket_attempt(
        self, call: WebSocketCall, sent_at_s: float, attempt: RequestAttempt
    ) -> BufferedResponse | RaftkvError:
        """Wait for a WebSocket call, and return the successful response or the error.

        The attempt's time limit counts from ``sent_at_s``. If the WebSocket can't carry the call, the request
        is sent over REST in the remaining time.
        """
        request = attempt.request
        endpoint = attempt.endpoint
        deadline = sent_at_s + attempt.timeout_s
        if call.result is None:
            with suppress(TimeoutError):
                async with self.runtime.timeout(deadline - self.runtime.time()):
                    await call.wait()
        if (result := call.result) is None:
            result = (
                NoResponse(RESPONSE_TIMEOUT_MESSAGE)
                if call.was_sent
                else RequestNotSent(CONNECT_TIMEOUT_MESSAGE)
            )

            # Cancel the call, because a call that is reported as unsent must not be sent later.
            call.close()
        if isinstance(result, RestFallbackRequired):
            self.websockets.record_declined_call(request, endpoint)
            attempt.timeout_s = deadline - self.runtime.time()
            attempt.request = result.to_rest_request(request)
            return await self.send_attempt(attempt)
        if not isinstance(result, BufferedResponse):
            self.endpoints.record_failure(endpoint, result)
            return _to_client_error(result, request, endpoint)
        self.websockets.record_carried_call(request, endpoint)
        if self.record_response_and_check_success(request, result):
            return result
        if isinstance(error := parse_error_response(result), NoQuorum | TimedOut):
            # Stop using this node's WebSockets, so that a load balancer can pick a healthier node.
            self.websockets.retire_and_back_off(endpoint)
        return error

    def record_response_and_check_success(self, request: Request, response: BufferedResponse) -> bool:
        """Update the endpoint and discovery state from a response, and return whether it is a success."""
        endpoint, status, headers, _body = response
        self.endpoints.record_response(endpoint)
        if _FORWARDED_HEADER in headers:
            # The node forwarded the request to another cluster of a sharded store.
            self.discovery.on_request_forwarded()
        if status < 300 or status == 304 or (status == 404 and request.not_found_ok):
            self.discovery.on_members_checksum(endpoint, headers.get(_MEMBERS_HEADER))
            return True
        return False

    async def _probe_endpoint_if_unconfirmed(self, attempt: RequestAttempt) -> RaftkvError | None:
        """Check that a node responds at the attempt's endpoint, and return an error if not.

        This protects requests that aren't safe to send twice. If one reached a hung node, or a server that
        isn't a node, the client couldn't tell whether it was applied. The probe is skipped if a node
        responded to the last request to this endpoint, or if there is no other endpoint. Its duration is
        deducted from the attempt's time limit.
        """
        endpoint = attempt.endpoint
        started_at_s = self.runtime.time()
        if len(self.endpoints) == 1 or self.endpoints.is_responding_node(endpoint):
            return None
        try:
            await self.send_http_request(_PROBE_REQUEST, endpoint, attempt.connect_timeout_s)
        except (RequestNotSent, NoResponse) as failure:
            error = _to_client_error(failure, _PROBE_REQUEST, endpoint)
            error.outcome = Outcome.NOT_APPLIED
            return error
        attempt.timeout_s -= self.runtime.time() - started_at_s
        return None

    async def send_http_request(
        self, request: Request, endpoint: str, timeout_s: float, attempt: RequestAttempt | None = None
    ) -> BufferedResponse:
        """Send a request once over REST, and return the node's response, whatever its status.

        Raises ``RequestNotSent`` or ``NoResponse``, which includes ``NonNodeResponseError``.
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

    async def find_unusable_addresses(
        self, urls: Iterable[str], cluster_id: str, timeout_s: float = CHECK_TIMEOUT_S
    ) -> dict[str, AddressProblem]:
        """Check advertised ``urls`` concurrently. Return those where no node of that cluster answers."""

        async def check(url: str) -> AddressProblem | None:
            try:
                found_id = await self._ask_for_cluster_id(url, timeout_s)
            except (RequestNotSent, NoResponse) as failure:
                return AddressProblem(str(failure))
            if found_id is None:
                return AddressProblem("the node belongs to no cluster yet")
            if found_id != cluster_id:
                return AddressProblem(f"not a node of cluster {cluster_id}", is_other_cluster=True)
            return None

        tasks = {url: self.runtime.spawn(check(url)) for url in dict.fromkeys(urls)}
        try:
            for task in tasks.values():
                await wait_for_task(self.runtime, task)
        finally:
            for task in tasks.values():
                self.runtime.cancel(task)
        return {url: problem for url, task in tasks.items() if (problem := task.result())}

    async def _fetch_cluster_id(self, endpoint: str, timeout_s: float) -> str | None:
        """Implement ``address_checks.FetchClusterId``."""
        try:
            return await self._ask_for_cluster_id(endpoint, timeout_s)
        except RequestNotSent, NoResponse:
            return None

    async def _ask_for_cluster_id(self, endpoint: str, timeout_s: float) -> str | None:
        """Return the cluster id of a node, if it has one. Raises ``RequestNotSent`` or ``NoResponse``.

        This sends no token or password, and changes nothing in the client's view.
        """

        async def fetch(path: str) -> str | None:
            # A request that isn't repeatable gets a new connection.
            request = Request("GET", path, headers={"Connection": "close"}, repeatable=False)
            _, headers, _ = await self._session.fetch(request, endpoint, timeout_s)
            return headers.get(_CLUSTER_HEADER)

        allowed_endpoints.check_allowed(endpoint)
        # ``/livez`` comes first, because a secured node counts the other as a failed authentication.
        try:
            return await fetch("/livez")
        except NonNodeResponseError:
            # A proxy may forward only the API.
            return await fetch(_PROBE_REQUEST.path)

    def _prepare_request(self, request: Request, endpoint: str) -> Request:
        """Check that the endpoint is allowed, and return the request with the client's headers added."""
        # An allowlist exists only in tests, to keep them away from real clusters.
        if allowed_endpoints.allowlist is not None:
            allowed_endpoints.check_allowed(endpoint)
        # Ask the node to pack its response headers into one, which ``unpack_headers`` expands.
        headers = {**self.credentials.get_headers(), **request.headers, PREFER_HEADER: PACKED_PREFERENCE}
        if request.idempotency_key is not None:
            headers[IDEMPOTENCY_KEY_HEADER] = request.idempotency_key
        if self.cluster_id_tracker.id:
            headers[CLUSTER_HEADER] = self.cluster_id_tracker.id
        if self.endpoints.is_non_raftkv_server(endpoint):
            # Behind a TCP load balancer, only a new connection can reach another server.
            headers["Connection"] = "close"
        return request._replace(headers=headers)

    # -- streaming responses ---------------------------------------------------------------------------------

    async def open_stream(
        self, endpoint: str, request: Request, *, headers_timeout_s: float, stall_s: float
    ) -> StreamingResponse:
        """Send a request, and return the successful response as soon as its headers arrive.

        The caller must close the response. The headers must arrive within ``headers_timeout_s``, and each
        chunk of the body within ``stall_s``. Both this method and reading the body may raise ``RaftkvError``.
        """
        expected_cluster_id = self.cluster_id_tracker.id
        try:
            response = await self._session.open_stream(
                self._prepare_request(request, endpoint),
                endpoint,
                headers_timeout_s=headers_timeout_s,
                stall_s=stall_s,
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
                raise parse_error_response(
                    BufferedResponse(endpoint, response.status, response.headers, await response.read())
                )
        if self.cluster_id_tracker.pin_or_verify(response.headers.get(_CLUSTER_HEADER, "")):
            self.discovery.on_members_checksum(endpoint, response.headers.get(_MEMBERS_HEADER))
        elif not expected_cluster_id:
            # The request carried no cluster id, so the node couldn't reject it.
            response.close()
            raise _make_wrong_cluster_error(request, endpoint)
        return response

    async def _iter_chunks(self, endpoint: str, response: StreamingResponse) -> AsyncGenerator[bytes]:
        try:
            async for chunk in response.chunks:
                yield chunk
        except NoResponse as error:
            self.endpoints.record_failure(endpoint, error)
            raise Unreachable(f"{endpoint}: {error}") from error


def _make_wrong_cluster_error(request: Request, endpoint: str) -> WrongCluster:
    outcome = Outcome.UNKNOWN if request.is_write else Outcome.NOT_APPLIED
    return WrongCluster(
        f"{endpoint} belongs to a different cluster than the first node that responded", outcome=outcome
    )


def _to_client_error(failure: RequestNotSent | NoResponse, request: Request, endpoint: str) -> RaftkvError:
    """Convert a transport failure, in which no node responded, to the error that the client reports."""
    if isinstance(failure, NonNodeResponseError):
        return make_invalid_response_error(endpoint, failure.status)
    error_type = StaleConnection if isinstance(failure, IdleConnectionClosed) else Unreachable
    if isinstance(failure, RequestNotSent) or not request.is_write:
        return error_type(f"{endpoint}: {failure}")
    return error_type(f"{endpoint}: {failure}. {UNKNOWN_OUTCOME_MESSAGE}", outcome=Outcome.UNKNOWN)
