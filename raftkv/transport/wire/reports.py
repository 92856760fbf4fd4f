"""The frames that don't have envelopes: the hello that opens a link, and a node's status report.

Both have one map with text keys, so that later versions can add keys: readers ignore unknown ones.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from raftkv.consensus.types import GroupId, NodeId, Run
from raftkv.transport.wire.frames import (
    FrameKind,
    WireError,
    check_name,
    check_numbers,
    open_frame,
    pack_frame,
    read_bool,
    show,
)

MAX_CLIENT_URL_CHARS = 2048
MAX_ADDRESS_CHARS = 300  # a host name has at most 253
MAX_GROUPS = 1024
MAX_RUNS = 1024
MAX_HELLO_BYTES = 64 << 10  # including keys of later versions
MAX_STATUS_BYTES = 64 << 10
MAX_STATUS_DEPTH = 8

is_address = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[^\s:/\[\]@?#]+):[0-9]{1,5}").fullmatch


@dataclass(frozen=True, slots=True)
class Hello:
    """The first message on a link: the sender's identity, and the intended receiver.

    - ``version`` and ``max_version``: the oldest and newest supported protocol version.
    - ``incarnation``: grows with every run of the sender.
    - ``client_url``: the URL that the sender advertises to clients.
    - ``peer_address``: where it listens for peers, or "". ``moved``: whether its membership has another
      address.
    - ``directory``: the id of its data directory, or "". ``runs``: its last starts from it, random ids by
      number.
    - ``last_index``: the last index of its log.
    """

    version: int
    cluster_id: str
    node_id: NodeId
    receiver: NodeId
    incarnation: int
    groups: tuple[GroupId, ...]
    client_url: str
    max_version: int = 0  # 0: as ``version``; an older release names no other
    peer_address: str = ""
    moved: bool = False
    directory: str = ""
    runs: Mapping[int, str] = field(default_factory=dict)
    last_index: int = 0

    @property
    def run(self) -> Run:
        """The current run of the sender."""
        return Run(self.directory, self.incarnation, self.runs.get(self.incarnation, ""))

    @property
    def versions(self) -> tuple[int, int]:
        """The oldest and the newest supported version."""
        return self.version, max(self.version, self.max_version)


_KEYS = {"cluster_id": "cluster", "node_id": "node"}  # where a key isn't the field's name


def encode_hello(hello: Hello) -> bytes:
    values = {_KEYS.get(each.name, each.name): getattr(hello, each.name) for each in fields(hello)}
    return pack_frame(FrameKind.HELLO, [{**values, "runs": list(hello.runs.items())}])


def decode_hello(data: bytes) -> Hello:
    """Raises ``WireError``."""
    if len(data) > MAX_HELLO_BYTES:  # check this first, as anyone who can reach the port can send it
        raise WireError(f"a hello of {len(data)} bytes exceeds the limit of {MAX_HELLO_BYTES}")
    found = _only_map(data, FrameKind.HELLO)
    try:
        version, cluster_id, node_id = found["version"], found["cluster"], found["node"]
        receiver, incarnation = found["receiver"], found["incarnation"]
        groups, client_url = found["groups"], found["client_url"]
    except KeyError as exc:
        raise WireError(f"a hello without {exc}") from None
    if type(groups) is not list or len(groups) > MAX_GROUPS:
        raise WireError(f"a hello's groups must be an array of up to {MAX_GROUPS}")
    check_numbers((version, incarnation, *groups))
    for name in (cluster_id, node_id, receiver):
        check_name(name)
    if type(client_url) is not str or len(client_url) > MAX_CLIENT_URL_CHARS or not client_url.isprintable():
        raise WireError(f"{show(client_url)} is not a client URL of up to {MAX_CLIENT_URL_CHARS} characters")
    max_version, last_index = found.get("max_version", 0), found.get("last_index", 0)
    check_numbers((max_version, last_index))
    address, directory = found.get("peer_address", ""), found.get("directory", "")
    if type(address) is not str or len(address) > MAX_ADDRESS_CHARS or (address and not is_address(address)):
        raise WireError(f"{show(address)} is not a host:port of up to {MAX_ADDRESS_CHARS} characters")
    if directory != "":
        check_name(directory)
    return Hello(
        *(version, cluster_id, node_id, receiver, incarnation, tuple(groups), client_url),
        max_version=max_version,
        peer_address=address,
        moved=read_bool(found.get("moved", False)),
        directory=directory,
        runs=_runs(found.get("runs", [])),
        last_index=last_index,
    )


def _runs(value: Any) -> dict[int, str]:
    if type(value) is not list or len(value) > MAX_RUNS:
        raise WireError(f"a hello's runs must be an array of up to {MAX_RUNS}")
    runs: dict[int, str] = {}
    for each in value:
        if type(each) is not list or len(each) != 2:
            raise WireError(f"a run must be a number and an id, not {show(each)}")
        check_numbers(each[:1])
        check_name(each[1])
        runs[each[0]] = each[1]
    return runs


def encode_status(status: Mapping[str, Any]) -> bytes:
    """``status`` must only have JSON types. Raises ``WireError`` otherwise, or if it exceeds a limit."""
    plain = dict(status)
    _check_json(plain, MAX_STATUS_DEPTH)
    frame = pack_frame(FrameKind.STATUS, [plain])
    if len(frame) > MAX_STATUS_BYTES:
        raise WireError(f"a status of {len(frame)} bytes exceeds the limit of {MAX_STATUS_BYTES}")
    return frame


def decode_status(data: bytes) -> dict[str, Any]:
    """The status, which only has JSON types, so that it can be shown unchanged. Raises ``WireError``."""
    if len(data) > MAX_STATUS_BYTES:
        raise WireError(f"a status of {len(data)} bytes exceeds the limit of {MAX_STATUS_BYTES}")
    status = _only_map(data, FrameKind.STATUS)
    _check_json(status, MAX_STATUS_DEPTH)
    return status


def _only_map(data: bytes, expected: FrameKind) -> dict[str, Any]:
    kind, items = open_frame(data)
    if kind is not expected:
        raise WireError(f"expected a {expected.name.lower()}, got a frame of kind {kind.name.lower()}")
    if len(items) != 1 or type(items[0]) is not dict:
        raise WireError(f"a {expected.name.lower()} must be one map")
    found: dict[str, Any] = items[0]
    return found


_SCALARS = (int, str, bool, float, type(None))


def _check_json(value: Any, depth: int) -> None:
    if depth < 0:
        raise WireError(f"a status is nested more than {MAX_STATUS_DEPTH} deep")
    if isinstance(value, dict):
        for key, inner in value.items():
            if type(key) is not str:
                raise WireError(f"{show(key)} is not a text key")
            if not depth or type(inner) not in _SCALARS:
                _check_json(inner, depth - 1)
    elif isinstance(value, list | tuple):
        for inner in value:
            _check_json(inner, depth - 1)
    elif not isinstance(value, _SCALARS):
        raise WireError(f"{show(value)} is not a JSON value")
