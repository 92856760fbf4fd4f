"""The rules by which initial members create a cluster. This module does no I/O.

The initial members are the nodes in ``--cluster``. The first of them by id is the *creator*. When all initial
members have told it that they are empty, or restored from the same data, it draws the cluster's id and
creates the first log entries: the members with their data directories, and the feature level. It also sets
the first revision of restored data, which depends on its clock.

Why the same data directories never form two clusters:

- The creator has the first entries on its own disk before it sends them, and a directory belongs to one
  cluster for ever.
- An initial member only accepts first entries that list its own directory. A creator that lost its disk has
  another directory, and a member that accepted its first attempt isn't empty any more.

An initial member that comes late asks the same question, and any member answers: with the first entries if
its directory is listed and was never started in the cluster, else with why it is rejected.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import msgspec

from raftkv.config import Config
from raftkv.consensus.lineage import new_lineage
from raftkv.consensus.log import Log
from raftkv.consensus.membership import (
    check_address,
    check_name,
    decode_membership,
    encode_membership,
)
from raftkv.consensus.types import EntryKind, Incarnation, Index, Membership, NodeId
from raftkv.state_machine.commands.commands import BatchId, Level, encode, encode_batch
from raftkv.state_machine.commands.features import FEATURE_LEVEL
from raftkv.state_machine.store.row import MAX_REVISION
from raftkv.storage.bootstrap import InitialClusterState
from raftkv.storage.identity import NodeIdentity

_MAX_TEXT_CHARS = 2048


@dataclass(frozen=True, slots=True)
class InitialMember:
    """An initial member that doesn't belong to a cluster yet, as it describes itself."""

    node: NodeId

    # The random id of its data directory.
    directory: str

    # Its peer address.
    address: str

    # The ids in its --cluster, sorted.
    initial_members: tuple[NodeId, ...]

    # The checksum of the data that it was restored from, or "" if it is empty.
    checksum: str

    # The highest feature level that it supports.
    level: int

    restore: str = ""
    """The mark of the restore that it has made by itself (``restoring.py``), or ""."""
    moment: str = ""
    """The ``time`` of that restore's ``RestorePoint``."""


@dataclass(frozen=True, slots=True)
class RestorePoint:
    """The moment of a backup that a node has restored by itself."""

    time: str
    """The time in UTC, as text that sorts by time. It is "" if the backup has only one moment."""
    is_end: bool
    """Whether the backup was restored to its end, which may include writes after ``time``."""


@dataclass(frozen=True, slots=True)
class BootstrapRejected:
    """The cluster exists already, and doesn't accept the initial member as it is."""

    cluster_id: str
    reason: str

    # The URL of the member that answered, as other nodes reach it.
    client_url: str

    # Whether the initial member's id belongs to a member that has joined.
    is_member: bool


BootstrapMessage = InitialMember | InitialClusterState | BootstrapRejected


# -- initial members among themselves --------------------------------------------------------------------


def build_local_member(
    config: Config, identity: NodeIdentity, moment: RestorePoint | None = None
) -> InitialMember:
    """Return the description of this node for the other initial members."""
    data = identity.starting_data
    return InitialMember(
        node=config.node_id,
        directory=identity.directory,
        address=config.peer_address,
        initial_members=tuple(sorted(config.cluster)),
        checksum="" if data is None else data.checksum,
        level=FEATURE_LEVEL,
        restore="" if moment is None else config.restore_mark,
        moment="" if moment is None else moment.time,
    )


def cluster_creator_id(initial_member: InitialMember) -> NodeId:
    return initial_member.initial_members[0]


def find_blocking_members(
    own: InitialMember, answers: Mapping[NodeId, InitialMember | str]
) -> dict[NodeId, str]:
    """Return the reason for each initial member that delays the creation of the cluster. ``answers`` has each
    other member's answer, or the reason why there is none.
    """
    reasons: dict[NodeId, str] = {}
    for node in own.initial_members:
        answer = own if node == own.node else answers.get(node, "not asked yet")
        if isinstance(answer, str):
            reasons[node] = answer
        elif answer.initial_members != own.initial_members:
            theirs = ", ".join(answer.initial_members)
            reasons[node] = f"its --cluster lists other members ({theirs}): use the same list on all nodes"
        elif answer.restore != own.restore:
            reasons[node] = "its --restore options differ from this node's: use the same on all nodes"
        elif answer.checksum != own.checksum and answer.moment != own.moment:
            reasons[node] = "it has restored another moment: the members will agree on one"
        elif answer.checksum != own.checksum:
            reasons[node] = (
                "its restored data differs from this node's: restore the same backup, with the same options, "
                "to empty directories of all members"
            )
    return reasons


