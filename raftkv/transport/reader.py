"""Reads the frames of ``writer.py`` from a WebSocket, as soon as they arrive.

aiohttp would copy each frame to unmask it, and wake a task a pass of the event loop later. It still gets
the hello, pings and pongs. After any other frame that isn't from ``writer.py``, such as the close, a masked
one of an older node, or an invalid one, it gets the rest of the connection. See decision 45.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from aiohttp import web

from raftkv.transport.limits import LinkLimits
from raftkv.transport.writer import BINARY, MASKED

_PING, _PONG = 0x89, 0x8A
_LENGTH_BYTES = {126: 2, 127: 8}  # after the first two bytes (RFC 6455, section 5.2)
_ZERO_KEY = bytes(4)
_EMPTY_PONG = bytes([_PONG, MASKED]) + _ZERO_KEY
_PASS_BYTES = 128 << 10  # of frames; then the event loop does its other work


class PeerConnection(web.RequestHandler):
    """A connection to the peer port: aiohttp's, with a ``FrameReader`` in front once it is a WebSocket."""

    _reader: FrameReader | None = None
    _pause_at_bytes = _PASS_BYTES

    def read_frames(self, limits: LinkLimits) -> FrameReader:
        """Call this right after the WebSocket's handshake."""
        self._reader = FrameReader(super().data_received, limits, self._loop.time)
        return self._reader

    def data_received(self, data: bytes) -> None:
        if (reader := self._reader) is None:
            super().data_received(data)
            return
        reader.feed(data)
        if reader.read_bytes >= self._pause_at_bytes:  # NB: uvloop would read up to 8 MB in one pass
            self._pause_at_bytes = reader.read_bytes + _PASS_BYTES
            self._pause_reading_for_buffer()
            self._loop.call_soon(self._resume_reading_for_buffer)

    def connection_lost(self, exc: BaseException | None) -> None:
        if self._reader is not None:
            self._reader.close()
        super().connection_lost(exc)


class FrameReader:
    """Cuts a stream into frames. Until ``on_frame`` is set, aiohttp gets all of them."""

    def __init__(
        self, to_aiohttp: Callable[[bytes], None], limits: LinkLimits, clock_s: Callable[[], float]
    ) -> None:
        self.on_frame: Callable[[memoryview], None] | None = None  # gets the payload
        self.read_bytes = 0  # of complete frames
        self._to_aiohttp = to_aiohttp
        self._limits = limits
        self._clock_s = clock_s
        self._pong_due_s = -inf
        self._partial = bytearray()  # as much of a frame as has arrived
        self._needed_bytes = 0  # the size of that frame, or at least of its header
        self._has_handed_over = False

    def feed(self, data: bytes) -> None:
        if self._has_handed_over:
            self._to_aiohttp(data)
            return
        if (now_s := self._clock_s()) >= self._pong_due_s:
            # NB: aiohttp doesn't see the data, so made-up pongs tell it that the peer is alive, a few times
            # per ping interval. A real pong could wait behind the peer's data for too long.
            self._pong_due_s = now_s + self._limits.ping_interval_ms / 1000 / 4
            self._to_aiohttp(_EMPTY_PONG)
        if not self._partial:
            self._cut(memoryview(data))
            return
        self._partial += data
        if len(self._partial) >= self._needed_bytes:
            whole, self._partial = self._partial, bytearray()
            self._cut(memoryview(whole))

    def close(self) -> None:
        """Free a partial frame now. NB: this object is in a cycle, and a node seldom collects all garbage."""
        self._partial = bytearray()

    def _cut(self, rest: memoryview) -> None:
        while rest:
            start, end = _payload_of(rest)
            if end - start > self._limits.max_frame_bytes:
                break
            if end > len(rest):
                self._partial, self._needed_bytes = bytearray(rest), end
                return
            if self.on_frame is None or rest[0] in (_PING, _PONG):
                self._to_aiohttp(bytes(rest[:end]))
            elif rest[0] == BINARY and rest[1] & MASKED and rest[start - 4 : start] == _ZERO_KEY:
                self.on_frame(rest[start:end])
            else:
                break
            self.read_bytes += end
            rest = rest[end:]
        if rest:  # NB: if we went on reading, later frames would overtake this one in aiohttp's queue
            self._has_handed_over = True
            self._to_aiohttp(bytes(rest))


def _payload_of(data: memoryview) -> tuple[int, int]:
    """Where the payload of the first frame starts and ends. If its header is incomplete, both are the number
    of bytes to wait for.
    """
    if len(data) < 2:
        return 2, 2
    size_bytes = data[1] & ~MASKED
    length_end = 2 + _LENGTH_BYTES.get(size_bytes, 0)
    start = length_end + 4 if data[1] & MASKED else length_end
    if start > len(data):
        return start, start
    return start, start + (int.from_bytes(data[2:length_end]) if length_end > 2 else size_bytes)
