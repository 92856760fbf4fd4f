"""The results of commands, and their encoding for those that are stored for retries (``get_stored_result``).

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

from raftkv.state_machine.commands.commands import Command
from raftkv.state_machine.store.row import Item

# A result that is stored for an idempotency key has at most this size.
MAX_STORED_RESULT_BYTES = 1 << 10


class _ResultStruct(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """The base of all results. A result is encoded as a MessagePack array: its tag, then its fields."""


class PutResult(_ResultStruct, frozen=True, tag=1):
    # The store's revision after this put, which is the key's new mod_revision.
    revision: int
    # How many times the key was put since its creation. It is 1 for a new key.
    version: int
    lease: int = 0

    @property
    def created(self) -> bool:
        return self.version == 1


class DeleteResult(_ResultStruct, frozen=True, tag=2):
    deleted: int  # number of keys
    revision: int
    # Whether the range has more keys than the given limit.
    more: bool = False


class ConditionNotMet(_ResultStruct, frozen=True, tag=3):
    """The condition didn't hold. Nothing was changed."""

    # The key's mod_revision, or 0 if the key doesn't exist.
    mod_revision: int
    revision: int


class MalformedResult(_ResultStruct, frozen=True, tag=4):
    """This state machine can't read the command. Nothing was changed.

    That never happens between nodes of the same version.
    """

    reason: str


class RejectionCode(StrEnum):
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
    # There are too many idempotency keys.
    TOO_MANY_KEYS = "too_many_keys"
    TOO_MANY_CLIENTS = "too_many_clients"
    KEY_RELEASED = "key_released"
    # This group doesn't serve the shard.
    MOVED = "moved"
    CROSS_SHARD = "cross_shard"
    # A step of a shard's move isn't possible in the current state.
    WRONG_STEP = "wrong_step"
    NO_SUCH_KEY = "no_such_key"
    IMPORTING = "importing"


class RejectionReason(NamedTuple):
    """Why a command must be ``RejectedResult`` without being executed."""

    reason: RejectionCode
    detail: str


class RejectedResult(_ResultStruct, frozen=True, tag=5):
    """The command isn't possible in the current state. Nothing was changed."""

    reason: RejectionCode
    detail: str
    revision: int


class GetResult(_ResultStruct, frozen=True, tag=6):
    item: Item | None
    revision: int


class RangeResult(_ResultStruct, frozen=True, tag=7):
    items: tuple[tuple[bytes, Item], ...]
    more: bool
    revision: int


class IncrementResult(_ResultStruct, frozen=True, tag=8):
    # The value after the increment.
    value: int
    revision: int
    version: int


class TxnResult(_ResultStruct, frozen=True, tag=9):
    # Whether the comparisons held, which decides the branch.
    succeeded: bool
    # One result per operation of the branch, or None if the results were too large to store for a retry.
    results: tuple[Result, ...] | None
    revision: int


class BatchResult(_ResultStruct, frozen=True, tag=10):
    # One result per command, or None if the results were too large to store for a retry.
    results: tuple[Result, ...] | None
    revision: int


class LeaseResult(_ResultStruct, frozen=True, tag=11):
    """The result of ``Grant`` and ``KeepAlive``."""

    lease: int
    ttl_ms: int
    expires_ms: int  # cluster time


class RevokeResult(_ResultStruct, frozen=True, tag=12):
    # The number of keys that were deleted with the lease.
    deleted: int
    revision: int


class CompactResult(_ResultStruct, frozen=True, tag=13):
    # The oldest revision that can be read.
    compacted: int
    revision: int


class EmptyResult(_ResultStruct, frozen=True, tag=14):
    """The result of ``Level`` and ``Tick``. Also stored for retries instead of a result that is too large."""

    revision: int


class PostponedResult(_ResultStruct, frozen=True, tag=15):
    """Earlier commands of the batch cost too much.

    The node that created the batch proposes this one again.
    """

    command: Command


