"""Writes a queue's frames to a WebSocket, within the turn that created them. ``reader.py`` reads them.

aiohttp's ``send_bytes`` needs a task, which runs a pass of the event loop later, when the disk thread
competes for the interpreter lock. It also copies each frame twice to mask it. See decision 45.
"""

from __future__ import annotations

import asyncio
from struct import pack

import aiohttp

from raftkv.transport.queue import SendQueue

BINARY = 0x82  # a header's first byte: a binary message in one frame
MASKED = 0x80  # a bit of its second byte
_JOINED_BYTES = 16 << 10  # larger frames are written apart from their header, to avoid a copy


async def write_all(queue: SendQueue, connection: aiohttp.ClientWebSocketResponse) -> None:
    """Send everything from ``queue`` until the connection breaks: then it raises ``ConnectionError``."""
    transport, protocol = connection._writer.transport, connection._writer.protocol
    is_blocked = asyncio.Event()

    def flush() -> None:
        while not (protocol.writing_paused or transport.is_closing()):
            frame = queue.take()
            if frame is None:
                return
            if len(frame) <= _JOINED_BYTES:
                transport.write(_header(len(frame)) + frame)
            else:  # NB: not writelines, which never pauses the protocol in some releases of Python 3.12
                transport.write(_header(len(frame)))
                transport.write(frame)
        is_blocked.set()

    # While this connection lasts, ``PeerNetwork.send`` writes to it by calling ``queue.flush``.
    former_flush, queue.flush = queue.flush, flush
    try:
        while not transport.is_closing():
            flush()
            await is_blocked.wait()
            await protocol._drain_helper()  # the peer doesn't keep up
            is_blocked.clear()
        raise ConnectionResetError("connection lost")
    finally:
        queue.flush = former_flush


def _header(size_bytes: int) -> bytes:
    """RFC 6455, section 5.2. The masking key is zero, so the payload stays as it is."""
    if size_bytes < 126:
        return pack("!BB4x", BINARY, MASKED | size_bytes)
    if size_bytes < 1 << 16:
        return pack("!BBH4x", BINARY, MASKED | 126, size_bytes)
    return pack("!BBQ4x", BINARY, MASKED | 127, size_bytes)
