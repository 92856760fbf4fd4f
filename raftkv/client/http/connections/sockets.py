"""Interruptible socket operations for the blocking client: connecting, proxy tunnels and TLS handshakes.

urllib3's own connection code tries a host's addresses sequentially, and can't be interrupted. Here,
connection attempts overlap (Happy Eyeballs), and only the DNS lookup is uninterruptible.

All waits go through ``current_waiter``, the ``ThreadWaiter`` of the running call. Its ``poll_and_get_wait_s``
raises if the call was cancelled or has timed out, and otherwise returns how long the thread may block.
"""

import errno
import os
import socket
import ssl
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from typing import Any

from urllib3.util import wait_for_read, wait_for_write

from raftkv.client.forks import call_allowing_forks
from raftkv.client.http.connections.pending_connections import HAPPY_EYEBALLS_DELAY_S, rotate_addresses
from raftkv.client.native import get_unpatched
from raftkv.client.runtime.threads import current_waiter

# How often a thread that waits for a socket checks for interrupts.
INTERRUPT_CHECK_INTERVAL_S = 0.05
WOULD_BLOCK_ERRORS = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
# The results of a non-blocking ``connect_ex`` that aren't failures.
_CONNECT_STARTED_CODES = (0, errno.EINPROGRESS, errno.EWOULDBLOCK)
# The size limit for the status line and headers of a proxy's response.
_MAX_PROXY_HEADER_BYTES = 64 << 10
CHUNK_BYTES = 64 << 10


