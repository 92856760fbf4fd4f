"""Which shards this group holds. Its own log decides that: the table of owners only says where to ask.

A shard moves in steps, each a command in the log of one of the two groups. Every move has a later *epoch*, so
commands may arrive late, repeatedly, and in any order::

    target   STAGE, IMPORT ...                    ACTIVATE, or REFUSE, whichever comes first
    source                      FREEZE, (copied)                       DROP, or THAW after a refusal

Two groups never serve the same shard: the source has stopped before the target is activated, and continues
only when the target has refused. ``tests/kv/test_moves.py`` tries every order of steps.

After a restore, a group serves nothing until the home cluster has confirmed what it owns (CONFIRM): the
shards may have moved on since the backup.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

import msgpack

from raftkv.kv.commands import Opcode
from raftkv.kv.places import ELECTION, LOCK, SERVICE, governing_keys
from raftkv.kv.results import Reason, Rejected
from raftkv.kv.ring import SHARDS, shard_of, tag_of
from raftkv.kv.row import FIRST_KEY
from raftkv.kv.spans import Span, spans_of
from raftkv.kv.store import prefix_end

STATE_KEY = b"\x00shards/held"  # a row of the store, so that it is part of snapshots and backups


class Stage(IntEnum):
    """The numbers are stored."""

    NONE = 0
    STAGING = 1  # being copied to this group
    SERVING = 2
    FROZEN = 3  # being copied from this group: no group serves it
    REFUSED = 4  # a move to this group was given up


_STAGES = tuple(Stage)


class Step(IntEnum):
    """Commands ``[17, step, ...]``. The numbers are stored in logs."""

    BEGIN = 1  # [group, cluster_id, urls]: this group owns all shards, and keeps the table
    JOIN = 2  # [group, home, first_lease]: this group owns none. Only without keys
    STAGE = 3  # [shard, epoch]
    IMPORT = 4  # [shard, epoch, number, revision, rows, leases, tokens, clients]: see ``moves``
    FREEZE = 5  # [shard, epoch]
    ACTIVATE = 6  # [shard, epoch, pieces, frozen_at, frozen_ms, next_lease]: the last three of the source
    REFUSE = 7  # [shard, epoch]
    THAW = 8  # [shard, epoch]
    DROP = 9  # [shard, epoch]
    SWEEP = 10  # [shard, epoch, [key ...]]: delete rows that are left of it; without keys: there are none
    CONFIRM = 11  # [restored_revision, [epoch ...], stages]: after a restore; a byte per shard, its ``Stage``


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


def advance(held: Holding, step: Step, epoch: int) -> Holding | None:
    """What the group has after ``step`` of the move ``epoch``. None: the step isn't possible, and has no
    effect.
    """
    is_current, is_newer = epoch == held.epoch, epoch > held.epoch
    stage = held.stage
    match step:
        case Step.STAGE if is_newer and stage is not Stage.SERVING:
            return Holding(Stage.STAGING, epoch, has_rows=held.has_rows or held.pieces > 0)
        case Step.FREEZE if is_newer and stage is Stage.SERVING:
            return held._replace(stage=Stage.FROZEN, epoch=epoch)
        case Step.ACTIVATE if is_current and stage is Stage.STAGING and not held.has_rows:
            return Holding(Stage.SERVING, epoch, has_rows=True)
        case Step.REFUSE if stage is not Stage.SERVING and (
            is_newer or (is_current and stage is Stage.STAGING)
        ):
            return Holding(Stage.REFUSED, epoch, has_rows=held.has_rows or held.pieces > 0)
        case Step.THAW if (is_current and stage is Stage.FROZEN) or (is_newer and stage is Stage.SERVING):
            return held._replace(stage=Stage.SERVING, epoch=epoch, frozen_at=0, frozen_ms=0)
        case Step.DROP if is_current and stage is Stage.FROZEN:
            return held._replace(stage=Stage.NONE, has_rows=True)
        case _:
            return None


class Shards:
    """The shards of this group. ``serving``: a byte for each shard, 1 if this group serves it."""

    def __init__(
        self,
        group: str,
        home: str,
        held: Sequence[Holding],
        *,
        first_lease: int = 0,
        restored_revision: int = 0,
    ) -> None:
        """``home``: the id of the cluster that keeps the table, when this group joined. ``first_lease``: ids
        from there on tell their shard. ``restored_revision``: of the restore after which this was confirmed;
        0: none.
        """
        self.group = group
        self.home = home
        self.held = list(held)  # change it with ``put``
        self._packed = [msgpack.packb(each) for each in held]
        self.first_lease = first_lease
        self.restored_revision = restored_revision
        self.is_confirmed = True
        self.serving = bytes(SHARDS)
        self.note_serving()

    def put(self, shard: int, held: Holding) -> None:
        self.held[shard] = held
        self._packed[shard] = msgpack.packb(held)
        serves = self.is_confirmed and held.stage is Stage.SERVING
        self.serving = self.serving[:shard] + bytes([serves]) + self.serving[shard + 1 :]

    def note_serving(self) -> None:
        """Call this when ``is_confirmed`` has changed."""
        self.serving = bytes(self.is_confirmed and each.stage is Stage.SERVING for each in self.held)

    def encode(self) -> bytes:
        # NB: this runs for each step of each shard that moves, while no group serves it.
        head = (self.group, self.home, self.first_lease, self.restored_revision)
        return b"".join([msgpack.packb(head), *self._packed])

    @staticmethod
    def decode(data: bytes, restored_revision: int) -> Shards:
        """``restored_revision``: the store's."""
        unpacker = msgpack.Unpacker()
        unpacker.feed(data)
        (group, home, first_lease, restored), *rows = unpacker
        held = [Holding(_STAGES[stage], *rest) for stage, *rest in rows]
        shards = Shards(group, home, held, first_lease=first_lease, restored_revision=restored)
        shards.is_confirmed = restored == restored_revision
        shards.note_serving()
        return shards

    def shard_of_lease(self, lease: int) -> int | None:
        """None: it is older than the shards, and its keys may be in any."""
        return lease % SHARDS if lease >= self.first_lease else None

    # -- what a command may do -----------------------------------------------------------------------------

    def objection(self, command: Any, revision: int) -> Rejected | None:
        """Why ``command`` can't be executed in this group; None: it can, or another check will reject it."""
        if type(command) is list and len(command) == 5 and command[0] == 1 and type(command[1]) is bytes:
            key = command[1]  # NB: a plain put: most commands are like this
            return (
                None if key[:1] != b"\0" and self.serving[shard_of(key)] else self._object(command, revision)
            )
        return self._object(command, revision)

    def _object(self, command: Any, revision: int, *, is_stored: bool = False) -> Rejected | None:
        """``is_stored``: its result will be returned again, so no part may be rejected for its shard."""
        match command:
            case [Opcode.BATCH, list()] if not is_stored:
                return None  # each of its commands is checked by itself
            case [Opcode.ONCE | Opcode.ONCE_FOR_CLIENT, *_, list(inner)] if not is_stored:
                return self._object(inner, revision, is_stored=True)
        try:
            shard = self.shard_of(command)
        except SeveralShards as error:
            return Rejected(Reason.CROSS_SHARD, str(error), revision)
        return None if shard is None or self.serving[shard] else self.moved(shard, revision)

    def shard_of(self, command: Any) -> int | None:
        """The shard of all that a decoded command touches; None: it isn't about clients' data, or can't be
        executed. Raises ``SeveralShards``.
        """
        match command:
            case [Opcode.GRANT, 0, int()]:
                raise SeveralShards(
                    "in a sharded store, a lease is for the keys of one shard: name one of them (--key)"
                )
            case [Opcode.GRANT, 0, int(), bytes(key)]:
                return shard_of(key)
            case [Opcode.GRANT, int(lease), *_]:
                if lease < self.first_lease:
                    raise SeveralShards(
                        f"in a sharded store, a lease's id must be at least {self.first_lease}"
                    )
                return lease % SHARDS
            case [Opcode.KEEP_ALIVE | Opcode.REVOKE, int(lease)]:
                return self.shard_of_lease(lease)
            case _:
                try:
                    return self.shard_of_spans(spans_of(command))
                except (ValueError, TypeError):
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

    def moved(self, shard: int, revision: int) -> Rejected:
        detail = f"shard {shard} isn't served by group {self.group}"
        if not self.is_confirmed:
            detail = f"group {self.group} was restored, and the home cluster has not confirmed its shards yet"
        return Rejected(Reason.MOVED, detail, revision)


class SeveralShards(Exception):
    """A command is about keys of several shards. The message says what to do."""


def _cross_shard(one: bytes, other: bytes) -> SeveralShards:
    names = " and ".join(repr(each.decode("utf-8", "backslashreplace"))[:100] for each in (one, other))
    return SeveralShards(
        f"{names} are in different shards. Give keys that belong together the same tag, such as "
        "{user:7}/cart and {user:7}/name"
    )


def _spread(start: bytes) -> SeveralShards:
    name = repr(start.removeprefix(FIRST_KEY).decode("utf-8", "backslashreplace"))[:100]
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
        return shard_of(start)
    tag = tag_of(start)
    if tag != start:  # all keys of the range begin with the tag, if they begin with ``common``
        common = start[: start.index(b"{" + tag + b"}") + len(tag) + 2]
        if end is not None and end <= (prefix_end(common) or end):
            return shard_of(start)
    raise _spread(start)
