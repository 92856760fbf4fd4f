"""Sends all requests to other groups: the requests of users, and the calls that move shards.

Rules (decision 38):

- Each request names its sender and its receiver. A response that doesn't name the receiver as its sender is a
  failure of that node, whatever its status.
- Only a node that has answered within the last second gets a request. Others get a health check first. So a
  node that hangs, or a stranger at its address, costs no more than the writes of one second.
- Each node is tried once. Nodes that have failed recently are tried last. A request that may have been
  applied goes to another node only if it is repeatable.
- A node gets the time that is left, and is responsible for answering by then.
- A node uses its own permissions only for its own calls. With a user's request, it only proves that it is a
  node.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from http import HTTPStatus
from itertools import chain, count
from math import inf
from typing import Any

import msgpack

from raftkv.base.cluster_id import (
    FORWARDED_HEADER,
    MOVED_HEADER,
    NODE_TOKEN_HEADER,
    RECEIVER_HEADER,
    SENDER_HEADER,
    WRONG_CLUSTER_STATUS,
)
from raftkv.client.errors import UNKNOWN_OUTCOME_MESSAGE
from raftkv.client.http.credentials import HEADER as AUTHORIZATION
from raftkv.client.http.credentials import Credentials
from raftkv.client.http.transport import IdleConnectionClosed, NoResponse, RequestNotSent, StreamingResponse
from raftkv.client.requests import BufferedResponse, parse_error
from raftkv.database.sharding.locator import ForwardedRequest, GroupResponse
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
from raftkv.server.sharding.group_connections import GroupConnectionPool
from raftkv.state_machine.engine.sharding.owners import GroupIdentity

CALLS_PATH = "/v1/shards/calls"
_MSGPACK_HEADERS = {"Content-Type": "application/msgpack", "Accept": "application/msgpack"}
_HEALTH_CHECK = ForwardedRequest("GET", "/livez", {}, b"", is_idempotent=True)

# A node needs no health check for this long after its last response.
_HEALTH_TTL_S = 1.0

# The timeout of a health check.
_CHECK_TIMEOUT_S = 10.0

# If a health check has no answer after this time, the next node is checked, too.
_NEXT_CHECK_S = 0.1

# Wait this long beyond the deadline, because a node that can't complete a request says so at the deadline.
_DEADLINE_GRACE_S = 0.1

# If less than this share of the timeout is left, no other node is tried.
_MIN_SHARE_FOR_RETRY = 0.1

# At most this many health checks run at once. That is never reached, because each node has at most one check.
_MAX_CHECKS = 1024

# By default, nodes reject a longer timeout.
_MAX_CALL_S = 60.0

# A request that ends with one of these statuses may succeed when it is repeated, because its idempotency key
# isn't used up.
_RETRYABLE_STATUSES = frozenset({401, 403, 429})


@dataclass(slots=True, eq=False)
class _RemoteNode:
    """What is known about an address of a group. Times are on the event loop's clock."""

    url: str
    group: GroupIdentity | None

    # When the node last answered. A failure resets this to -inf.
    responded_s: float = -inf

    failed_s: float = -inf
    failure: str = "no response in time"
    health_check: asyncio.Task[None] | None = None

    def record_failure(self, reason: object) -> None:
        self.responded_s, self.failed_s, self.failure = -inf, _now(), str(reason)


