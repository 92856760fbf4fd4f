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
from raftkv.state_machine.commands.base import KeylessCommandError, KeySpan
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
from raftkv.state_machine.commands.results import RejectionCode, RejectionReason
from raftkv.state_machine.store.locks import ELECTION, LOCK, SERVICE, effective_key_range, shard_of_row
from raftkv.state_machine.store.ring import SHARDS, extract_hash_tag, shard_of_key
from raftkv.state_machine.store.row import FIRST_KEY, format_stored_key, to_client_key
from raftkv.state_machine.store.store import prefix_end

# The state is a row of the store, so that it is part of snapshots and backups.
STATE_KEY = b"\x00shards/held"


class ShardStage(IntEnum):
    """The stage of a shard in a group. The numbers are stored, so don't change them."""

    NONE = 0
    # The shard is being copied to this group.
    STAGING = 1
    SERVING = 2
    # The shard is being copied from this group, and no group serves it.
    FROZEN = 3
    # A move to this group was given up.
    REFUSED = 4


_STAGES = tuple(ShardStage)


class GroupStatus(IntEnum):
    """The status of a group in its store. The numbers are stored, so don't change them."""

    # The group has joined or was restored, and the home cluster has not confirmed it yet.
    WAITING = 0
    MEMBER = 1
    # The group was removed, but can be added again.
    REMOVED = 2
    # Another incarnation has replaced this one for good.
    REPLACED = 3


class LocalShard(NamedTuple):
    """What a group has of a shard."""

    stage: ShardStage = ShardStage.NONE
    # The epoch of the shard's last move that this group took part in.
    epoch: int = 0
    # The revision at which the shard left its former group.
    departure_revision: int = 0
    # The revision at which the shard came to this group.
    arrival_revision: int = 0
    # Whether the group has rows of the shard. They must be swept before others are imported.
    has_rows: bool = False
    # The number of the last piece that was imported: see ``moves.chunk_number``.
    last_chunk: int = 0
    # The revision at which this group stopped serving the shard, or 0 if it still does or doesn't know.
    frozen_revision: int = 0
    # The cluster time at that revision.
    frozen_ms: int = 0

    @property
    def is_complete(self) -> bool:
        """Whether the group has all of the shard, as it was at some time."""
        return self.stage in (ShardStage.SERVING, ShardStage.FROZEN)


def apply_move_step(held: LocalShard, step: type[steps.OfMove], epoch: int) -> LocalShard | None:
    """Returns what the group has after ``step`` of the move ``epoch``, or None if the step isn't possible."""
    is_current = epoch == held.epoch
    is_newer = epoch > held.epoch
    stage = held.stage
    match step:
        case steps.Prepare if is_newer and stage is not ShardStage.SERVING:
            return LocalShard(ShardStage.STAGING, epoch, has_rows=held.has_rows or held.last_chunk > 0)
        case steps.Freeze if is_newer and stage is ShardStage.SERVING:
            return held._replace(stage=ShardStage.FROZEN, epoch=epoch)
        case steps.Activate if is_current and stage is ShardStage.STAGING and not held.has_rows:
            return LocalShard(ShardStage.SERVING, epoch, has_rows=True)
        case steps.Refuse if stage is not ShardStage.SERVING and (
            is_newer or (is_current and stage is ShardStage.STAGING)
        ):
            return LocalShard(ShardStage.REFUSED, epoch, has_rows=held.has_rows or held.last_chunk > 0)
        case steps.Thaw if (is_current and stage is ShardStage.FROZEN) or (
            is_newer and stage is ShardStage.SERVING
        ):
            return held._replace(stage=ShardStage.SERVING, epoch=epoch, frozen_revision=0, frozen_ms=0)
        case steps.Drop if (is_current or is_newer) and stage is ShardStage.FROZEN:
            return held._replace(stage=ShardStage.NONE, has_rows=True)
        case _:
            return None


class GroupMembership(NamedTuple):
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
    changed_revision: int = 0


