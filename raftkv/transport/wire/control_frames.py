"""The frames that don't have envelopes: the hello that opens a link, and a node's status report.

Both have one map with text keys, so that later versions can add keys: readers ignore unknown ones. The
format of the hello never changes otherwise, so that nodes of any two versions can tell why they disagree.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Any

from msgspec import Meta, Raw, Struct
from msgspec.msgpack import Decoder

from raftkv.consensus.types import Incarnation, Name, NodeId, NonNegativeInt, WireStruct
from raftkv.transport.wire.frames import MAX_FRAME_BYTES, WireError, decode, encode

# The size limit of a hello leaves room for the keys that later versions may add.
MAX_HELLO_BYTES = 64 << 10
MAX_STATUS_BYTES = 64 << 10
MAX_STATUS_DEPTH = 8

_is_address = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[^\s:/\[\]@?#]+):[0-9]{1,5}").fullmatch


class Hello(Struct, frozen=True, rename={"cluster_id": "cluster", "node_id": "node"}):
    """The first message on a link: the sender's identity, and the intended receiver.

    - ``version`` and ``max_version``: the oldest and newest supported protocol version.
    - ``incarnation``: grows with every run of the sender.
    - ``client_url``: the URL that the sender advertises to clients.
    - ``peer_address``: where it listens for peers, or "". ``moved``: whether its membership has another
      address.
    - ``directory``: the id of its data directory, or "". ``runs``: its last starts from it, each with its
      number and its random id.
    - ``last_index``: the last index of its log, or of the lost log during a repair.
    """

    version: NonNegativeInt
    cluster_id: Name
    node_id: NodeId
    receiver: NodeId
    incarnation: NonNegativeInt
    client_url: Annotated[str, Meta(max_length=2048)]
    # 0 means the same as ``version``.
    max_version: NonNegativeInt = 0
    # A host name has at most 253 characters.
    peer_address: Annotated[str, Meta(max_length=300)] = ""
    moved: bool = False
    directory: Annotated[str, Meta(pattern=r"^[A-Za-z0-9._-]{0,64}\Z")] = ""
    runs: Annotated[tuple[tuple[NonNegativeInt, Name], ...], Meta(max_length=1024)] = ()
    last_index: NonNegativeInt = 0

    @property
    def current_incarnation(self) -> Incarnation:
        """The current run of the sender."""
        return Incarnation(self.directory, self.incarnation, dict(self.runs).get(self.incarnation, ""))

    @property
    def version_range(self) -> tuple[int, int]:
        """The oldest and the newest supported version."""
        return self.version, max(self.version, self.max_version)


class _HelloFrame(WireStruct, frozen=True, tag=0):
    hello: Hello


class StatusFrame(WireStruct, frozen=True, tag=2):
    """A status report. It has no fixed type, so it is only decoded after its size was checked."""

    report: Raw

    def decode_status(self) -> dict[str, Any]:
        """Returns the status, which has only JSON types and can be shown as is. Raises ``WireError``."""
        status = decode(_STATUS_DECODER, bytes(self.report), "status", MAX_STATUS_BYTES)
        _check_json(status, MAX_STATUS_DEPTH)
        return status


_HELLO_FRAME_DECODER = Decoder(_HelloFrame)
_STATUS_DECODER = Decoder(dict[str, Any])


def encode_hello(hello: Hello) -> bytes:
    """Encodes a hello as a frame. Raises ``WireError`` if it is too large."""
    return encode(_HelloFrame(hello), "hello", MAX_HELLO_BYTES)


def decode_hello(data: bytes) -> Hello:
    """Decodes and checks the frame of a hello. Raises ``WireError``."""
    hello = decode(_HELLO_FRAME_DECODER, data, "hello", MAX_HELLO_BYTES).hello
    if not hello.client_url.isprintable():
        raise WireError(f"invalid hello: {hello.client_url[:40]!r} is not a client URL")
    if hello.peer_address and not _is_address(hello.peer_address):
        raise WireError(f"invalid hello: {hello.peer_address[:40]!r} is not a host:port")
    return hello


def encode_status(status: Mapping[str, Any]) -> bytes:
    """Encodes a status as a frame. Raises ``WireError`` if it isn't JSON, or exceeds a limit."""
    plain = dict(status)
    _check_json(plain, MAX_STATUS_DEPTH)
    report = Raw(encode(plain, "status", MAX_STATUS_BYTES))
    return encode(StatusFrame(report), "frame", MAX_FRAME_BYTES)


_SCALARS = (int, str, bool, float, type(None))


def _check_json(value: Any, depth: int) -> None:
    if depth < 0:
        raise WireError(f"a status is nested more than {MAX_STATUS_DEPTH} deep")
    if isinstance(value, dict):
        for key, inner in value.items():
            if type(key) is not str:
                raise WireError(f"a status has a key of type {type(key).__name__}, which is not text")
            if not depth or type(inner) not in _SCALARS:
                _check_json(inner, depth - 1)
    elif isinstance(value, list | tuple):
        for inner in value:
            _check_json(inner, depth - 1)
    elif not isinstance(value, _SCALARS):
        raise WireError(f"a status has a value of type {type(value).__name__}, which is not a JSON value")
