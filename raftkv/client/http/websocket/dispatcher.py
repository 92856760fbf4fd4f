"""Decides which requests are sent as calls over a WebSocket, and when one is opened (decision 130).

Rules:

- A socket only carries requests that are frequent, small and repeatable: their first attempt, and an attempt
  that had to wait for its turn with REST. Other attempts use REST, so a socket that breaks costs one attempt.
- No call waits for a socket to open. A node offers one in its response to such a request. It is opened if the
  next such request follows within a short time.
- A socket has the credentials and the certificate with which it was opened. If they change, it is replaced.
- A socket stays with one node, also behind a load balancer. So it is given up if that node has no quorum.

This module does no I/O itself, and imports no library: a client without sockets must start quickly.
"""

from __future__ import annotations

import ssl
import sys
from collections.abc import Awaitable, Mapping
from math import inf
from typing import NamedTuple, Protocol

from raftkv.base.cluster_id import CLUSTER_HEADER
from raftkv.base.packed_headers import SOCKET_OFFER_HEADER
from raftkv.client.http import allowed_endpoints
from raftkv.client.http.credentials import Credentials
from raftkv.client.http.proxies import find_proxy
from raftkv.client.http.tls import TlsContextProvider
from raftkv.client.http.transport import (
    MAX_IDLE_S,
    NoResponse,
    RequestNotSent,
    Transport,
    build_request_target,
)
from raftkv.client.requests import BufferedResponse, QueryParams, Request
from raftkv.client.runtime.interface import Runtime

IDEMPOTENCY_KEY_HEADER = "Idempotency-Key"

# The path, the query, the headers and the body of a call may together have this size.
MAX_CALL_BYTES = 16 << 10

# A call notices this soon that its first wait is over.
TICK_S = 0.05

# After a socket has failed to open, the next attempt follows after this time.
OPEN_BACKOFF_S = 60.0

# After ``WebSocketDispatcher.retire_and_back_off``, no socket is opened for this long.
_REOPEN_DELAY_S = 1.0

_OFFERS_SOCKET = SOCKET_OFFER_HEADER.lower()
_URLLIB3_INSTRUMENTOR = "opentelemetry.instrumentation.urllib3", "URLLib3Instrumentor"
_AIOHTTP_INSTRUMENTOR = "opentelemetry.instrumentation.aiohttp_client", "AioHttpClientInstrumentor"


class RestFallbackRequired(RequestNotSent):
    """The call wasn't executed, and the node is fine: it must get the call as a request."""


class HandshakeParams(NamedTuple):
    """What a socket is opened with."""

    endpoint: str
    headers: Mapping[str, str]
    tls: ssl.SSLContext | None


class WebSocketCall(Protocol):
    """A call on a socket. Call ``close`` when done. Without a result, that cancels it, and is repeatable."""

    # This is None until the call has ended.
    result: BufferedResponse | RequestNotSent | NoResponse | None

    @property
    def was_sent(self) -> bool:
        """Whether the node may have received the call."""
        ...

    def wait(self, until: float = inf) -> Awaitable[None]:
        """Waits until the call has ended, or for up to ``TICK_S`` beyond ``until``. This needs no timer."""

    def close(self) -> None: ...


class WebSocketPool(Protocol):
    """The sockets of one ``HandshakeParams``."""

    def send(self, request: Request, target: str, headers: Mapping[str, str]) -> WebSocketCall | None:
        """Sends ``request`` with this target and these headers. Returns None if no socket is ready."""

    def open(self) -> None:
        """Begins to open a socket, unless that is of no use now."""

    @property
    def is_in_use(self) -> bool:
        """Whether any socket is still connected."""
        ...

    def retire(self) -> None:
        """Closes the sockets once their calls have ended."""

    async def close(self) -> None: ...


class ClientTransport(Transport, Protocol):
    def import_websockets(self) -> None:
        """Imports what ``create_websocket_pool`` needs, so that no call has to.

        In a call, an import could fail after the write has succeeded. And a fork or a signal handler could
        find the module half done.
        """

    def create_websocket_pool(self, handshake: HandshakeParams) -> WebSocketPool: ...


class _CachedPool(NamedTuple):
    """The sockets of an endpoint, and what they were opened with."""

    pool: WebSocketPool
    credentials: Mapping[str, str]
    cluster_id: str
    tls: ssl.SSLContext | None


