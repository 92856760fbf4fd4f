"""The blocking client's HTTP transport, which runs urllib3 in the calling thread.

urllib3's timeouts apply to individual reads, and a read can't be interrupted. A client call, however, has one
overall deadline, also tries another node when the first is slow, and must abort when the client is closed.
This module therefore gives urllib3 a custom socket. A request takes this path:

1. ``Urllib3Transport.send`` passes it to the urllib3 pool of the endpoint's ``_EndpointConnector``.
2. The pool reuses or creates an ``_HttpConnection``. A new one gets an ``_HttpClientSocket`` from the
   connector.
3. http.client writes the request to that socket, which only buffers it.
4. http.client reads the response. The socket now sends the request, and waits for data.

The calling thread's ``ThreadWaiter`` tracks the call's deadline and cancellation. Before each wait, the
socket calls its ``poll_and_get_wait_s``, which raises if the call must stop, and otherwise returns how long
the thread may block.

The ``async`` functions here block instead of suspending. They are coroutines only because the blocking and
asyncio clients share their code.
"""

import http.client
import io
import queue
import socket
import ssl
import time
from collections.abc import AsyncGenerator
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from importlib import import_module
from itertools import count
from typing import Any, cast
from weakref import WeakSet

import urllib3
from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.exceptions import HTTPError
from urllib3.util import SKIP_HEADER, parse_url, wait_for_read, wait_for_write

from raftkv.client.forks import detach_inherited_sockets, is_uwsgi_master, register_fork_listener
from raftkv.client.http.connections import sockets
from raftkv.client.http.connections.pending_connections import CONNECT_TIMEOUT_S, ConnectionAttemptPool
from raftkv.client.http.connections.proxies import find_proxy, translate_proxy_connect_error
from raftkv.client.http.connections.sockets import (
    INTERRUPT_CHECK_INTERVAL_S,
    WOULD_BLOCK_ERRORS,
    InterruptibleSocket,
)
from raftkv.client.http.endpoints import split_origin_and_prefix
from raftkv.client.http.limits import RequestKind, classify_request
from raftkv.client.http.transport import (
    CLOSED_MESSAGE,
    MAX_IDLE_S,
    NOT_HTTP_MESSAGE,
    TRUNCATED_MESSAGE,
    ConnectionClosed,
    NoResponse,
    RequestNotSent,
    SendProgress,
    StreamingResponse,
    build_request_target,
    translate_disconnect_error,
)
from raftkv.client.http.websocket.dispatcher import HandshakeParams, WebSocketPool
from raftkv.client.requests import Request
from raftkv.client.runtime.threads import ThreadRuntime, current_waiter, run_with_current_waiter
lazy from raftkv.client.http.websocket.blocking_websockets import BlockingWebSocketPool

# Each read passes through several layers, so a large value should take few.
_MAX_READ_BYTES = 1 << 20
_SKIPPED_AUTO_HEADERS = {"Accept-Encoding": SKIP_HEADER, "User-Agent": SKIP_HEADER}
_NO_RETRIES = urllib3.Retry(total=False)
_MAX_IDLE_CONNECTIONS = 100  # per node

# Passes the current request's state to whichever connection urllib3 chooses.
_request_context: ContextVar[tuple[SendProgress, Request, _EndpointConnector]] = ContextVar("raftkv_sending")


