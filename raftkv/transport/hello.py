"""The handshake: the hello that each side sends first, and the reasons to reject one.

The connecting node sends its hello. The listening node checks it and answers with its own, or closes the
connection with a code and a reason. Then the connecting node checks the answer in the same way.

A hello describes its sender at the time of writing, and messages on other connections can overtake it. So a
node notes what it knows before it lets the other side write. Only that is surely older than the hello.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from enum import IntEnum

from msgspec.structs import replace

from raftkv.consensus.incarnations import find_incarnation_conflict
from raftkv.consensus.types import Incarnation, NodeId
from raftkv.transport.wire.control_frames import Hello

LINK_PATH = "/raft/v1/link"
# Large messages use this path (``link.py``).
BULK_PATH = "/raft/v1/bulk"

# A WebSocket close frame has 125 bytes, of which the code takes two.
_MAX_REASON_BYTES = 123


class CloseCode(IntEnum):
    """The reason for closing a connection. The values are sent to peers: never renumber them."""

    # RFC 6455 calls this code "going away". The other side may connect again.
    STOPPING = 1001
    # A frame is invalid or unexpected.
    MALFORMED = 4000
    VERSION = 4001
    WRONG_CLUSTER = 4002
    OWN_ID = 4003
    WRONG_NODE = 4004
    UNKNOWN_NODE = 4005
    # An envelope is not between the two nodes of this connection.
    FOREIGN_ENVELOPE = 4006
    # No hello has arrived within the timeout.
    NO_HELLO = 4007
    # An internal error has occurred.
    FAULT = 4008
    # The node has a member's id, but another data directory, or an older copy of the right one.
    WRONG_DATA = 4009


@dataclass(frozen=True, slots=True)
class KnownPeer:
    """What this node knows about the sender of a hello."""

    # This is the sender's last run in the log, or None if it never started as a member.
    registered_incarnation: Incarnation | None = None
    # ``last_incarnation`` is the sender's last run that has connected to this process.
    last_incarnation: Incarnation | None = None
    # ``acknowledged_index`` is the highest committed log index that the sender has acknowledged to this process.
    acknowledged_index: int = 0
    # This later run connected while the registered run was alive, so it was started from a copy.
    cloned_incarnation: Incarnation | None = None

    def last_incarnation_number(self, directory: str) -> int:
        """The number of the last known run from ``directory``, or 0."""
        runs = (self.registered_incarnation, self.last_incarnation)
        return max((run.number for run in runs if run is not None and run.directory == directory), default=0)


@dataclass(frozen=True, slots=True)
class CloseReason:
    """Why a connection is rejected. ``reason`` is one line for the operator of the *rejected* node."""

    code: CloseCode
    reason: str

    @property
    def message(self) -> bytes:
        """``reason``, shortened to fit in a close frame."""
        return self.reason.encode("utf-8", "replace")[:_MAX_REASON_BYTES].decode("utf-8", "ignore").encode()


STOPPING = CloseReason(CloseCode.STOPPING, "this node is stopping")


class LinkRejected(Exception):
    """A connection was rejected by one of the two nodes."""

    def __init__(self, rejection: CloseReason, *, by_peer: bool) -> None:
        super().__init__(rejection.reason)
        self.rejection = rejection
        self.by_peer = by_peer


def check_hello(
    hello: Hello,
    own: Hello,
    allowed_nodes: Container[NodeId],
    known: KnownPeer = KnownPeer(),
    before: KnownPeer = KnownPeer(),
) -> CloseReason | None:
    """Returns why the node with the hello ``own`` rejects the sender of ``hello``, or None.

    ``welcome`` has the known peers when listening, and the expected peer when connecting. ``known`` is what
    the node knows about the sender now, and ``before`` is what it knew before ``hello`` was written.
    """
    me = own.node_id
    sender = hello.node_id
    older, newer = sorted((own.version_range, hello.version_range))
    # The nodes have no version in common.
    if older[1] < newer[0]:
        outdated = me if older == own.version_range else sender
        return CloseReason(
            CloseCode.VERSION,
            f"{me} supports protocol {_format_version_range(own.version_range)}, {sender} {_format_version_range(hello.version_range)}: "
            f"upgrade {outdated}, one release at a time",
        )
    if hello.cluster_id != own.cluster_id:
        return CloseReason(
            CloseCode.WRONG_CLUSTER, f"{me} belongs to cluster {own.cluster_id}, not {hello.cluster_id}"
        )
    if sender == me and hello.directory == own.directory and hello.receiver != me:
        former = hello.receiver
        return CloseReason(
            CloseCode.OWN_ID,
            f"{me} has the address of the member {former}. If it replaces {former}, run: "
            f"raftkv member remove {former}",
        )
    if sender == me:
        return CloseReason(
            CloseCode.OWN_ID, f"{me} is this node's own id: two nodes have it, or it connected to itself"
        )
    if hello.receiver != me:
        return CloseReason(CloseCode.WRONG_NODE, f"this is {me}, not {hello.receiver}")
    if sender not in allowed_nodes:
        return CloseReason(CloseCode.UNKNOWN_NODE, f"{me} doesn't accept {sender}")
    if (
        before.last_incarnation_number(hello.directory)
        <= hello.incarnation
        < known.last_incarnation_number(hello.directory)
    ):
        # The sender has probably ended since. If it is still running, its next hello shows that.
        return CloseReason(CloseCode.STOPPING, f"a later start of {sender} has overtaken this hello")
    if reason := _find_data_conflict(hello, known, before):
        return CloseReason(CloseCode.WRONG_DATA, format_wrong_data_prefix(me, sender) + reason)
    return None


def format_wrong_data_prefix(node: NodeId, peer: NodeId) -> str:
    """Return how the reason begins if ``node`` rejects the data directory of ``peer``."""
    return f"{node} rejects {peer}: "


def _find_data_conflict(hello: Hello, known: KnownPeer, before: KnownPeer) -> str:
    """Returns why the sender may lack votes or entries of the member with its id, or "" if it doesn't."""
    registered = known.registered_incarnation
    heard = known.last_incarnation
    copy = known.cloned_incarnation
    runs = dict(hello.runs)
    if registered is not None and (
        reason := find_incarnation_conflict(registered, hello.current_incarnation, runs)
    ):
        return reason
    if heard is None or heard.directory != hello.directory:
        return ""
    acknowledged = known.acknowledged_index
    if hello.current_incarnation == heard:
        # This run may have another connection, on which it has acknowledged more since it wrote the hello.
        acknowledged = min(acknowledged, before.acknowledged_index)
    if hello.last_index < acknowledged:
        return f"older copy of its data directory: it has acknowledged entry {acknowledged}"
    number = 0 if registered is None else registered.number
    if copy is not None and number < copy.number and runs.get(copy.number) == copy.id:
        return "another process was started from a copy of its directory"
    if number >= heard.number or (
        registered and replace(registered, memory_bytes=0) == hello.current_incarnation
    ):
        # NB: the log decides which of two copies is the member, not the order in which they connected.
        return ""
    return find_incarnation_conflict(heard, hello.current_incarnation, runs)


def _format_version_range(versions: tuple[int, int]) -> str:
    oldest, newest = versions
    return f"{oldest}" if oldest == newest else f"{oldest}-{newest}"
