"""Which shards this group holds. Its own log decides that: the table of owners only says where to ask.

A shard moves in steps, each a command in the log of one of the two groups. Every move has a later *epoch*, so
commands may arrive late, repeatedly, and in any order::

    target   Prepare, Import ...                    Activate, or Refuse, whichever comes first
    source                        Freeze, (copied)                       Drop, or Thaw after a refusal

Two groups never serve the same shard: the source has stopped before the target is activated, and continues
only when the target has refused. ``tests/unit/state_machine/test_sharding.py`` tries every order of steps.

Only a group that the home cluster has confirmed serves anything (``GroupStatus``). Each step names the
incarnation of the home cluster that sends it, and a group obeys only the one that it follows (decision 48).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import NamedTuple

import msgpack

from raftkv.state_machine.commands import steps
from raftkv.state_machine.commands.base import NotAboutKeys, Span
from raftkv.state_machine.commands.commands import (
    AsUser,
    Batch,
    Command,
    Grant,
    KeepAlive,
    Once,
    OnceForClient,
    Revoke,
)
from raftkv.state_machine.commands.operations import Put
from raftkv.state_machine.commands.results import Objection, Reason
from raftkv.state_machine.store.locks import ELECTION, LOCK, SERVICE, governing_keys, shard_of_row
from raftkv.state_machine.store.ring import SHARDS, shard_of, tag_of
from raftkv.state_machine.store.row import FIRST_KEY, client_key, key_text
from raftkv.state_machine.store.store import prefix_end

# The state is a row of the store, so that it is part of snapshots and backups.
STATE_KEY = b"\x00shards/held"


class Stage(IntEnum):
    """The stage of a shard in a group. The numbers are stored, so don't change them."""

    NONE = 0
    # The shard is being copied to this group.
    STAGING = 1
    SERVING = 2
    # The shard is being copied from this group, and no group serves it.
    FROZEN = 3
    # A move to this group was given up.
    REFUSED = 4


_STAGES = tuple(Stage)


class GroupStatus(IntEnum):
    """The status of a group in its store. The numbers are stored, so don't change them."""

    # The group has joined or was restored, and the home cluster has not confirmed it yet.
    WAITING = 0
    MEMBER = 1
    # The group was removed, but can be added again.
    REMOVED = 2
    # Another incarnation has replaced this one for good.
    REPLACED = 3


class Holding(NamedTuple):
    """What a group has of a shard."""

    stage: Stage = Stage.NONE
    # The epoch of the shard's last move that this group took part in.
    epoch: int = 0
    # The revision at which the shard left its former group.
    left_at: int = 0
    # The revision at which the shard came to this group.
    since: int = 0
    # Whether the group has rows of the shard. They must be swept before others are imported.
    has_rows: bool = False
    # The number of the last piece that was imported: see ``moves.piece_number``.
    pieces: int = 0
    # The revision at which this group stopped serving the shard, or 0 if it still does or doesn't know.
    frozen_at: int = 0
    # The cluster time at that revision.
    frozen_ms: int = 0

    @property
    def is_complete(self) -> bool:
        """Whether the group has all of the shard, as it was at some time."""
        return self.stage in (Stage.SERVING, Stage.FROZEN)


def advance(held: Holding, step: type[steps.OfMove], epoch: int) -> Holding | None:
    """Returns what the group has after ``step`` of the move ``epoch``, or None if the step isn't possible."""
    is_current = epoch == held.epoch
    is_newer = epoch > held.epoch
    stage = held.stage
    match step:
        case steps.Prepare if is_newer and stage is not Stage.SERVING:
            return Holding(Stage.STAGING, epoch, has_rows=held.has_rows or held.pieces > 0)
        case steps.Freeze if is_newer and stage is Stage.SERVING:
            return held._replace(stage=Stage.FROZEN, epoch=epoch)
        case steps.Activate if is_current and stage is Stage.STAGING and not held.has_rows:
            return Holding(Stage.SERVING, epoch, has_rows=True)
        case steps.Refuse if stage is not Stage.SERVING and (
            is_newer or (is_current and stage is Stage.STAGING)
        ):
            return Holding(Stage.REFUSED, epoch, has_rows=held.has_rows or held.pieces > 0)
        case steps.Thaw if (is_current and stage is Stage.FROZEN) or (is_newer and stage is Stage.SERVING):
            return held._replace(stage=Stage.SERVING, epoch=epoch, frozen_at=0, frozen_ms=0)
        case steps.Drop if (is_current or is_newer) and stage is Stage.FROZEN:
            return held._replace(stage=Stage.NONE, has_rows=True)
        case _:
            return None


