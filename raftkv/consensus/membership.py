"""Cluster memberships: their encoding, their history in the log, and the effect of each kind of change.

The Raft paper calls a membership a *configuration*. This module only computes values; ``changes.py`` decides
when the leader makes a change.

A membership takes effect on a node as soon as its entry is in that node's log, committed or not (section 6).
If the entry is truncated, the node reverts to the previous membership.

The encoding is plain text with one record per line, always in this order::

    membership 1
    voters n1 n2 n4
    outgoing n1 n2 n3
    learner n5 promote n1
    address n1 10.0.0.1:7101
    run n1 0f1e2d3c4b5a6978 7 a1b2c3d4e5f60718 2147483648
    cluster 1122334455667788 99aabbccddeeff00

- The first line gives the format version. ``voters`` is always present.
- ``outgoing`` lists the old voters during joint consensus.
- ``learner`` gives the id of a non-voting member, a mode, and optionally the voter that it will replace. The
  mode is ``stay`` (remain a learner), ``promote`` (become a voter once caught up) or ``force`` (the same, but
  without checking whether the replaced voter can be spared).
- ``run`` gives a node's ``Incarnation``, which identifies its last registered start: the data directory id,
  the incarnation number, the incarnation id (``-`` if the number is 0), and any memory limit in bytes.
- ``cluster`` gives this cluster's id, followed by the ids of its predecessors (``lineage.py``).

The encoding is canonical: equal memberships encode to the same bytes.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from raftkv.consensus.incarnations import find_incarnation_conflict
from raftkv.consensus.types import (
    AddLearner,
    Entry,
    EntryKind,
    Incarnation,
    Index,
    InvariantViolation,
    Learner,
    Membership,
    MembershipChange,
    NodeId,
    PromoteLearner,
    RegisterIncarnation,
    RemoveMember,
    UpdateAddress,
)

MAX_MEMBERS = 64

# Enough for a DNS name of 255 characters, a colon and a port.
MAX_ADDRESS_CHARS = 262

MAX_ID_CHARS = 64

# The maximum number of ids in the ``cluster`` line. Only the newest are retained.
MAX_CLUSTER_IDS = 32

# Enough for any signed 64-bit integer.
_MAX_NUMBER_DIGITS = 19

_FORMAT_HEADER = "membership 1"
_ID_CHARS = frozenset("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-")


# -- encoding ----------------------------------------------------------------------------------------------


def encode_membership(membership: Membership) -> bytes:
    lines = [_FORMAT_HEADER, " ".join(("voters", *membership.voters))]
    if membership.outgoing:
        lines.append(" ".join(("outgoing", *membership.outgoing)))
    for learner in membership.learners:
        replaces = () if learner.replaces is None else (learner.replaces,)
        if learner.is_forced:
            mode = "force"
        elif learner.promote:
            mode = "promote"
        else:
            mode = "stay"
        lines.append(" ".join(("learner", learner.node, mode, *replaces)))
    lines += [f"address {node} {address}" for node, address in membership.addresses]
    for node, incarnation in membership.incarnations:
        memory = f" {incarnation.memory_bytes}" if incarnation.memory_bytes else ""
        incarnation_id = incarnation.id or "-"
        lines.append(f"run {node} {incarnation.directory_id} {incarnation.number} {incarnation_id}{memory}")
    if membership.cluster_ids:
        lines.append(" ".join(("cluster", *membership.cluster_ids)))
    return "\n".join(lines).encode()


@lru_cache(maxsize=64)
def decode_membership(data: bytes) -> Membership:
    """Decode a membership.

    Raises ValueError for any input that ``encode_membership`` wouldn't produce, including invalid ids and
    addresses.
    """
    header, *lines = data.decode().split("\n")
    if header != _FORMAT_HEADER:
        raise ValueError(f"a membership must begin with {_FORMAT_HEADER!r}, not {header[:40]!r}")
    voters: tuple[NodeId, ...] = ()
    outgoing: tuple[NodeId, ...] = ()
    learners: list[Learner] = []
    addresses: list[tuple[NodeId, str]] = []
    incarnations: list[tuple[NodeId, Incarnation]] = []
    cluster_ids: tuple[str, ...] = ()
    for line in lines:
        match line.split(" "):
            case ["voters", *names]:
                voters = _check_ids(names)
            case ["outgoing", *names]:
                outgoing = _check_ids(names)
            case ["learner", name, ("promote" | "stay") as mode]:
                learners.append(Learner(check_id(name), promote=mode == "promote"))
            case ["learner", name, ("promote" | "force" | "stay") as mode, replaces]:
                learners.append(
                    Learner(
                        check_id(name),
                        promote=mode != "stay",
                        replaces=check_id(replaces),
                        is_forced=mode == "force",
                    )
                )
            case ["address", name, address]:
                addresses.append((check_id(name), check_address(address)))
            case ["run", name, directory_id, number, raw_id, *memory] if _are_valid_numbers(number, *memory):
                incarnation_id = "" if raw_id == "-" else check_id(raw_id)
                memory_bytes = int(memory[0]) if memory else 0
                incarnation = Incarnation(check_id(directory_id), int(number), incarnation_id, memory_bytes)
                incarnations.append((check_id(name), incarnation))
            case ["cluster", *ids] if len(ids) <= MAX_CLUSTER_IDS:
                cluster_ids = _check_ids(ids)
            case _:
                raise ValueError(f"unknown line in a membership: {line[:80]!r}")
    membership = Membership(
        voters, outgoing, tuple(learners), tuple(addresses), tuple(incarnations), cluster_ids
    )
    if len(membership.members) > MAX_MEMBERS:
        raise ValueError(f"{len(membership.members)} members exceed the limit of {MAX_MEMBERS}")
    if encode_membership(membership) != data:
        raise ValueError("a membership has lines that are out of order or repeated")
    return membership


def _are_valid_numbers(*words: str) -> bool:
    return all(word.isdecimal() and len(word) <= _MAX_NUMBER_DIGITS for word in words)


def _check_ids(words: Iterable[str]) -> tuple[NodeId, ...]:
    return tuple(check_id(word) for word in words)


def check_id(name: str) -> NodeId:
    """Return ``name`` if it is a valid node id, or raise ValueError. Other ids have the same syntax."""
    if not 0 < len(name) <= MAX_ID_CHARS or not _ID_CHARS.issuperset(name):
        raise ValueError(f"invalid id {name[:80]!r}: use 1-{MAX_ID_CHARS} of A-Z a-z 0-9 . _ -")
    return NodeId(name)


def check_address(address: str) -> str:
    """Return ``address`` if its length and characters are valid, or raise ValueError. It isn't parsed."""
    if not 0 < len(address) <= MAX_ADDRESS_CHARS or not all("!" <= char <= "~" for char in address):
        raise ValueError(f"invalid address {address[:80]!r}: use 1-{MAX_ADDRESS_CHARS} printable characters")
    return address