class GroupShardState:
    """The shards of this group. ``serving`` has a byte for each shard, which is 1 if this group serves it."""

    def __init__(self, affiliation: GroupMembership, held: Sequence[LocalShard]) -> None:
        # Change this list only with ``set_shard``.
        self.local_shards = list(held)
        self._packed = [msgpack.packb(each) for each in held]
        self.set_membership(affiliation)

    def set_membership(self, affiliation: GroupMembership) -> None:
        self.membership = affiliation
        self.group, self.first_lease = affiliation.name, affiliation.first_lease
        self.is_member = affiliation.status is GroupStatus.MEMBER
        self.serving = bytes(
            self.is_member and each.stage is ShardStage.SERVING for each in self.local_shards
        )

    def accepts_steps_from(self, home: str) -> bool:
        """Whether this incarnation of the home cluster may move the group's shards."""
        return self.is_member and self.membership.home == home

    def set_shard(self, shard: int, held: LocalShard) -> None:
        self.local_shards[shard] = held
        self._packed[shard] = msgpack.packb(held)
        serves = self.is_member and held.stage is ShardStage.SERVING
        self.serving = self.serving[:shard] + bytes([serves]) + self.serving[shard + 1 :]

    def encode(self) -> bytes:
        # The parts are kept encoded, because this runs for each step of each moving shard, while no group
        # serves it.
        return b"".join([msgpack.packb(self.membership), *self._packed])

    @staticmethod
    def decode(data: bytes, restored_revision: int) -> GroupShardState:
        """The inverse of ``encode``.

        If the store's ``restored_revision`` has changed, the group waits again.
        """
        unpacker = msgpack.Unpacker()
        unpacker.feed(data)
        head, *rows = unpacker
        affiliation = GroupMembership(*head)
        if affiliation.restored_revision == restored_revision:
            affiliation = affiliation._replace(status=GroupStatus(affiliation.status))
        else:
            affiliation = affiliation._replace(home="", status=GroupStatus.WAITING)
        return GroupShardState(affiliation, [LocalShard(_STAGES[stage], *rest) for stage, *rest in rows])

    def shard_of_lease(self, lease: int) -> int | None:
        """Returns the shard of a lease, or None if it predates the shards: its keys may be in any shard."""
        return lease % SHARDS if lease >= self.first_lease else None

    # -- what a command may do -----------------------------------------------------------------------------

    def rejection_reason(self, command: Command, *, is_stored: bool = False) -> RejectionReason | None:
        """Returns why ``command`` can't be executed in this group, or None if the shards don't prevent it.

        ``is_stored`` means that its result will be returned again, so no part may be rejected for its shard.
        """
        # This is a fast path for the most common command.
        if type(command) is Put and not command.lease:
            key = command.key
            if key[:1] != b"\0" and self.serving[shard_of_key(key)]:
                return None
        match command:
            case Batch() if not is_stored:
                # Each command of the batch is checked separately.
                return None
            case AsUser():
                return self.rejection_reason(command.command)
            case Once() | OnceForClient():
                return self.rejection_reason(command.command, is_stored=True)
        try:
            shard = self.shard_of_command(command)
        except MultipleShardsError as error:
            return RejectionReason(RejectionCode.CROSS_SHARD, str(error))
        return (
            None
            if shard is None or self.serving[shard]
            else RejectionReason(RejectionCode.MOVED, self.not_served_reason(shard))
        )

    def shard_of_command(self, command: Command) -> int | None:
        """Returns the shard of all that a command touches, or None if it touches no client's data.

        Raises ``MultipleShardsError``.
        """
        match command:
            case Grant(lease=0):
                if command.key is None:
                    raise MultipleShardsError(
                        "in a sharded store, a lease is for the keys of one shard: name one of them (--key)"
                    )
                return shard_of_row(command.key)
            case Grant():
                if command.lease < self.first_lease:
                    raise MultipleShardsError(
                        f"in a sharded store, a lease's id must be at least {self.first_lease}"
                    )
                return command.lease % SHARDS
            case KeepAlive() | Revoke():
                return self.shard_of_lease(command.lease)
            case _:
                try:
                    return self.shard_of_spans(command.spans())
                except KeylessCommandError:
                    return None

    def shard_of_spans(self, spans: Iterable[KeySpan]) -> int | None:
        """Returns the shard of all ``spans``, or None if they cover no client's data. Raises
        ``MultipleShardsError``.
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
                raise _cross_shard_keys_error(first, name)
            found = shard
            first = first or name
        return found

    def translate_revision(self, shard: int, revision: int) -> int | None:
        """Translates a ``revision`` of a shard into this group's revisions, which differ from before a move.

        Returns None if the revision is too old.
        """
        held = self.local_shards[shard]
        return None if revision < held.departure_revision else max(revision, held.arrival_revision)

    def not_served_reason(self, shard: int) -> str:
        """Why this group doesn't serve ``shard``."""
        return (
            f"shard {shard} isn't served by group {self.group}"
            if self.is_member
            else self.non_member_reason()
        )

    def non_member_reason(self) -> str:
        """Why a group that isn't a member serves nothing, and what to do."""
        match self.membership.status:
            case GroupStatus.REMOVED:
                return f"group {self.group} was removed from the store. Use the nodes of another group"
            case GroupStatus.REPLACED:
                return (
                    f"this cluster was group {self.group}, and a restored one has replaced it. Use the nodes "
                    "of that one, and stop these"
                )
            case _ if self.membership.home:
                return (
                    f"group {self.group} waits for the home cluster to confirm it. All groups must be running"
                )
            case _:
                return (
                    f"group {self.group} was restored, and serves nothing until you run raftkv shards "
                    "confirm at the home cluster"
                )


class MultipleShardsError(Exception):
    """A command is about keys of several shards. The message says what to do."""


def _cross_shard_keys_error(one: bytes, other: bytes) -> MultipleShardsError:
    names = " and ".join(repr(format_stored_key(each))[:100] for each in (one, other))
    return MultipleShardsError(
        f"{names} are in different shards. Give keys that belong together the same tag, such as "
        "{user:7}/cart and {user:7}/name"
    )


def _cross_shard_range_error(start: bytes) -> MultipleShardsError:
    name = repr("" if start == FIRST_KEY else format_stored_key(start))[:100]
    return MultipleShardsError(
        f"the keys from {name} on are in different shards. Use a prefix with a tag, such as {{user:7}}/, or "
        "list the keys and handle them one by one"
    )


def shard_of_range(start: bytes, end: bytes | None) -> int | None:
    """Returns the shard of all keys from ``start`` to before ``end`` (None: to the last).

    Returns None if they aren't clients' data. Raises ``MultipleShardsError`` if they may be in several shards.
    """
    governing = effective_key_range(start, end)
    if governing is None:
        is_local = start[:1] == b"\0" and not start.startswith((LOCK, ELECTION, SERVICE))
        if end == start + b"\0" or (is_local and end is not None and end <= FIRST_KEY):
            return None
        raise _cross_shard_range_error(start)
    start, end = governing
    if end == start + b"\0":
        return shard_of_key(start if start[0] else to_client_key(start))
    tag = extract_hash_tag(start)
    # All keys of the range have this tag if they all begin with ``common``.
    if tag != start:
        common = start[: start.index(b"{" + tag + b"}") + len(tag) + 2]
        if end is not None and end <= (prefix_end(common) or end):
            return shard_of_key(start)
    raise _cross_shard_range_error(start)