class Urllib3Transport:
    """The ``WebSocketCapableTransport`` for ``ThreadRuntime``. Thread-safe."""

    def __init__(self, runtime: ThreadRuntime) -> None:
        self._runtime = runtime
        # Keyed by the endpoint and by whether connections are reused.
        self._connectors: dict[tuple[str, bool], _EndpointConnector] = {}
        self._socket_registry = _SocketRegistry()
        register_fork_listener(self)

    async def send(
        self, request: Request, endpoint: str, tls: ssl.SSLContext | None, progress: SendProgress
    ) -> StreamingResponse:
        # A node may close an idle connection at any time, so only requests that are safe to resend use one.
        connector = self._get_or_create_connector(endpoint, tls, reuse_connections=request.repeatable)
        proxy = connector.proxy
        # http.client encodes headers as Latin-1, but nodes expect UTF-8.
        headers = _SKIPPED_AUTO_HEADERS | {
            name: text.encode().decode("latin-1") for name, text in request.headers.items()
        }
        if not request.repeatable:
            headers["Connection"] = "close"
        target = build_request_target(request)
        # Only plain HTTP is addressed to the proxy. TLS uses a tunnel, so the proxy can't read the request.
        if proxy is not None and tls is None:
            target = endpoint + target
            headers = {**headers, **proxy.headers}
        context_token = _request_context.set((progress, request, connector))
        try:
            response = connector.pool.urlopen(
                request.method,
                target,
                body=request.body,
                # OpenTelemetry's instrumentation 0.60b0 needs the headers as a keyword argument.
                headers=headers,
                retries=_NO_RETRIES,
                redirect=False,
                assert_same_host=False,
                preload_content=False,
                decode_content=False,
            )
        except HTTPError as error:
            if not progress.is_connected:
                raise translate_proxy_connect_error(proxy, error) from error
            if any(isinstance(argument, http.client.RemoteDisconnected) for argument in error.args):
                raise ConnectionClosed(CLOSED_MESSAGE) from error
            raise NoResponse(NOT_HTTP_MESSAGE) from error
        finally:
            _request_context.reset(context_token)
        response_headers = {name.lower(): value for name, value in response.headers.items()}
        # Closing a complete response is harmless: urllib3 has returned its connection to the pool by then.
        return StreamingResponse(response.status, response_headers, _iter_chunks(response), response.close)

    def preload_websocket_module(self) -> None:
        """Preload the module that ``create_websocket_pool`` needs."""
        import_module("raftkv.client.http.websocket.blocking_websockets")

    def create_websocket_pool(self, handshake: HandshakeParams) -> WebSocketPool:
        return BlockingWebSocketPool(handshake, partial(self._pop_idle_socket_for_upgrade, handshake))

    def _pop_idle_socket_for_upgrade(self, handshake: HandshakeParams) -> InterruptibleSocket | None:
        """Take an idle HTTP connection out of the pool, if there is one, to upgrade it to a WebSocket."""
        origin, _ = split_origin_and_prefix(handshake.endpoint)
        reuse_connections = True  # The other connector keeps no idle connections.
        connector = self._connectors.get((origin, reuse_connections))
        if connector is None or connector.tls is not handshake.tls:
            return None
        return connector.pop_idle_socket()

    async def close(self) -> None:
        self.close_sync()

    def close_sync(self) -> None:
        """Close all connections. Call ``ThreadRuntime.close`` first, so that no new ones are made."""
        for sock in list(self._socket_registry.http_sockets):
            sock.abort()
        self._connectors = {}

    def after_fork(self) -> None:
        detach_inherited_sockets(sock.fileno() for sock in self._socket_registry.raw_sockets)
        self._connectors, self._socket_registry = {}, _SocketRegistry()

    def _get_or_create_connector(
        self, endpoint: str, tls: ssl.SSLContext | None, *, reuse_connections: bool
    ) -> _EndpointConnector:
        """Return the endpoint's connector, replacing it if the TLS context has changed."""
        cached = self._connectors.get((endpoint, reuse_connections))
        if cached is not None and cached.tls is tls:
            return cached
        connector = _EndpointConnector(
            self._runtime, self._socket_registry, endpoint, tls, reuse_connections=reuse_connections
        )
        if cached is None:
            # Threads that race to create a connector must end up sharing one, so that its limit on concurrent
            # connection attempts holds.
            cached = self._connectors.setdefault((endpoint, reuse_connections), connector)
            if cached.tls is tls:
                return cached
        self._connectors[endpoint, reuse_connections] = connector
        cached.retire()
        return connector