# -- history in the log ------------------------------------------------------------------------------------


class IndexedMembership(NamedTuple):
    """A membership and the log index at which it takes effect."""

    start_index: Index
    membership: Membership


class MembershipHistory:
    """The sequence of memberships, each with the log index at which it takes effect.

    The first is the initial membership or the snapshot's. The rest come from CONFIG entries in the log.
    """

    __slots__ = ("_history", "current")

    def __init__(self, initial: Membership, start_index: Index, later_entries: Iterable[Entry] = ()) -> None:
        """Start with ``initial`` at ``start_index``, followed by the memberships in ``later_entries``."""
        # Oldest first, and never empty.
        self._history = [IndexedMembership(start_index, initial)]

        # The last membership in ``_history``, cached because every message needs it.
        self.current = initial
        self.add_entries(later_entries)

    @property
    def current_start_index(self) -> Index:
        """The index at which the current membership took effect."""
        return self._history[-1].start_index

    @property
    def first_index(self) -> Index:
        """The first index at which the membership is known."""
        return self._history[0].start_index

    def membership_at(self, index: Index) -> Membership:
        """Return the membership in effect at ``index``, which must be at least ``first_index``."""
        return self.memberships_from(index)[0]

    def indexed_membership_at(self, index: Index) -> IndexedMembership:
        """Return the membership in effect at ``index``, with its start index."""
        return self._history[self._find_position(index)]

    def memberships_from(self, index: Index) -> list[Membership]:
        """Return the membership in effect at ``index``, followed by all later memberships."""
        return [membership for _, membership in self._history[self._find_position(index) :]]

    def find_join_index(self, node: NodeId, directory_id: str) -> Index | None:
        """Return the index at which ``node`` last became a member, even if it has since been removed.

        The result is at least ``first_index``. It is None if no known membership includes the node, or if
        that member was an earlier node with the same id but a different data directory.
        """
        join_index = None
        for start_index, membership in reversed(self._history):
            if node in membership.members:
                incarnation = membership.get_incarnation(node)
                if incarnation is not None and incarnation.directory_id != directory_id:
                    return None
                join_index = start_index
            elif join_index is not None:
                break
        return join_index

    def _find_position(self, index: Index) -> int:
        """Return the list position of the membership in effect at ``index``."""
        position = len(self._history) - 1
        while self._history[position].start_index > index:
            position -= 1
            if position < 0:
                raise InvariantViolation(f"the membership at {index} was requested, but is no longer known")
        return position

    def add_entries(self, entries: Iterable[Entry]) -> None:
        """Record the memberships in ``entries``, which were appended to the log."""
        for entry in entries:
            if entry.kind is EntryKind.CONFIG:
                try:
                    self.current = decode_membership(entry.data)
                except ValueError as error:
                    raise InvariantViolation(
                        f"entry {entry.index} has no valid membership: {error}"
                    ) from None
                self._history.append(IndexedMembership(entry.index, self.current))

    def truncate(self, index: Index) -> None:
        """Drop the memberships at or after ``index`` after a log truncation, restoring the previous one."""
        while len(self._history) > 1 and self._history[-1].start_index >= index:
            self._history.pop()
            self.current = self._history[-1].membership

    def compact(self, index: Index) -> None:
        """Drop the memberships that were superseded at or before ``index``, the new log boundary."""
        while len(self._history) > 1 and self._history[1].start_index <= index:
            del self._history[0]