class WebSocketDispatcher:
    """The WebSockets of one client. Threads may share it: at worst, a race opens a socket in vain."""

    def __init__(
        self, runtime: Runtime, transport: ClientTransport, tls: TlsContextProvider, *, enabled: bool
    ) -> None:
        self.enabled = enabled
        self._runtime = runtime
        self._transport = transport
        self._get_tls_context = tls
        self._instrumentor = _URLLIB3_INSTRUMENTOR if runtime.has_threads else _AIOHTTP_INSTRUMENTOR
        self._pools: dict[str, _CachedPool] = {}
        self._retired_pools: list[WebSocketPool] = []

        # This is when each endpoint has last offered a socket. An offer is only taken up once.
        self._offered_at: dict[str, float] = {}

        # No socket is opened to these endpoints before this time.
        self._backoff_until: dict[str, float] = {}
        self._is_closed = False
        if enabled:
            transport.import_websockets()

    def can_send(self, request: Request) -> bool:
        """Whether the request is of a kind that sockets carry, and any endpoint has offered one."""
        return request.allows_websocket and request.repeatable and bool(self._pools or self._offered_at)

    def send(
        self, request: Request, limits: QueryParams, endpoint: str, credentials: Credentials, cluster_id: str
    ) -> WebSocketCall | None:
        """Sends a request with its time ``limits`` as a call. Returns None if it must use REST."""
        if self._instrumentor[0] in sys.modules and self._is_traced():
            return None
        if allowed_endpoints.current is not None and not allowed_endpoints.is_allowed(endpoint):
            return None
        target = build_request_target(request, limits)
        headers = (
            request.headers
            if request.idempotency_key is None
            else {**request.headers, IDEMPOTENCY_KEY_HEADER: request.idempotency_key}
        )
        size_bytes = len(target) + len(request.body or b"")
        for value in headers.values():
            # HTTP rejects or changes other values, and a caller must not see a difference.
            if not (value.isascii() and value.isprintable() and value == value.strip()):
                return None
            size_bytes += len(value)
        if size_bytes > MAX_CALL_BYTES:
            return None
        known = self._pools.get(endpoint)
        if known is not None and not self._is_current(known, credentials, cluster_id):
            known = None
        if known is not None and (sent := known.pool.send(request, target, headers)) is not None:
            return sent
        now = self._runtime.time()
        is_offered = now - self._offered_at.pop(endpoint, -inf) < MAX_IDLE_S
        if is_offered and now >= self._backoff_until.get(endpoint, -inf) and not self._is_closed:
            known = known or self._replace_pool(endpoint, credentials.get_headers(), cluster_id)
            if known is not None:
                known.pool.open()
        return None

    def on_rest_response(self, request: Request, reply: BufferedResponse) -> None:
        """Records a successful response over REST."""
        if (
            self.enabled
            and request.allows_websocket
            and request.repeatable
            and _OFFERS_SOCKET in reply.headers
        ):
            self._offered_at[reply.endpoint] = self._runtime.time()

    def retire_and_back_off(self, endpoint: str) -> None:
        """Gives up the sockets of an endpoint, so that a load balancer can choose another node."""
        self._backoff_until[endpoint] = self._runtime.time() + _REOPEN_DELAY_S
        self._retire_pool(endpoint)

    def reopen(self) -> None:
        self._pools, self._offered_at, self._backoff_until = {}, {}, {}
        self._is_closed = False

    async def close(self) -> None:
        closed = [*self._retired_pools, *(each.pool for each in self._pools.values())]
        self._pools, self._retired_pools, self._is_closed = {}, [], True
        for each in closed:
            await each.close()

    def _retire_pool(self, endpoint: str) -> None:
        if (former := self._pools.pop(endpoint, None)) is not None:
            former.pool.retire()
            self._retired_pools = [each for each in (*self._retired_pools, former.pool) if each.is_in_use]

    def _is_current(self, known: _CachedPool, credentials: Credentials, cluster_id: str) -> bool:
        return (
            known.cluster_id == cluster_id
            and known.credentials == credentials.get_headers()
            and (known.tls is None or known.tls is self._get_tls_context())
        )

    def _replace_pool(
        self, endpoint: str, credentials: Mapping[str, str], cluster_id: str
    ) -> _CachedPool | None:
        """Replaces the sockets of an endpoint. Returns None if it can't have any."""
        self._retire_pool(endpoint)
        if _has_proxy(endpoint) or not all(map(str.isascii, credentials.values())):
            self._backoff_until[endpoint] = self._runtime.time() + OPEN_BACKOFF_S
            return None
        tls = self._get_tls_context() if endpoint.startswith("https:") else None
        sockets = self._transport.create_websocket_pool(
            HandshakeParams(endpoint, {**credentials, CLUSTER_HEADER: cluster_id}, tls)
        )
        return self._pools.setdefault(endpoint, _CachedPool(sockets, credentials, cluster_id, tls))

    def _is_traced(self) -> bool:
        """Whether OpenTelemetry may record the caller's request. It doesn't in a trace that isn't sampled.

        This imports nothing that the program hasn't.
        """
        module, name = self._instrumentor
        instrumentor = getattr(sys.modules.get(module), name, None)
        if instrumentor is None or not instrumentor().is_instrumented_by_opentelemetry:
            return False
        context = sys.modules["opentelemetry.trace"].get_current_span().get_span_context()
        return bool(context.trace_flags.sampled or not context.is_valid)


def _has_proxy(endpoint: str) -> bool:
    try:
        return find_proxy(endpoint) is not None
    except RequestNotSent:
        return True
