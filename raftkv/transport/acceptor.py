"""Accepts TCP connections, several per pass of the event loop, even when the system is short of resources.

- A node that has no file descriptors left keeps listening, and retries ``accept`` after a moment. (An event
  loop's own server would close its socket, or fail again and again.)
- With TLS, it passes on a connection when its handshake is complete (``tls/listener.py``).
- Closing loses no request. The kernel completes connections before we accept them, and closing the listening
  socket would reset them. So ``close`` first accepts all completed connections.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from raftkv.base.logs import get_logger
from raftkv.base.resolver import start_lookup
from raftkv.transport.tls.listener import TlsListener

logger = get_logger(__name__)

ProtocolFactory = Callable[[], asyncio.BaseProtocol]

_BACKLOG = 1024
# One pass of the event loop accepts this many connections. Each takes about 100 microseconds.
_ACCEPT_BATCH_SIZE = 16
_RETRY_DELAY_S = 0.1
# While there are too many handshakes, accepting pauses for this long.
_HANDSHAKE_LIMIT_DELAY_S = 0.01
_WARNING_INTERVAL_S = 60.0
_EXHAUSTION_ERRNOS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})


class TcpAcceptor:
    """Listens at a port, and serves each connection with a new ``protocol``.

    ``on_shortage`` is called if there is no file descriptor or memory for another connection. ``tls`` returns
    the context with the current certificates, and is None without TLS.
    """

    def __init__(
        self,
        protocol: ProtocolFactory,
        on_exhaustion: Callable[[], object] = lambda: None,
        *,
        tls: Callable[[], ssl.SSLContext] | None = None,
    ) -> None:
        self._tls_listener = None if tls is None else TlsListener(protocol, tls)
        self._protocol_factory: ProtocolFactory = self._tls_listener or protocol
        self._on_exhaustion = on_exhaustion
        self._sockets: list[socket.socket] = []
        self._retry_timers: dict[socket.socket, asyncio.TimerHandle] = {}
        # The event loop only has weak references to tasks.
        self._setup_tasks: set[asyncio.Task[None]] = set()
        self._warned_at_s = float("-inf")

    @property
    def port(self) -> int:
        """The port; for port 0, the one that the kernel chose."""
        port: int = self._sockets[0].getsockname()[1]
        return port

    async def open(self, host: str, port: int) -> None:
        """Listen at all addresses of ``host``. ``::`` includes IPv4.

        Raises ``OSError``, also if the name can't be resolved.
        """
        loop = asyncio.get_running_loop()
        addresses = await start_lookup(host, port, flags=socket.AI_PASSIVE)
        try:
            for family, _, _, _, address in dict.fromkeys(addresses):
                self._sockets.append(_create_listening_socket(family, address))
            if {address[0] for *_, address in addresses} == {"::"}:
                # A dual-stack socket would report clients as ::ffff:a.b.c.d, which --trusted-proxy
                # wouldn't match.
                self._sockets.append(_create_listening_socket(socket.AF_INET, ("0.0.0.0", self.port)))  # noqa: S104
        except OSError:
            for each in self._sockets:
                each.close()
            self._sockets = []
            raise
        for each in self._sockets:
            loop.add_reader(each, self._accept_connections, each)

    async def close(self) -> None:
        """Accept the completed connections, and stop listening. Can be called repeatedly."""
        loop = asyncio.get_running_loop()
        listening, self._sockets = self._sockets, []
        for each in listening:
            loop.remove_reader(each)
            if each in self._retry_timers:
                self._retry_timers.pop(each).cancel()
            # The loop ends with BlockingIOError when there are no more connections.
            with suppress(OSError):
                while True:
                    self._start_serving(each.accept()[0])
            each.close()
        if self._setup_tasks:
            await asyncio.wait(self._setup_tasks)
        if self._tls_listener is not None:
            await self._tls_listener.drain_handshakes()

    def _accept_connections(self, listening: socket.socket) -> None:
        for _ in range(_ACCEPT_BATCH_SIZE):
            if self._tls_listener is not None and not self._tls_listener.try_ensure_capacity():
                self._pause_accepting(listening, _HANDSHAKE_LIMIT_DELAY_S)
                return
            try:
                connection, _ = listening.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno in _EXHAUSTION_ERRNOS:
                    self._log_accept_failure(error)
                    self._pause_accepting(listening, _RETRY_DELAY_S)
                    self._on_exhaustion()
                    return
                # This client has disconnected, or was filtered (see accept(2)). Try the next.
                continue
            self._start_serving(connection)

    def _log_accept_failure(self, error: OSError) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s - self._warned_at_s >= _WARNING_INTERVAL_S:
            self._warned_at_s = now_s
            logger.warning("Can't accept connections, retrying", reason=error.strerror)

    def _pause_accepting(self, listening: socket.socket, for_s: float) -> None:
        """Stops watching the socket for a while. It stays readable, and would keep the event loop busy."""
        loop = asyncio.get_running_loop()
        loop.remove_reader(listening)
        self._retry_timers[listening] = loop.call_later(for_s, self._resume_accepting, listening)

    def _resume_accepting(self, listening: socket.socket) -> None:
        del self._retry_timers[listening]
        asyncio.get_running_loop().add_reader(listening, self._accept_connections, listening)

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
    listening = socket.socket(family, socket.SOCK_STREAM)
    try:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            # IPv4 has its own socket.
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listening.bind(address)
        listening.listen(_BACKLOG)
        listening.setblocking(False)
    except OSError:
        listening.close()
        raise
    return listening
