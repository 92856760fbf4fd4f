"""The peer handshake: validation of the ``Hello`` message that each side sends first.

The connecting node sends its hello. The listening node validates it, and either replies with its own hello or
closes the connection with a code and a reason. The connecting node then validates the reply in the same way.

A node that runs on wiped, outdated or copied data may have forgotten its votes and entries, and must be
rejected. A hello therefore names the sender's *incarnation*: one start of the node, identified by the id of
its data directory, a number that increases with each start, and a random id. An incarnation is *registered*
once the Raft log records it.
"""

from collections.abc import Container
from dataclasses import dataclass
from enum import Enum, IntEnum

from msgspec.structs import replace

from raftkv.consensus.incarnations import find_incarnation_conflict
from raftkv.consensus.types import Incarnation, NodeId
from raftkv.protocol.diagnosis import format_data_dir_rejection_prefix
from raftkv.transport.wire.control_frames import Hello

LINK_PATH = "/raft/v1/link"

# The payload of a WebSocket close frame is at most 125 bytes, two of which hold the code.
_MAX_REASON_BYTES = 123


class AuxiliaryLink(Enum):
    """The kinds of links that accompany a main link (``link.py``). The values are their paths."""

    BULK = "/raft/v1/bulk"
    HEARTBEAT = "/raft/v1/heartbeat"

    @property
    def title(self) -> str:
        """The name with which log messages begin."""
        return f"{self.name.capitalize()} connection"


class CloseCode(IntEnum):
    """The reason for closing a connection. The values are sent to peers: never renumber them."""

    # RFC 6455 calls this code "going away". The other side may connect again.
    STOPPING = 1001
    # A frame is invalid or unexpected.
    MALFORMED = 4000
    INCOMPATIBLE_VERSION = 4001
    WRONG_CLUSTER = 4002
    # The sender has the same node id as the receiver.
    DUPLICATE_NODE_ID = 4003
    # The hello is addressed to a different node.
    WRONG_NODE = 4004
    # The sender isn't among the nodes that the receiver accepts.
    UNKNOWN_NODE = 4005
    # An envelope's sender or receiver doesn't match the connection.
    MISADDRESSED_ENVELOPE = 4006
    # No hello has arrived within the timeout.
    NO_HELLO = 4007
    INTERNAL_ERROR = 4008
    # The node has a member's id, but a different data directory or an outdated copy of the right directory.
    DATA_DIR_CONFLICT = 4009
    # ``raftkv recover`` has created the receiver's cluster from the sender's.
    CLUSTER_REPLACED = 4010


@dataclass(frozen=True, slots=True)
class KnownPeerState:
    """What this node knows about the sender of a hello."""

    # The sender's latest incarnation in the log, if any.
    registered_incarnation: Incarnation | None = None
    # The sender's incarnation that most recently connected to this process.
    last_connected_incarnation: Incarnation | None = None
    # The highest committed log index that the sender has acknowledged to this process.
    acknowledged_index: int = 0
    # A later incarnation that connected while an earlier one was still alive, and so must have
    # been started from a copy of the data directory.
    cloned_incarnation: Incarnation | None = None
    # The incarnation that was connected until a later one connected.
    superseded_incarnation: Incarnation | None = None

    def highest_incarnation_number(self, directory_id: str) -> int:
        """Return the highest known incarnation number for the data directory with this id, or 0 if none."""
        numbers = [
            incarnation.number
            for incarnation in (self.registered_incarnation, self.last_connected_incarnation)
            if incarnation is not None and incarnation.directory_id == directory_id
        ]
        return max(numbers, default=0)


@dataclass(frozen=True, slots=True)
class CloseReason:
    """Why a connection is closed. ``reason`` is a one-line message for the *rejected* node's operator."""

    code: CloseCode
    reason: str

    @property
    def encoded_reason(self) -> bytes:
        """``reason`` as UTF-8, truncated at a character boundary to fit in a close frame."""
        truncated = self.reason.encode("utf-8", "replace")[:_MAX_REASON_BYTES]
        return truncated.decode("utf-8", "ignore").encode()


STOPPING = CloseReason(CloseCode.STOPPING, "this node is stopping")


class LinkRejected(Exception):
    """A connection was rejected: by the other node if ``by_peer`` is true, and otherwise by this node."""

    def __init__(self, close_reason: CloseReason, *, by_peer: bool) -> None:
        super().__init__(close_reason.reason)
        self.close_reason = close_reason
        self.by_peer = by_peer


def find_hello_rejection(
    hello: Hello,
    local_hello: Hello,
    allowed_nodes: Container[NodeId],
    known_now: KnownPeerState = KnownPeerState(),
    known_before: KnownPeerState = KnownPeerState(),
) -> CloseReason | None:
    """Return the reason to reject the sender of ``hello``, or None to accept it.

    Args:
        hello: The hello that was received.
        local_hello: This node's hello.
        allowed_nodes: The admissible nodes when listening, or the expected peer when connecting.
        known_now: What this node currently knows about the sender.
        known_before: What this node knew about the sender before ``hello`` was sent.
    """
    return (
        _find_version_rejection(hello, local_hello)
        or _find_identity_rejection(hello, local_hello, allowed_nodes)
        or _find_incarnation_rejection(hello, local_hello.node_id, known_now, known_before)
    )


