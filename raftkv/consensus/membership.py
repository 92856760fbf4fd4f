"""The membership of a cluster: its encoding, its history in the log, and the effect of each change. This
module has only pure values, and ``changes.py`` has the leader's part.

A membership is in force on a node as soon as its entry is in that node's log, committed or not (section 6).
If the log is truncated, the previous one is in force again.

The encoding is plain text with one fact per line, always in this order::

    membership 1
    voters n1 n2 n4
    outgoing n1 n2 n3
    learner n5 promote n1
    address n1 10.0.0.1:7101
    run n1 0f1e2d3c4b5a6978 7 a1b2c3d4e5f60718 2147483648
    cluster 1122334455667788 99aabbccddeeff00

The first line has the version of the format. ``voters`` is always present. After a learner's id comes
``promote``, ``force`` or ``stay``, and optionally the member that it replaces. A run has a data directory's
id, a number, the id of that start (``-`` with number 0), and its memory in bytes if that is limited. The
encoding is canonical: equal memberships have equal bytes.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache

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

# The longest address is a DNS name of 255 characters, a colon and a port.
MAX_ADDRESS_CHARS = 262

MAX_NAME_CHARS = 64

# A membership keeps the ids of the clusters that its data came from. Only the newest ids are kept.
MAX_CLUSTER_IDS = 32

_FIRST_LINE = "membership 1"
_NAME_CHARS = frozenset("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-")


# -- encoding ----------------------------------------------------------------------------------------------


def encode_membership(membership: Membership) -> bytes:
    lines = [_FIRST_LINE, " ".join(("voters", *membership.voters))]
    if membership.outgoing:
        lines.append(" ".join(("outgoing", *membership.outgoing)))
    for each in membership.learners:
        replaces = () if each.replaces is None else (each.replaces,)
        word = "force" if each.is_forced else "promote" if each.promote else "stay"
        lines.append(" ".join(("learner", each.node, word, *replaces)))
    lines += [f"address {node} {address}" for node, address in membership.addresses]
    for node, run in membership.incarnations:
        memory = f" {run.memory_bytes}" if run.memory_bytes else ""
        lines.append(f"run {node} {run.directory} {run.number} {run.id or '-'}{memory}")
    if membership.cluster_ids:
        lines.append(" ".join(("cluster", *membership.cluster_ids)))
    return "\n".join(lines).encode()


@lru_cache(maxsize=64)
def decode_membership(data: bytes) -> Membership:
    """Decode a membership. Raises ValueError for anything that ``encode_membership`` doesn't write, including
    invalid ids and addresses.
    """
    first, *lines = data.decode().split("\n")
    if first != _FIRST_LINE:
        raise ValueError(f"a membership must begin with {_FIRST_LINE!r}, not {first[:40]!r}")
    voters: tuple[NodeId, ...] = ()
    outgoing: tuple[NodeId, ...] = ()
    learners: list[Learner] = []
    addresses: list[tuple[NodeId, str]] = []
    runs: list[tuple[NodeId, Incarnation]] = []
    cluster_ids: tuple[str, ...] = ()
    for line in lines:
        match line.split(" "):
            case ["voters", *names]:
                voters = _parse_node_ids(names)
            case ["outgoing", *names]:
                outgoing = _parse_node_ids(names)
            case ["learner", name, ("promote" | "stay") as word]:
                learners.append(Learner(check_name(name), word == "promote"))
            case ["learner", name, ("promote" | "force" | "stay") as word, old]:
                learners.append(Learner(check_name(name), word != "stay", check_name(old), word == "force"))
            case ["address", name, address]:
                addresses.append((check_name(name), check_address(address)))
            case ["run", name, directory, number, run_id, *memory] if _are_numbers(number, *memory):
                start = "" if run_id == "-" else check_name(run_id)
                run = Incarnation(check_name(directory), int(number), start, int(memory[0]) if memory else 0)
                runs.append((check_name(name), run))
            case ["cluster", *ids] if len(ids) <= MAX_CLUSTER_IDS:
                cluster_ids = _parse_node_ids(ids)
            case _:
                raise ValueError(f"unknown line in a membership: {line[:80]!r}")
    membership = Membership(voters, outgoing, tuple(learners), tuple(addresses), tuple(runs), cluster_ids)
    if len(membership.members) > MAX_MEMBERS:
        raise ValueError(f"{len(membership.members)} members exceed the limit of {MAX_MEMBERS}")
    if encode_membership(membership) != data:
        raise ValueError("a membership has lines that are out of order or repeated")
    return membership


def _are_numbers(*words: str) -> bool:
    return all(word.isdecimal() and len(word) <= 19 for word in words)


def _parse_node_ids(words: Iterable[str]) -> tuple[NodeId, ...]:
    return tuple(check_name(word) for word in words)


def check_name(name: str) -> NodeId:
    """Return ``name`` as a node id, or raise ValueError."""
    if not 0 < len(name) <= MAX_NAME_CHARS or not _NAME_CHARS.issuperset(name):
        raise ValueError(f"invalid id {name[:80]!r}: use 1-{MAX_NAME_CHARS} of A-Z a-z 0-9 . _ -")
    return NodeId(name)


def check_address(address: str) -> str:
    """Return ``address`` if it is printable ASCII without blanks, else raise ValueError. The address isn't
    parsed.
    """
    if not 0 < len(address) <= MAX_ADDRESS_CHARS or not all("!" <= char <= "~" for char in address):
        raise ValueError(f"invalid address {address[:80]!r}: use 1-{MAX_ADDRESS_CHARS} printable characters")
    return address


# -- history in the log ------------------------------------------------------------------------------------


class MembershipHistory:
    """The history of the membership, with the index from which each membership is in force. It begins with
    the initial membership or that of the snapshot, followed by the memberships in the log.
    """

    __slots__ = ("_memberships", "current")

    def __init__(self, membership: Membership, since: Index, later: Iterable[Entry] = ()) -> None:
        """``membership`` is in force at ``since``; ``later`` are the entries after that."""
        self._memberships = [(since, membership)]

        # This is the last membership of ``_memberships``. It is stored, because every message needs it.
        self.current = membership
        self.add_entries(later)

    @property
    def current_index(self) -> Index:
        """The index from which the current membership is in force."""
        return self._memberships[-1][0]

    @property
    def first_index(self) -> Index:
        """The first index at which the membership is known."""
        return self._memberships[0][0]

    def membership_at(self, index: Index) -> Membership:
        """Return the membership in force at ``index``, which must be at or after ``first_index``."""
        return self.memberships_from(index)[0]

    def entry_at(self, index: Index) -> tuple[Index, Membership]:
        """Return the index from which the membership at ``index`` is in force, and that membership."""
        return self._memberships[self._find_position(index)]

    def memberships_from(self, index: Index) -> list[Membership]:
        """Return the memberships in force at ``index`` or later."""
        return [membership for _, membership in self._memberships[self._find_position(index) :]]

    def find_join_index(self, node: NodeId, directory: str) -> Index | None:
        """Return the index at which ``node`` last became a member, even if it was removed since. The index is
        at least ``first_index``. Returns None if the node never was a member, or if that member was an earlier node
        with the same id and another data directory.
        """
        index = None
        for since, membership in reversed(self._memberships):
            if node in membership.members:
                run = membership.get_incarnation(node)
                if run is not None and run.directory != directory:
                    return None
                index = since
            elif index is not None:
                break
        return index

    def _find_position(self, index: Index) -> int:
        position = len(self._memberships) - 1
        while self._memberships[position][0] > index:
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
                self._memberships.append((entry.index, self.current))

    def truncate(self, index: Index) -> None:
        """Drop the memberships from ``index`` on, where the log was truncated. The previous membership is in
        force again.
        """
        while len(self._memberships) > 1 and self._memberships[-1][0] >= index:
            self._memberships.pop()
            self.current = self._memberships[-1][1]

    def compact(self, index: Index) -> None:
        """Drop the memberships that were replaced at or before ``index``, up to which the log was
        compacted.
        """
        while len(self._memberships) > 1 and self._memberships[1][0] <= index:
            del self._memberships[0]


# -- the effect of changes ---------------------------------------------------------------------------------


class ChangeRejected(Exception):
    """A membership change that isn't possible; the message says why."""


