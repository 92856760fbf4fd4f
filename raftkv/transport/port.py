"""The HTTP server of the peer port, and the client functions for its bootstrap and archive endpoints.

Nodes use the *bootstrap* endpoint to create a cluster together, and the *archive* endpoint to fetch missing
key history from each other.

A connection is *unidentified* until it has identified itself as coming from a peer. Beyond
``MAX_UNIDENTIFIED_CONNECTIONS``, a new connection evicts the oldest unidentified one. Peers identify
themselves within milliseconds, so idle connections can neither lock them out nor exhaust the file
descriptors.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import cast

import aiohttp
from aiohttp import web

from raftkv.base.certificate_names import NODE_URI, get_common_name, is_node_certificate
from raftkv.base.exit_codes import EXIT_UNUSABLE
from raftkv.base.logs import SILENT_LOGGER, get_logger
from raftkv.errors import FatalNodeError
from raftkv.transport.acceptor import TcpAcceptor
from raftkv.transport.events import BootstrapRequestHandler
from raftkv.transport.peers import PeerRoute
from raftkv.transport.socket import (
    build_request_kwargs,
    create_http_session,
    describe_connection_error,
    read_response_body,
)
from raftkv.transport.tls.reloading import CertificateReloader

logger = get_logger(__name__)

BOOTSTRAP_PATH = "/raft/v1/bootstrap"
ARCHIVE_PATH = "/raft/v1/archive"
MAX_REQUEST_BYTES = 256 << 10
MAX_UNIDENTIFIED_CONNECTIONS = 64
_KEEPALIVE_S = 5.0
# How long a response may make no progress. A whole page may take longer on a slow link.
_ARCHIVE_READ_TIMEOUT_S = 60
_ARCHIVE_CONNECT_TIMEOUT_S = 2

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
_BodyHandler = Callable[[bytes], Awaitable[bytes | None]]


class UnexpectedStatus(ValueError):
    """A peer port has responded with an HTTP status other than 200."""

    def __init__(self, status: int) -> None:
        super().__init__(f"returned HTTP {status}")
        self.status = status


@web.middleware
async def _log_handler_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Log exceptions raised by handlers, except those that a client can cause."""
    try:
        return await handler(request)
    except web.HTTPException, web.RequestPayloadError, ConnectionError:
        raise
    except Exception as error:
        logger.error("Request on the peer port failed", path=request.path, error=repr(error))
        raise


