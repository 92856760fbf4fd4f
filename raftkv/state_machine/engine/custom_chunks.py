"""The snapshot chunk format for a custom state machine. These chunks precede the key-value store's chunks.

Each chunk is the MessagePack array ``["guest", time_ms, remaining_bytes, payload]``. "guest" is a fixed tag,
``time_ms`` is the state machine's clock at the snapshot, and ``remaining_bytes`` is the total size of the
payloads in later chunks. Even an empty state has one chunk. Payloads are opaque, so backup tools don't need
the custom state machine's code.
"""

from collections.abc import Iterator

import msgpack

_CHUNK_TAG = "guest"
_PACKED_CHUNK_TAG = msgpack.packb(_CHUNK_TAG)
_CHUNK_BYTES = 64 << 10


class StateMachineMismatch(ValueError):
    """A snapshot has a custom state machine but the node that loads it doesn't, or vice versa."""


def is_custom_state_chunk(chunk: bytes) -> bool:
    """Return whether ``chunk`` holds custom state. Only reliable up to the key-value store's first chunk."""
    # The tag follows the one-byte array header.
    return chunk.startswith(_PACKED_CHUNK_TAG, 1)


def encode_custom_state_chunks(data: bytes, time_ms: int) -> Iterator[bytes]:
    for start in range(0, max(1, len(data)), _CHUNK_BYTES):
        payload = data[start : start + _CHUNK_BYTES]
        yield bytes(msgpack.packb((_CHUNK_TAG, time_ms, len(data) - start - len(payload), payload)))


class CustomStateDecoder:
    """Decodes custom state chunks in order, and checks that none is missing."""

    def __init__(self) -> None:
        self.time_ms = 0
        # The total size of the payloads decoded so far.
        self.size_bytes = 0
        # None before the first chunk.
        self._remaining_bytes: int | None = None

    @property
    def is_complete(self) -> bool:
        return self._remaining_bytes == 0

    def decode(self, chunk: bytes) -> bytes:
        """Return the payload of the next chunk. Raises ``ValueError`` if it is invalid or out of sequence."""
        if self._remaining_bytes is None and not is_custom_state_chunk(chunk):
            raise StateMachineMismatch(
                "the snapshot has no custom state machine, but this node has one. If the other members have "
                "one too, replace the member that ran without it. Otherwise, start the node without it"
            )
        try:
            values = msgpack.unpackb(chunk)
        except (ValueError, msgpack.UnpackException) as error:
            raise ValueError(f"not a chunk: {error}") from None
        match values:
            # A stored snapshot may have a str payload, if the custom machine's ``snapshot`` returned one.
            case [tag, int(time_ms), int(remaining_bytes), bytes(payload) | str(payload)]:
                is_header_valid = tag == _CHUNK_TAG and remaining_bytes >= 0 and time_ms >= 0
                is_in_sequence = (
                    self._remaining_bytes is None or self._remaining_bytes == len(payload) + remaining_bytes
                )
                is_last = remaining_bytes == 0
                if is_header_valid and is_in_sequence and (payload or is_last):
                    self._remaining_bytes = remaining_bytes
                    self.time_ms = time_ms
                    data = payload.encode() if isinstance(payload, str) else payload
                    self.size_bytes += len(data)
                    return data
        raise ValueError("a chunk of the custom state machine's snapshot is missing")
