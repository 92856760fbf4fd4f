"""The asynchronous HTTP transport, built on aiohttp.

The main customizations of aiohttp are:

- ``_no_retry_middleware`` disables aiohttp's own retries.
- ``_on_connection_acquired`` records that a request got a connection, and so may have been sent.
- ``_HandshakeLimitingConnector`` limits concurrent TLS handshakes.
"""

import asyncio
import io
import socket
import ssl
import time
import weakref
from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import suppress
from functools import lru_cache, partial
from itertools import count
from types import SimpleNamespace
from typing import Any, Literal, NamedTuple

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.connector import Connection
from yarl import URL

from raftkv.base.resolver import SharedDnsResolver
from raftkv.client.forks import detach_inherited_sockets, register_fork_listener, reset_if_forked
from raftkv.client.http.connections.pending_connections import (
    CONNECT_TIMEOUT_S,
    HAPPY_EYEBALLS_DELAY_S,
    ConnectionAttemptPool,
    rotate_addresses,
)
from raftkv.client.http.connections.proxies import Proxy, find_proxy, translate_proxy_connect_error
from raftkv.client.http.limits import classify_request
from raftkv.client.http.transport import (
    MAX_IDLE_S,
    NOT_HTTP_MESSAGE,
    TRUNCATED_MESSAGE,
    NoResponse,
    SendProgress,
    StreamingResponse,
    build_request_target,
    translate_disconnect_error,
)
from raftkv.client.lifetimes import retain
from raftkv.client.requests import Request
from raftkv.client.runtime.event_loop import EventLoopRuntime

# aiohttp must not add these headers. In particular, nodes would store its Content-Type with the value.
_SKIPPED_AUTO_HEADERS = ("Accept", "Accept-Encoding", "Content-Type", "User-Agent")

# aiohttp expects larger bodies as file objects, so that it can send them in chunks.
_LARGE_BODY_BYTES = 1 << 20

# How long to wait for the event loop to drain and close a socket after shutdown.
_CLOSE_TIMEOUT_S = 0.25
_CLOSE_POLL_INTERVAL_S = 0.001

_NO_CONNECTION_LIMIT = 0

# A "pooled" session reuses its connections. An "unpooled" session opens a new one for each request.
_SessionKind = Literal["pooled", "unpooled"]

# After a fork, inherited transports are kept alive here, because only the parent process may close them.
_inherited_transports: list[object] = []


