"""What the kernel knows of a TCP connection, but the event loop doesn't.

Only Linux has these interfaces. On other systems, and for transports without a socket, nothing is ever
reported.
"""

import asyncio
import select
import socket
import struct
import sys
from contextlib import suppress
from typing import Protocol

# ``tcpi_bytes_acked`` in ``struct tcp_info``, since Linux 4.1.
_BYTES_ACKED = struct.Struct("120xQ")


class Abandonable(Protocol):
    """A connection that can be told that its client is gone."""

    is_abandoned: bool


class DisconnectMonitor:
    """Sets ``is_abandoned`` on a connection as soon as a FIN or a reset arrives, even behind unread data.

    After a pause of this process, the kernel holds writes whose clients gave up long ago, and have since
    written newer values elsewhere. The event loop would only report such a disconnect after the request's
    handler has begun. This class has an epoll instance of its own for ``EPOLLRDHUP``. It becomes readable in
    the same event loop iteration as the request's socket, and costs a request nothing, unlike polling the
    socket before each write.
    """

    def __init__(self) -> None:
        # Open only while there are connections.
        self._epoll: select.epoll | None = None
        self._fds: dict[Abandonable, int] = {}
        self._connections: dict[int, Abandonable] = {}

    def add(self, connection: Abandonable, transport: asyncio.BaseTransport) -> None:
        """Monitor ``connection`` until ``remove``. Without a spare file descriptor, this does nothing."""
        sock = transport.get_extra_info("socket")
        if sys.platform != "linux" or sock is None or connection in self._fds or transport.is_closing():
            return
        with suppress(OSError):
            if self._epoll is None:
                self._epoll = select.epoll()
                asyncio.get_running_loop().add_reader(self._epoll.fileno(), self._on_disconnects)
            fd = sock.fileno()
            self._epoll.register(fd, select.EPOLLRDHUP | select.EPOLLONESHOT)
            self._fds[connection] = fd
            self._connections[fd] = connection

    def remove(self, connection: Abandonable) -> None:
        fd = self._fds.pop(connection, None)
        # If the socket is already closed, a new connection may have its descriptor.
        if self._epoll is None or fd is None or self._connections.get(fd) is not connection:
            return
        del self._connections[fd]
        with suppress(OSError):
            self._epoll.unregister(fd)
        if not self._connections:
            asyncio.get_running_loop().remove_reader(self._epoll.fileno())
            self._epoll.close()
            self._epoll = None

    def _on_disconnects(self) -> None:
        assert self._epoll is not None
        for fd, _events in self._epoll.poll(0, max(1, len(self._connections))):
            if (connection := self._connections.get(fd)) is not None:
                connection.is_abandoned = True


def get_acked_bytes(transport: asyncio.BaseTransport) -> int:
    """Return how many bytes the peer has acknowledged on this connection, or 0 if that is unknown."""
    sock = transport.get_extra_info("socket")
    if sys.platform != "linux" or sock is None:
        return 0
    try:
        (acked_bytes,) = _BYTES_ACKED.unpack(
            sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.size)
        )
    except OSError, struct.error:
        return 0
    return int(acked_bytes)