class _SocketRegistry:
    """Weak references to a transport's sockets.

    ``raw_sockets`` are detached after a fork, and include those that are still connecting. ``http_sockets``
    wrap the connected ones, and are aborted when the transport closes.
    """

    def __init__(self) -> None:
        self.raw_sockets: WeakSet[socket.socket] = WeakSet()
        self.http_sockets: WeakSet[_HttpClientSocket] = WeakSet()


class _EndpointConnector:
    """Owns one endpoint's connection pool, and opens its connections (DNS, proxy tunnel and TLS)."""

    def __init__(
        self,
        runtime: ThreadRuntime,
        registry: _SocketRegistry,
        endpoint: str,
        tls: ssl.SSLContext | None,
        *,
        reuse_connections: bool,
    ) -> None:
        self.tls = tls
        self.proxy = find_proxy(endpoint)
        self._runtime = runtime
        self._registry = registry
        self._node_address = _parse_host_port(endpoint)
        self._node_or_proxy_address = (
            self._node_address if self.proxy is None else _parse_host_port(self.proxy.url)
        )
        # Rotates the resolved addresses, so that connections are spread across them.
        self._dns_lookup_counter = count()
        self._pending_connections: dict[RequestKind, ConnectionAttemptPool[_HttpClientSocket]] = {}
        url = parse_url(endpoint)
        max_idle = _MAX_IDLE_CONNECTIONS if reuse_connections else 0
        pool_class = _HttpPool if tls is None else _HttpsPool
        self.pool = pool_class(str(url.host), url.port, maxsize=max_idle)

    def pop_idle_socket(self) -> InterruptibleSocket | None:
        """Remove an idle connection from the pool, and return its socket, or None if unavailable."""
        idle_connections = cast(_IdleConnectionQueue, self.pool.pool)
        try:
            idle = idle_connections.get()
        except queue.Empty:
            return None
        if not idle.is_connected:
            idle.close()
            return None
        sock, idle.sock = idle.sock, None
        return cast(_HttpClientSocket, sock)

    def retire(self) -> None:
        """Close the idle connections now, and the others when their requests finish.

        urllib3's ``close`` would fail the requests that are about to use the pool. Its finalizer comes too
        late, because the traceback of a failed request can keep the pool alive until a garbage collection.
        """
        cast(_IdleConnectionQueue, self.pool.pool).close()

    async def acquire_fresh_socket(self, request: Request) -> _HttpClientSocket:
        """Return a connected socket that has never been used. Raises ``RequestNotSent``."""
        # ``ConnectionAttemptPool`` connects in a background thread, which is unsafe in uWSGI's master
        # process. Without TLS, a connection costs the node almost nothing, so only a DNS lookup is worth that
        # thread.
        host, _ = self._node_or_proxy_address
        is_quick_to_connect = self.tls is None and sockets.is_ip_or_localhost(host)
        if is_quick_to_connect or is_uwsgi_master():
            return await self._resolve_and_connect()
        attempt_pool = self._pending_connections.setdefault(
            classify_request(request),
            ConnectionAttemptPool(
                self._runtime,
                is_usable=_HttpClientSocket.is_ready_for_first_request,
                close_connection=_HttpClientSocket.abort,
            ),
        )
        return await attempt_pool.establish_connection(self._resolve_and_connect)

    async def _resolve_and_connect(self) -> _HttpClientSocket:
        try:
            addresses = sockets.resolve_host(*self._node_or_proxy_address, next(self._dns_lookup_counter))
            async with self._runtime.timeout(CONNECT_TIMEOUT_S):
                return self._open_socket(addresses)
        except (OSError, ValueError) as error:
            raise translate_proxy_connect_error(self.proxy, error) from error

    def _open_socket(self, addresses: list[Any]) -> _HttpClientSocket:
        sock = sockets.connect_happy_eyeballs(addresses, self._registry.raw_sockets.add)
        try:
            if self.tls is not None:
                host, port = self._node_address
                if self.proxy is not None:
                    sockets.open_tunnel(sock, host, port, self.proxy.headers)
                # Names in certificates have no trailing dot and no IPv6 zone id.
                server_hostname = host.rstrip(".").partition("%")[0]
                sock = self.tls.wrap_socket(
                    sock, server_hostname=server_hostname, do_handshake_on_connect=False
                )
                self._registry.raw_sockets.add(sock)
                sockets.perform_tls_handshake(sock)
            http_socket = _HttpClientSocket(sock)
            self._registry.http_sockets.add(http_socket)
            # Raise if the client was closed in the meantime, because nothing else would close this socket.
            current_waiter.get().poll_and_get_wait_s()
        except BaseException:
            sock.close()
            raise
        return http_socket