class AiohttpTransport:
    """A ``transport.Transport`` that is bound to one event loop.

    It closes automatically when that loop shuts down, or when it is garbage-collected. It doesn't reuse a
    connection that has been idle for more than ``max_idle_s``.
    """

    def __init__(self, *, max_idle_s: float, uses_proxies: bool = True) -> None:
        self._uses_proxies = uses_proxies
        self._max_idle_s = max_idle_s
        self._sessions: dict[_SessionKind, aiohttp.ClientSession] = {}
        self._sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        self._responses: weakref.WeakSet[aiohttp.ClientResponse] = weakref.WeakSet()
        self._proxies_by_endpoint: dict[str, Proxy | None] = {}
        # Closing this generator closes the sessions. See ``_close_sessions_on_finalize``.
        self._finalizer: AsyncGenerator[None] | None = None
        register_fork_listener(self)

    async def send(
        self, request: Request, endpoint: str, tls: ssl.SSLContext | None, progress: SendProgress
    ) -> StreamingResponse:
        # A node may close an idle connection at any time, so only reuse one if the request is safe to resend.
        session_kind: _SessionKind = "pooled" if request.repeatable else "unpooled"
        session = self._sessions.get(session_kind)
        if session is None:
            session = await self._open_session(session_kind)
            self._sessions[session_kind] = session
        if endpoint not in self._proxies_by_endpoint:
            self._proxies_by_endpoint[endpoint] = find_proxy(endpoint) if self._uses_proxies else None
        body = request.body
        proxy = self._proxies_by_endpoint[endpoint]
        context = _RequestTraceState(request, progress, has_tls=tls is not None)

        # The proxy's credentials go in the tunnel's CONNECT request with TLS, or else in the request itself.
        request_headers = request.headers
        tunnel_headers = None
        if proxy is not None:
            if tls is not None:
                tunnel_headers = proxy.headers
            else:
                request_headers = {**request.headers, **proxy.headers}
        try:
            response = await session.request(
                request.method,
                URL(f"{_to_ascii_origin(endpoint)}{build_request_target(request)}", encoded=True),
                headers=request_headers,
                proxy=None if proxy is None else proxy.url,
                proxy_headers=tunnel_headers,
                data=io.BytesIO(body) if body is not None and len(body) > _LARGE_BODY_BYTES else body,
                allow_redirects=False,
                # aiohttp takes True, its default, in place of a missing TLS context.
                ssl=tls or True,
                trace_request_ctx={"context": context},
            )
        except AiohttpRetryBypassError as wrapper:
            error = wrapper.error
            if not progress.is_connected:
                raise translate_proxy_connect_error(proxy, error) from error
            if isinstance(error, aiohttp.ClientResponseError):
                raise NoResponse(NOT_HTTP_MESSAGE) from error
            tls_error = await context.wait_for_tls_error()
            raise translate_disconnect_error(tls_error or error) from error
        self._responses.add(response)
        headers = {name.lower(): value for name, value in response.headers.items()}
        # Closing a complete response is harmless: aiohttp has returned its connection to the pool by then.
        return StreamingResponse(response.status, headers, _iter_chunks(response), response.close)

    async def close(self) -> None:
        # Closing the session wouldn't wake a task that reads a response.
        for response in list(self._responses):
            response.close()
        if self._finalizer is not None:
            await self._finalizer.aclose()

    def after_fork(self) -> None:
        detach_inherited_sockets(sock.fileno() for sock in self._sockets)
        _inherited_transports.append(self)

    async def _install_finalizer(self) -> None:
        """Arrange for the sessions to be closed, even if ``close`` is never called."""
        self._finalizer = _close_sessions_on_finalize(self._sessions, self._sockets)
        # Advance to the ``yield``, so that the generator's ``finally`` block runs on close.
        await anext(self._finalizer)
        # Keep the generator out of garbage cycles. If it were collected as part of a cycle, the sessions
        # would warn about being unclosed before the generator could close them.
        retain(self._finalizer, as_long_as=self)

    async def _open_session(self, kind: _SessionKind) -> aiohttp.ClientSession:
        if not self._sessions:
            await self._install_finalizer()
        keepalive_options: dict[str, Any] = (
            {"keepalive_timeout": self._max_idle_s} if kind == "pooled" else {"force_close": True}
        )
        connector = _HandshakeLimitingConnector(
            socket_factory=partial(_create_tracked_socket, self._sockets), **keepalive_options
        )
        tracing = aiohttp.TraceConfig()
        tracing.on_connection_create_start.append(_intercept_new_tls_connection)
        tracing.on_connection_create_end.append(partial(_on_connection_acquired, is_reused=False))
        tracing.on_connection_reuseconn.append(partial(_on_connection_acquired, is_reused=True))
        return aiohttp.ClientSession(
            connector=connector,
            # Keep the buffer small. Nodes also use this client, to proxy requests to other groups, and buffer
            # twice this amount for each caller that stops reading.
            read_bufsize=32 << 10,
            # Disables aiohttp's timeouts, because the caller applies its own.
            timeout=aiohttp.ClientTimeout(),
            cookie_jar=aiohttp.DummyCookieJar(),
            skip_auto_headers=_SKIPPED_AUTO_HEADERS,
            auto_decompress=False,
            middlewares=(_no_retry_middleware,),
            trace_configs=[tracing],
        )


class _RequestTraceState:
    """Per-request state that is shared with the trace hooks and the connector."""

    def __init__(self, request: Request, progress: SendProgress, *, has_tls: bool) -> None:
        self.request = request
        self.progress = progress
        self.has_tls = has_tls
        # Completes when the connection closes. Only set if the request needed a new TLS connection.
        self.closed_future: asyncio.Future[None] | None = None

    async def wait_for_tls_error(self) -> BaseException | None:
        """Return the error that broke the request's new TLS connection, if any.

        With TLS 1.3, a node rejects a client certificate just after the handshake. If that happens before the
        request is written, aiohttp reports only a generic write error.
        """
        if self.closed_future is None:
            return None
        await asyncio.wait([self.closed_future], timeout=_CLOSE_TIMEOUT_S)
        return _get_future_exception(self.closed_future)


