"""A TCP accept loop that accepts connections in batches, and survives resource exhaustion.

- When file descriptors run out, the acceptor keeps listening, and retries ``accept`` after a short delay. The
  event loop's built-in server would close its socket, or fail repeatedly.
- With TLS, a connection is handed to its protocol once the handshake is complete (``tls/listener.py``).
- The kernel establishes connections before they are accepted, and closing the listening socket would reset
  them, so ``close`` first accepts the whole backlog.
- All connections have TCP keepalives, so that a NAT or firewall doesn't forget them while a response is
  pending, such as for a long poll from another group.

uvloop's own server also accepts only one connection per iteration, which delays clients that reconnect
together.
"""

import asyncio
import errno
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from raftkv.base.logs import get_logger
from raftkv.base.resolver import start_lookup
from raftkv.transport.tls.listener import TlsProtocolFactory

logger = get_logger(__name__)

ProtocolFactory = Callable[[], asyncio.BaseProtocol]

_BACKLOG = 1024
# The most connections that a socket accepts per event loop iteration. Each takes about 100 microseconds.
_ACCEPT_BATCH_SIZE = 16
_RETRY_DELAY_S = 0.1
# How long to pause accepting when too many TLS handshakes are in progress.
_HANDSHAKE_LIMIT_DELAY_S = 0.01
_WARNING_INTERVAL_S = 60.0
_EXHAUSTION_ERRNOS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
# Probe after every 15 s of silence. Only 20 lost probes in a row close a connection, so lossy links survive.
# macOS has TCP_KEEPALIVE instead of TCP_KEEPIDLE.
_TCP_KEEPALIVE_OPTIONS = {"TCP_KEEPIDLE": 15, "TCP_KEEPALIVE": 15, "TCP_KEEPINTVL": 15, "TCP_KEEPCNT": 20}


class TcpAcceptor:
    """Listens on a port, and serves each connection with a new protocol from ``protocol_factory``.

    ``on_resource_exhaustion`` is called when there is no file descriptor or memory for another connection.
    TLS is enabled by passing ``tls``, a function that returns the context with the current certificates.
    """

    def __init__(
        self,
        protocol_factory: ProtocolFactory,
        on_resource_exhaustion: Callable[[], object] = lambda: None,
        *,
        tls: Callable[[], ssl.SSLContext] | None = None,
    ) -> None:
        # Runs the TLS handshake before it calls ``protocol_factory``.
        self._tls_protocol_factory = None if tls is None else TlsProtocolFactory(protocol_factory, tls)
        self._protocol_factory: ProtocolFactory = self._tls_protocol_factory or protocol_factory
        self._on_resource_exhaustion = on_resource_exhaustion
        self._listening_sockets: list[socket.socket] = []
        self._retry_timers: dict[socket.socket, asyncio.TimerHandle] = {}
        # The tasks that attach protocols to new connections. The event loop only references them weakly.
        self._setup_tasks: set[asyncio.Task[None]] = set()
        self._warned_at_s = float("-inf")

    @property
    def port(self) -> int:
        """The bound port, which the kernel has chosen if ``open`` was called with port 0."""
        port: int = self._listening_sockets[0].getsockname()[1]
        return port

    async def open(self, host: str, port: int) -> None:
        """Listen on all addresses of ``host``. The host ``::`` includes IPv4, and works without IPv6.

        Raises ``OSError`` if the name can't be resolved, or an address can't be bound.
        """
        loop = asyncio.get_running_loop()
        if host == "::" and not socket.has_dualstack_ipv6():
            host = "0.0.0.0"  # noqa: S104
        addresses = await start_lookup(host, port, flags=socket.AI_PASSIVE)
        try:
            # ``dict.fromkeys`` removes duplicates, and preserves the order.
            for family, _, _, _, address in dict.fromkeys(addresses):
                self._listening_sockets.append(_create_listening_socket(family, address))
            ips = {address[0] for *_, address in addresses}
            if ips == {"::"}:
                # Serve IPv4 with a separate socket. A dual-stack socket would report clients as
                # ::ffff:a.b.c.d, which --trusted-proxy wouldn't match.
                self._listening_sockets.append(
                    _create_listening_socket(socket.AF_INET, ("0.0.0.0", self.port))  # noqa: S104
                )
        except OSError:
            for listener in self._listening_sockets:
                listener.close()
            self._listening_sockets = []
            raise
        for listener in self._listening_sockets:
            loop.add_reader(listener, self._accept_connections, listener)

    async def close(self) -> None:
        """Accept the connections in the backlog, and stop listening. Idempotent."""
        loop = asyncio.get_running_loop()
        listeners, self._listening_sockets = self._listening_sockets, []
        for listener in listeners:
            loop.remove_reader(listener)
            if listener in self._retry_timers:
                self._retry_timers.pop(listener).cancel()
            # The loop ends with BlockingIOError when there are no more connections.
            with suppress(OSError):
                while True:
                    connection, _ = listener.accept()
                    self._start_serving(connection)
            listener.close()
        if self._setup_tasks:
            await asyncio.wait(self._setup_tasks)
        if self._tls_protocol_factory is not None:
            await self._tls_protocol_factory.drain_handshakes()

    def _accept_connections(self, listener: socket.socket) -> None:
        for _ in range(_ACCEPT_BATCH_SIZE):
            if (
                self._tls_protocol_factory is not None
                and not self._tls_protocol_factory.try_ensure_capacity()
            ):
                self._pause_accepting(listener, _HANDSHAKE_LIMIT_DELAY_S)
                return
            try:
                connection, _ = listener.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno in _EXHAUSTION_ERRNOS:
                    self._log_accept_failure(error)
                    self._pause_accepting(listener, _RETRY_DELAY_S)
                    self._on_resource_exhaustion()
                    return
                # This client has disconnected, or was filtered (see accept(2)). Try the next.
                continue
            self._start_serving(connection)

    def _log_accept_failure(self, error: OSError) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s - self._warned_at_s >= _WARNING_INTERVAL_S:
            self._warned_at_s = now_s
            logger.warning("Can't accept connections, retrying", reason=error.strerror)

    def _pause_accepting(self, listener: socket.socket, delay_s: float) -> None:
        """Stop polling the socket for ``delay_s``, because it stays readable and would cause a busy loop."""
        loop = asyncio.get_running_loop()
        loop.remove_reader(listener)
        self._retry_timers[listener] = loop.call_later(delay_s, self._resume_accepting, listener)

    def _resume_accepting(self, listener: socket.socket) -> None:
        del self._retry_timers[listener]
        asyncio.get_running_loop().add_reader(listener, self._accept_connections, listener)

    def _start_serving(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        task = asyncio.get_running_loop().create_task(self._attach_protocol(connection))
        self._setup_tasks.add(task)
        task.add_done_callback(self._setup_tasks.discard)

    async def _attach_protocol(self, connection: socket.socket) -> None:
        try:
            await asyncio.get_running_loop().connect_accepted_socket(self._protocol_factory, connection)
        except OSError:
            # The client has disconnected.
            connection.close()


def _create_listening_socket(family: int, address: tuple[Any, ...]) -> socket.socket:
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            # IPv4 has its own socket.
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        # Accepted connections inherit these options.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _TCP_KEEPALIVE_OPTIONS.items():
            if hasattr(socket, name):
                listener.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        listener.bind(address)
        listener.listen(_BACKLOG)
        listener.setblocking(False)
    except OSError:
        listener.close()
        raise
    return listener