def apply_change(current: Membership, change: MembershipChange, *, force: bool = False) -> Membership:
    """Return the membership after ``change``, which equals ``current`` if nothing changes. ``current`` must
    not be joint.

    Raises ChangeRejected.
    """
    match change:
        case AddLearner():
            return _add_learner(current, change, force=force)
        case PromoteLearner(node):
            learner = current.get_learner(node)
            if learner is not None:
                return promote_learner(current, learner)
            if node not in current.voters:
                raise ChangeRejected(f"{node} is not a member; add it first")
            return current
        case RemoveMember(node):
            return _remove_member(current, node)
        case UpdateAddress(node, address):
            if node not in current.members:
                raise ChangeRejected(f"{node} is not a member, so its address can't be changed")
            return _copy_membership(current, addresses=dict(current.addresses) | {node: address})
        case RegisterIncarnation():
            return _register_incarnation(current, change)


def enter_joint(current: Membership, target: Membership) -> Membership:
    """Return the next membership on the way to ``target``: a joint membership if the voters change, else
    ``target`` itself.
    """
    if target.voters == current.voters:
        return target
    addresses = dict(current.addresses) | dict(target.addresses)
    runs = dict(current.incarnations) | dict(target.incarnations)
    return _copy_membership(target, outgoing=current.voters, addresses=addresses, runs=runs)