def _get_future_exception(future: asyncio.Future[None]) -> BaseException | None:
    return future.exception() if future.done() and not future.cancelled() else None


class _UnclaimedTlsConnection(NamedTuple):
    """The result of a connection attempt, until a request takes it."""

    connection: Connection
    created_at_s: float
    closed_future: asyncio.Future[None] | None

    def is_usable(self) -> bool:
        return not self.connection.closed and time.monotonic() - self.created_at_s < MAX_IDLE_S

    def close(self) -> None:
        self.connection.close()


class _HandshakeRequired(Exception):
    """Raised by a trace hook to stop aiohttp from opening a TLS connection itself.

    This is the only way for the connector to learn that the pool has no idle connection for a request.
    """

    def __init__(self, context: _RequestTraceState) -> None:
        self.context = context


class _HandshakeLimitingConnector(aiohttp.TCPConnector):
    """A connection pool that limits concurrent TLS handshakes.

    A request gets its TLS connection in these steps:

    1. ``connect`` calls aiohttp's ``connect``, which returns an idle connection if the pool has one.
    2. Otherwise, aiohttp is about to open a connection. The trace hook ``_intercept_new_tls_connection``
       prevents that by raising ``_HandshakeRequired``.
    3. ``connect`` catches the exception, and gets a connection from a ``ConnectionAttemptPool``. If the
       request times out, a handshake that has started keeps running for the next request.
    """

    def __init__(self, **options: Any) -> None:
        self._round_robin_resolver = _RoundRobinResolver()
        super().__init__(
            limit=_NO_CONNECTION_LIMIT,
            use_dns_cache=False,
            resolver=self._round_robin_resolver,
            happy_eyeballs_delay=HAPPY_EYEBALLS_DELAY_S,
            **options,
        )
        # Keyed by aiohttp's connection key (host, port, TLS context and so on) and the request kind.
        self._pending_connections: defaultdict[object, ConnectionAttemptPool[_UnclaimedTlsConnection]] = (
            defaultdict(
                partial(
                    ConnectionAttemptPool,
                    EventLoopRuntime(),
                    is_usable=_UnclaimedTlsConnection.is_usable,
                    close_connection=_UnclaimedTlsConnection.close,
                )
            )
        )
        # The connections already given to a request, identified by their asyncio protocol objects.
        self._used_protocols: weakref.WeakSet[Any] = weakref.WeakSet()

    async def connect(
        self,
        req: aiohttp.ClientRequest,
        traces: list[Any],
        timeout: aiohttp.ClientTimeout,
    ) -> Connection:
        try:
            return await super().connect(req, traces, timeout)
        except _HandshakeRequired as handshake_required:
            context = handshake_required.context
        attempt_pool = self._pending_connections[req.connection_key, classify_request(context.request)]
        unclaimed = await attempt_pool.establish_connection(partial(self._connect_with_tls, req, timeout))
        connection = unclaimed.connection
        context.closed_future = unclaimed.closed_future
        context.progress.is_connected = True
        # The connection attempt may have picked up a pooled connection that became idle in the meantime.
        context.progress.is_reused = connection.protocol in self._used_protocols
        self._used_protocols.add(connection.protocol)
        return connection

    async def _connect_with_tls(
        self, req: aiohttp.ClientRequest, client_timeout: aiohttp.ClientTimeout
    ) -> _UnclaimedTlsConnection:
        with suppress(TimeoutError):
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                # Pass no trace hooks, so that ``_HandshakeRequired`` isn't raised again.
                connection = await super().connect(req, [], client_timeout)
                closed_future = None if connection.protocol is None else connection.protocol.closed
                if closed_future is not None:
                    # Retrieve any exception, so that asyncio doesn't log it as never retrieved.
                    closed_future.add_done_callback(_get_future_exception)
                return _UnclaimedTlsConnection(connection, time.monotonic(), closed_future)
        # The attempt timed out. Raise a new error, because asyncio's is chained to a cancellation, which
        # would be reported instead.
        raise TimeoutError

    async def close(self, *, abort_ssl: bool = False) -> None:
        for attempt_pool in list(self._pending_connections.values()):
            await attempt_pool.close()
        await super().close(abort_ssl=abort_ssl)
        await self._round_robin_resolver.close()


