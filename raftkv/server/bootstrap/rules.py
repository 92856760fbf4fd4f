"""The messages and decisions by which the nodes in ``--cluster`` form a new cluster. This module does no I/O.

Each of these initial members describes itself to the others. The one with the lowest id is the *creator*.
Once all are empty, or restored from the same data, it generates the cluster id and the first log entries: the
members with their data directories, and the feature level. It also chooses the starting revision of restored
data, which depends on its clock.

A member that missed the creation keeps polling. Any running member admits it if its data directory is listed
and has never been started in the cluster, and rejects it otherwise.

The same data directories never form two clusters, because:

- The creator persists the first entries before it sends them, and a directory that has stored entries never
  leaves its cluster.
- A member accepts the first entries only if they list its own directory. A creator that lost its disk has a
  new directory id, and any member that accepted its first attempt is no longer empty.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any, NamedTuple

import msgspec

from raftkv.config import Config
from raftkv.consensus.lineage import build_lineage
from raftkv.consensus.log import Log
from raftkv.consensus.membership import (
    check_address,
    check_id,
    decode_membership,
    encode_membership,
)
from raftkv.consensus.types import EntryKind, Incarnation, Index, Membership, NodeId
from raftkv.state_machine.commands.commands import BatchId, RaiseFeatureLevel, encode, encode_batch
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from raftkv.state_machine.store.row import MAX_REVISION
from raftkv.storage.bootstrap import InitialClusterState
from raftkv.storage.identity import NodeIdentity

# The length limit of each string in a received message, except for the encoded log entries.
_MAX_TEXT_CHARS = 2048

# How much of the log is read to find the first entries for a late initial member.
_MAX_FIRST_ENTRIES_BYTES = 32 * 1024


@dataclass(frozen=True, slots=True)
class InitialMemberMessage:
    """The message that a member sends about itself until it belongs to a cluster."""

    node: NodeId

    # The random id of the member's data directory.
    directory_id: str

    # The member's peer address.
    address: str

    # The node ids in the member's --cluster option, sorted.
    initial_members: tuple[NodeId, ...]

    # The checksum of the member's restored data, or "" if the member is empty.
    checksum: str

    # The highest feature level that the member supports.
    feature_level: int

    # The fingerprint of the restore that the member ran at startup (``restoring.py``), or "" if none.
    restore_fingerprint: str = ""

    # The ``RestorePoint.time`` of that restore, or "" without a restore.
    restored_time: str = ""


class RestorePoint(msgspec.Struct, frozen=True):
    """The point in time to which a node has restored a backup at startup."""

    # A UTC timestamp that sorts chronologically, or "" if the backup covers a single point in time.
    time: str

    # Whether the backup was restored to its end, which may include writes after ``time``.
    is_end_of_backup: bool = msgspec.field(name="is_end")


@dataclass(frozen=True, slots=True)
class BootstrapRejected:
    """The response to an initial member that an existing cluster doesn't accept in its current state."""

    cluster_id: str
    reason: str

    # The responding member's client URL, as reachable from other nodes.
    client_url: str

    # Whether the requester's node id belongs to a current member that has joined the cluster.
    is_member: bool


BootstrapMessage = InitialMemberMessage | InitialClusterState | BootstrapRejected


# -- creating the cluster ----------------------------------------------------------------------------------


def build_local_member_info(
    config: Config, identity: NodeIdentity, restore_point: RestorePoint | None = None
) -> InitialMemberMessage:
    """Return the message that this node sends to the other initial members."""
    restored_data = identity.starting_data
    return InitialMemberMessage(
        node=config.node_id,
        directory_id=identity.directory,
        address=config.peer_address,
        initial_members=tuple(sorted(config.cluster)),
        checksum="" if restored_data is None else restored_data.checksum,
        feature_level=FEATURE_LEVEL,
        restore_fingerprint="" if restore_point is None else config.restore_mark,
        restored_time="" if restore_point is None else restore_point.time,
    )


def cluster_creator_id(member: InitialMemberMessage) -> NodeId:
    """Return the creator's node id: the lowest id in the member's ``--cluster`` option."""
    return member.initial_members[0]


