"""The HTTP transport between the Raft groups of a sharded store.

It carries forwarded user requests and the RPCs that move shards. It picks a responsive node of the target
group, verifies that the response comes from that group, and fails over to another node where that is safe.
See ``docs/internals/design.md#requests-between-groups``.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from http import HTTPStatus
from itertools import chain
from math import inf
from secrets import token_hex
from typing import Any

import msgpack

from raftkv.base.text import format_size
from raftkv.client.errors import UNKNOWN_OUTCOME_MESSAGE
from raftkv.client.http.credentials import AUTHORIZATION_HEADER as AUTHORIZATION
from raftkv.client.http.credentials import Credentials
from raftkv.client.http.transport import (
    IdleConnectionClosed,
    NoResponse,
    RequestNotSent,
    StreamingResponse,
    TlsHandshakeFailed,
)
from raftkv.client.requests import BufferedResponse, parse_error_response
from raftkv.database.sharding.groups import GroupClient
from raftkv.database.sharding.locator import ForwardedRequest, GroupHttpResponse
from raftkv.database.types import GroupRpcChannel
from raftkv.errors import (
    IdempotencyKeyReleased,
    NoQuorum,
    Outcome,
    Overloaded,
    RaftkvError,
    ShardMoved,
    TimedOut,
    TooManyRequests,
    Unauthenticated,
)
from raftkv.protocol.cluster_id import (
    FORWARDED_HEADER,
    MOVED_HEADER,
    NODE_TOKEN_HEADER,
    RECEIVER_HEADER,
    SENDER_HEADER,
    UPLOAD_ID_HEADER,
    WRONG_CLUSTER_STATUS,
)
from raftkv.server.sharding.group_connections import GroupConnectionPool
from raftkv.state_machine.engine.sharding.owners import GroupIdentity

GROUP_RPC_PATH = "/v1/shards/calls"
_MSGPACK_HEADERS = {"Content-Type": "application/msgpack", "Accept": "application/msgpack"}
_HEALTH_CHECK_REQUEST = ForwardedRequest("GET", "/livez", {}, b"", is_idempotent=True)

# A node that hasn't responded for this long must pass a health check before it gets a request. This limits
# how long writes are sent to a hung node, or to an unrelated server at its address.
_HEALTH_TTL_S = 1.0

_HEALTH_CHECK_TIMEOUT_S = 10.0

# If a health check has no response after this delay, the next node is checked concurrently.
_HEALTH_CHECK_STAGGER_S = 0.1

# Extra time to wait after the deadline, because a node that times out sends its error only at the deadline.
_DEADLINE_GRACE_S = 0.1

# A retry needs at least this fraction of the timeout. A write sent later could only end with an unknown
# outcome.
_MIN_TIMEOUT_FRACTION_FOR_RETRY = 0.1

# Far more than is normally needed, because each node has at most one check running.
_MAX_CONCURRENT_HEALTH_CHECKS = 1024

# By default, nodes reject a longer timeout.
_MAX_RPC_TIMEOUT_S = 60.0

# A larger RPC is an *upload*: it times out only when its receiver stops getting data.
MAX_SMALL_RPC_BYTES = 16 << 10

# A response's body may pause this long, however short the RPC's timeout is.
_MIN_STALL_TIMEOUT_S = 1.0

# Below ``_HEALTH_TTL_S``, so that the polls need no health checks.
_UPLOAD_POLL_INTERVAL_S = 0.5

# These responses aren't stored under the request's idempotency key, so a retry may still succeed.
_RETRYABLE_STATUSES = frozenset({HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.TOO_MANY_REQUESTS})


@dataclass(slots=True, eq=False)
class _RemoteNodeHealth:
    """The health state of a node in another group. Times are on the event loop's clock."""

    url: str
    # The group that the node must belong to, or None to accept any cluster.
    expected_group: GroupIdentity | None

    # When the node last responded. ``record_failure`` resets this to -inf.
    responded_at_s: float = -inf

    # When the node last failed, returned a node-specific error, or was slower than another node. Nodes are
    # tried in ascending order of this time.
    deprioritized_at_s: float = -inf
    # The latest failure.
    failed_at_s: float = -inf
    failure_reason: str = ""
    # Whether that failure was in the TLS handshake.
    has_tls_failed: bool = False
    health_check_task: asyncio.Task[None] | None = None

    def record_failure(self, reason: object) -> None:
        self.responded_at_s = -inf
        self.deprioritized_at_s = _now()
        self.failed_at_s = _now()
        self.failure_reason = str(reason).rstrip(".")
        self.has_tls_failed = isinstance(reason, TlsHandshakeFailed)