def _parse_host_port(url: str) -> tuple[str, int]:
    parts = parse_url(url)
    return str(parts.host).strip("[]"), parts.port or (443 if parts.scheme == "https" else 80)


async def _iter_chunks(response: urllib3.BaseHTTPResponse) -> AsyncGenerator[bytes]:
    try:
        while chunk := response.read1(_MAX_READ_BYTES):
            yield chunk
            if response.closed:
                break
    except (HTTPError, RequestNotSent, NoResponse) as error:
        raise NoResponse(TRUNCATED_MESSAGE) from error


# -- connections ---------------------------------------------------------------------------------------------


class _HttpClientSocket(InterruptibleSocket):
    """An interruptible socket with the interface that http.client expects.

    Writes are buffered, and only sent while the response is being read. As a result, a request's headers and
    body share a packet, and a node can reject a large body without reading it first.
    """

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(sock)
        # Collects one request. It then moves to the base class's ``_unsent``, which shrinks as it is sent.
        self._write_buffer: list[bytes] = []
        # One reference for the connection, and one for each open response. The socket is closed at zero.
        self._ref_count = 1
        self._connected_at_s = time.monotonic()
        # When data was last received. None if the connection has never been used.
        self._last_received_at_s: float | None = None

    @property
    def is_reusable(self) -> bool:
        """Whether the connection can carry another request.

        If an idle socket is readable, the node has closed the connection.
        """
        if self._unsent:
            # The node responded before the previous request was fully sent.
            return False
        if self._last_received_at_s is not None and time.monotonic() - self._last_received_at_s >= MAX_IDLE_S:
            return False

        is_open_and_silent = False

        def poll(sock: socket.socket, wait_s: float) -> None:
            nonlocal is_open_and_silent
            is_open_and_silent = not wait_for_read(sock, wait_s)

        # This skips the poll if the socket is closed, and keeps other threads from closing it meanwhile. With
        # gevent, even a zero-timeout poll needs that protection.
        self._wait_interruptibly(poll, 0.0)
        return is_open_and_silent

    def is_ready_for_first_request(self) -> bool:
        """Return whether a connection that was never used can still carry a request.

        This takes an actual read, because TLS session tickets can make a healthy socket poll as readable.
        """
        try:
            self._socket.recv(1)
        except WOULD_BLOCK_ERRORS:
            return time.monotonic() - self._connected_at_s < MAX_IDLE_S
        except OSError, ValueError:
            return False
        # The node has closed the connection, or sent unsolicited data.
        return False

    def getpeername(self) -> Any:
        """Return the peer's address. OpenTelemetry calls this."""
        return self._socket.getpeername()

    def settimeout(self, _: object) -> None:
        """Do nothing, because the ``ThreadWaiter`` enforces the timeouts."""

    def sendall(self, data: bytes) -> None:
        self._write_buffer.append(data)

    def makefile(self, _: str) -> io.BufferedReader:
        """Return a reader for the response. Reading from it sends the buffered request.

        This method must not raise: http.client calls it in the response's constructor, and a partially
        constructed response prints a traceback when it is finalized.
        """
        self._ref_count += 1
        return io.BufferedReader(_SocketReader(self))

    def _begin_sending_request(self) -> None:
        """Move the buffered writes to ``_unsent``, and record that the request may now reach the node."""
        progress, _request, _connector = _request_context.get()
        progress.is_connected = True
        progress.is_reused = self._last_received_at_s is not None
        self._unsent = memoryview(b"".join(self._write_buffer))
        self._write_buffer = []

    def flush_and_receive_into(self, buffer: Any) -> int:
        """Send the buffered request while waiting for response data, and return the number of bytes read."""
        waiter = current_waiter.get()
        while True:
            wait_s = min(waiter.poll_and_get_wait_s(), INTERRUPT_CHECK_INTERVAL_S)
            if self._write_buffer:
                self._begin_sending_request()
            has_send_failed = False
            if self._unsent:
                # Read even if sending fails, because the node may have responded before it disconnected.
                has_send_failed = not self._try_send_chunk()
                if not self._unsent:
                    # The request was only just sent, so wait first: an immediate read would rarely succeed.
                    self._wait_interruptibly(wait_for_read, wait_s)
            try:
                size_bytes = self._socket.recv_into(buffer)
            except WOULD_BLOCK_ERRORS:
                can_send_more = bool(self._unsent) and not has_send_failed
                self._wait_interruptibly(wait_for_write if can_send_more else wait_for_read, wait_s)
            except OSError as error:
                raise translate_disconnect_error(error) from error
            else:
                self._last_received_at_s = time.monotonic()
                return size_bytes

    def close(self) -> None:
        self._ref_count -= 1
        if not self._ref_count:
            self.abort()


