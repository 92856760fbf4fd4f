"""The results of commands, and their encoding for those that are stored for retries (``token``).

Each field is an int, bool, str, bytes or None, or one of these classes, or a tuple of such values. The
numbers of the classes are in snapshots: never renumber them, only add new ones.

NB: stored results are part of the replicated state, and their size counts towards its limits. So the texts in
them, too, must be equal on all nodes: a change needs a new feature level (``levels``).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from enum import StrEnum
from typing import Any, NamedTuple, Protocol, get_args

import msgpack

from raftkv.kv.store.row import Item

MAX_KEPT_BYTES = 1 << 10  # of a result that is stored for an idempotency key


class PutResult(NamedTuple):
    """NB: a tuple, because every node creates one per put. A frozen dataclass takes three times as long."""

    revision: int  # the store's after this put, which is the key's new mod_revision
    version: int  # how many times the key was put since its creation; 1 for a new key
    lease: int = 0

    @property
    def created(self) -> bool:
        return self.version == 1


@dataclass(frozen=True, slots=True)
class DeleteResult:
    deleted: int  # number of keys
    revision: int
    more: bool = False  # the range has more keys than the given limit


@dataclass(frozen=True, slots=True)
class ConditionNotMet:
    """The condition didn't hold. Nothing was changed."""

    mod_revision: int  # that of the key; 0 if it doesn't exist
    revision: int


@dataclass(frozen=True, slots=True)
class Malformed:
    """This state machine can't read the command. Nothing was changed. Never between nodes of one version."""

    reason: str


class Reason(StrEnum):
    NO_SUCH_LEASE = "no_such_lease"
    LEASE_EXISTS = "lease_exists"
    TOO_MANY_LEASES = "too_many_leases"
    NOT_A_NUMBER = "not_a_number"
    NUMBER_TOO_LARGE = "number_too_large"
    TOKEN_REUSED = "token_reused"  # noqa: S105 - a code, not a password
    FUTURE_REVISION = "future_revision"
    COMPACTED = "compacted"
    ANSWER_TOO_LARGE = "answer_too_large"
    TOO_COSTLY = "too_costly"
    TOO_MANY_KEYS = "too_many_keys"  # idempotency keys
    TOO_MANY_CLIENTS = "too_many_clients"
    KEY_RELEASED = "key_released"
    MOVED = "moved"  # this group doesn't serve the shard
    CROSS_SHARD = "cross_shard"
    WRONG_STEP = "wrong_step"  # of a move
    NO_SUCH_KEY = "no_such_key"
    IMPORTING = "importing"


@dataclass(frozen=True, slots=True)
class Rejected:
    """The command isn't possible in the current state. Nothing was changed."""

    reason: Reason
    detail: str
    revision: int


@dataclass(frozen=True, slots=True)
class GetResult:
    item: Item | None
    revision: int


@dataclass(frozen=True, slots=True)
class RangeResult:
    items: tuple[tuple[bytes, Item], ...]
    more: bool
    revision: int


@dataclass(frozen=True, slots=True)
class IncrementResult:
    value: int  # the new value
    revision: int
    version: int


@dataclass(frozen=True, slots=True)
class TxnResult:
    succeeded: bool  # whether the compares held; it decides the branch
    results: tuple[Any, ...] | None  # one per command of the branch; None if they were too large to store
    revision: int


@dataclass(frozen=True, slots=True)
class BatchResult:
    results: tuple[Any, ...] | None  # one per command; None if they were too large to store
    revision: int


@dataclass(frozen=True, slots=True)
class LeaseResult:
    """The result of a GRANT or KEEP_ALIVE."""

    lease: int
    ttl_ms: int
    expires_ms: int  # cluster time


@dataclass(frozen=True, slots=True)
class RevokeResult:
    deleted: int  # number of keys that were deleted with the lease
    revision: int


@dataclass(frozen=True, slots=True)
class CompactResult:
    compacted: int  # the oldest revision that can be read
    revision: int