class HttpGroupTransport:
    """Implements ``database.sharding.locator.GroupTransport`` over HTTP."""

    get_local_identity: Callable[[], GroupIdentity]

    def __init__(
        self,
        tls: Callable[[], ssl.SSLContext] | None,
        root_tokens: Callable[[], Sequence[str]],
        max_connections: int,
    ) -> None:
        """``tls`` returns the context with this node's certificate, if it has one. ``max_connections`` is the
        limit for all groups together.
        """
        self._credentials = Credentials(root_tokens)
        self._has_certificate = tls is not None

        # Calls that move shards have their own connections. Requests that wait get only a part of the rest.
        self.max_waiting = max_connections // 2

        self._rpc_pool = GroupConnectionPool(tls, max(1, max_connections // 4))
        self._forwarding_pool = GroupConnectionPool(tls, max_connections - max_connections // 4)
        self._health_check_pool = GroupConnectionPool(tls, _MAX_CHECKS)
        self._nodes: dict[tuple[str, GroupIdentity | None], _RemoteNode] = {}

    def has_credentials(self) -> bool:
        return self._has_certificate or bool(self._credentials.get_headers())

    def connect(self, urls: Sequence[str], identity: GroupIdentity | None) -> GroupRpcChannel:
        return _HttpGroupApi(self, self._credentials, urls, identity)

    async def send(
        self, urls: Sequence[str], identity: GroupIdentity | None, request: ForwardedRequest, deadline: float
    ) -> GroupResponse:
        is_call = FORWARDED_HEADER not in request.headers
        if not is_call and (own := self._credentials.get_headers()):
            # Send all tokens, because the other node may know only one of them.
            known = (own, *self._credentials.iter_fallback_headers())
            tokens = dict.fromkeys(each[AUTHORIZATION].partition(" ")[2] for each in known)
            request = request._replace(headers={**request.headers, NODE_TOKEN_HEADER: " ".join(tokens)})
        connections = self._rpc_pool if is_call else self._forwarding_pool
        nodes = [self._nodes.setdefault((url, identity), _RemoteNode(url, identity)) for url in urls]
        untried = sorted(nodes, key=lambda node: node.failed_s)

        # If a node has used up nearly all the time, don't try another: in what remains, a write could only
        # get an unknown outcome.
        last_s = deadline - (deadline - _now() - request.remaining_wait_s(_now())) * _MIN_SHARE_FOR_RETRY
        unknown: RaftkvError | None = None
        refusal: GroupResponse | None = None
        while node := await self._find_live_node(
            untried, deadline - request.remaining_wait_s(_now()), _NEXT_CHECK_S
        ):
            untried.remove(node)
            try:
                answer = await self._send_to_node(node, untried, connections, request, deadline)
            except RequestNotSent as error:
                node.record_failure(error)
                continue
            except Overloaded as error:
                raise unknown or error from None
            except NoResponse as error:
                if isinstance(error, IdleConnectionClosed):
                    # Only the connection has failed, so the node keeps its turn.
                    untried.insert(0, node)
                else:
                    node.record_failure(error)
                failure: RaftkvError = TimedOut(
                    f"{node.url}: {error}. {UNKNOWN_OUTCOME_MESSAGE}", outcome=Outcome.UNKNOWN
                )
            else:
                if answer.error is not None and answer.error.outcome is Outcome.APPLIED:
                    return answer
                if answer.error is None or not _is_node_specific_error(answer.error):
                    if unknown is not None and not _is_definitive_response(answer):
                        raise unknown
                    return answer
                node.failed_s, refusal, failure = _now(), answer, answer.error
            if failure.outcome is Outcome.UNKNOWN and request.method not in ("GET", "HEAD"):
                unknown = failure
                if not request.is_idempotent:
                    break
            if _now() >= last_s:
                break
        if unknown is not None:
            raise unknown
        if refusal is not None:
            return refusal
        reasons = "; ".join(f"{node.url}: {node.failure}" for node in nodes) or "it has no nodes"
        raise NoQuorum(f"no node of the group answers: {reasons}", retry_after_ms=1000)

    async def close(self) -> None:
        checks = [node.health_check for node in self._nodes.values() if node.health_check is not None]
        for check in checks:
            check.cancel()
        await asyncio.gather(*checks, return_exceptions=True)
        for connections in (self._rpc_pool, self._forwarding_pool, self._health_check_pool):
            await connections.close()

    # -- one attempt ---------------------------------------------------------------------------------------

    async def _send_to_node(
        self,
        node: _RemoteNode,
        others: Sequence[_RemoteNode],
        connections: GroupConnectionPool,
        request: ForwardedRequest,
        deadline: float,
    ) -> GroupResponse:
        """Send ``request`` to ``node``, and return its answer. Raises ``RequestNotSent``, ``NoResponse`` and
        ``Overloaded``.
        """
        left_s = deadline - _now()
        wait_s = request.remaining_wait_s(_now())
        times = f"timeout={_format_duration(left_s - wait_s)}"
        if request.wait_until is not None:
            times += f"&wait={_format_duration(wait_s)}"
        path = f"{request.path}{'&' if '?' in request.path else '?'}{times}"
        sent = request._replace(path=path)
        head_s = max(0.0, left_s) + _DEADLINE_GRACE_S
        watching = None
        try:
            async with asyncio.timeout(None) as given_up:
                if request.is_idempotent and others:
                    watching = asyncio.create_task(self._abort_if_hung(node, others, given_up))
                response = await self._send_and_verify_responder(node, connections, sent, head_s)
        except TimeoutError:
            raise NoResponse("the node doesn't answer health checks") from None
        finally:
            if watching is not None:
                watching.cancel()
        status = response.status
        headers = response.headers
        if status < HTTPStatus.BAD_REQUEST or not headers.get("content-type", "").endswith("problem+json"):
            return GroupResponse(status, headers, _stream_body(node, request, response), response.close)
        with closing(response):
            body = await response.read()
        error = parse_error(BufferedResponse(node.url, status, headers, body))

        # The response to a HEAD request has no body, so only its header says that the shard has moved.
        if not body and MOVED_HEADER in headers:
            error = ShardMoved("another group serves the shard")
        return GroupResponse(status, headers, _single_chunk_stream(body), lambda: None, error)

    async def _send_and_verify_responder(
        self, node: _RemoteNode, connections: GroupConnectionPool, request: ForwardedRequest, head_s: float
    ) -> StreamingResponse:
        """Send ``request``, and return the response if it comes from the node's group. Raises the same errors
        as ``GroupConnectionPool.send_request``.
        """
        names = {SENDER_HEADER: str(self.get_local_identity())} | (
            {RECEIVER_HEADER: str(node.group)} if node.group else {}
        )
        named = request._replace(headers={**request.headers, **names})
        response = await connections.send_request(node.url, named, head_s)
        responder = _parse_responder(response.headers)
        if responder is not None and (node.group is None or node.group.matches(responder)):
            node.responded_s = _now()
            return response
        response.close()

        # The request may have been applied, because the response may be from a proxy that has passed it on.
        if responder is None:
            raise NoResponse(f"the response (status {response.status}) isn't from a raftkv node")
        failure = RequestNotSent if response.status == WRONG_CLUSTER_STATUS else NoResponse
        raise failure(f"the node belongs to another cluster ({responder.incarnation})")

    # -- health checks -------------------------------------------------------------------------------------

    async def _find_live_node(
        self, nodes: Sequence[_RemoteNode], deadline: float, patience_s: float
    ) -> _RemoteNode | None:
        """Return the first of ``nodes`` that answers, or None if none does. Each node gets ``patience_s``
        before the next node is checked, too.
        """
        # The limit is fixed now, so that an answer still counts if this node is too busy to see it at once.
        since_s = _now() - _HEALTH_TTL_S

        def is_alive(node: _RemoteNode) -> bool:
            return node.responded_s > since_s

        for asked in count(1):
            for node in nodes[asked - 1 : asked]:
                if not is_alive(node) and node.health_check is None:
                    node.health_check = asyncio.create_task(self._check_health(node))
            checks = [node.health_check for node in nodes[:asked] if node.health_check is not None]
            if checks and not any(map(is_alive, nodes[:asked])):
                left_s = deadline - _now()
                wait_s = min(left_s / 2, patience_s) if asked < len(nodes) else left_s
                await asyncio.wait(checks, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            for at, node in enumerate(nodes[:asked]):
                if is_alive(node):
                    for slower in nodes[:at]:
                        slower.failed_s = _now()
                    return node
            if asked >= len(nodes) and (_now() >= deadline or not any(node.health_check for node in nodes)):
                break
        return None

    async def _check_health(self, node: _RemoteNode) -> None:
        try:
            response = None
            while response is None:
                with suppress(IdleConnectionClosed):
                    response = await self._send_and_verify_responder(
                        node, self._health_check_pool, _HEALTH_CHECK, _CHECK_TIMEOUT_S
                    )
            with closing(response):
                await response.read()
        except (RequestNotSent, NoResponse, Overloaded) as error:
            node.record_failure(error)
        finally:
            node.health_check = None

    async def _abort_if_hung(
        self, node: _RemoteNode, others: Sequence[_RemoteNode], attempt: asyncio.Timeout
    ) -> None:
        """End ``attempt`` once ``node`` doesn't answer health checks, and another node does."""
        while True:
            await asyncio.sleep(_HEALTH_TTL_S)
            if await self._find_live_node([node, *others], inf, _HEALTH_TTL_S) not in (node, None):
                attempt.reschedule(_now())
                return


@dataclass(frozen=True, slots=True)
class _HttpGroupApi:
    """Implements ``database.types.GroupRpcChannel`` over HTTP."""

    groups: HttpGroupTransport

    # This node's own credentials.
    credentials: Credentials

    urls: Sequence[str]
    identity: GroupIdentity | None

    async def call(self, method: str, *arguments: Any, deadline: float) -> Any:
        body = bytes(msgpack.packb((method, *arguments)))
        deadline = min(deadline, _now() + _MAX_CALL_S)
        for credentials in chain([self.credentials.get_headers()], self.credentials.iter_fallback_headers()):
            # The call is repeatable, because the steps of a move tolerate being made twice.
            request = ForwardedRequest(
                "POST", CALLS_PATH, {**_MSGPACK_HEADERS, **credentials}, body, is_idempotent=True
            )
            answer = await self.groups.send(self.urls, self.identity, request, deadline)
            if not isinstance(answer.error, Unauthenticated):
                break
        if answer.error is not None:
            raise answer.error
        return msgpack.unpackb(await answer.read(deadline), strict_map_key=False)


def _is_definitive_response(answer: GroupResponse) -> bool:
    """Whether the answer to a repeated write also holds for its earlier attempts.

    A key that was released may have been applied before. A copy of the client's process can release it.
    """
    is_released = isinstance(answer.error, IdempotencyKeyReleased)
    return answer.status < 500 and answer.status not in _RETRYABLE_STATUSES and not is_released


def _is_node_specific_error(error: RaftkvError) -> bool:
    """Whether the error is specific to the node, so that another node of the group may do better."""
    if isinstance(error, ShardMoved):
        return False
    return isinstance(error, TooManyRequests) or error.status in (NoQuorum.status, TimedOut.status)


def _parse_responder(headers: Mapping[str, str]) -> GroupIdentity | None:
    try:
        return GroupIdentity.parse(headers.get(SENDER_HEADER.lower(), ""))
    except ValueError:
        return None


async def _stream_body(
    node: _RemoteNode, request: ForwardedRequest, response: StreamingResponse
) -> AsyncIterator[bytes]:
    try:
        async for piece in response.chunks:
            yield piece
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