@web.middleware
async def _require_node_certificate(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Require a node certificate on TLS connections, because the handshake also accepts user certificates."""
    transport = request.transport
    if transport is not None and transport.get_extra_info("sslcontext") is not None:
        certificate = transport.get_extra_info("peercert")
        if not is_node_certificate(certificate):
            name = get_common_name(certificate)
            logger.warning("Rejected a certificate that isn't a node's", remote=request.remote, name=name)
            text = f"This port is for raftkv nodes. The certificate of {name!r} isn't a node's: no {NODE_URI}"
            raise web.HTTPForbidden(text=f"{text}\n")
    return await handler(request)


@web.middleware
async def _reject_misdirected_requests(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Reject browsers, and point clients that use the wrong port to the right one.

    Browsers send ``Origin`` with every POST and WebSocket handshake, and peers never do. Browsers also send
    ``Sec-Fetch-*`` with requests to this machine or over TLS (Fetch Metadata, section 2).
    """
    if any(name.lower() == "origin" or name.lower().startswith("sec-fetch-") for name in request.headers):
        raise web.HTTPForbidden(text="This port is for raftkv nodes. Web pages can't use it.\n")
    try:
        return await handler(request)
    except web.HTTPNotFound:
        text = "This port is for raftkv nodes. Clients use the port in --listen (by default 8001).\n"
        raise web.HTTPNotFound(text=text) from None


class _ConnectionTrackingProtocol(asyncio.Protocol):
    """Calls ``on_connection`` for a new connection, and then hands the connection to aiohttp's server."""

    def __init__(self, on_connection: Callable[[asyncio.Transport], None], server: web.Server) -> None:
        self._on_connection = on_connection
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._on_connection(cast(asyncio.Transport, transport))
        protocol = self._server()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


class PeerHttpServer:
    """Serves HTTP at the peer port. Add routes to ``router`` before calling ``open``."""

    def __init__(
        self, on_bootstrap_request: BootstrapRequestHandler, certificates: CertificateReloader | None = None
    ) -> None:
        # ``add_post_handler`` needs an async handler.
        async def on_bootstrap(request_body: bytes) -> bytes | None:
            return on_bootstrap_request(request_body)

        self._certificates = certificates
        self._app = web.Application(
            middlewares=[
                _log_handler_errors,
                _require_node_certificate,
                _reject_misdirected_requests,
            ],
            client_max_size=MAX_REQUEST_BYTES,
        )
        self.router = self._app.router
        self.add_post_handler(BOOTSTRAP_PATH, on_bootstrap, "application/json")
        self._runner: web.AppRunner | None = None
        self._acceptor: TcpAcceptor | None = None
        # An ordered set, oldest connection first.
        self._unidentified_connections: dict[asyncio.Transport, None] = {}

    async def open(self, host: str, port: int, *, shutdown_timeout_s: float) -> int:
        """Start serving, and return the bound port, which the kernel chooses if ``port`` is 0.

        Raises ``FatalNodeError`` (exit code 73) if the port can't be bound.
        """
        runner = web.AppRunner(
            self._app,
            access_log=None,
            logger=SILENT_LOGGER,
            keepalive_timeout=_KEEPALIVE_S,
            shutdown_timeout=shutdown_timeout_s,
        )
        await runner.setup()
        assert runner.server is not None
        certificates = self._certificates
        get_tls_context = None if certificates is None else lambda: certificates.current.peer_port
        self._acceptor = TcpAcceptor(
            partial(_ConnectionTrackingProtocol, self._track_unidentified_connection, runner.server),
            tls=get_tls_context,
        )
        try:
            await self._acceptor.open(host, port)
        except OSError as exc:
            await runner.cleanup()
            reason = exc.strerror or str(exc)
            raise FatalNodeError(f"can't listen for peers on {host}:{port}: {reason}", EXIT_UNUSABLE) from exc
        self._runner = runner
        return self._acceptor.port

    def _track_unidentified_connection(self, transport: asyncio.Transport) -> None:
        """Track a new connection. At the limit, first prune closed connections, then evict the oldest."""
        if len(self._unidentified_connections) >= MAX_UNIDENTIFIED_CONNECTIONS:
            self._unidentified_connections = {
                connection: None
                for connection in self._unidentified_connections
                if not connection.is_closing()
            }
        if len(self._unidentified_connections) >= MAX_UNIDENTIFIED_CONNECTIONS:
            oldest = next(iter(self._unidentified_connections))
            del self._unidentified_connections[oldest]
            oldest.abort()
        self._unidentified_connections[transport] = None

    def mark_peer_identified(self, request: web.Request) -> None:
        """Mark the connection of ``request`` as coming from a peer, which exempts it from eviction."""
        if request.transport is not None:
            self._unidentified_connections.pop(request.transport, None)

    async def stop_accepting(self) -> None:
        if self._acceptor is not None:
            await self._acceptor.close()

    async def close(self) -> None:
        await self.stop_accepting()
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    def add_post_handler(
        self, path: str, handler: _BodyHandler, content_type: str = "application/msgpack"
    ) -> None:
        """Serve POST requests to ``path`` with ``handler``, which maps a request body to a response body.

        The handler returns None if the node isn't ready (503), and raises ``ValueError`` for an invalid
        request (400).
        """

        async def respond(request: web.Request) -> web.Response:
            try:
                body = await handler(await request.read())
            except ValueError as error:
                return web.Response(status=400, text=f"{error}\n")
            if body is None:
                return web.Response(status=503, text="this node isn't ready yet\n")
            return web.Response(body=body, content_type=content_type)

        self.router.add_post(path, respond)


async def send_bootstrap_request(
    session: aiohttp.ClientSession,
    address: str,
    request_body: bytes,
    timeout_s: float,
    certificates: CertificateReloader | None = None,
) -> bytes:
    """Send a bootstrap request to the node at ``address``, and return the response body.

    Raises ``OSError``, ``aiohttp.ClientError`` or ``ValueError``.
    """
    async with (
        asyncio.timeout(timeout_s),
        session.post(
            **build_request_kwargs(PeerRoute(address), BOOTSTRAP_PATH, certificates), data=request_body
        ) as response,
    ):
        if response.status != 200:
            raise UnexpectedStatus(response.status)
        return await read_response_body(response, MAX_REQUEST_BYTES)


async def send_archive_request(
    route: PeerRoute, request_body: bytes, certificates: CertificateReloader | None
) -> bytes:
    """Send a request to a member's archive, and return the response body. Raises ``OSError``."""
    timeout = aiohttp.ClientTimeout(connect=_ARCHIVE_CONNECT_TIMEOUT_S, sock_read=_ARCHIVE_READ_TIMEOUT_S)
    try:
        async with (
            create_http_session() as session,
            session.post(
                **build_request_kwargs(route, ARCHIVE_PATH, certificates), data=request_body, timeout=timeout
            ) as response,
        ):
            response.raise_for_status()
            return await response.read()
    except aiohttp.ClientError as error:
        raise OSError(describe_connection_error(error)) from None