class HttpGroupTransport:
    """Implements ``database.sharding.locator.GroupTransport`` over HTTP."""

    # Returns the identity of this node's group. ``NodeDatabase`` sets it after construction.
    get_local_identity: Callable[[], GroupIdentity]

    def __init__(
        self,
        get_tls_context: Callable[[], ssl.SSLContext] | None,
        get_root_tokens: Callable[[], Sequence[str]],
        max_connections: int,
    ) -> None:
        """Create the connection pools.

        ``get_tls_context`` is None if this node has no certificate. ``max_connections`` is the total limit
        across all groups, not counting health checks.
        """
        self._credentials = Credentials(get_root_tokens)
        self._has_certificate = get_tls_context is not None

        # The limit on streams and long-polling requests, so that they can't fill the forwarding pool. The
        # caller enforces it.
        self.max_long_running_requests = max_connections // 2

        # The RPCs that move shards have a separate pool.
        rpc_connections = max_connections // 4
        self._rpc_pool = GroupConnectionPool(get_tls_context, max(1, rpc_connections))
        self._forwarding_pool = GroupConnectionPool(get_tls_context, max_connections - rpc_connections)
        self._health_check_pool = GroupConnectionPool(get_tls_context, _MAX_CONCURRENT_HEALTH_CHECKS)
        self._nodes: dict[tuple[str, GroupIdentity | None], _RemoteNodeHealth] = {}

    def has_credentials(self) -> bool:
        return self._has_certificate or bool(self._credentials.get_headers())

    def connect(self, urls: Sequence[str], identity: GroupIdentity | None) -> GroupRpcChannel:
        return _HttpGroupRpcChannel(self, self._credentials, urls, identity)

    async def send(
        self, urls: Sequence[str], identity: GroupIdentity | None, request: ForwardedRequest, deadline: float
    ) -> GroupHttpResponse:
        """Send ``request`` to one of the nodes at ``urls``, with failover.

        Each node is tried once, not counting attempts on an idle connection that turns out to be closed.
        Recently failed nodes are tried last. A write that may have been applied is retried only if it is
        idempotent. An upload, which has ``UPLOAD_ID_HEADER``, outlasts ``deadline`` while it makes progress.

        ``identity`` is the group that must respond, or None for any cluster. An error response is normally
        returned, not raised.

        Raises:
            NoQuorum: No node responded. ``extra`` has ``tls_failed`` if a TLS handshake failed.
            Overloaded: No connection became free.
            RaftkvError: The outcome of a write is unknown. This takes precedence over later errors that don't
                reveal the outcome. For example, if the first node times out and the second returns 429, the
                timeout is raised, because the 429 would claim that nothing was written.
        """
        is_user_request = FORWARDED_HEADER in request.headers
        if is_user_request:
            request = self._with_node_tokens(request)
        pool = self._forwarding_pool if is_user_request else self._rpc_pool
        nodes = [self._nodes.setdefault((url, identity), _RemoteNodeHealth(url, identity)) for url in urls]
        untried_nodes = sorted(nodes, key=lambda node: node.deprioritized_at_s)

        # A long poll's waiting time isn't part of the timeout, and isn't spent on finding a live node.
        started_at_s = _now()
        timeout_s = deadline - started_at_s - request.remaining_wait_s(started_at_s)
        retry_deadline = deadline - timeout_s * _MIN_TIMEOUT_FRACTION_FOR_RETRY

        # Set once an attempt at a write may have been applied. Later failures must not hide that.
        unknown_outcome_error: RaftkvError | None = None
        # The latest node-specific error response, which is returned if no other node succeeds.
        last_error_response: GroupHttpResponse | None = None
        while node := await self._probe_for_live_node(
            untried_nodes, deadline - request.remaining_wait_s(_now()), _HEALTH_CHECK_STAGGER_S
        ):
            untried_nodes.remove(node)
            try:
                response = await self._send_to_node(node, untried_nodes, pool, request, deadline)
            except RequestNotSent as error:
                node.record_failure(error)
                continue
            except Overloaded as error:
                raise (unknown_outcome_error or error) from None
            except NoResponse as error:
                if isinstance(error, IdleConnectionClosed):
                    # Only the connection failed, so retry the same node first.
                    untried_nodes.insert(0, node)
                else:
                    node.record_failure(error)
                _raise_if_retry_would_miss_changes(request, f"{node.url}: {error}")
                if UPLOAD_ID_HEADER in request.headers:
                    # Detecting a stalled upload takes a whole timeout, which leaves none for the next node.
                    deadline = _now() + timeout_s
                    retry_deadline = deadline - timeout_s * _MIN_TIMEOUT_FRACTION_FOR_RETRY
                attempt_error: RaftkvError = TimedOut(
                    f"{node.url}: {error}. {UNKNOWN_OUTCOME_MESSAGE}", outcome=Outcome.UNKNOWN
                )
            else:
                if response.error is not None and _forbids_retry(request, response.error):
                    return response
                if response.error is None or not _is_node_specific_error(response.error):
                    if unknown_outcome_error is not None and not _reveals_write_outcome(response):
                        raise unknown_outcome_error
                    return response
                node.deprioritized_at_s = _now()
                last_error_response = response
                attempt_error = response.error

            # This attempt has failed. Decide whether another node may be tried.
            if not request.is_read and attempt_error.outcome is Outcome.UNKNOWN:
                unknown_outcome_error = attempt_error
                if not request.is_idempotent:
                    break
            if _now() >= retry_deadline:
                break
        if unknown_outcome_error is not None:
            raise unknown_outcome_error
        if last_error_response is not None:
            return last_error_response
        raise _make_unreachable_error(nodes, started_at_s)

    def _with_node_tokens(self, request: ForwardedRequest) -> ForwardedRequest:
        """Add this node's root tokens, if any. They prove that a node sent the request, but grant nothing."""
        auth_headers = self._credentials.get_headers()
        if not auth_headers:
            return request
        # Send all tokens, without the "Bearer" prefix, because the other node may know only one of them.
        all_auth_headers = (auth_headers, *self._credentials.iter_fallback_headers())
        tokens = [headers[AUTHORIZATION].partition(" ")[2] for headers in all_auth_headers]
        unique_tokens = " ".join(dict.fromkeys(tokens))
        return request._replace(headers={**request.headers, NODE_TOKEN_HEADER: unique_tokens})

    async def close(self) -> None:
        checks = _running_health_checks(self._nodes.values())
        for check in checks:
            check.cancel()
        await asyncio.gather(*checks, return_exceptions=True)
        for pool in (self._rpc_pool, self._forwarding_pool, self._health_check_pool):
            await pool.close()

    # -- one attempt ---------------------------------------------------------------------------------------

    async def _send_to_node(
        self,
        node: _RemoteNodeHealth,
        fallback_nodes: Sequence[_RemoteNodeHealth],
        pool: GroupConnectionPool,
        request: ForwardedRequest,
        deadline: float,
    ) -> GroupHttpResponse:
        """Send ``request`` to ``node``, and return the response.

        An idempotent request is aborted if ``node`` hangs while one of ``fallback_nodes`` is alive, and an
        upload if it stalls. Raises ``RequestNotSent``, ``NoResponse`` or ``Overloaded``.
        """
        remaining_s = deadline - _now()
        timed_request = _with_time_limits(request, remaining_s)
        headers_timeout_s = max(0.0, remaining_s) + _DEADLINE_GRACE_S
        upload_id = request.headers.get(UPLOAD_ID_HEADER)
        watchdog = None
        try:
            # This timeout has no deadline of its own. The watchdog expires it to abort the attempt.
            async with asyncio.timeout(None) as cancel_scope:
                if upload_id is not None:
                    watchdog = asyncio.create_task(
                        self._abort_if_stalled(node, upload_id, headers_timeout_s, cancel_scope)
                    )
                    headers_timeout_s = inf
                elif request.is_idempotent and fallback_nodes:
                    watchdog = asyncio.create_task(self._abort_if_hung(node, fallback_nodes, cancel_scope))
                response = await self._send_and_verify_responder(node, pool, timed_request, headers_timeout_s)
        except TimeoutError:
            if upload_id is not None:
                raise NoResponse(f"sending {format_size(len(request.body))} has stalled") from None
            raise NoResponse("the node doesn't respond to health checks") from None
        finally:
            if watchdog is not None:
                watchdog.cancel()
        return await _to_group_response(node, request, response)

    async def _send_and_verify_responder(
        self,
        node: _RemoteNodeHealth,
        pool: GroupConnectionPool,
        request: ForwardedRequest,
        headers_timeout_s: float,
    ) -> StreamingResponse:
        """Send ``request``, and verify that the response comes from the expected group.

        Raises the same errors as ``GroupConnectionPool.send_request``.
        """
        identity_headers = {SENDER_HEADER: str(self.get_local_identity())}
        if node.expected_group:
            identity_headers[RECEIVER_HEADER] = str(node.expected_group)
        addressed_request = request._replace(headers={**request.headers, **identity_headers})
        response = await pool.send_request(node.url, addressed_request, headers_timeout_s)
        responder = _parse_responder_identity(response.headers)
        if responder is not None and (node.expected_group is None or node.expected_group.matches(responder)):
            node.responded_at_s = _now()
            return response
        response.close()

        # The request may have been applied, because the response may come from a proxy that forwarded it.
        if responder is None:
            raise NoResponse(f"the response (status {response.status}) isn't from a raftkv node")
        # A node that has rejected the request as misaddressed hasn't applied it.
        error_type = RequestNotSent if response.status == WRONG_CLUSTER_STATUS else NoResponse
        raise error_type(f"the node belongs to another cluster ({responder.cluster_id})")

    async def _abort_if_stalled(
        self, node: _RemoteNodeHealth, upload_id: str, timeout_s: float, cancel_scope: asyncio.Timeout
    ) -> None:
        """Expire ``cancel_scope`` once ``node`` has received no more of an upload for ``timeout_s``.

        Only the receiver can tell, because kernels and proxies accept megabytes that they haven't delivered.
        """
        receiver = GroupClient(self.connect([node.url], node.expected_group))
        deadline = _now() + timeout_s
        received_bytes = 0
        while not cancel_scope.expired():
            cancel_scope.reschedule(deadline)
            await asyncio.sleep(_UPLOAD_POLL_INTERVAL_S)
            polled_at_s = _now()
            previous_bytes = received_bytes
            try:
                received_bytes = await receiver.get_received_bytes(upload_id, deadline=deadline)
                has_progressed = received_bytes > previous_bytes
            except RaftkvError:
                has_progressed = False
            if has_progressed:
                # The polls may wait behind the upload in a router's queue, which can double in a round trip.
                deadline = _now() + timeout_s + 2 * (_now() - polled_at_s)

    # -- health checks -------------------------------------------------------------------------------------

    async def _probe_for_live_node(
        self, nodes: Sequence[_RemoteNodeHealth], deadline: float, stagger_s: float
    ) -> _RemoteNodeHealth | None:
        """Return the first of ``nodes`` that is responsive, or None if none is.

        Health checks are staggered, as in Happy Eyeballs. For example, with a ``stagger_s`` of 0.1, the first
        node is checked immediately, the second after 0.1 s, and the third after 0.2 s, until one responds.
        Earlier checks keep running, and a failed check starts the next one early.
        """
        # Compute the cutoff once, so that a response still counts if the event loop is too busy to handle it
        # promptly.
        fresh_after_s = _now() - _HEALTH_TTL_S

        def is_alive(node: _RemoteNodeHealth) -> bool:
            return node.responded_at_s > fresh_after_s

        # Each iteration adds one candidate. Once all nodes are candidates, the loop only waits for checks.
        candidates: list[_RemoteNodeHealth] = []
        remaining_nodes = list(nodes)
        while True:
            if remaining_nodes:
                new_candidate = remaining_nodes.pop(0)
                candidates.append(new_candidate)
                if not is_alive(new_candidate) and new_candidate.health_check_task is None:
                    new_candidate.health_check_task = asyncio.create_task(self._check_health(new_candidate))

            checks = _running_health_checks(candidates)
            if checks and not any(map(is_alive, candidates)):
                remaining_s = deadline - _now()
                # Leave at least half of the time for the nodes that remain to be checked.
                wait_s = min(remaining_s / 2, stagger_s) if remaining_nodes else remaining_s
                await asyncio.wait(checks, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)

            for position, node in enumerate(candidates):
                if is_alive(node):
                    for slower_node in candidates[:position]:
                        slower_node.deprioritized_at_s = _now()
                    return node
            if not remaining_nodes and (_now() >= deadline or not _running_health_checks(nodes)):
                return None

    async def _check_health(self, node: _RemoteNodeHealth) -> None:
        """Send a health check to ``node``, and update its health state with the result."""
        try:
            response = None
            while response is None:
                with suppress(IdleConnectionClosed):
                    response = await self._send_and_verify_responder(
                        node, self._health_check_pool, _HEALTH_CHECK_REQUEST, _HEALTH_CHECK_TIMEOUT_S
                    )
            with closing(response):
                await response.read()
        except (RequestNotSent, NoResponse, Overloaded) as error:
            node.record_failure(error)
        finally:
            node.health_check_task = None

    async def _abort_if_hung(
        self,
        node: _RemoteNodeHealth,
        fallback_nodes: Sequence[_RemoteNodeHealth],
        cancel_scope: asyncio.Timeout,
    ) -> None:
        """Expire ``cancel_scope`` once ``node`` stops responding to health checks while another responds."""
        while True:
            await asyncio.sleep(_HEALTH_TTL_S)
            live_node = await self._probe_for_live_node(
                [node, *fallback_nodes], deadline=inf, stagger_s=_HEALTH_TTL_S
            )
            if live_node is not None and live_node is not node:
                cancel_scope.reschedule(_now())
                return


