"""The frame format: each WebSocket message is a msgpack array ``[kind, item, ...]``. Also has shared checks.

- Anyone who can reach the port can send frames. So opening any data gives a frame or a ``WireError``, and
  uses limited memory.
- Kinds and limits are part of the protocol. If you change one, change ``docs/internals/protocol.md`` and the
  golden frames of the tests, too.
- A bool isn't accepted as a number, although it is one in Python.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Any

import msgpack

from raftkv.errors import one_line

PROTOCOL_VERSION = 4  # the newest supported version
OLDEST_VERSION = 4  # the oldest supported version

MAX_FRAME_BYTES = 64 << 20
MAX_ARRAY_ITEMS = 1 << 16  # envelopes per frame, entries per AppendEntries, batches per Propose
MAX_MAP_ITEMS = 1 << 10
MAX_TEXT_BYTES = 4 << 10
MAX_CONTAINERS = 1 << 17  # arrays and maps in a large frame; valid ones have far fewer
MAX_NUMBER = (1 << 63) - 1  # indexes, terms, rounds and times fit in a signed 64-bit integer


class WireError(Exception):
    """Invalid data, or a value that can't be encoded. The message is one line."""


class FrameKind(IntEnum):
    """The first item of a frame. Never renumber these."""

    HELLO = 0
    ENVELOPES = 1
    STATUS = 2


_FRAME_KINDS = {int(kind): kind for kind in FrameKind}

# Arrays and maps in larger frames are counted, which costs a call for each. An empty array has one byte in
# the frame but 64 in memory: without the limit, a frame of 32 MiB could use 2 GiB and block the event loop.
_LARGE_FRAME_BYTES = 512 << 10

# NB: one Packer for all frames, because creating one costs as much as packing a small frame. It keeps a
# buffer as large as the largest frame so far. pack() resets it, even after an error.
_pack = msgpack.Packer(use_bin_type=True).pack

_name = re.compile(r"[A-Za-z0-9._-]{1,64}").fullmatch


def pack_frame(kind: FrameKind, items: Iterable[Any]) -> bytes:
    """Encode a frame. Raises ``WireError`` if an item can't be encoded or a limit is exceeded."""
    values: list[Any] = [kind, *items]
    if len(values) > MAX_ARRAY_ITEMS:
        raise WireError(f"{len(values) - 1} items exceed the limit of {MAX_ARRAY_ITEMS - 1} per frame")
    try:
        frame: bytes = _pack(values)
    except (TypeError, ValueError, OverflowError) as exc:
        raise WireError(f"can't encode a frame of kind {kind.name.lower()}: {exc}") from exc
    if len(frame) > MAX_FRAME_BYTES:
        raise WireError(f"a frame of {len(frame)} bytes exceeds the limit of {MAX_FRAME_BYTES}")
    return frame


def open_frame(data: bytes | memoryview) -> tuple[FrameKind, list[Any]]:
    """The kind of a frame, and its unchecked items. Raises ``WireError``."""
    if len(data) > MAX_FRAME_BYTES:
        raise WireError(f"a frame of {len(data)} bytes exceeds the limit of {MAX_FRAME_BYTES}")
    count = _counter() if len(data) > _LARGE_FRAME_BYTES else None
    try:
        values: Any = msgpack.unpackb(
            data,
            list_hook=count,
            object_hook=count,
            raw=False,
            strict_map_key=True,
            max_array_len=MAX_ARRAY_ITEMS,
            max_map_len=MAX_MAP_ITEMS,
            max_str_len=MAX_TEXT_BYTES,
            max_bin_len=MAX_FRAME_BYTES,
            max_ext_len=0,
        )
    except Exception as exc:  # the data is untrusted, so msgpack may raise anything
        raise WireError(f"not msgpack: {one_line(exc, 120)}") from exc
    if type(values) is not list or not values:
        raise WireError("not a frame: not a non-empty array")
    number = values[0]
    if type(number) is not int or number not in _FRAME_KINDS:
        raise WireError(f"unknown frame kind {show(number)}")
    del values[0]
    return _FRAME_KINDS[number], values


def _counter() -> Callable[[Any], Any]:
    """A hook for msgpack that raises after ``MAX_CONTAINERS`` arrays and maps."""
    left = MAX_CONTAINERS

    def count(container: Any) -> Any:
        nonlocal left
        left -= 1
        if left < 0:
            raise ValueError(f"more than {MAX_CONTAINERS} arrays and maps")
        return container

    return count


def check_numbers(values: Iterable[Any]) -> None:
    """Raises ``WireError`` unless all values are ints (not bools) with 0 <= value < 2**63."""
    for value in values:
        if type(value) is not int or not 0 <= value <= MAX_NUMBER:
            raise WireError(f"{show(value)} is not a number from 0 to 2**63-1")


def check_name(value: Any) -> None:
    """Raises ``WireError`` unless ``value`` is a node or cluster id: 1-64 of ``A-Z a-z 0-9 . _ -``."""
    if type(value) is not str or _name(value) is None:
        raise WireError(f"{show(value)} is not an id (1-64 of A-Z a-z 0-9 . _ -)")


def read_bool(value: Any) -> bool:
    """Return ``value`` if it is a bool, else raise ``WireError``."""
    if value is True or value is False:
        return value
    raise WireError(f"{show(value)} is not a bool")


def read_text(value: Any) -> str:
    """Return ``value`` if it is text, else raise ``WireError``."""
    if type(value) is not str:
        raise WireError(f"a reason must be text, not {show(value)}")
    return value


def show(value: Any) -> str:
    """``value`` for an error message: short, and without line breaks or the content of containers."""
    if isinstance(value, int | float | bool | None):
        return repr(value)
    if isinstance(value, str | bytes):
        return repr(value[:40])
    return f"a {type(value).__name__}"