class Affiliation(NamedTuple):
    """The store that a group belongs to, and the group's identity and status in that store."""

    name: str
    store_id: str
    group_id: str
    # The incarnation of the home cluster that the group obeys. It is "" after a restore: it obeys none yet.
    home: str
    status: GroupStatus
    # From this id on, a lease's id tells its shard.
    first_lease: int = 0
    # The store's restored revision when ``home`` was set. A different value means that it was restored since.
    restored_revision: int = 0
    # The revision of the last change, so that a step can't be applied to a later state.
    changed_at: int = 0


class Shards:
    """The shards of this group. ``serving`` has a byte for each shard, which is 1 if this group serves it."""

    def __init__(self, affiliation: Affiliation, held: Sequence[Holding]) -> None:
        # Change this list only with ``put``.
        self.held = list(held)
        self._packed = [msgpack.packb(each) for each in held]
        self.affiliate(affiliation)

    def affiliate(self, affiliation: Affiliation) -> None:
        self.affiliation = affiliation
        self.group, self.first_lease = affiliation.name, affiliation.first_lease
        self.is_member = affiliation.status is GroupStatus.MEMBER
        self.serving = bytes(self.is_member and each.stage is Stage.SERVING for each in self.held)

    def obeys(self, home: str) -> bool:
        """Whether this incarnation of the home cluster may move the group's shards."""
        return self.is_member and self.affiliation.home == home

    def put(self, shard: int, held: Holding) -> None:
        self.held[shard] = held
        self._packed[shard] = msgpack.packb(held)
        serves = self.is_member and held.stage is Stage.SERVING
        self.serving = self.serving[:shard] + bytes([serves]) + self.serving[shard + 1 :]

    def encode(self) -> bytes:
        # The parts are kept encoded, because this runs for each step of each moving shard, while no group
        # serves it.
        return b"".join([msgpack.packb(self.affiliation), *self._packed])

    @staticmethod
    def decode(data: bytes, restored_revision: int) -> Shards:
        """The inverse of ``encode``.

        If the store's ``restored_revision`` has changed, the group waits again.
        """
        unpacker = msgpack.Unpacker()
        unpacker.feed(data)
        head, *rows = unpacker
        affiliation = Affiliation(*head)
        if affiliation.restored_revision == restored_revision:
            affiliation = affiliation._replace(status=GroupStatus(affiliation.status))
        else:
            affiliation = affiliation._replace(home="", status=GroupStatus.WAITING)
        return Shards(affiliation, [Holding(_STAGES[stage], *rest) for stage, *rest in rows])

    def shard_of_lease(self, lease: int) -> int | None:
        """Returns the shard of a lease, or None if it predates the shards: its keys may be in any shard."""
        return lease % SHARDS if lease >= self.first_lease else None

    # -- what a command may do -----------------------------------------------------------------------------

    def objection(self, command: Command, *, is_stored: bool = False) -> Objection | None:
        """Returns why ``command`` can't be executed in this group, or None if the shards don't prevent it.

        ``is_stored`` means that its result will be returned again, so no part may be rejected for its shard.
        """
        # This is a fast path for the most common command.
        if type(command) is Put and not command.lease:
            key = command.key
            if key[:1] != b"\0" and self.serving[shard_of(key)]:
                return None
        match command:
            case Batch() if not is_stored:
                # Each command of the batch is checked separately.
                return None
            case AsUser():
                return self.objection(command.command)
            case Once() | OnceForClient():
                return self.objection(command.command, is_stored=True)
        try:
            shard = self.shard_of(command)
        except SeveralShards as error:
            return Objection(Reason.CROSS_SHARD, str(error))
        return (
            None if shard is None or self.serving[shard] else Objection(Reason.MOVED, self.why_moved(shard))
        )

    def shard_of(self, command: Command) -> int | None:
        """Returns the shard of all that a command touches, or None if it touches no client's data.

        Raises ``SeveralShards``.
        """
        match command:
            case Grant(lease=0):
                if command.key is None:
                    raise SeveralShards(
                        "in a sharded store, a lease is for the keys of one shard: name one of them (--key)"
                    )
                return shard_of_row(command.key)
            case Grant():
                if command.lease < self.first_lease:
                    raise SeveralShards(
                        f"in a sharded store, a lease's id must be at least {self.first_lease}"
                    )
                return command.lease % SHARDS
            case KeepAlive() | Revoke():
                return self.shard_of_lease(command.lease)
            case _:
                try:
                    return self.shard_of_spans(command.spans())
                except NotAboutKeys:
                    return None

    def shard_of_spans(self, spans: Iterable[Span]) -> int | None:
        """Returns the shard of all ``spans``, or None if they cover no client's data. Raises
        ``SeveralShards``.
        """
        found: int | None = None
        first = b""
        for span in spans:
            if span.lease:
                shard = self.shard_of_lease(span.lease)
                name = b"lease %d" % span.lease
            else:
                shard = shard_of_range(span.start, span.end)
                name = span.start
            if shard is None:
                continue
            if found is not None and found != shard:
                raise _cross_shard(first, name)
            found = shard
            first = first or name
        return found

    def since(self, shard: int, revision: int) -> int | None:
        """Translates a ``revision`` of a shard into this group's revisions, which differ from before a move.

        Returns None if the revision is too old.
        """
        held = self.held[shard]
        return None if revision < held.left_at else max(revision, held.since)

    def why_moved(self, shard: int) -> str:
        """Why this group doesn't serve ``shard``."""
        return f"shard {shard} isn't served by group {self.group}" if self.is_member else self.why_idle()

    def why_idle(self) -> str:
        """Why a group that isn't a member serves nothing, and what to do."""
        match self.affiliation.status:
            case GroupStatus.REMOVED:
                return f"group {self.group} was removed from the store. Use the nodes of another group"
            case GroupStatus.REPLACED:
                return (
                    f"this cluster was group {self.group}, and a restored one has replaced it. Use the nodes "
                    "of that one, and stop these"
                )
            case _ if self.affiliation.home:
                return (
                    f"group {self.group} waits for the home cluster to confirm it. All groups must be running"
                )
            case _:
                return (
                    f"group {self.group} was restored, and serves nothing until you run raftkv shards "
                    "confirm at the home cluster"
                )