def find_blocking_members(
    local_member: InitialMemberMessage, responses: Mapping[NodeId, InitialMemberMessage | str]
) -> dict[NodeId, str]:
    """Return the initial members that are blocking the bootstrap, each mapped to the reason.

    ``responses`` maps each other member to its response, or to the reason why there is none.
    """
    reasons: dict[NodeId, str] = {}
    for node in local_member.initial_members:
        response = local_member if node == local_member.node else responses.get(node, "not contacted yet")
        if isinstance(response, str):
            reasons[node] = response
        elif response.initial_members != local_member.initial_members:
            listed = ", ".join(response.initial_members)
            reasons[node] = f"its --cluster lists other members ({listed}): use the same list on all nodes"
        elif response.restore_fingerprint != local_member.restore_fingerprint:
            reasons[node] = "its --restore options differ from this node's: use the same on all nodes"
        elif (
            response.checksum != local_member.checksum
            and response.restored_time != local_member.restored_time
        ):
            reasons[node] = "it has restored a different point in time: the members will agree on one"
        elif response.checksum != local_member.checksum:
            reasons[node] = (
                "its restored data differs from this node's: restore the same backup, with the same options, "
                "to empty directories of all members"
            )
    return reasons


def choose_common_restore_time(
    initial_members: Sequence[InitialMemberMessage], local_point: RestorePoint, *, restores_latest: bool
) -> str | None:
    """Return the time that this node must restore instead of ``local_point``, or None to keep its data.

    ``initial_members`` must contain all initial members, and they must have run the same restore. Suppose
    that two members have different data, from 10:00:00 and from 10:00:05:

    - If the target is the end of the backup (``restores_latest``), the later time wins: 10:00:05.
    - If it is a relative time, such as an hour ago, the earlier time wins: 10:00:00. The hour is thus
      measured from when the first member started restoring.
    """
    times = [member.restored_time for member in initial_members]
    common_time = max(times) if restores_latest else min(times)
    has_identical_data = len({member.checksum for member in initial_members}) == 1
    if not common_time or has_identical_data:
        return None

    # A restore to the end of the backup doesn't stop exactly at its timestamp.
    if local_point.is_end_of_backup or local_point.time != common_time:
        return common_time
    return None


def build_initial_cluster_state(
    initial_members: Sequence[InitialMemberMessage],
    cluster_id: str,
    ancestor_cluster_ids: Sequence[str],
    min_revision: int = 0,
    replaced_cluster_ids: Sequence[str] = (),
) -> InitialClusterState:
    """Build the initial state of a cluster of ``initial_members``, including its first log entries.

    ``ancestor_cluster_ids`` is the lineage of the members' restored data (``consensus/lineage.py``).
    ``replaced_cluster_ids`` lists the clusters that previously ran on these nodes, newest first.
    ``min_revision`` is the lowest revision at which restored data may start, or 0 to keep its revision.
    """
    addresses = {str(member.node): member.address for member in initial_members}
    voters_and_addresses = Membership.from_voters(*addresses, addresses=addresses)
    # Incarnation number 0 means that the member hasn't registered a startup yet.
    incarnations = sorted(
        (member.node, Incarnation(member.directory_id, number=0, id="")) for member in initial_members
    )
    membership = Membership(
        voters_and_addresses.voters,
        addresses=voters_and_addresses.addresses,
        incarnations=tuple(incarnations),
        cluster_ids=build_lineage(cluster_id, ancestor_cluster_ids, replaced_cluster_ids),
    )
    entries = [(EntryKind.CONFIG, encode_membership(membership))]
    feature_level = min(member.feature_level for member in initial_members)

    # The second entry is a command batch that sets the feature level. Its id uses the creator's directory
    # with incarnation 0, which precedes the first startup, so no other batch can have the same id.
    creator = min(initial_members, key=lambda member: member.node)
    batch_id = BatchId(creator.directory_id, incarnation=0, seq=1, low_watermark=1)
    entries.append((EntryKind.BATCH, encode_batch(batch_id, [encode(RaiseFeatureLevel(feature_level))])))
    return InitialClusterState(cluster_id, dict(voters_and_addresses.addresses), tuple(entries), min_revision)


