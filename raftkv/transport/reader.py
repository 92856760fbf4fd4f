"""Reads the frames of ``writer.py`` from a WebSocket, as soon as they arrive.

aiohttp would copy each frame to unmask it, and wake a task a pass of the event loop later. It still gets
the hello, pings and pongs. From any other frame on, it gets everything: the close, the masked frames of an
older node, and what is invalid. See docs/decisions/2201.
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


class PeerConnection(web.RequestHandler):
    """A connection to the peer port: aiohttp's, with a ``FrameReader`` in front once it is a WebSocket."""

    _reader: FrameReader | None = None

    def read_frames(self, limits: LinkLimits) -> FrameReader:
        """Call this right after the WebSocket's handshake."""
        self._reader = FrameReader(super().data_received, limits, self._loop.time)
        return self._reader

    def data_received(self, data: bytes) -> None:
        if self._reader is None:
            super().data_received(data)
        else:
            self._reader.feed(data)


class FrameReader:
    """Cuts a stream into frames. Until ``on_frame`` is set, aiohttp gets all of them."""

    def __init__(
        self, to_aiohttp: Callable[[bytes], None], limits: LinkLimits, clock_s: Callable[[], float]
    ) -> None:
        self.on_frame: Callable[[memoryview], None] | None = None  # gets the payload
        self._to_aiohttp = to_aiohttp
        self._limits = limits
        self._clock_s = clock_s
        self._pong_due_s = -inf
        self._begun = bytearray()  # the start of a frame
        self._needed_bytes = 0  # in it, before there is anything to do
        self._has_handed_over = False

    def feed(self, data: bytes) -> None:
        if self._has_handed_over:
            self._to_aiohttp(data)
            return
        if (now_s := self._clock_s()) >= self._pong_due_s:
            # NB: else aiohttp would think the peer silent, and wait for a pong that is behind its data.
            self._pong_due_s = now_s + self._limits.ping_interval_ms / 1000 / 4
            self._to_aiohttp(_EMPTY_PONG)
        if not self._begun:
            self._cut(memoryview(data))
            return
        self._begun += data
        if len(self._begun) >= self._needed_bytes:
            whole, self._begun = self._begun, bytearray()
            self._cut(memoryview(whole))

    def _cut(self, rest: memoryview) -> None:
        while rest:
            start, end = _payload_of(rest)
            if end - start > self._limits.max_frame_bytes:
                break
            if end > len(rest):
                self._begun, self._needed_bytes = bytearray(rest), end
                return
            if self.on_frame is None or rest[0] in (_PING, _PONG):
                self._to_aiohttp(bytes(rest[:end]))
            elif rest[0] == BINARY and rest[1] & MASKED and rest[start - 4 : start] == _ZERO_KEY:
                self.on_frame(rest[start:end])
            else:
                break
            rest = rest[end:]
        if rest:  # NB: for good, as later frames would overtake this one
            self._has_handed_over = True
            self._to_aiohttp(bytes(rest))


def _payload_of(data: memoryview) -> tuple[int, int]:
    """Where the payload of the first frame starts and ends. If its header is incomplete, both are beyond
    ``data``, but not beyond the header.
    """
    if len(data) < 2:
        return 2, 2
    size_bytes = data[1] & ~MASKED
    length_end = 2 + _LENGTH_BYTES.get(size_bytes, 0)
    start = length_end + 4 if data[1] & MASKED else length_end
    if start > len(data):
        return start, start
    return start, start + (int.from_bytes(data[2:length_end]) if length_end > 2 else size_bytes)
