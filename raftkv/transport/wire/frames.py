"""Size-limited MessagePack encoding and decoding of frames, and the protocol version.

Each WebSocket message is one *frame*: an array ``[kind, content]``, defined by a tagged struct.

- Frames are untrusted input, because anyone who can reach the port can send them. Decoding arbitrary data
  either returns a value or raises ``WireError``, and uses memory in proportion to the input size.
- Frame kinds and limits are part of the protocol. If you change them, also update
  ``docs/internals/protocol.md`` and the golden frames in the tests.
"""

from msgspec import EncodeError
from msgspec.msgpack import Decoder, Encoder

from raftkv.errors import format_error_line

# The newest and oldest supported protocol versions. The oldest is the newest of the last release.
PROTOCOL_VERSION = 13
OLDEST_VERSION = 12

MAX_FRAME_BYTES = 64 << 20
# A ``WireError`` quotes at most this much of the underlying error.
_MAX_CAUSE_CHARS = 200


_ENCODER = Encoder()


class WireError(Exception):
    """Invalid data, or a value that can't be encoded. The message is one line."""


def encode(value: object, label: str, max_bytes: int) -> bytes:
    """Encode ``value``, without checking the constraints of its fields.

    Raises ``WireError``, whose message refers to the value as ``label``.
    """
    try:
        data = _ENCODER.encode(value)
    except (EncodeError, TypeError, ValueError, OverflowError) as error:
        raise WireError(f"can't encode the {label}: {format_error_line(error, _MAX_CAUSE_CHARS)}") from error
    if len(data) > max_bytes:
        raise _make_size_limit_error(data, label, max_bytes)
    return data


def decode[T](decoder: Decoder[T], data: bytes, label: str, max_bytes: int) -> T:
    """Decode ``data``. Raises ``WireError``, whose message refers to the data as ``label``."""
    if len(data) > max_bytes:
        raise _make_size_limit_error(data, label, max_bytes)
    try:
        return decoder.decode(data)
    except Exception as error:
        # Invalid UTF-8, deep nesting and unhashable keys raise exceptions other than msgspec's own.
        raise WireError(f"invalid {label}: {format_error_line(error, _MAX_CAUSE_CHARS)}") from error


def _make_size_limit_error(data: bytes, label: str, max_bytes: int) -> WireError:
    return WireError(f"the {label} of {len(data)} bytes exceeds the limit of {max_bytes}")
