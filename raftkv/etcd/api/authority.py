"""Replaces an invalid ``:authority`` in requests, before nghttp2 rejects them for it.

etcd's Go client 3.4 sends a whole URL there when it calls one member (findings/etcdctl-authority.sh). Headers
are compressed with a table that all requests of a connection share, so all of them must be encoded anew. If
the first request is valid, its connection isn't examined any further.
"""

from __future__ import annotations

import re

import hpack

# The limit on the size of a request's headers is also the size of the largest HTTP/2 frame.
MAX_HEADERS_BYTES = 16 << 10

# See RFC 9113, sections 3.4 and 4.1.
_PREFACE_BYTES = 24
_FRAME_HEADER_BYTES = 9
_HEADERS = 1
_CONTINUATION = 9
_END_STREAM = 1
_END_HEADERS = 4
_PADDED = 8
_PRIORITY = 32
_VALID_AUTHORITY_RE = re.compile(rb"[\w.~%:\[\]-]+")


class AuthorityHeaderRewriter:
    """Rewrites the bytes that a client sends. Use it as long as ``is_needed`` is true."""

    def __init__(self) -> None:
        self.is_needed = True
        self._has_rewritten = False
        self._buffer = bytearray()
        # This many of the next bytes are passed on unchanged.
        self._passthrough_bytes = _PREFACE_BYTES
        self._decoder = hpack.Decoder(MAX_HEADERS_BYTES)
        self._encoder = hpack.Encoder()

    def feed(self, data: bytes) -> bytes:
        """Returns the bytes that can be passed on by now. Raises ValueError if they aren't HTTP/2."""
        buffer = self._buffer
        passed = bytearray()
        buffer += data
        while True:
            taken = buffer[: self._passthrough_bytes]
            passed += taken
            del buffer[: len(taken)]
            self._passthrough_bytes -= len(taken)
            if len(buffer) < _FRAME_HEADER_BYTES:
                return bytes(passed)
            if buffer[3] != _HEADERS:
                self._passthrough_bytes = _FRAME_HEADER_BYTES + int.from_bytes(buffer[:3])
            elif (found := self._peek_header_block()) is None:
                return bytes(passed)
            else:
                self._rewrite_header_block(*found)

    def _peek_header_block(self) -> tuple[bytes, int] | None:
        """The compressed headers at the start of the buffer, and where their last frame ends."""
        buffer = self._buffer
        block = b""
        end = 0
        while len(buffer) >= (start := end + _FRAME_HEADER_BYTES):
            kind, flags = buffer[end + 3 : end + 5]
            is_first = not end
            end = start + int.from_bytes(buffer[end : end + 3])
            if end > MAX_HEADERS_BYTES or not (is_first or kind == _CONTINUATION):
                raise ValueError("the headers are too long, or incomplete")
            if end > len(buffer):
                break
            content = bytes(buffer[start:end])
            if is_first and flags & _PADDED and content:
                content = content[1 : len(content) - content[0]]
            block += content[5:] if is_first and flags & _PRIORITY else content
            if flags & _END_HEADERS:
                return block, end
        return None

    def _rewrite_header_block(self, block: bytes, end: int) -> None:
        buffer = self._buffer
        try:
            headers = [(bytes(name), bytes(value)) for name, value in self._decoder.decode(block, raw=True)]
        except hpack.HPACKError as error:
            raise ValueError(str(error)) from None
        if not self._has_rewritten and _VALID_AUTHORITY_RE.fullmatch(dict(headers).get(b":authority", b"")):
            self.is_needed, self._passthrough_bytes = False, len(buffer)
            return
        others = [each for each in headers if each[0] != b":authority"]
        block = self._encoder.encode([(b":authority", b"etcd"), *others], huffman=False)
        flags = buffer[4] & _END_STREAM | _END_HEADERS
        buffer[:end] = (
            len(block).to_bytes(3) + bytes([_HEADERS, flags]) + buffer[5:_FRAME_HEADER_BYTES] + block
        )
        self._has_rewritten, self._passthrough_bytes = True, _FRAME_HEADER_BYTES + len(block)