class _RoundRobinResolver(AbstractResolver):
    """A ``SharedDnsResolver`` wrapper that rotates a host's addresses on each lookup."""

    def __init__(self) -> None:
        self._resolver = SharedDnsResolver()
        self._lookup_counters: defaultdict[tuple[str, int], count[int]] = defaultdict(count)

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        addresses = await self._resolver.resolve(host, port, family)
        families = [address["family"] for address in addresses]
        return rotate_addresses(addresses, families, next(self._lookup_counters[host, port]))

    async def close(self) -> None:
        await self._resolver.close()


class AiohttpRetryBypassError(Exception):
    """A wrapper that hides an error from aiohttp's retry logic.

    Its message includes the original error, because tracing tools record this exception.
    """

    def __init__(self, error: Exception) -> None:
        super().__init__(f"{type(error).__name__}: {error}")
        self.error = error


async def _no_retry_middleware(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Send a request, and wrap connection errors so that aiohttp doesn't retry it.

    aiohttp retries a PUT or DELETE after a connection error, but only for exception types that it recognizes.
    """
    try:
        return await send(request)
    except (aiohttp.ClientError, OSError) as error:
        raise AiohttpRetryBypassError(error) from None


@lru_cache(maxsize=256)
def _to_ascii_origin(endpoint: str) -> str:
    """Return the endpoint's origin, with the host name encoded as ASCII."""
    return str(URL(endpoint).origin())


async def _intercept_new_tls_connection(_session: object, trace: SimpleNamespace, _params: object) -> None:
    """Trace hook: stop aiohttp from opening a TLS connection. See ``_HandshakeLimitingConnector``."""
    context: _RequestTraceState = trace.trace_request_ctx["context"]
    if context.has_tls:
        raise _HandshakeRequired(context)


async def _on_connection_acquired(
    _session: object, trace: SimpleNamespace, _params: object, *, is_reused: bool
) -> None:
    """Trace hook: record that the request has a connection, so it may reach the node from now on."""
    progress: SendProgress = trace.trace_request_ctx["context"].progress
    progress.is_connected = True
    progress.is_reused = is_reused


def _create_tracked_socket(
    sockets: weakref.WeakSet[socket.socket], address: aiohttp.AddrInfoType
) -> socket.socket:
    family, socket_type, protocol, _, _ = address
    sock = socket.socket(family, socket_type, protocol)
    sockets.add(sock)
    return sock


async def _iter_chunks(response: aiohttp.ClientResponse) -> AsyncGenerator[bytes]:
    """Yield the response body as it arrives.

    If the connection breaks, aiohttp drops any unread data. A stream receives that data again when it
    resumes.
    """
    try:
        while chunk := await response.content.readany():
            yield chunk
    except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError) as error:
        raise NoResponse(TRUNCATED_MESSAGE) from error


async def _close_sessions_on_finalize(
    sessions: dict[_SessionKind, aiohttp.ClientSession], sockets: weakref.WeakSet[socket.socket]
) -> AsyncGenerator[None]:
    """Close the sessions and their sockets when this generator is closed.

    The generator acts as an async finalizer: asyncio closes it when it is garbage-collected, or after the
    event loop's last task.
    """
    try:
        yield
    finally:
        # A forked child must not shut down its parent's connections.
        reset_if_forked()
        while sessions:
            _, session = sessions.popitem()
            await session.close()
        # A TLS connection that aiohttp closed earlier may still be waiting for the node to confirm the close.
        # Force the shutdown, because the event loop may exit first.
        for sock in sockets:
            # The socket may be closed already.
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        with suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                while any(sock.fileno() >= 0 for sock in sockets):  # noqa: ASYNC110 - no event reports that
                    await asyncio.sleep(_CLOSE_POLL_INTERVAL_S)