def _find_version_rejection(hello: Hello, local_hello: Hello) -> CloseReason | None:
    """Check that the two nodes have a protocol version in common."""
    local_id = local_hello.node_id
    sender = hello.node_id
    local_min, local_max = local_hello.version_range
    sender_min, sender_max = hello.version_range
    if local_max < sender_min:
        outdated_node = local_id
    elif sender_max < local_min:
        outdated_node = sender
    else:
        return None
    return CloseReason(
        CloseCode.INCOMPATIBLE_VERSION,
        f"{local_id} supports protocol {_format_version_range(local_hello.version_range)}, "
        f"{sender} {_format_version_range(hello.version_range)}: "
        f"upgrade {outdated_node}, one release at a time",
    )


def _find_identity_rejection(
    hello: Hello, local_hello: Hello, allowed_nodes: Container[NodeId]
) -> CloseReason | None:
    """Check that the hello is meant for this node, and comes from an allowed peer in the same cluster."""
    local_id = local_hello.node_id
    sender = hello.node_id
    if hello.cluster_id != local_hello.cluster_id:
        return CloseReason(
            CloseCode.WRONG_CLUSTER,
            f"{local_id} belongs to cluster {local_hello.cluster_id}, not {hello.cluster_id}",
        )
    is_from_this_node = sender == local_id and hello.directory_id == local_hello.directory_id
    if is_from_this_node and hello.receiver != local_id:
        # This node tried to connect to another member, and reached itself at that member's address.
        intended_peer = hello.receiver
        return CloseReason(
            CloseCode.DUPLICATE_NODE_ID,
            f"{local_id} has the address of the member {intended_peer}. If it replaces {intended_peer}, run: "
            f"raftkv member remove {intended_peer}",
        )
    if sender == local_id:
        return CloseReason(
            CloseCode.DUPLICATE_NODE_ID,
            f"{local_id} is this node's own id: two nodes have it, or it connected to itself",
        )
    if hello.receiver != local_id:
        return CloseReason(CloseCode.WRONG_NODE, f"this is {local_id}, not {hello.receiver}")
    if sender not in allowed_nodes:
        return CloseReason(CloseCode.UNKNOWN_NODE, f"{local_id} doesn't accept {sender}")
    return None


def _find_incarnation_rejection(
    hello: Hello, local_id: NodeId, known_now: KnownPeerState, known_before: KnownPeerState
) -> CloseReason | None:
    """Check that the sender hasn't restarted since its hello, and that it runs on the right data."""
    sender = hello.node_id
    highest_number_before = known_before.highest_incarnation_number(hello.directory_id)
    highest_number_now = known_now.highest_incarnation_number(hello.directory_id)
    restarted_during_handshake = highest_number_before <= hello.incarnation_number < highest_number_now
    if restarted_during_handshake:
        # The sending process has probably exited, so don't report a data directory conflict yet. If it is
        # still running, its next hello reaches the check below.
        return CloseReason(CloseCode.STOPPING, f"this hello is outdated: {sender} has restarted since")
    if reason := _find_data_dir_conflict(hello, known_now, known_before):
        return CloseReason(
            CloseCode.DATA_DIR_CONFLICT, format_data_dir_rejection_prefix(local_id, sender) + reason
        )
    return None


def _find_data_dir_conflict(
    hello: Hello, known_now: KnownPeerState, known_before: KnownPeerState
) -> str | None:
    """Return why the sender's data directory may lack votes or entries of the member with its id, or None."""
    registered = known_now.registered_incarnation
    last_connected = known_now.last_connected_incarnation
    incarnation_ids = dict(hello.recent_incarnations)

    # The sender must be the registered incarnation, or a later start from the same data.
    if registered is not None:
        reason = find_incarnation_conflict(registered, hello.current_incarnation, incarnation_ids)
        if reason:
            return reason

    # The remaining checks compare with an earlier connection from the same data directory.
    if last_connected is None or last_connected.directory_id != hello.directory_id:
        return None

    # The sender must still have the entries that it has acknowledged.
    acknowledged_index = known_now.acknowledged_index
    if hello.current_incarnation == last_connected:
        # A later acknowledgement on another connection can overtake the hello, and the sender would then seem
        # to have lost entries. Only ``known_before`` is guaranteed to predate the hello.
        acknowledged_index = min(acknowledged_index, known_before.acknowledged_index)
    if hello.last_index < acknowledged_index:
        return f"older copy of its data directory: it has acknowledged entry {acknowledged_index}"

    registered_number = 0 if registered is None else registered.number
    if (clone := known_now.cloned_incarnation) is not None:
        is_clone_unregistered = registered_number < clone.number
        sender_has_clone_data = incarnation_ids.get(clone.number) == clone.id
        if is_clone_unregistered and sender_has_clone_data:
            return "another process was started from a copy of its directory"

    # The log decides which of two copies is the member, regardless of the order in which they connected.
    is_log_at_least_as_recent = registered_number >= last_connected.number
    if is_log_at_least_as_recent or _is_sender_registered(hello, registered):
        return None

    # The log has neither of them yet. If the earlier one is still alive, the later one is the copy.
    if hello.current_incarnation == known_now.superseded_incarnation:
        return None

    # Otherwise, the sender must be ``last_connected``, or a later start from the same data.
    return find_incarnation_conflict(last_connected, hello.current_incarnation, incarnation_ids) or None


def _is_sender_registered(hello: Hello, registered: Incarnation | None) -> bool:
    # The log also records an incarnation's memory limit. A hello doesn't, so compare without it.
    return registered is not None and replace(registered, memory_bytes=0) == hello.current_incarnation


def _format_version_range(versions: tuple[int, int]) -> str:
    oldest, newest = versions
    return f"{oldest}" if oldest == newest else f"{oldest}-{newest}"
