"""What the log contains: commands, and batches of them that are applied exactly once.

A command is a msgpack array ``[opcode, ...]``. It is encoded once, where a request arrives, and is opaque
bytes elsewhere. Opcodes, condition kinds and similar numbers are stored in logs: never renumber them. Opcodes
from 3 on, and a PUT with a lease or TTL, need a later feature level than the first (``levels``).

A node combines the commands that its clients send in one turn into a *batch*. It may have to submit the same
batch to several leaders, because it can't know which of them committed it, so the log may contain it more
than once. Therefore each batch has an id:

- ``node`` and ``incarnation``: the node and the run that created it. Batches of earlier runs are dropped once
  one of a later run was applied.
- ``seq``: 1, 2, 3 ... within that run.
- ``low``: the low watermark. The node has seen all batches with a smaller seq applied, or has given them up,
  so they are dropped if they appear later. ``Sessions`` only has to remember the batches at or above it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import pairwise
from struct import pack, unpack
from typing import Any, NamedTuple

import msgpack

from raftkv.kv.commands.cost import MAX_WORK
from raftkv.kv.commands.idempotency_numbers import parse_token


class Opcode(IntEnum):
    PUT = 1  # [1, key, value, content_type | nil, condition | nil], and from level 2 on [..., lease, ttl_ms]
    DELETE = 2  # [2, key, condition | nil]
    LEVEL = 3  # [3, level]: all nodes now support this feature level
    TICK = 4  # [4]: does nothing but advance the time
    GET = 5  # [5, key]; only within other commands
    RANGE = 6  # [6, start, end | nil, limit, flags]; only within other commands
    DELETE_RANGE = 7  # [7, start, end | nil], or [..., limit]: only the first ``limit`` keys
    INCREMENT = 8  # [8, key, by]
    TXN = 9  # [9, [compare ...], [command ...], [command ...]]: one of two branches, all or nothing
    BATCH = 10  # [10, [command ...]]: independent commands, in order
    ONCE = 11  # [11, token, fingerprint, command]
    GRANT = 12  # [12, lease | 0, ttl_ms], or [..., key] in a sharded store: one of those that it is for
    KEEP_ALIVE = 13  # [13, lease]
    REVOKE = 14  # [14, lease]
    COMPACT = 15  # [15, revision]
    ONCE_FOR_CLIENT = 16  # [16, client, seq, low, fingerprint, command]: see ``client_tokens``
    SHARDS = 17  # [17, step, ...]: see ``shards``
    ETCD = 18  # [18, [step, ...]]: see ``etcd.commands``
    AS_USER = 19  # [19, user, command]: its idempotency key and its new leases are this user's


REVERSE, KEYS_ONLY = 1, 2  # flags of a RANGE


class ConditionKind(IntEnum):
    EXISTS = 1  # If-Match: *
    REVISION_IN = 2  # If-Match: "1", "2"; ?if_revision=1
    ABSENT = 3  # If-None-Match: *; ?if_absent=true
    REVISION_NOT_IN = 4  # If-None-Match: "1"


@dataclass(frozen=True, slots=True)
class Condition:
    """A condition on the key's current ``mod_revision`` (0 if the key doesn't exist)."""

    kind: ConditionKind
    revisions: tuple[int, ...] = ()

    def holds(self, mod_revision: int) -> bool:
        match self.kind:
            case ConditionKind.EXISTS:
                return mod_revision != 0
            case ConditionKind.ABSENT:
                return mod_revision == 0
            case ConditionKind.REVISION_IN:
                return mod_revision in self.revisions
            case ConditionKind.REVISION_NOT_IN:
                return mod_revision not in self.revisions


class Target(IntEnum):
    """What is compared. For a key that doesn't exist all numbers are 0, and comparing the value fails."""

    VALUE = 1
    VERSION = 2
    CREATE_REVISION = 3
    MOD_REVISION = 4
    LEASE = 5
    EXISTS = 6  # with 1 or 0


class Relation(IntEnum):
    EQUAL = 1
    NOT_EQUAL = 2
    LESS = 3
    GREATER = 4