# -- the effect of changes ---------------------------------------------------------------------------------


class ChangeRejectedError(Exception):
    """A membership change is not allowed. The message gives the reason."""


def apply_change(current: Membership, change: MembershipChange, *, force: bool = False) -> Membership:
    """Return the membership that results from ``change``, or raise ``ChangeRejectedError``.

    ``current`` must not be joint. The result equals ``current`` if the change has no effect. ``force`` only
    affects an ``AddLearner``: the learner may have another member's address, and if it replaces a voter, it
    gets the mode ``force`` instead of ``promote``.
    """
    match change:
        case AddLearner():
            return _add_learner(current, change, force=force)
        case PromoteLearner(node):
            learner = current.get_learner(node)
            if learner is not None:
                return promote_learner(current, learner)
            if node not in current.voters:
                raise ChangeRejectedError(f"{node} is not a member; add it first")
            return current
        case RemoveMember(node):
            return _remove_member(current, node)
        case UpdateAddress(node, address):
            if node not in current.members:
                raise ChangeRejectedError(f"{node} is not a member, so its address can't be changed")
            return _replace_fields(current, addresses=dict(current.addresses) | {node: address})
        case RegisterIncarnation():
            return _register_incarnation(current, change)


def enter_joint(current: Membership, target: Membership) -> Membership:
    """Return the joint membership C_old,new that leads to ``target``, or ``target`` if no voters change."""
    if target.voters == current.voters:
        return target
    addresses = dict(current.addresses) | dict(target.addresses)
    incarnations = dict(current.incarnations) | dict(target.incarnations)
    return _replace_fields(target, outgoing=current.voters, addresses=addresses, incarnations=incarnations)


def leave_joint(membership: Membership) -> Membership:
    """Return C_new, the membership that ends joint consensus by dropping the outgoing voters."""
    return _replace_fields(membership, outgoing=())