@dataclass(frozen=True, slots=True)
class _HttpGroupRpcChannel:
    """Implements ``database.types.GroupRpcChannel`` over HTTP."""

    transport: HttpGroupTransport

    # This node's own credentials.
    credentials: Credentials

    urls: Sequence[str]
    expected_group: GroupIdentity | None

    async def call(self, method: str, *arguments: Any, deadline: float) -> Any:
        body = bytes(msgpack.packb((method, *arguments)))
        timeout_s = min(deadline - _now(), _MAX_RPC_TIMEOUT_S)
        deadline = _now() + timeout_s
        headers = dict(_MSGPACK_HEADERS)
        if len(body) > MAX_SMALL_RPC_BYTES:
            headers[UPLOAD_ID_HEADER] = token_hex(8)
        # Try each root token until the other group accepts one.
        for auth_headers in chain([self.credentials.get_headers()], self.credentials.iter_fallback_headers()):
            # The RPC is idempotent, because every step of a shard move can safely run twice.
            request = ForwardedRequest(
                "POST", GROUP_RPC_PATH, {**headers, **auth_headers}, body, is_idempotent=True
            )
            response = await self.transport.send(self.urls, self.expected_group, request, deadline)
            if not isinstance(response.error, Unauthenticated):
                break
        if response.error is not None:
            raise response.error
        result = await response.read_unless_stalled(max(timeout_s, _MIN_STALL_TIMEOUT_S))
        return msgpack.unpackb(result, strict_map_key=False)