@dataclass(frozen=True, slots=True)
class Compare:
    """Compares ``target`` of ``key`` with ``operand``: bytes for VALUE, else a number. With ``end``, all keys
    from ``key`` up to, but not including, ``end`` must satisfy it (b"": to the last key). An empty range
    counts as one key that doesn't exist, as in etcd.
    """

    key: bytes
    target: Target
    relation: Relation
    operand: bytes | int
    end: bytes | None = None


BATCH_VERSION = 2

_packer = msgpack.Packer()
_batch_packer = msgpack.Packer(autoreset=False)


def _pack(*command: Any) -> bytes:
    return bytes(_packer.pack(command))


def encode_put(
    key: bytes,
    value: bytes,
    content_type: str | None = None,
    condition: Condition | None = None,
    *,
    lease: int = 0,
    ttl_ms: int = 0,
) -> bytes:
    """``lease``: attach the key to this lease; or ``ttl_ms``: create a lease for this key only."""
    if lease or ttl_ms:
        return _pack(1, key, value, content_type, _encode_condition(condition), lease, ttl_ms)
    return bytes(_packer.pack((1, key, value, content_type, _encode_condition(condition))))


def encode_delete(key: bytes, condition: Condition | None = None) -> bytes:
    return bytes(_packer.pack((2, key, _encode_condition(condition))))


def encode_level(level: int) -> bytes:
    return _pack(3, level)


def encode_tick() -> bytes:
    return _pack(4)


def encode_get(key: bytes) -> bytes:
    return _pack(5, key)


def encode_range(
    start: bytes, end: bytes | None, limit: int, *, reverse: bool = False, keys_only: bool = False
) -> bytes:
    return _pack(6, start, end, limit, reverse * REVERSE | keys_only * KEYS_ONLY)


def encode_delete_range(start: bytes, end: bytes | None, limit: int = 0) -> bytes:
    """``limit``: delete only the first ``limit`` keys; 0: delete all, or none if that is too costly."""
    return _pack(7, start, end, limit) if limit else _pack(7, start, end)


def encode_increment(key: bytes, by: int) -> bytes:
    """The value is a decimal number in ASCII. A key that doesn't exist counts as 0."""
    return _pack(8, key, by)


def encode_txn(compares: Sequence[Compare], then: Sequence[bytes], otherwise: Sequence[bytes]) -> bytes:
    """``then``, ``otherwise``: encoded PUT, DELETE, GET, RANGE, DELETE_RANGE, INCREMENT and TXN."""
    packed = [(each.key, each.end, int(each.target), int(each.relation), each.operand) for each in compares]
    return b"".join([b"\x94\x09", _pack(*packed), *_array(then), *_array(otherwise)])


def encode_batch_of(commands: Sequence[bytes]) -> bytes:
    return b"".join([b"\x92\x0a", *_array(commands)])


def encode_puts(puts: Iterable[tuple[bytes, bytes]]) -> bytes:
    """A batch of plain puts, encoded in a single call because there may be many."""
    return bytes(_packer.pack((10, [(1, key, value, None, None) for key, value in puts])))


def encode_once(token: str, fingerprint: bytes, command: bytes) -> bytes:
    """``command`` is applied only once for the same ``token`` and ``fingerprint``."""
    by_client = parse_token(token)
    if by_client is not None:
        return b"\x96\x10" + b"".join(map(_packer.pack, (*by_client, fingerprint))) + command
    return b"\x94\x0b" + bytes(_packer.pack(token)) + bytes(_packer.pack(fingerprint)) + command


def encode_as_user(user: str, command: bytes) -> bytes:
    """The state machine checks no permissions: see ``fair_share`` for what it does with ``user``."""
    return b"\x93\x13" + bytes(_packer.pack(user)) + command


def encode_grant(ttl_ms: int, lease: int = 0, key: bytes | None = None) -> bytes:
    """``lease``: the id of the new lease; 0: choose one. ``key``: one that it is for, in a sharded store."""
    return _pack(12, lease, ttl_ms) if key is None else _pack(12, lease, ttl_ms, key)


def encode_keep_alive(lease: int) -> bytes:
    return _pack(13, lease)


def encode_revoke(lease: int) -> bytes:
    return _pack(14, lease)


def encode_compact(revision: int) -> bytes:
    """Discard the history before ``revision``, which itself stays readable."""
    return _pack(15, revision)