class SeveralShards(Exception):
    """A command is about keys of several shards. The message says what to do."""


def _cross_shard(one: bytes, other: bytes) -> SeveralShards:
    names = " and ".join(repr(key_text(each))[:100] for each in (one, other))
    return SeveralShards(
        f"{names} are in different shards. Give keys that belong together the same tag, such as "
        "{user:7}/cart and {user:7}/name"
    )


def _spread(start: bytes) -> SeveralShards:
    name = repr("" if start == FIRST_KEY else key_text(start))[:100]
    return SeveralShards(
        f"the keys from {name} on are in different shards. Use a prefix with a tag, such as {{user:7}}/, or "
        "list the keys and handle them one by one"
    )


def shard_of_range(start: bytes, end: bytes | None) -> int | None:
    """Returns the shard of all keys from ``start`` to before ``end`` (None: to the last).

    Returns None if they aren't clients' data. Raises ``SeveralShards`` if they may be in several shards.
    """
    governing = governing_keys(start, end)
    if governing is None:
        is_local = start[:1] == b"\0" and not start.startswith((LOCK, ELECTION, SERVICE))
        if end == start + b"\0" or (is_local and end is not None and end <= FIRST_KEY):
            return None
        raise _spread(start)
    start, end = governing
    if end == start + b"\0":
        return shard_of(start if start[0] else client_key(start))
    tag = tag_of(start)
    # All keys of the range have this tag if they all begin with ``common``.
    if tag != start:
        common = start[: start.index(b"{" + tag + b"}") + len(tag) + 2]
        if end is not None and end <= (prefix_end(common) or end):
            return shard_of(start)
    raise _spread(start)