def _make_unreachable_error(nodes: Sequence[_RemoteNodeHealth], since_s: float) -> NoQuorum:
    """Say why each node has failed. Failures before ``since_s`` may have had another cause."""
    failed = [node for node in nodes if node.failed_at_s >= since_s]
    reasons = [
        f"{node.url}: {node.failure_reason if node in failed else 'no response in time'}" for node in nodes
    ]
    error = NoQuorum(
        f"no node of the group answers: {'; '.join(reasons) or 'it has no nodes'}", retry_after_ms=1000
    )
    if any(node.has_tls_failed for node in failed):
        error.extra["tls_failed"] = True
    return error


def _running_health_checks(nodes: Iterable[_RemoteNodeHealth]) -> list[asyncio.Task[None]]:
    return [node.health_check_task for node in nodes if node.health_check_task is not None]


def _with_time_limits(request: ForwardedRequest, remaining_s: float) -> ForwardedRequest:
    """Return ``request`` with ``remaining_s`` divided between the ``wait`` and ``timeout`` query parameters.

    ``wait`` is how long a long poll may block, and ``timeout`` is the rest. For example, with 35 s remaining,
    a long poll that may block for 30 s gets a timeout of 5 s.
    """
    wait_s = request.remaining_wait_s(_now())
    query = f"timeout={_format_duration(remaining_s - wait_s)}"
    if request.wait_until is not None:
        query += f"&wait={_format_duration(wait_s)}"
    separator = "&" if "?" in request.path else "?"
    return request._replace(path=f"{request.path}{separator}{query}")