def leave_joint(membership: Membership) -> Membership:
    """Return the membership that ends a joint membership: only the new voters remain."""
    return _copy_membership(membership, outgoing=())


def promote_learner(current: Membership, learner: Learner) -> Membership:
    """Return the membership in which ``learner`` is a voter, in place of the voter that it
    replaces, if any.
    """
    voters = ({*current.voters} | {learner.node}) - {learner.replaces}
    learners = [each for each in current.learners if each != learner]
    return _copy_membership(current, voters=voters, learners=learners)


def _add_learner(current: Membership, change: AddLearner, *, force: bool) -> Membership:
    node = change.node
    replaces = change.replaces
    known = current.get_address(node)
    if node in current.members and known != change.address:
        raise ChangeRejected(
            f"{node} is already a member, with the address {known or 'that it was started with'}"
        )
    if node in current.voters and replaces not in current.voters:
        return current
    if replaces is not None and (node in current.voters or replaces == node):
        raise ChangeRejected(f"{node} can't replace {replaces}: only a new member can replace another")
    if replaces is not None and replaces not in current.voters:
        raise ChangeRejected(f"{replaces} can't be replaced: it is not a voter")
    if node not in current.members and len(current.members) >= MAX_MEMBERS:
        raise ChangeRejected(f"a cluster has at most {MAX_MEMBERS} members")
    learners = [each for each in current.learners if each.node != node]
    learners.append(Learner(node, change.promote, replaces, force and change.promote))
    return _copy_membership(
        current, learners=learners, addresses=dict(current.addresses) | {node: change.address}
    )


def _register_incarnation(current: Membership, change: RegisterIncarnation) -> Membership:
    node = change.node
    run = change.incarnation
    if node not in current.members:
        raise ChangeRejected(f"{node} is not a member")
    known = current.get_incarnation(node)
    if known is not None and (reason := find_incarnation_conflict(known, run)):
        raise ChangeRejected(f"{node} can't be registered: {reason}")
    addresses = dict(current.addresses) | {node: change.address}
    return _copy_membership(current, addresses=addresses, runs=dict(current.incarnations) | {node: run})


def _remove_member(current: Membership, node: NodeId) -> Membership:
    if node not in current.members:
        return current
    if current.voters == (node,):
        raise ChangeRejected(f"{node} is the last voter and can't be removed")
    return _copy_membership(
        current,
        voters={*current.voters} - {node},
        learners=[each for each in current.learners if each.node != node],
    )


def _copy_membership(
    current: Membership,
    *,
    voters: Iterable[NodeId] | None = None,
    outgoing: Iterable[NodeId] | None = None,
    learners: Iterable[Learner] | None = None,
    addresses: dict[NodeId, str] | None = None,
    runs: dict[NodeId, Incarnation] | None = None,
) -> Membership:
    """Return a changed copy of ``current``, without the addresses and replacements of nodes that are no
    longer members.
    """
    new_voters = tuple(sorted(current.voters if voters is None else voters))
    old_voters = tuple(current.outgoing if outgoing is None else outgoing)
    chosen = sorted(current.learners if learners is None else learners, key=lambda each: each.node)
    new_learners = tuple(
        each if each.replaces in new_voters else Learner(each.node, each.promote) for each in chosen
    )
    members = {*new_voters, *old_voters, *[each.node for each in new_learners]}
    known = dict(current.addresses) if addresses is None else addresses
    started = dict(current.incarnations) if runs is None else runs
    return Membership(
        new_voters,
        old_voters,
        new_learners,
        tuple((node, known[node]) for node in sorted(known) if node in members),
        tuple((node, started[node]) for node in sorted(started) if node in members),
        current.cluster_ids,
    )