KeyItemPairs = Collection[tuple[bytes, Item]]
"""Keys with their items."""


class EtcdResult(_ResultStruct, frozen=True, tag=16):
    """The result of one of etcd's operations on keys."""

    revision: int
    # The items that were read, replaced or deleted. They are a tuple, unless they are large.
    items: KeyItemPairs = ()
    # The number of keys in the range.
    count: int = 0
    # Whether the limit has cut keys off.
    more: bool = False


class CustomResult(_ResultStruct, frozen=True, tag=17):
    """What a custom state machine has returned: bytes, str, int, bool or None."""

    value: Any


class ClaimResult(_ResultStruct, frozen=True, tag=18):
    # The claimed key with its item, or None if no key was free.
    claimed: tuple[bytes, Item] | None
    revision: int


OperationResult = (
    ClaimResult | PutResult | DeleteResult | GetResult | RangeResult | IncrementResult | TxnResult
)
"""The result of an ``Operation`` that has succeeded."""

FailureResult = ConditionNotMet | MalformedResult | RejectedResult
"""The result of a command that has changed nothing."""

Result = (
    OperationResult
    | FailureResult
    | BatchResult
    | LeaseResult
    | RevokeResult
    | CompactResult
    | EmptyResult
    | PostponedResult
    | EtcdResult
    | CustomResult
)
# The union is created once, because creating it takes longer than testing against it.
_ResultWithReads = OperationResult | BatchResult


def count_read_bytes(result: object) -> int:
    """The size of the keys and values that an operation or a batch has read; 0 for anything else."""
    if not isinstance(result, _ResultWithReads):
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
            return sum(
                [count_read_bytes(each) for each in result.results or () if type(each) is not PutResult]
            )
        case _:
            assert_never(result)


_encode = Encoder().encode
_result_decoder: Decoder[Result] = Decoder(Result)
_result_tuple_decoder = Decoder(tuple[Result, ...])


def pack_result(result: Result | tuple[Result, ...]) -> bytes:
    return _encode(result)


def pack_for_retry(result: Result, revision: int) -> bytes:
    """Encodes ``result`` to be stored for retries.

    A large result is reduced to the fact that it was applied.
    """
    if type(result) is PutResult or not _is_clearly_oversized(result):
        packed = pack_result(result)
        if len(packed) <= MAX_STORED_RESULT_BYTES:
            return packed
    match result:
        case TxnResult() | BatchResult():
            return pack_result(replace(result, results=None))
        case MalformedResult():
            return pack_result(MalformedResult(result.reason[: MAX_STORED_RESULT_BYTES // 8]))
        case _:
            return pack_result(EmptyResult(revision))


def _is_clearly_oversized(result: Result) -> bool:
    """Whether ``result`` is certainly too large to store, judged without encoding it.

    Encoding thousands of rows, only to find that they are too many, takes longer than reading them.
    """
    parts: list[object] = [result]
    left_bytes = MAX_STORED_RESULT_BYTES
    while parts and left_bytes >= 0:
        part = parts.pop()
        if isinstance(part, EtcdResult) and not isinstance(part.items, tuple):
            return True
        if isinstance(part, (bytes, tuple)):
            # Each element takes at least one byte.
            left_bytes -= len(part)
        if isinstance(part, tuple):
            parts += part
        elif isinstance(part, Struct):
            parts += astuple(part)
    return left_bytes < 0


def unpack_result(data: bytes) -> Result:
    """The inverse of ``pack_result``. Raises ValueError."""
    try:
        return _result_decoder.decode(data)
    except DecodeError as error:
        raise ValueError(f"not a result: {error}") from None


def unpack_results(data: bytes) -> tuple[Result, ...]:
    """The inverse of ``pack_result`` for a tuple. Raises ValueError."""
    try:
        return _result_tuple_decoder.decode(data)
    except DecodeError as error:
        raise ValueError(f"not results: {error}") from None