class _SocketReader(io.RawIOBase):
    """The raw stream behind ``_HttpClientSocket.makefile``."""

    def __init__(self, source: _HttpClientSocket) -> None:
        super().__init__()
        self._source = source

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._source.flush_and_receive_into(buffer)

    def close(self) -> None:
        if not self.closed:
            super().close()
            self._source.close()


class _HttpConnection(HTTPConnection):
    """A urllib3 connection that gets its socket from the current request's ``_EndpointConnector``."""

    def connect(self) -> None:
        _progress, request, connector = _request_context.get()
        self.sock = run_with_current_waiter(connector.acquire_fresh_socket(request))

    @property
    def is_connected(self) -> bool:
        return self.sock is not None and cast(_HttpClientSocket, self.sock).is_reusable


class _HttpsConnection(_HttpConnection, HTTPSConnection):
    def connect(self) -> None:
        super().connect()
        # The TLS context has already verified the certificate and the host name.
        self.is_verified = True


class _IdleConnectionQueue:
    """A lock-free queue for urllib3's pools. After a fork, a lock could be held by a vanished thread."""

    def __init__(self, maxsize: int) -> None:
        self._maxsize = maxsize
        self._idle: list[HTTPConnection] = []

    def put(self, connection: HTTPConnection | None, block: bool = False) -> None:
        if connection is None:
            # urllib3 fills a pool's empty slots with None.
            return
        if len(self._idle) < self._maxsize:
            self._idle.append(connection)
        else:
            connection.close()

    def get(self, block: bool = False, timeout: float | None = None) -> HTTPConnection:
        try:
            return self._idle.pop()
        except IndexError:
            raise queue.Empty from None

    def close(self) -> None:
        """Close the idle connections, and keep no more."""
        self._maxsize = 0
        # Pop until that fails, because another thread could take the last one after a length check.
        with suppress(IndexError):
            while True:
                self._idle.pop().close()


class _HttpPool(urllib3.HTTPConnectionPool):
    ConnectionCls = _HttpConnection
    QueueCls = _IdleConnectionQueue  # type: ignore[assignment]


class _HttpsPool(urllib3.HTTPSConnectionPool):
    ConnectionCls = _HttpsConnection
    QueueCls = _IdleConnectionQueue  # type: ignore[assignment]
