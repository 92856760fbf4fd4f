"""Command results, and the encoding in which they are stored for idempotent retries.

A result's ``revision`` is the store's revision after the command or, within a transaction, counting only the
operations so far.

Snapshots contain stored results (``state_machine/idempotency/stored_result.py``), so never change a tag or
reorder fields.

Stored results are part of the replicated state, and count toward its size limits. Even their error messages
must therefore be identical on all nodes: changing a message requires a new feature level
(``feature_levels.py``).
"""

from collections.abc import Collection
from enum import StrEnum
from typing import Any, NamedTuple, assert_never

from msgspec import DecodeError, Struct
from msgspec.msgpack import Decoder
from msgspec.structs import astuple, replace

from raftkv.state_machine.commands.commands import Command
from raftkv.state_machine.commands.encoding import encode_compact
from raftkv.state_machine.store.row import Item

# Maximum encoded size of a result that is stored for an idempotency key.
MAX_STORED_RESULT_BYTES = 1 << 10
# An oversized error reason is truncated to this length, which fits even if every character takes 4 bytes.
_MAX_STORED_REASON_CHARS = MAX_STORED_RESULT_BYTES // 8


class _ResultStruct(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """Base class for results. A result is encoded as a MessagePack array: its tag, then its fields."""


class PutResult(_ResultStruct, frozen=True, tag=1):
    # The store's revision after this put, which is the key's new mod_revision.
    revision: int
    # Number of revisions that have written the key since its creation; 1 for a new key.
    version: int
    # The id of the key's lease, or 0 if it has none.
    lease: int = 0

    @property
    def created(self) -> bool:
        return self.version == 1


class DeleteResult(_ResultStruct, frozen=True, tag=2):
    deleted: int  # number of keys
    revision: int
    # Whether the range still has keys, because a limited deletion stopped early.
    more: bool = False


class ConditionNotMet(_ResultStruct, frozen=True, tag=3):
    """The result of a write whose ``Condition`` didn't hold. Nothing was changed."""

    # The key's mod_revision, or 0 if the key doesn't exist.
    mod_revision: int
    revision: int


class MalformedResult(_ResultStruct, frozen=True, tag=4):
    """The command is invalid, or the state machine can't interpret it. Nothing was changed.

    Nodes that run the same version can decode all of each other's valid commands.
    """

    reason: str


class RejectionCode(StrEnum):
    NO_SUCH_LEASE = "no_such_lease"
    LEASE_EXISTS = "lease_exists"
    TOO_MANY_LEASES = "too_many_leases"
    NOT_A_NUMBER = "not_a_number"
    NUMBER_TOO_LARGE = "number_too_large"
    # A ``BoundedIncrement`` would pass its ``min`` or ``max``.
    OUT_OF_BOUNDS = "out_of_bounds"
    # A ``Compare`` has an integer operand, but the value isn't an integer.
    NOT_COMPARABLE = "not_comparable"
    # The idempotency key was already used for a different request.
    IDEMPOTENCY_KEY_REUSED = "token_reused"
    FUTURE_REVISION = "future_revision"
    COMPACTED = "compacted"
    ANSWER_TOO_LARGE = "answer_too_large"
    # The command exceeds its work budget, or would attach too many keys to one lease (``cost.py``).
    WORK_BUDGET_EXCEEDED = "too_costly"
    TOO_MANY_IDEMPOTENCY_KEYS = "too_many_keys"
    TOO_MANY_CLIENTS = "too_many_clients"
    # The client has released the idempotency key, so its stored result is gone.
    IDEMPOTENCY_KEY_RELEASED = "key_released"
    # In a sharded store, this cluster doesn't serve the command's shard.
    MOVED = "moved"
    CROSS_SHARD = "cross_shard"
    # A sharding step isn't valid in the current state.
    INVALID_SHARDING_STEP = "wrong_step"
    NO_SUCH_KEY = "no_such_key"
    # A touch found a key that has no TTL of its own to renew.
    NO_TTL = "no_ttl"
    # A running import from etcd blocks the write, or a part of an import can't be applied.
    IMPORTING = "importing"


class RejectionReason(NamedTuple):
    """The reason for rejecting a command without executing it. Used to build a ``RejectedResult``."""

    code: RejectionCode
    detail: str


class RejectedResult(_ResultStruct, frozen=True, tag=5):
    """The command isn't allowed in the current state. Nothing was changed."""

    reason: RejectionCode
    detail: str
    revision: int


class GetResult(_ResultStruct, frozen=True, tag=6):
    item: Item | None
    revision: int


class RangeResult(_ResultStruct, frozen=True, tag=7):
    items: tuple[tuple[bytes, Item], ...]
    # Whether the range has more keys than were returned.
    more: bool
    revision: int


class IncrementResult(_ResultStruct, frozen=True, tag=8):
    # The value after the increment.
    value: int
    revision: int
    version: int


class TxnResult(_ResultStruct, frozen=True, tag=9):
    # Whether all comparisons held, and thus the ``then`` branch ran.
    succeeded: bool
    # One result per operation of the branch, or None if the results were too large to store for a retry.
    results: tuple[Result, ...] | None
    revision: int


class BatchResult(_ResultStruct, frozen=True, tag=10):
    # One result per command, or None if the results were too large to store for a retry.
    results: tuple[Result, ...] | None
    revision: int


class LeaseResult(_ResultStruct, frozen=True, tag=11):
    """The result of ``GrantLease`` and ``KeepAlive``."""

    lease: int
    ttl_ms: int
    # When the lease expires, in cluster time.
    expires_ms: int


class RevokeResult(_ResultStruct, frozen=True, tag=12):
    # The number of keys that were deleted with the lease.
    deleted: int
    revision: int


class CompactResult(_ResultStruct, frozen=True, tag=13):
    # The oldest revision that can be read from the in-memory history.
    compacted: int
    revision: int


class EmptyResult(_ResultStruct, frozen=True, tag=14):
    """The result of commands without output, such as ``RaiseFeatureLevel`` and ``Tick``.

    Also stored for retries in place of an oversized result.
    """

    revision: int


class PostponedResult(_ResultStruct, frozen=True, tag=15):
    """The command wasn't executed, because earlier commands in its log entry have done too much work.

    The node that created the entry proposes the command again.
    """

    command: Command


KeyItemPairs = Collection[tuple[bytes, Item]]


class EtcdResult(_ResultStruct, frozen=True, tag=16):
    """The result of an etcd put, delete or range read, or of one part of an import."""

    revision: int
    # The items that were read, replaced or deleted. A small result has a tuple, and a large result has a
    # ``RangeCollector``, which decodes them lazily.
    items: KeyItemPairs = ()
    # The number of keys in the range.
    count: int = 0
    # Whether the limit truncated the result or, for ``BeginImport``, whether it must be sent again.
    more: bool = False


class CustomResult(_ResultStruct, frozen=True, tag=17):
    """The return value of a custom state machine: bytes, str, int, bool or None."""

    value: Any


class ClaimResult(_ResultStruct, frozen=True, tag=18):
    # The claimed key and its item, or None if no key was available.
    claimed: tuple[bytes, Item] | None
    revision: int


OperationResult = (
    ClaimResult | PutResult | DeleteResult | GetResult | RangeResult | IncrementResult | TxnResult
)
"""The result of a successful ``Operation``."""

FailureResult = ConditionNotMet | MalformedResult | RejectedResult
"""The result of a command that failed, and changed nothing."""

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
# Predefined because building a union is slower than the ``isinstance`` check that uses it.
_OperationOrBatchResult = OperationResult | BatchResult


def count_read_bytes(result: object) -> int:
    """Return the size of the keys and values read by an operation or ``BatchCommand``; otherwise 0.

    A ``GetResult`` doesn't contain its key, so only its value counts.
    """
    if not isinstance(result, _OperationOrBatchResult):
        return 0
    match result:
        case GetResult():
            return 0 if result.item is None else len(result.item.value)
        case PutResult() | DeleteResult() | IncrementResult():
            return 0
        case ClaimResult():
            if result.claimed is None:
                return 0
            claimed_key, claimed_item = result.claimed
            return len(claimed_key) + len(claimed_item.value)
        case RangeResult():
            return sum(len(key) + len(item.value) for key, item in result.items)
        case TxnResult() | BatchResult():
            # Puts read nothing, and are skipped only for speed.
            return sum(
                [count_read_bytes(nested) for nested in result.results or () if type(nested) is not PutResult]
            )
        case _:
            assert_never(result)


_result_decoder: Decoder[Result] = Decoder(Result)
_result_tuple_decoder = Decoder(tuple[Result, ...])


def pack_result(result: Result | tuple[Result, ...]) -> bytes:
    return encode_compact(result)


def pack_for_idempotency_cache(result: Result, revision: int) -> bytes:
    """Encode ``result`` for storage under an idempotency key.

    A result larger than ``MAX_STORED_RESULT_BYTES`` loses its details, so that a retry learns little more
    than that the command was executed.
    """
    # A ``PutResult`` is always small, so it skips the size estimate.
    if type(result) is PutResult or not _is_clearly_oversized(result):
        packed = pack_result(result)
        if len(packed) <= MAX_STORED_RESULT_BYTES:
            return packed
    match result:
        case TxnResult() | BatchResult():
            return pack_result(replace(result, results=None))
        case MalformedResult():
            return pack_result(MalformedResult(result.reason[:_MAX_STORED_REASON_CHARS]))
        case _:
            return pack_result(EmptyResult(revision))


def _is_clearly_oversized(result: Result) -> bool:
    """Return whether ``result`` is certainly too large to store, without encoding it.

    This avoids encoding thousands of rows only to discard them, which would take longer than reading them.
    """
    stack: list[object] = [result]
    remaining_bytes = MAX_STORED_RESULT_BYTES
    while stack and remaining_bytes >= 0:
        value = stack.pop()
        # A batch has hundreds of these, and they contain only numbers.
        if type(value) is PutResult:
            continue
        # Only a large result has items that aren't a tuple.
        if isinstance(value, EtcdResult) and not isinstance(value.items, tuple):
            return True
        if isinstance(value, (bytes, tuple)):
            # Each element takes at least one byte.
            remaining_bytes -= len(value)
        if isinstance(value, tuple):
            stack += value
        elif isinstance(value, Struct):
            stack += astuple(value)
    return remaining_bytes < 0


def unpack_result(data: bytes) -> Result:
    """Decode a result from ``pack_result``. Raises ``ValueError`` if ``data`` is malformed."""
    try:
        return _result_decoder.decode(data)
    except DecodeError as error:
        raise ValueError(f"not a result: {error}") from None


def unpack_results(data: bytes) -> tuple[Result, ...]:
    """Decode a tuple of results from ``pack_result``. Raises ``ValueError`` if ``data`` is malformed."""
    try:
        return _result_tuple_decoder.decode(data)
    except DecodeError as error:
        raise ValueError(f"not a tuple of results: {error}") from None