async def _to_group_response(
    node: _RemoteNodeHealth, request: ForwardedRequest, response: StreamingResponse
) -> GroupHttpResponse:
    """Wrap ``response``. A raftkv error is read and parsed, and any other body is streamed to the caller."""
    status = response.status
    headers = response.headers
    if status < HTTPStatus.BAD_REQUEST or not headers.get("content-type", "").endswith("problem+json"):
        return GroupHttpResponse(status, headers, _stream_body(node, request, response), response.close)
    with closing(response):
        body = await response.read()
    error = parse_error_response(BufferedResponse(node.url, status, headers, body))

    # A HEAD response has no body, so a moved shard can be recognized only by the header.
    if not body and MOVED_HEADER in headers:
        error = ShardMoved("another group serves the shard")
    return GroupHttpResponse(status, headers, _single_chunk_stream(body), close=lambda: None, error=error)


def _reveals_write_outcome(response: GroupHttpResponse) -> bool:
    """Return whether the response to a retried write also tells the outcome of the earlier attempts.

    It normally does, because all attempts share an idempotency key, under which the group stores the result.
    But a copy of the client's process can release the key, which discards the result. An earlier attempt then
    may or may not have been applied.
    """
    is_result_discarded = isinstance(response.error, IdempotencyKeyReleased)
    return response.status < 500 and response.status not in _RETRYABLE_STATUSES and not is_result_discarded