def may_accept_initial_state(
    initial_state: InitialClusterState, initial_member: InitialMemberMessage
) -> bool:
    """Return whether the first entries of ``initial_state`` list the data directory of ``initial_member``.

    A response to a late member may omit the entries (see ``decide_admission``). The result is then True,
    which leaves the check to the running members.
    """
    if not initial_state.entries:
        return True
    _, encoded_membership = initial_state.entries[0]
    incarnation = decode_membership(encoded_membership).get_incarnation(initial_member.node)
    return incarnation is not None and incarnation.directory_id == initial_member.directory_id


# -- admitting a late initial member -----------------------------------------------------------------------


class _RejectionCause(NamedTuple):
    """Why an initial member may not join."""

    # Completes the sentence "Cluster X exists already, and ...".
    reason: str

    # See ``BootstrapRejected.is_member``.
    is_member: bool


def decide_admission(
    initial_member: InitialMemberMessage,
    memberships: Sequence[Membership],
    cluster_id: str,
    *,
    client_url: str,
    has_connected_before: bool,
    log: Log,
) -> InitialClusterState | BootstrapRejected | None:
    """Return a running member's response to a bootstrap request, or None if the requester must retry.

    ``memberships`` lists every membership that may be the committed one, oldest first. A rejected node stops,
    so the requester is rejected only if all of them reject it: the latest may still be rolled back.

    ``has_connected_before`` is whether the requester has already connected to this member, as a node of this
    cluster and with the same data directory.
    """

    def find_cause(membership: Membership) -> _RejectionCause | None:
        return _find_rejection_cause(initial_member, membership, has_connected_before=has_connected_before)

    latest_membership = memberships[-1]
    if (cause := find_cause(latest_membership)) is not None:
        if any(find_cause(membership) is None for membership in memberships):
            return None
        return BootstrapRejected(cluster_id, cause.reason, client_url, is_member=cause.is_member)

    # Include the creator's entries (those of the first term) if possible. Otherwise, the requester gets them
    # through replication.
    entries: tuple[tuple[EntryKind, bytes], ...] = ()
    is_log_compacted = log.boundary.index > 0
    has_restored_data = bool(initial_member.checksum)
    if not is_log_compacted and not has_restored_data:
        first_entries = log.slice(Index(1), _MAX_FIRST_ENTRIES_BYTES)
        entries = tuple(
            (entry.kind, entry.data) for entry in first_entries if entry.term == first_entries[0].term
        )
    return InitialClusterState(cluster_id, dict(latest_membership.addresses), entries)


def _find_rejection_cause(
    initial_member: InitialMemberMessage, membership: Membership, *, has_connected_before: bool
) -> _RejectionCause | None:
    """Return why ``membership`` rejects the initial member, or None if it may join."""
    node = initial_member.node
    incarnation = membership.get_incarnation(node)
    if node not in membership.members:
        return _RejectionCause(f"{node} is not a member of it", is_member=False)

    # A node that was added later can't use --cluster: it would wait for initial members that no longer
    # respond.
    if incarnation is None:
        return _RejectionCause(f"{node} was added to it later", is_member=False)
    if incarnation.directory_id != initial_member.directory_id:
        return _RejectionCause(f"another data directory is registered for {node}", is_member=True)
    has_registered_startup = incarnation.number != 0
    if has_registered_startup or has_connected_before:
        reason = f"{node} has started in it before, and its data directory is empty or an older copy now"
        return _RejectionCause(reason, is_member=True)
    return None