def promote_learner(current: Membership, learner: Learner) -> Membership:
    """Return a membership in which ``learner`` is a voter and any voter that it replaces is removed."""
    voters = ({*current.voters} | {learner.node}) - {learner.replaces}
    learners = [other for other in current.learners if other != learner]
    return _replace_fields(current, voters=voters, learners=learners)


def _add_learner(current: Membership, change: AddLearner, *, force: bool) -> Membership:
    node = change.node
    replaces = change.replaces
    current_address = current.get_address(node)
    if node in current.members and current_address != change.address:
        raise ChangeRejectedError(
            f"{node} is already a member, with the address {current_address or 'that it was started with'}"
        )
    if node in current.voters and replaces not in current.voters:
        # The change is already complete: the node is a voter, and any voter that it replaces is gone.
        return current
    if replaces is not None and (node in current.voters or replaces == node):
        raise ChangeRejectedError(f"{node} can't replace {replaces}: only a new member can replace another")
    if replaces is not None and replaces not in current.voters:
        raise ChangeRejectedError(f"{replaces} can't be replaced: it is not a voter")
    if node not in current.members and len(current.members) >= MAX_MEMBERS:
        raise ChangeRejectedError(f"a cluster has at most {MAX_MEMBERS} members")
    if node not in current.members and not force:
        for other, address in current.addresses:
            if other != replaces and address.lower() == change.address.lower():
                raise ChangeRejectedError(
                    f"{node} can't be added: {address} is the peer address of {other}. Give the new node's "
                    f"own address. If it takes the place of {other}, replace or remove {other}"
                )
    learners = [learner for learner in current.learners if learner.node != node]
    learners.append(Learner(node, change.promote, replaces, is_forced=force and change.promote))
    return _replace_fields(
        current, learners=learners, addresses=dict(current.addresses) | {node: change.address}
    )


def _register_incarnation(current: Membership, change: RegisterIncarnation) -> Membership:
    node = change.node
    incarnation = change.incarnation
    if node not in current.members:
        raise ChangeRejectedError(f"{node} is not a member")
    registered = current.get_incarnation(node)
    if registered is not None and (reason := find_incarnation_conflict(registered, incarnation)):
        raise ChangeRejectedError(f"{node} can't be registered: {reason}")
    addresses = dict(current.addresses) | {node: change.address}
    return _replace_fields(
        current, addresses=addresses, incarnations=dict(current.incarnations) | {node: incarnation}
    )


def _remove_member(current: Membership, node: NodeId) -> Membership:
    if node not in current.members:
        return current
    if current.voters == (node,):
        raise ChangeRejectedError(f"{node} is the last voter and can't be removed")
    return _replace_fields(
        current,
        voters={*current.voters} - {node},
        learners=[learner for learner in current.learners if learner.node != node],
    )


def _replace_fields(
    current: Membership,
    *,
    voters: Iterable[NodeId] | None = None,
    outgoing: Iterable[NodeId] | None = None,
    learners: Iterable[Learner] | None = None,
    addresses: dict[NodeId, str] | None = None,
    incarnations: dict[NodeId, Incarnation] | None = None,
) -> Membership:
    """Return a copy of ``current`` with the given fields replaced.

    The copy omits the addresses and incarnations of non-members, and clears ``Learner.replaces`` where that
    node is no longer a voter.
    """
    if voters is None:
        voters = current.voters
    if outgoing is None:
        outgoing = current.outgoing
    if learners is None:
        learners = current.learners
    if addresses is None:
        addresses = dict(current.addresses)
    if incarnations is None:
        incarnations = dict(current.incarnations)

    new_voters = tuple(sorted(voters))
    outgoing_voters = tuple(outgoing)
    new_learners = tuple(
        learner if learner.replaces in new_voters else Learner(learner.node, learner.promote)
        for learner in sorted(learners, key=lambda learner: learner.node)
    )
    members = {*new_voters, *outgoing_voters, *[learner.node for learner in new_learners]}
    return Membership(
        voters=new_voters,
        outgoing=outgoing_voters,
        learners=new_learners,
        addresses=tuple((node, addresses[node]) for node in sorted(addresses) if node in members),
        incarnations=tuple((node, incarnations[node]) for node in sorted(incarnations) if node in members),
        cluster_ids=current.cluster_ids,
    )
