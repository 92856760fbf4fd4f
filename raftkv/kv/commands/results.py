"""The results of commands, and their encoding for those that are stored for retries (``stored_result``).

The tags and the order of fields are in snapshots: never change them.

NB: stored results are part of the replicated state, and their size counts towards its limits. So the texts in
them, too, must be equal on all nodes: a change needs a new feature level (``features``).
"""

from __future__ import annotations

from collections.abc import Collection
from enum import StrEnum
from typing import Any, NamedTuple, assert_never

from msgspec import DecodeError, Struct
from msgspec.msgpack import Decoder, Encoder
from msgspec.structs import astuple, replace

from raftkv.kv.commands.commands import Command, encode
from raftkv.kv.store.row import Item

MAX_KEPT_BYTES = 1 << 10  # of a result that is stored for an idempotency key


class _Result(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """Encoded as a MessagePack array: its tag, then its fields in order."""


class PutResult(_Result, frozen=True, tag=1):
    revision: int  # the store's after this put, which is the key's new mod_revision
    version: int  # how many times the key was put since its creation; 1 for a new key
    lease: int = 0

    @property
    def created(self) -> bool:
        return self.version == 1


class DeleteResult(_Result, frozen=True, tag=2):
    deleted: int  # number of keys
    revision: int
    more: bool = False  # the range has more keys than the given limit


class ConditionNotMet(_Result, frozen=True, tag=3):
    """The condition didn't hold. Nothing was changed."""

    mod_revision: int  # that of the key; 0 if it doesn't exist
    revision: int


class Malformed(_Result, frozen=True, tag=4):
    """This state machine can't read the command. Nothing was changed. Never between nodes of one version."""

    reason: str


class Reason(StrEnum):
    NO_SUCH_LEASE = "no_such_lease"
    LEASE_EXISTS = "lease_exists"
    TOO_MANY_LEASES = "too_many_leases"
    NOT_A_NUMBER = "not_a_number"
    NUMBER_TOO_LARGE = "number_too_large"
    KEY_REUSED = "token_reused"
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


class Objection(NamedTuple):
    """Why a command must be ``Rejected`` without being executed."""

    reason: Reason
    detail: str


class Rejected(_Result, frozen=True, tag=5):
    """The command isn't possible in the current state. Nothing was changed."""

    reason: Reason
    detail: str
    revision: int


class GetResult(_Result, frozen=True, tag=6):
    item: Item | None
    revision: int


class RangeResult(_Result, frozen=True, tag=7):
    items: tuple[tuple[bytes, Item], ...]
    more: bool
    revision: int


class IncrementResult(_Result, frozen=True, tag=8):
    value: int  # the new value
    revision: int
    version: int


class TxnResult(_Result, frozen=True, tag=9):
    succeeded: bool  # whether the compares held; it decides the branch
    results: tuple[Result, ...] | None  # one per command of the branch; None if they were too large to store
    revision: int


class BatchResult(_Result, frozen=True, tag=10):
    results: tuple[Result, ...] | None  # one per command; None if they were too large to store
    revision: int


class LeaseResult(_Result, frozen=True, tag=11):
    """The result of ``Grant`` and ``KeepAlive``."""

    lease: int
    ttl_ms: int
    expires_ms: int  # cluster time


class RevokeResult(_Result, frozen=True, tag=12):
    deleted: int  # number of keys that were deleted with the lease
    revision: int


class CompactResult(_Result, frozen=True, tag=13):
    compacted: int  # the oldest revision that can be read
    revision: int


class Done(_Result, frozen=True, tag=14):
    """The result of ``Level`` and ``Tick``. Also stored for retries instead of a result that is too large."""

    revision: int


class Postponed(_Result, frozen=True, tag=15):
    """Earlier commands of the batch cost too much. The node that created it proposes this one again."""

    command: Command

    def encoded(self) -> bytes:
        return encode(self.command)


Pairs = Collection[tuple[bytes, Item]]
"""Keys with their items."""


class EtcdResult(_Result, frozen=True, tag=16):
    """The result of one of etcd's operations on keys."""

    revision: int
    items: Pairs = ()  # that were read, replaced or deleted; a tuple, unless they are large
    count: int = 0  # keys in the range
    more: bool = False  # the limit has cut keys off


class CustomResult(_Result, frozen=True, tag=17):
    """What a custom state machine has returned: bytes, str, int, bool or None."""

    value: Any


class ClaimResult(_Result, frozen=True, tag=18):
    claimed: tuple[bytes, Item] | None  # None: no key was free
    revision: int


OperationResult = (
    ClaimResult | PutResult | DeleteResult | GetResult | RangeResult | IncrementResult | TxnResult
)
"""The result of an ``Operation`` that has succeeded."""

Failure = ConditionNotMet | Malformed | Rejected
"""The result of a command that has changed nothing."""

Result = (
    OperationResult
    | Failure
    | BatchResult
    | LeaseResult
    | RevokeResult
    | CompactResult
    | Done
    | Postponed
    | EtcdResult
    | CustomResult
)
_WithReads = OperationResult | BatchResult  # NB: creating a union takes longer than testing against it


def read_bytes(result: object) -> int:
    """The size of the keys and values that an operation or a batch has read; 0 for anything else."""
    if not isinstance(result, _WithReads):
        return 0
    match result:
        case PutResult() | DeleteResult() | IncrementResult():
            return 0
        case GetResult():
            return 0 if result.item is None else len(result.item.value)
        case ClaimResult():
            return 0 if result.claimed is None else len(result.claimed[0]) + len(result.claimed[1].value)
        case RangeResult():
            return sum(len(key) + len(item.value) for key, item in result.items)
        case TxnResult() | BatchResult():
            return sum([read_bytes(each) for each in result.results or () if type(each) is not PutResult])
        case _:
            assert_never(result)


_encode = Encoder().encode
_results: Decoder[Result] = Decoder(Result)
_tuples = Decoder(tuple[Result, ...])


def pack_result(result: Result | tuple[Result, ...]) -> bytes:
    return _encode(result)


def pack_for_retry(result: Result, revision: int) -> bytes:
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


def _is_surely_large(result: Result) -> bool:
    """Packing thousands of rows, only to find that they are too many, takes longer than reading them."""
    parts: list[object] = [result]
    left_bytes = MAX_KEPT_BYTES
    while parts and left_bytes >= 0:
        part = parts.pop()
        if isinstance(part, EtcdResult) and not isinstance(part.items, tuple):
            return True
        if isinstance(part, (bytes, tuple)):
            left_bytes -= len(part)  # each element takes a byte at least
        if isinstance(part, tuple):
            parts += part
        elif isinstance(part, Struct):
            parts += astuple(part)
    return left_bytes < 0


def unpack_result(data: bytes) -> Result:
    """The inverse of ``pack_result``. Raises ValueError."""
    try:
        return _results.decode(data)
    except DecodeError as error:
        raise ValueError(f"not a result: {error}") from None


def unpack_results(data: bytes) -> tuple[Result, ...]:
    """The inverse of ``pack_result`` for a tuple. Raises ValueError."""
    try:
        return _tuples.decode(data)
    except DecodeError as error:
        raise ValueError(f"not results: {error}") from None
