"""The snapshot chunks of a custom state machine, which precede those of the store.

Each is ``["guest", time_ms, number of bytes after this piece, piece]``. There is at least one, even for an
empty state. The pieces are opaque, so backup tools don't need the state machine's code.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgpack

_CHUNK_TAG = "guest"
_PACKED_CHUNK_TAG = msgpack.packb(_CHUNK_TAG)
_CHUNK_BYTES = 64 << 10


class StateMachineMismatch(ValueError):
    """Only one of a snapshot and the node that loads it has a custom state machine."""


def is_custom_chunk(chunk: bytes) -> bool:
    """Return whether ``chunk`` has custom state. Only valid up to the store's first chunk."""
    return chunk.startswith(_PACKED_CHUNK_TAG, 1)


def encode_custom_chunks(data: bytes, time_ms: int) -> Iterator[bytes]:
    for start in range(0, max(1, len(data)), _CHUNK_BYTES):
        piece = data[start : start + _CHUNK_BYTES]
        yield bytes(msgpack.packb((_CHUNK_TAG, time_ms, len(data) - start - len(piece), piece)))


class CustomChunkDecoder:
    """Decodes the chunks in order, and checks that none is missing."""

    def __init__(self) -> None:
        self.time_ms = 0
        self.size_bytes = 0
        # None before the first chunk.
        self._remaining_bytes: int | None = None

    @property
    def is_complete(self) -> bool:
        return self._remaining_bytes == 0

    def decode(self, chunk: bytes) -> bytes:
        """Return the next piece of the state. Raises ValueError."""
        if self._remaining_bytes is None and not is_custom_chunk(chunk):
            raise StateMachineMismatch(
                "the snapshot has no custom state machine, but this node has one. If the other members have "
                "one too, replace the member that ran without it. Otherwise, start the node without it"
            )
        try:
            values = msgpack.unpackb(chunk)
        except (ValueError, msgpack.UnpackException) as error:
            raise ValueError(f"not a chunk: {error}") from None
        match values:
            # Up to 0.3.0, a ``snapshot`` that returned str was written as text.
            case [mark, int(time_ms), int(left), bytes(piece) | str(piece)] if (
                mark == _CHUNK_TAG and left >= 0 <= time_ms
            ):
                expected = left if self._remaining_bytes is None else self._remaining_bytes - len(piece)
                if left == expected and (piece or not left):
                    self._remaining_bytes = left
                    self.time_ms = time_ms
                    data = piece.encode() if isinstance(piece, str) else piece
                    self.size_bytes += len(data)
                    return data
        raise ValueError("a piece of the custom state machine's snapshot is missing")