class InterruptibleSocket:
    """A connected socket whose waits can be interrupted."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self._socket = sock
        self._unsent = memoryview(b"")
        # Whether a thread is blocked in ``_wait_interruptibly``.
        self._has_blocked_thread = False
        self._is_aborted = False

        # Close the socket on garbage collection: a handshake may finish after its caller has given up, for a
        # pool that has since been replaced because of a new certificate.
        weakref.finalize(self, sock.close).atexit = False

    def fileno(self) -> int:
        return self._socket.fileno()

    def start_send(self, data: bytes) -> None:
        """Start sending ``data`` without blocking. ``receive`` sends the rest, and reports a disconnect."""
        self._unsent = memoryview(bytes(self._unsent) + data if self._unsent else data)
        self._try_send_chunk()

    def receive(self, wait_s: float) -> bytes | None:
        """Continue any pending send, and return the data that arrives within ``wait_s``.

        The result is None if nothing arrived, and b"" if the connection is closed.
        """
        is_broken = False
        if self._unsent:
            is_broken = not self._try_send_chunk()
        if wait_s:
            is_sending = self._unsent and not is_broken
            self._wait_interruptibly(wait_for_write if is_sending else wait_for_read, wait_s)
        try:
            return self._socket.recv(CHUNK_BYTES)
        except WOULD_BLOCK_ERRORS:
            return None
        except OSError, ValueError:
            return b""

    def _wait_interruptibly(self, wait_for_socket: Callable[..., object], wait_s: float) -> None:
        """Wait up to ``wait_s`` for the socket, and then close it if it was aborted meanwhile."""
        self._has_blocked_thread = True
        try:
            current_waiter.get().run_blocking_wait(self._wait_if_open, wait_for_socket, wait_s)
        finally:
            self._has_blocked_thread = False
            if self._is_aborted:
                self._socket.close()

    def _wait_if_open(self, wait_for_socket: Callable[..., object], wait_s: float) -> None:
        try:
            if not self._is_aborted:
                wait_for_socket(self._socket, wait_s)
        except OSError, ValueError:
            # If the socket was closed, the next read reports that.
            if self.fileno() >= 0:
                raise

    def _try_send_chunk(self) -> bool:
        """Send up to one chunk of unsent data without blocking. Return False if the connection is broken.

        Data that arrived before the connection broke can still be read.
        """
        try:
            sent_bytes = self._socket.send(self._unsent[:CHUNK_BYTES])
            self._unsent = self._unsent[sent_bytes:]
        except OSError as error:
            return isinstance(error, WOULD_BLOCK_ERRORS)
        return True

    def abort(self) -> None:
        """Close the socket. Any thread may call this.

        If another thread is waiting for the socket, closing is left to that thread, because gevent's event
        loop would otherwise abort the process.
        """
        self._is_aborted = True
        if not self._has_blocked_thread:
            self._socket.close()


def is_ip_or_localhost(host: str) -> bool:
    with suppress(ValueError):
        return bool(ip_address(host))
    return host == "localhost"


def resolve_host(host: str, port: int, connection_number: int) -> list[Any]:
    """Return the results of ``getaddrinfo``, rotated so that connections vary their first address."""
    # gevent would start a thread even for a numeric address.
    getaddrinfo = get_unpatched("socket", "getaddrinfo") if is_ip_or_localhost(host) else socket.getaddrinfo
    addresses: list[Any] = []
    # A slow lookup must not delay a fork in another thread. The wrapper returns nothing, hence the list.
    call_allowing_forks(
        lambda: addresses.extend(getaddrinfo(host, port, socket.AF_UNSPEC, socket.SOCK_STREAM))
    )
    families = [family for family, *_ in addresses]
    return rotate_addresses(addresses, families, connection_number)


def connect_happy_eyeballs(
    addresses: list[Any], on_socket_created: Callable[[socket.socket], object]
) -> socket.socket:
    """Return a non-blocking socket connected to the first address that accepts the connection.

    The next address is tried after ``HAPPY_EYEBALLS_DELAY_S``, or as soon as no attempt is in progress. If
    all addresses fail, the last error is raised.
    """
    waiter = current_waiter.get()
    untried = list(addresses)
    connecting: list[socket.socket] = []
    last_error = OSError("the host name has no address")
    next_attempt_at_s = 0.0
    try:
        while untried or connecting:
            wait_s = min(waiter.poll_and_get_wait_s(), INTERRUPT_CHECK_INTERVAL_S)
            try:
                if untried and (not connecting or time.monotonic() >= next_attempt_at_s):
                    sock = _start_connect(untried.pop(0))
                    connecting.append(sock)
                    on_socket_created(sock)
                    next_attempt_at_s = time.monotonic() + HAPPY_EYEBALLS_DELAY_S
                if (connected := _pop_first_connected(connecting, wait_s)) is not None:
                    return connected
            except OSError as error:
                last_error = error
    finally:
        for sock in connecting:
            sock.close()
    raise last_error


def _start_connect(address_info: Any) -> socket.socket:
    family, socket_type, protocol, _, address = address_info
    # A gevent socket would be tied to the event loop of the thread that created it.
    sock: socket.socket = get_unpatched("socket", "socket")(family, socket_type, protocol)
    with ExitStack() as close_on_error:
        close_on_error.enter_context(sock)
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if (code := sock.connect_ex(address)) not in _CONNECT_STARTED_CODES:
            raise OSError(code, os.strerror(code))
        close_on_error.pop_all()
    return sock


def _pop_first_connected(connecting: list[socket.socket], wait_s: float) -> socket.socket | None:
    """Wait up to ``wait_s`` for a connection attempt to finish, and remove its socket from ``connecting``.

    Return that socket, or raise its error. Return None if no attempt finishes.
    """
    for sock in reversed(connecting):
        if _wait_until_ready(wait_for_write, sock, wait_s / len(connecting)):
            connecting.remove(sock)
            if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                sock.close()
                raise OSError(code, os.strerror(code))
            return sock
    return None


def open_tunnel(proxy_socket: socket.socket, host: str, port: int, headers: Mapping[str, str]) -> None:
    """Open a CONNECT tunnel to a node through an HTTP proxy. Raises ``OSError`` on failure."""
    authority = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    lines = [
        f"CONNECT {authority} HTTP/1.1",
        f"Host: {authority}",
        *(": ".join(header) for header in headers.items()),
    ]
    unsent = "\r\n".join([*lines, "", ""]).encode()
    while unsent:
        sent_bytes = _retry_while_would_block(proxy_socket, wait_for_write, proxy_socket.send, unsent)
        unsent = unsent[sent_bytes:]
    response_head = b""
    while b"\n\r\n" not in response_head and b"\n\n" not in response_head:
        chunk = _retry_while_would_block(
            proxy_socket, wait_for_read, proxy_socket.recv, _MAX_PROXY_HEADER_BYTES
        )
        if not chunk or len(response_head) > _MAX_PROXY_HEADER_BYTES:
            raise OSError("can't open a tunnel: the proxy sent no HTTP response")
        response_head += chunk
    status_line = response_head.splitlines()[0].decode("latin-1")
    _version, _, status = status_line.partition(" ")
    if not status.startswith("2"):
        raise OSError(f"can't open a tunnel: {status[:100]!r}")


def perform_tls_handshake(tls_socket: ssl.SSLSocket) -> None:
    _retry_while_would_block(tls_socket, wait_for_read, tls_socket.do_handshake)


def _retry_while_would_block[T](
    sock: socket.socket,
    wait_for_socket: Callable[..., bool],
    operation: Callable[..., T],
    *arguments: object,
) -> T:
    """Retry an operation on a non-blocking socket until it would no longer block, and return its result."""
    while True:
        wait_s = min(current_waiter.get().poll_and_get_wait_s(), INTERRUPT_CHECK_INTERVAL_S)
        try:
            return operation(*arguments)
        except ssl.SSLWantWriteError:
            _wait_until_ready(wait_for_write, sock, wait_s)
        except WOULD_BLOCK_ERRORS:
            _wait_until_ready(wait_for_socket, sock, wait_s)


def _wait_until_ready(wait_for_socket: Callable[..., bool], sock: socket.socket, wait_s: float) -> bool:
    """Return whether the socket became ready within ``wait_s``."""
    # ``run_blocking_wait`` returns nothing, so the result is passed out in a list.
    results: list[bool] = []
    current_waiter.get().run_blocking_wait(lambda: results.append(wait_for_socket(sock, wait_s)))
    return results[0]