def choose_common_restore_time(
    initial_members: Sequence[InitialMember], own: RestorePoint, *, latest: bool
) -> str | None:
    """Return the moment that this node must restore instead of its ``own``, or None. ``initial_members`` are
    all initial members, which have made the same restore. With ``latest``, the restore is of the backup's
    end, and the latest moment wins. Otherwise the earliest wins, because an age counts from when the first
    member began.
    """
    common = (max if latest else min)(each.moment for each in initial_members)
    if not common or len({each.checksum for each in initial_members}) == 1:
        return None
    return common if own.is_end or own.time != common else None


def build_new_cluster(
    initial_members: Sequence[InitialMember],
    cluster_id: str,
    former_ids: Sequence[str],
    min_revision: int = 0,
    replaces: Sequence[str] = (),
) -> InitialClusterState:
    """Return the new cluster of all ``initial_members``, with its first entries. ``former_ids`` is the
    lineage of their starting data. ``replaces`` has the clusters that ran on these nodes, newest first.
    """
    addresses = {str(each.node): each.address for each in initial_members}
    plain = Membership.from_voters(*addresses, addresses=addresses)
    membership = Membership(
        plain.voters,
        addresses=plain.addresses,
        incarnations=tuple(
            sorted((each.node, Incarnation(each.directory, 0, "")) for each in initial_members)
        ),
        cluster_ids=new_lineage(cluster_id, former_ids, replaces),
    )
    entries = [(EntryKind.CONFIG, encode_membership(membership))]
    level = min(each.level for each in initial_members)

    # The batch is named after the creator's directory before its first start, so that no other batch can have
    # the same id.
    name = BatchId(min(initial_members, key=lambda each: each.node).directory, 0, 1, 1)
    entries.append((EntryKind.BATCH, encode_batch(name, [encode(Level(level))])))
    return InitialClusterState(cluster_id, dict(plain.addresses), tuple(entries), min_revision)


def is_listed_in_cluster(beginning: InitialClusterState, initial_member: InitialMember) -> bool:
    """Whether ``initial_member`` may accept ``beginning``: either the first entries name its directory, or
    there are no entries, which leaves that check to the members.
    """
    if not beginning.entries:
        return True
    run = decode_membership(beginning.entries[0][1]).get_incarnation(initial_member.node)
    return run is not None and run.directory == initial_member.directory


# -- a member, asked by an initial member ----------------------------------------------------------------


def decide_admission(
    initial_member: InitialMember,
    memberships: Sequence[Membership],
    cluster_id: str,
    *,
    client_url: str,
    has_started: bool,
    log: Log,
) -> InitialClusterState | BootstrapRejected | None:
    """Return a member's answer to an initial member. ``memberships`` are those that may be the committed
    membership, with the latest last. ``has_started`` says whether the member has met the initial member's
    directory in this cluster.

    Returns None if the initial member must ask again. A rejected node stops, so a membership that may still
    be undone isn't enough to reject it.
    """
    membership = memberships[-1]
    found = _find_rejection_reason(initial_member, membership, has_started=has_started)
    if found is not None:
        if any(
            _find_rejection_reason(initial_member, each, has_started=has_started) is None
            for each in memberships
        ):
            return None
        reason, is_member = found
        return BootstrapRejected(cluster_id, reason, client_url, is_member=is_member)
    entries: tuple[tuple[EntryKind, bytes], ...] = ()
    if not log.boundary.index and not initial_member.checksum:
        first = log.slice(Index(1), _MAX_TEXT_CHARS * 16)
        entries = tuple((each.kind, each.data) for each in first if each.term == first[0].term)
    return InitialClusterState(cluster_id, dict(membership.addresses), entries)


def _find_rejection_reason(
    initial_member: InitialMember, membership: Membership, *, has_started: bool
) -> tuple[str, bool] | None:
    """Return why an initial member can't join, and whether its id is a member's. Returns None if
    it can join.
    """
    node = initial_member.node
    known = membership.get_incarnation(initial_member.node)
    if node not in membership.members:
        return f"{node} is not a member of it", False

    # Started with --cluster, this node would wait for initial members that no longer answer.
    if known is None:
        return f"{node} was added to it later", False
    if known.directory != initial_member.directory:
        return f"another data directory is registered for {node}", True
    if known.number or has_started:
        return f"{node} has started in it before, and its data directory is empty or an older copy now", True
    return None


