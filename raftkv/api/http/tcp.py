"""What the kernel knows of a TCP connection, but the event loop doesn't.

Only Linux has these interfaces. On other systems, and for transports without a socket, the functions report
that nothing has happened.
"""

from __future__ import annotations

import asyncio
import select
import socket
import struct
import sys

# ``tcpi_bytes_acked`` in ``struct tcp_info``, since Linux 4.1.
_BYTES_ACKED = struct.Struct("120xQ")


def has_peer_closed(transport: asyncio.BaseTransport) -> bool:
    """Return whether a FIN or a reset has arrived, even if earlier data is still unread. One system call."""
    if transport.is_closing():
        return True
    sock = transport.get_extra_info("socket")
    if sys.platform != "linux" or sock is None:
        return False
    poller = select.poll()
    poller.register(sock.fileno(), select.POLLRDHUP)
    return bool(poller.poll(0))


def get_acked_bytes(transport: asyncio.BaseTransport) -> int:
    """Return how many bytes the peer has acknowledged on this connection, or 0 if that is unknown."""
    sock = transport.get_extra_info("socket")
    if sys.platform != "linux" or sock is None:
        return 0
    try:
        (acked_bytes,) = _BYTES_ACKED.unpack(
            sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.size)
        )
    except (OSError, struct.error):
        return 0
    return int(acked_bytes)
