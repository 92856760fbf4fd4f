"""Which shards this group holds. Its own log decides that: the table of owners only says where to ask.

A shard moves in steps, each a command in the log of one of the two groups. Every move has a later *epoch*, so
commands may arrive late, repeatedly, and in any order::

    target   Prepare, Import ...                    Activate, or Refuse, whichever comes first
    source                        Freeze, (copied)                       Drop, or Thaw after a refusal

Two groups never serve the same shard: the source has stopped before the target is activated, and continues
only when the target has refused. ``tests/unit/kv/test_sharding.py`` tries every order of steps.

Only a group that the home cluster has confirmed serves anything (``GroupStatus``). Each step names the
incarnation of the home cluster that sends it, and a group obeys only the one that it follows (decision 48).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import NamedTuple

import msgpack

from raftkv.kv.commands import steps
from raftkv.kv.commands.base import NotAboutKeys, Span
from raftkv.kv.commands.commands import AsUser, Batch, Command, Grant, KeepAlive, Once, OnceForClient, Revoke
from raftkv.kv.commands.operations import Put
from raftkv.kv.commands.results import Objection, Reason
from raftkv.kv.store.locks import ELECTION, LOCK, SERVICE, governing_keys, shard_of_row
from raftkv.kv.store.ring import SHARDS, shard_of, tag_of
from raftkv.kv.store.row import FIRST_KEY, client_key, key_text
from raftkv.kv.store.store import prefix_end

STATE_KEY = b"\x00shards/held"  # a row of the store, so that it is part of snapshots and backups


class Stage(IntEnum):
    """The numbers are stored."""

    NONE = 0
    STAGING = 1  # being copied to this group
    SERVING = 2
    FROZEN = 3  # being copied from this group: no group serves it
    REFUSED = 4  # a move to this group was given up


_STAGES = tuple(Stage)


class GroupStatus(IntEnum):
    """Of a group in its store. The numbers are stored."""

    WAITING = 0  # it has joined or was restored, and the home cluster has not confirmed it yet
    MEMBER = 1
    REMOVED = 2  # until it is added again
    REPLACED = 3  # by another incarnation, for good


class Holding(NamedTuple):
    """What a group has of a shard."""

    stage: Stage = Stage.NONE
    epoch: int = 0  # of the last move that it took part in
    left_at: int = 0  # the revision at which it left its former group
    since: int = 0  # the revision at which it came
    has_rows: bool = False  # which must be swept before others are imported
    pieces: int = 0  # the number of the last one that was imported: see ``moves.piece_number``
    frozen_at: int = 0  # the revision at which this group stopped serving it; 0: it serves, or doesn't know
    frozen_ms: int = 0  # the cluster time then

    @property
    def is_complete(self) -> bool:
        """Whether the group has all of the shard, as it was at some time."""
        return self.stage in (Stage.SERVING, Stage.FROZEN)


def advance(held: Holding, step: type[steps.OfMove], epoch: int) -> Holding | None:
    """What the group has after ``step`` of the move ``epoch``. None: the step isn't possible, and has no
    effect.
    """
    is_current, is_newer = epoch == held.epoch, epoch > held.epoch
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
    """What a group is in its store."""

    name: str
    store_id: str
    group_id: str
    home: str  # the incarnation of the home cluster that it obeys; "": it was restored, and obeys none yet
    status: GroupStatus
    first_lease: int = 0  # ids from there on tell their shard
    restored_revision: int = 0  # of the store when ``home`` was set. Another one tells of a restore
    changed_at: int = 0  # the revision of the last change, so that a step can't be applied to a later state


class Shards:
    """The shards of this group. ``serving``: a byte for each shard, 1 if this group serves it."""

    def __init__(self, affiliation: Affiliation, held: Sequence[Holding]) -> None:
        self.held = list(held)  # change it with ``put``
        self._packed = [msgpack.packb(each) for each in held]
        self.affiliate(affiliation)

    def affiliate(self, affiliation: Affiliation) -> None:
        self.affiliation = affiliation
        self.group, self.first_lease = affiliation.name, affiliation.first_lease
        self.is_member = affiliation.status is GroupStatus.MEMBER
        self.serving = bytes(self.is_member and each.stage is Stage.SERVING for each in self.held)

    def obeys(self, home: str) -> bool:
        """Whether this incarnation of the home cluster may move its shards."""
        return self.is_member and self.affiliation.home == home

    def put(self, shard: int, held: Holding) -> None:
        self.held[shard] = held
        self._packed[shard] = msgpack.packb(held)
        serves = self.is_member and held.stage is Stage.SERVING
        self.serving = self.serving[:shard] + bytes([serves]) + self.serving[shard + 1 :]

    def encode(self) -> bytes:
        # NB: this runs for each step of each shard that moves, while no group serves it.
        return b"".join([msgpack.packb(self.affiliation), *self._packed])

    @staticmethod
    def decode(data: bytes, restored_revision: int) -> Shards:
        """``restored_revision``: the store's."""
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
        """None: it is older than the shards, and its keys may be in any."""
        return lease % SHARDS if lease >= self.first_lease else None

    # -- what a command may do -----------------------------------------------------------------------------

    def objection(self, command: Command, *, is_stored: bool = False) -> Objection | None:
        """Why ``command`` can't be executed in this group; None: it can, or another check will reject it.
        ``is_stored``: its result will be returned again, so no part may be rejected for its shard.
        """
        if type(command) is Put and not command.lease:  # NB: most commands are like this
            key = command.key
            if key[:1] != b"\0" and self.serving[shard_of(key)]:
                return None
        match command:
            case Batch() if not is_stored:
                return None  # each of its commands is checked by itself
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
        """The shard of all that a command touches; None: it isn't about clients' data. Raises
        ``SeveralShards``.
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
        """The shard of all that a command touches; None: no client's data. Raises ``SeveralShards``."""
        found: int | None = None
        first = b""
        for span in spans:
            if span.lease:
                shard, name = self.shard_of_lease(span.lease), b"lease %d" % span.lease
            else:
                shard, name = shard_of_range(span.start, span.end), span.start
            if shard is None:
                continue
            if found is not None and found != shard:
                raise _cross_shard(first, name)
            found, first = shard, first or name
        return found

    def since(self, shard: int, revision: int) -> int | None:
        """What ``revision`` of a shard that is here means in this group: before a move, it had other numbers.
        None: it is too old.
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
    """The shard of all keys from ``start`` to before ``end`` (None: to the last). None: they aren't clients'
    data. Raises ``SeveralShards`` if they may be in several shards.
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
    if tag != start:  # all keys of the range begin with the tag, if they begin with ``common``
        common = start[: start.index(b"{" + tag + b"}") + len(tag) + 2]
        if end is not None and end <= (prefix_end(common) or end):
            return shard_of(start)
    raise _spread(start)
