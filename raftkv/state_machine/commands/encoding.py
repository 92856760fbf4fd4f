"""MessagePack encoding of values that stay in memory, and whose length counts toward a memory budget."""

from msgspec.msgpack import Encoder

_encode = Encoder().encode

# Below this length, a copy saves less than the overhead of a ``bytes`` object and its container.
_MIN_COPIED_BYTES = 128


def encode_compact(value: object) -> bytes:
    """Encode ``value`` into a ``bytes`` object that holds about as much memory as its length.

    msgspec 0.23 grows its buffer to 1.5 times the required size, and returns it without shrinking it.
    """
    data = _encode(value)
    return data if len(data) < _MIN_COPIED_BYTES else bytes(memoryview(data))
