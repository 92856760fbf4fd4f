"""Workaround for gRPC clients that send an invalid HTTP/2 ``:authority`` header.

When etcd's Go client 3.4 calls a specific member, it puts a whole URL in that header (seen with
etcdctl 3.4.23). nghttp2 would reject such a request, so the header is replaced before nghttp2 sees it.

HPACK compresses headers with a table that all requests on a connection share, so after one rewrite, all later
headers must be re-encoded too. If the first request is valid, the connection isn't inspected any further.
"""

import re

import hpack

# Maximum size of a request's headers. It equals HTTP/2's default limit on the size of a frame.
MAX_HEADERS_BYTES = 16 << 10

# See RFC 9113, sections 3.4, 4.1 and 6.2.
_PREFACE_BYTES = 24
_FRAME_HEADER_BYTES = 9
_PRIORITY_BYTES = 5

# A frame header has the payload length, the frame type, the flags and the stream id.
_LENGTH_BYTES = 3
_TYPE_OFFSET = 3
_FLAGS_OFFSET = 4
_STREAM_ID_OFFSET = 5

_HEADERS_FRAME = 1
_CONTINUATION_FRAME = 9

_END_STREAM_FLAG = 1
_END_HEADERS_FLAG = 4
_PADDED_FLAG = 8
_PRIORITY_FLAG = 32

_VALID_AUTHORITY_RE = re.compile(rb"[\w.~%:\[\]-]+")


class AuthorityHeaderRewriter:
    """A filter for one connection's incoming bytes. Bypass it once ``is_needed`` becomes false."""

    def __init__(self) -> None:
        self.is_needed = True
        self._has_rewritten = False
        self._buffer = bytearray()
        # The number of upcoming bytes to pass through unchanged.
        self._passthrough_bytes = _PREFACE_BYTES
        self._decoder = hpack.Decoder(MAX_HEADERS_BYTES)
        self._encoder = hpack.Encoder()

    def feed(self, data: bytes) -> bytes:
        """Consume ``data``, and return the bytes ready for nghttp2.

        Raises ValueError if a header block is too long, or can't be decoded.
        """
        buffer = self._buffer
        output = bytearray()
        buffer += data
        while True:
            # Pass through the rest of the current frame, and then inspect the header of the next one.
            chunk = buffer[: self._passthrough_bytes]
            output += chunk
            del buffer[: len(chunk)]
            self._passthrough_bytes -= len(chunk)
            if len(buffer) < _FRAME_HEADER_BYTES:
                return bytes(output)
            if buffer[_TYPE_OFFSET] != _HEADERS_FRAME:
                self._passthrough_bytes = _FRAME_HEADER_BYTES + int.from_bytes(buffer[:_LENGTH_BYTES])
            elif (block_and_end := self._peek_header_block()) is None:
                return bytes(output)
            else:
                block, end = block_and_end
                self._rewrite_header_block(block, end)

    def _peek_header_block(self) -> tuple[bytes, int] | None:
        """Return the header block at the start of the buffer, and the offset at which its last frame ends.

        The block is still compressed. Returns None if it hasn't arrived completely.
        """
        buffer = self._buffer
        block = b""
        end = 0
        while len(buffer) >= end + _FRAME_HEADER_BYTES:
            frame_start = end
            payload_start = frame_start + _FRAME_HEADER_BYTES
            frame_type = buffer[frame_start + _TYPE_OFFSET]
            flags = buffer[frame_start + _FLAGS_OFFSET]
            is_first = frame_start == 0
            end = payload_start + int.from_bytes(buffer[frame_start : frame_start + _LENGTH_BYTES])
            if end > MAX_HEADERS_BYTES or not (is_first or frame_type == _CONTINUATION_FRAME):
                raise ValueError("the headers are too long, or incomplete")
            if end > len(buffer):
                break
            payload = bytes(buffer[payload_start:end])
            # Strip the padding and the priority, which only the HEADERS frame can have.
            if is_first and flags & _PADDED_FLAG and payload:
                padding_bytes = payload[0]
                payload = payload[1 : len(payload) - padding_bytes]
            block += payload[_PRIORITY_BYTES:] if is_first and flags & _PRIORITY_FLAG else payload
            if flags & _END_HEADERS_FLAG:
                return block, end
        return None

    def _rewrite_header_block(self, block: bytes, end: int) -> None:
        """Replace the buffer's first ``end`` bytes with one HEADERS frame that has a valid authority.

        If the connection's first request is already valid, leave it unchanged and clear ``is_needed``.
        """
        buffer = self._buffer
        try:
            headers = [(bytes(name), bytes(value)) for name, value in self._decoder.decode(block, raw=True)]
        except hpack.HPACKError as error:
            raise ValueError(str(error)) from None
        if not self._has_rewritten and _VALID_AUTHORITY_RE.fullmatch(dict(headers).get(b":authority", b"")):
            self.is_needed = False
            self._passthrough_bytes = len(buffer)
            return
        other_headers = [header for header in headers if header[0] != b":authority"]
        block = self._encoder.encode([(b":authority", b"etcd"), *other_headers], huffman=False)
        flags = (buffer[_FLAGS_OFFSET] & _END_STREAM_FLAG) | _END_HEADERS_FLAG
        stream_id = buffer[_STREAM_ID_OFFSET:_FRAME_HEADER_BYTES]
        buffer[:end] = len(block).to_bytes(_LENGTH_BYTES) + bytes([_HEADERS_FRAME, flags]) + stream_id + block
        self._has_rewritten = True
        self._passthrough_bytes = _FRAME_HEADER_BYTES + len(block)