def _forbids_retry(request: ForwardedRequest, error: RaftkvError) -> bool:
    """Return whether a write was applied despite ``error``, or a long poll without ``since`` has waited."""
    has_waited = "since" in error.extra
    return error.outcome is Outcome.APPLIED or (request.waits_for_next_change and has_waited)


def _raise_if_retry_would_miss_changes(request: ForwardedRequest, failure: str) -> None:
    """Raise ``NoQuorum`` for a long poll without ``since``, which another node would begin anew."""
    if request.waits_for_next_change:
        raise NoQuorum(f"{failure}. The key may have changed meanwhile: read it again", retry_after_ms=100)


def _is_node_specific_error(error: RaftkvError) -> bool:
    """Return whether the error is specific to one node, so that another node of the group may succeed."""
    if isinstance(error, ShardMoved):
        return False
    return isinstance(error, TooManyRequests) or error.status in (NoQuorum.status, TimedOut.status)


def _parse_responder_identity(headers: Mapping[str, str]) -> GroupIdentity | None:
    try:
        return GroupIdentity.parse(headers.get(SENDER_HEADER.lower(), ""))
    except ValueError:
        return None


async def _stream_body(
    node: _RemoteNodeHealth, request: ForwardedRequest, response: StreamingResponse
) -> AsyncIterator[bytes]:
    try:
        async for chunk in response.chunks:
            yield chunk
    except NoResponse as error:
        node.record_failure(error)
        outcome = Outcome.NOT_APPLIED if request.method == "GET" else Outcome.UNKNOWN
        raise TimedOut(f"{node.url}: {error}", outcome=outcome) from None


async def _single_chunk_stream(body: bytes) -> AsyncIterator[bytes]:
    yield body


def _format_duration(seconds: float) -> str:
    return f"{max(1, int(seconds * 1000))}ms"


def _now() -> float:
    return asyncio.get_running_loop().time()
