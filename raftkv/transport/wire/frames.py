"""Each WebSocket message is a *frame*: a MessagePack array ``[kind, content]``, defined by a tagged struct.

- Anyone who can reach the port can send frames. So decoding any data gives a value or a ``WireError``, and
  uses memory in proportion to the data.
- Kinds and limits are part of the protocol. If you change one, change ``docs/internals/protocol.md`` and the
  golden frames of the tests, too.
"""

from __future__ import annotations

from typing import TypeVar

from msgspec import EncodeError
from msgspec.msgpack import Decoder, Encoder

from raftkv.errors import format_one_line

# These are the newest and the oldest supported version.
PROTOCOL_VERSION = 7
OLDEST_VERSION = 7

MAX_FRAME_BYTES = 64 << 20

T = TypeVar("T")

_ENCODER = Encoder()


class WireError(Exception):
    """Invalid data, or a value that can't be encoded. The message is one line."""


def encode(value: object, what: str, max_bytes: int) -> bytes:
    """Encodes ``value``, without checking the constraints of its fields.

    Raises ``WireError``, in which ``what`` names the value.
    """
    try:
        data = _ENCODER.encode(value)
    except (EncodeError, TypeError, ValueError, OverflowError) as error:
        raise WireError(f"can't encode the {what}: {format_one_line(error, 200)}") from error
    if len(data) > max_bytes:
        raise _make_size_limit_error(data, what, max_bytes)
    return data


def decode(decoder: Decoder[T], data: bytes, what: str, max_bytes: int) -> T:
    """Decodes ``data``. Raises ``WireError``, in which ``what`` names the data."""
    if len(data) > max_bytes:
        raise _make_size_limit_error(data, what, max_bytes)
    try:
        return decoder.decode(data)
    except Exception as error:
        # Besides msgspec's own errors, there are those for invalid UTF-8, deep nesting and unhashable keys.
        raise WireError(f"invalid {what}: {format_one_line(error, 200)}") from error


def _make_size_limit_error(data: bytes, what: str, max_bytes: int) -> WireError:
    return WireError(f"the {what} of {len(data)} bytes exceeds the limit of {max_bytes}")