@dataclass(frozen=True, slots=True)
class Done:
    """The result of a LEVEL or TICK. Also stored for retries instead of a result that is too large."""

    revision: int


@dataclass(frozen=True, slots=True)
class Postponed:
    """Earlier commands of the batch cost too much. The node that created it proposes this one again."""

    command: list[Any]

    def encoded(self) -> bytes:
        return bytes(msgpack.packb(self.command))


class Pairs(Protocol):
    """Keys with their items."""

    def __len__(self) -> int: ...
    def __iter__(self) -> Iterator[tuple[bytes, Item]]: ...


@dataclass(slots=True)
class EtcdResult:
    """The result of one of etcd's operations on keys."""

    revision: int
    items: Pairs = ()  # that were read, replaced or deleted; a tuple, except for large reads
    count: int = 0  # keys in the range
    more: bool = False  # the limit has cut keys off


Result = (
    PutResult
    | DeleteResult
    | ConditionNotMet
    | Malformed
    | Rejected
    | GetResult
    | RangeResult
    | IncrementResult
    | TxnResult
    | BatchResult
    | LeaseResult
    | RevokeResult
    | CompactResult
    | Done
    | Postponed
    | EtcdResult
)

# Stored results contain these positions: only append to ``Result``.
_CLASSES: tuple[type, ...] = (Item, *get_args(Result))
_NUMBERS = {each: number for number, each in enumerate(_CLASSES)}
_TUPLE = 115  # marks a plain tuple
_TUPLES = (Item, PutResult)
_NAMES = {each: [field.name for field in fields(each)] for each in _CLASSES if each not in _TUPLES}


def pack_result(result: Any) -> bytes:
    return bytes(msgpack.packb(_plain(result)))


def pack_for_retry(result: Any, revision: int) -> bytes:
    """What is stored of ``result`` for retries: all of it, or if it is large, only that it was applied."""
    if type(result) is PutResult or not _is_surely_large(result):
        packed = pack_result(result)
        if len(packed) <= MAX_KEPT_BYTES:
            return packed
    match result:
        case TxnResult() | BatchResult():
            return pack_result(replace(result, results=None))
        case Malformed():
            return pack_result(Malformed(result.reason[: MAX_KEPT_BYTES // 8]))
        case _:
            return pack_result(Done(revision))


def _is_surely_large(result: Any) -> bool:
    """Packing thousands of rows, only to find that they are too many, takes longer than reading them."""
    left_bytes, parts = MAX_KEPT_BYTES, [result]
    while parts and left_bytes >= 0:
        part = parts.pop()
        if isinstance(part, (bytes, tuple)):
            left_bytes -= len(part)  # each element takes a byte at least
        if isinstance(part, tuple):
            parts += part
        elif names := _NAMES.get(type(part)):
            parts += [getattr(part, name) for name in names]
    return left_bytes < 0


def unpack_result(data: bytes) -> Any:
    """The inverse of ``pack_result``. Raises ValueError."""
    try:
        return _made(msgpack.unpackb(data, use_list=True))
    except (ValueError, TypeError, KeyError, IndexError, msgpack.UnpackException) as error:
        raise ValueError(f"not a result: {error}") from None


def _plain(value: Any) -> Any:
    if isinstance(value, _TUPLES):
        return [_NUMBERS[type(value)], *value]
    if type(value) is tuple:
        return [_TUPLE, *map(_plain, value)]
    names = _NAMES.get(type(value))
    if names is None:
        return str(value) if isinstance(value, Reason) else value
    return [_NUMBERS[type(value)], *(_plain(getattr(value, name)) for name in names)]


def _made(value: Any) -> Any:
    if not isinstance(value, list):
        return value
    number, *parts = value
    made = [_made(part) for part in parts]
    if number == _TUPLE:
        return tuple(made)
    if number == _NUMBERS[Rejected]:
        made[0] = Reason(made[0])
    return _CLASSES[number](*made)