def encode_step(home: str, step: int, *arguments: Any) -> bytes:
    """A ``shards.Step``, sent by this incarnation of the home cluster."""
    return _pack(17, home, step, *arguments)


def _array(commands: Sequence[bytes]) -> list[bytes]:
    """The pieces of a msgpack array of encoded commands. Join them only once: each copy of a megabyte needs
    new memory, which takes a millisecond or more.
    """
    return [_packer.pack_array_header(len(commands)), *commands]


def _encode_condition(condition: Condition | None) -> tuple[int, tuple[int, ...]] | None:
    return None if condition is None else (condition.kind, condition.revisions)


# -- batches -----------------------------------------------------------------------------------------------


class BatchId(NamedTuple):
    """The name of a batch (decision 2). ``low``: the ``seq`` of its node's oldest unanswered batch."""

    node: str
    incarnation: int
    seq: int
    low: int


def encode_batch(batch: BatchId, commands: Sequence[bytes], work_limit: int = MAX_WORK) -> bytes:
    """``[version, node, incarnation, seq, low, work_limit, [command ...]]`` as msgpack."""
    packer = _batch_packer
    packer.reset()
    packer.pack_array_header(7)
    for part in (BATCH_VERSION, batch.node, batch.incarnation, batch.seq, batch.low, work_limit):
        packer.pack(part)
    packer.pack_array_header(len(commands))
    return b"".join([packer.bytes(), *commands])


def decode_batch(data: bytes) -> tuple[BatchId, int, list[Any]]:
    """The inverse: id, work limit, and commands as decoded msgpack values. Raises ValueError."""
    try:
        version, node, incarnation, seq, low, work_limit, commands = msgpack.unpackb(data, use_list=True)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise ValueError(f"not a batch: {error}") from None
    if version != BATCH_VERSION or not isinstance(commands, list) or not isinstance(node, str):
        raise ValueError(f"not a batch of version {BATCH_VERSION}")
    # NB: a bool isn't accepted as a number.
    if not (type(version) is type(incarnation) is type(seq) is type(low) is type(work_limit) is int):
        raise ValueError("a batch's id must have integers")
    return BatchId(node, incarnation, seq, low), work_limit, commands


@dataclass(slots=True)
class _Row:
    incarnation: int
    low: int = 1
    applied: set[int] = field(default_factory=set)  # only for membership tests, so its order doesn't matter


class Sessions:
    """Records which batches have been applied."""

    def __init__(self) -> None:
        self._rows: dict[str, _Row] = {}

    def __len__(self) -> int:
        return len(self._rows)

    def admit(self, batch: BatchId) -> bool:
        """Whether ``batch`` must be applied now. If so, it is recorded as applied."""
        row = self._rows.get(batch.node)
        if row is None or batch.incarnation > row.incarnation:
            row = self._rows[batch.node] = _Row(batch.incarnation)
        if batch.incarnation < row.incarnation or batch.seq < row.low or batch.seq in row.applied:
            return False
        row.applied.add(batch.seq)
        if batch.low > row.low:
            row.low = batch.low
            row.applied = {seq for seq in row.applied if seq >= batch.low}
        return True

    def rows(self) -> list[list[Any]]:
        """``[node, incarnation, low, applied]`` for each node, in order. ``applied``: 8 bytes per number."""
        return [
            [node, row.incarnation, row.low, pack(f"<{len(row.applied)}Q", *sorted(row.applied))]
            for node, row in sorted(self._rows.items())
        ]

    def add_row(self, values: list[Any]) -> None:
        """Add one of ``rows``, in the same order. Raises ValueError if it is invalid."""
        match values:
            case [str(node), int(incarnation), int(low), bytes(packed)] if len(packed) % 8 == 0:
                applied = unpack(f"<{len(packed) // 8}Q", packed)
            case _:
                raise ValueError("not a session")
        if type(incarnation) is not int or type(low) is not int or low < 1:
            raise ValueError("a session has invalid numbers")
        if applied and (applied[0] < low or any(one >= other for one, other in pairwise(applied))):
            raise ValueError("a session's applied numbers are out of order or below its lowest")
        if self._rows and node <= next(reversed(self._rows)):
            raise ValueError("sessions are out of order")
        self._rows[node] = _Row(incarnation, low, set(applied))