def format_rejection_advice(
    rejection: BootstrapRejected,
    initial_member: InitialMemberMessage,
    ancestor_cluster_ids: Sequence[str] = (),
) -> str:
    """Return the message that tells the operator of a rejected initial member what to do.

    ``ancestor_cluster_ids`` lists the clusters that the node's restored data descends from. URLs and commands
    are followed by a space, so that the period isn't copied with them.
    """
    node = initial_member.node
    url = rejection.client_url
    address = initial_member.address
    if rejection.cluster_id in ancestor_cluster_ids:
        return (
            f"This node was restored from a backup of cluster {rejection.cluster_id}, which is still running "
            f"at {url} . Stop all nodes of that cluster, then start this node again. Nothing was changed"
        )
    text = f"Cluster {rejection.cluster_id} exists already, and {rejection.reason}. "

    # Without --cluster, a node that listens on all interfaces doesn't know its own address.
    join_options = f"--join {url} instead of --cluster, set --advertise-peer {address}"
    if rejection.is_member:
        # Suggest a new node id, with a few characters of the random directory id as a suffix.
        new_id = f"{node}-{initial_member.directory_id[:4]}"
        text += (
            f"If {node} has run before, start it with its former --data-dir. "
            f"If the data of {node} is lost, replace the member: start this node with --id {new_id} and "
            f"{join_options}, and run: raftkv member replace {node} {new_id} {address} --endpoints {url} . "
            f"If it must keep its id, keep --cluster, and add --join {url} --add-self . "
            "Both ways need a quorum of the others. Without one, see raftkv status, and if their data is "
            "permanently lost, see raftkv recover --help"
        )
    else:
        text += (
            f"To let it join, start this node with {join_options}, and run: "
            f"raftkv member add {node} {address} --endpoints {url}"
        )
    return f"{text} . To create a new cluster instead, stop that one and use empty data directories"


# -- wire format -------------------------------------------------------------------------------------------


# These names are sent to other nodes, so never change them.
_MESSAGE_KINDS: dict[type, str] = {
    InitialMemberMessage: "initial_member",
    InitialClusterState: "beginning",
    BootstrapRejected: "rejected",
}
_MESSAGE_TYPES = {kind: message_type for message_type, kind in _MESSAGE_KINDS.items()}

# The fields of ``InitialMemberMessage`` that have another name on the wire.
_WIRE_FIELD_NAMES = {
    "directory_id": "directory",
    "feature_level": "level",
    "restore_fingerprint": "restore",
    "restored_time": "moment",
}


def encode_bootstrap_message(message: BootstrapMessage) -> bytes:
    document: dict[str, Any] = {"kind": _MESSAGE_KINDS[type(message)]}
    for name, value in asdict(message).items():
        document[_WIRE_FIELD_NAMES.get(name, name)] = value
    return msgspec.json.encode(document)


def decode_bootstrap_message(data: bytes) -> BootstrapMessage:
    """Decode a message. Raises ``ValueError`` if it is malformed."""
    try:
        document = msgspec.json.decode(data)
        message_type = _MESSAGE_TYPES[document.pop("kind")]
        names = {_WIRE_FIELD_NAMES.get(field.name, field.name): field.name for field in fields(message_type)}
        values = {names[name]: value for name, value in document.items()}
        message: BootstrapMessage = msgspec.convert(values, message_type)
    except (TypeError, KeyError, AttributeError, RecursionError) as error:
        raise ValueError(f"the message is not from a raftkv node: {error!r}") from None
    for value in values.values():
        if isinstance(value, str) and (len(value) > _MAX_TEXT_CHARS or not value.isprintable()):
            raise ValueError("not a single line of text")
    if isinstance(message, InitialMemberMessage):
        _validate_initial_member(message)
    else:
        check_id(message.cluster_id)
        if isinstance(message, InitialClusterState):
            _validate_initial_cluster_state(message)
    return message


def _validate_initial_member(member: InitialMemberMessage) -> None:
    member_ids = member.initial_members
    if list(member_ids) != sorted(set(member_ids)) or member.node not in member_ids:
        raise ValueError("expected sorted, unique member ids that include the sender")
    for identifier in (*member_ids, member.directory_id):
        check_id(identifier)
    check_address(member.address)


def _validate_initial_cluster_state(state: InitialClusterState) -> None:
    if not 0 <= state.min_revision <= MAX_REVISION:
        raise ValueError("min_revision is not a valid revision")
    if state.entries and state.entries[0][0] is not EntryKind.CONFIG:
        raise ValueError("the first log entry must be a membership")
    for kind, data in state.entries:
        if kind is EntryKind.CONFIG:
            # Decoded only to validate it.
            decode_membership(data)
    for node, address in state.contacts.items():
        check_id(node)
        check_address(address)