def format_rejection_advice(
    rejected: BootstrapRejected, initial_member: InitialMember, former_ids: Sequence[str] = ()
) -> str:
    """Return what the operator of a rejected initial member must do. ``former_ids`` are the ids of the
    clusters that its data comes from.
    """
    node = initial_member.node
    url = rejected.client_url
    address = initial_member.address
    if rejected.cluster_id in former_ids:
        return (
            f"This node was restored from a backup of cluster {rejected.cluster_id}, which is still running "
            f"at {url} . Stop all nodes of that cluster, then start this node again. Nothing was changed"
        )
    text = f"Cluster {rejected.cluster_id} exists already, and {rejected.reason}. "

    # Without --cluster, a node that listens on all interfaces doesn't know its own address.
    join = f"--join {url} instead of --cluster, set --advertise-peer {address}"
    if rejected.is_member:
        new = f"{node}-{initial_member.directory[:4]}"
        text += (
            f"If {node} has run before, start it with its former --data-dir. "
            f"If the data of {node} is lost, replace the member: start this node with --id {new} and "
            f"{join}, and run: raftkv member replace {node} {new} {address} --endpoints {url} . "
            f"If it must keep its id, keep --cluster, and add --join {url} --add-self . "
            "Both ways need a quorum of the others. If that is lost for good, see raftkv recover --help"
        )
    else:
        text += (
            f"To let it join, start this node with {join}, and run: "
            f"raftkv member add {node} {address} --endpoints {url}"
        )
    return f"{text} . To create a new cluster instead, stop that one and use empty data directories"


# -- as bytes ----------------------------------------------------------------------------------------------


# These names are sent to other nodes, so never change them.
_MESSAGE_KINDS: dict[type, str] = {
    InitialMember: "initial_member",
    InitialClusterState: "beginning",
    BootstrapRejected: "rejected",
}


def encode_bootstrap_message(answer: BootstrapMessage) -> bytes:
    document: dict[str, Any] = {"kind": _MESSAGE_KINDS[type(answer)], **asdict(answer)}
    if isinstance(answer, InitialClusterState):
        document["entries"] = [[int(kind), b64encode(data).decode()] for kind, data in answer.entries]
        if not answer.min_revision:
            # The released format omits this field if it is 0.
            del document["min_revision"]
    elif isinstance(answer, InitialMember) and not answer.restore:
        del document["restore"], document["moment"]
    return msgspec.json.encode(document)


def decode_bootstrap_message(data: bytes) -> BootstrapMessage:
    """Decode an answer. Raises ValueError for anything that ``encode_bootstrap_message`` doesn't write."""
    try:
        document = msgspec.json.decode(data)
        kind = document.pop("kind")
        if kind == "initial_member":
            return _parse_initial_member(**document)
        if kind == "rejected":
            return _parse_rejection(**document)
        if kind == "beginning":
            return _parse_new_cluster(**document)
    except (TypeError, KeyError, AttributeError, RecursionError) as error:
        raise ValueError(f"this is not an answer from a raftkv node: {error!r}") from None
    raise ValueError("this is not an answer from a raftkv node")


def _parse_initial_member(
    *,
    node: str,
    directory: str,
    address: str,
    initial_members: list[str],
    checksum: str,
    level: int,
    restore: str = "",
    moment: str = "",
) -> InitialMember:
    known = tuple(_validate_name(each) for each in initial_members)
    if type(level) is not int or not known or list(known) != sorted(set(known)) or node not in known:
        raise ValueError("an initial member names all initial members, sorted, and its level")
    text = _validate_text(checksum)
    return InitialMember(
        _validate_name(node),
        _validate_name(directory),
        _validate_address(address),
        known,
        text,
        level,
        _validate_text(restore),
        _validate_text(moment),
    )


def _parse_rejection(*, cluster_id: str, reason: str, client_url: str, is_member: bool) -> BootstrapRejected:
    return BootstrapRejected(
        _validate_name(cluster_id), _validate_text(reason), _validate_text(client_url), bool(is_member)
    )


def _parse_new_cluster(
    *, cluster_id: str, contacts: dict[str, str], entries: list[list[Any]], min_revision: int = 0
) -> InitialClusterState:
    if type(min_revision) is not int or not 0 <= min_revision <= MAX_REVISION:
        raise ValueError("not a revision")
    found = tuple((EntryKind(kind), b64decode(data, validate=True)) for kind, data in entries)
    if found and found[0][0] is not EntryKind.CONFIG:
        raise ValueError("a log begins with its members")
    for kind, data in found:
        if kind is EntryKind.CONFIG:
            decode_membership(data)
    known = {_validate_name(node): _validate_address(address) for node, address in contacts.items()}
    return InitialClusterState(_validate_name(cluster_id), known, found, min_revision)


def _validate_name(value: Any) -> NodeId:
    return check_name(_validate_text(value))


def _validate_address(value: Any) -> str:
    return check_address(_validate_text(value))


def _validate_text(value: Any) -> str:
    if type(value) is not str or len(value) > _MAX_TEXT_CHARS or not value.isprintable():
        raise ValueError("not a single line of text")
    return value
