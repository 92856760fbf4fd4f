"""Conversion of transaction and batch results into REST response documents."""

from collections.abc import Iterator, Sequence
from typing import Annotated, Any, assert_never

from msgspec import UNSET, UnsetType

from raftkv.api.http.documents import (
    ApiDocument,
    ErrorCode,
    ExpiryLookup,
    KeyValueItem,
    LeaseId,
    ListedItem,
    NonNegativeInt,
    PositiveInt,
    any_of,
    build_listed_items,
)
from raftkv.api.rest.operations import (
    AnyOperation,
    GetOperation,
    IncrementOperation,
    OperationRequest,
    TxnRequest,
)
from raftkv.database.rejections import rejection_to_error
from raftkv.errors import NotANumber, NumberTooLarge, RaftkvError
from raftkv.state_machine.commands.results import (
    ClaimResult,
    ConditionNotMet,
    DeleteResult,
    FailureResult,
    GetResult,
    IncrementResult,
    MalformedResult,
    OperationResult,
    PutResult,
    RangeResult,
    RejectedResult,
    RejectionCode,
    TxnResult,
)
from raftkv.state_machine.store.row import to_stored_key

# An error message names at most this many keys.
_MAX_KEYS_IN_ERROR = 5


class PutOpResult(ApiDocument):
    """The result of a `put`. `created` is true if the key didn't exist before."""

    revision: NonNegativeInt
    version: PositiveInt
    created: bool
    lease: LeaseId | UnsetType = UNSET


class GetOpResult(ApiDocument):
    """The result of a `get` of one key, a `touch` or a `claim`. `item` is `null` if no key was found."""

    item: KeyValueItem | None


class RangeOpResult(ApiDocument):
    """The result of a `get` of a range. `more` is true if the range has further keys."""

    items: list[ListedItem]
    more: bool


class DeleteOpResult(ApiDocument):
    """The result of a `delete`: the number of deleted keys."""

    deleted: NonNegativeInt


class IncrementOpResult(ApiDocument):
    """The result of an `increment`: the key's new value and version."""

    value: int
    version: PositiveInt


class NestedTxnResult(ApiDocument):
    """Whether the comparisons held, and the results of the operations that ran."""

    succeeded: bool
    results: list[OperationResponse] | None


class OperationError(ApiDocument):
    """The error of an operation that wasn't applied. `key` is the counter of `out_of_bounds`."""

    code: ErrorCode
    detail: str
    key: bytes | UnsetType = UNSET


class OperationResponse(ApiDocument):
    """The result of an operation, in the field named after the operation.

    If the operation wasn't applied, the reason is in `error`.
    """

    put: PutOpResult | UnsetType = UNSET
    get: Annotated[Any, any_of(GetOpResult, RangeOpResult)] = UNSET
    delete: DeleteOpResult | UnsetType = UNSET
    increment: IncrementOpResult | UnsetType = UNSET
    touch: GetOpResult | UnsetType = UNSET
    claim: GetOpResult | UnsetType = UNSET
    txn: NestedTxnResult | UnsetType = UNSET
    error: OperationError | UnsetType = UNSET


def serialize_txn_result(
    txn_request: TxnRequest, result: TxnResult, get_expiry: ExpiryLookup, revision: int | None = None
) -> NestedTxnResult:
    """Serialize the results of the branch that ran.

    For a nested transaction, ``revision`` is the revision of the enclosing transaction.
    """
    if result.results is None:
        return NestedTxnResult(result.succeeded, None)
    operations = txn_request.then if result.succeeded else txn_request.otherwise
    # Report the transaction's revision for every put. A put's own revision is only provisional: if the
    # transaction ends up changing nothing, the next write gets that revision.
    txn_revision = result.revision if revision is None else revision
    return NestedTxnResult(
        result.succeeded, serialize_operation_results(operations, result.results, get_expiry, txn_revision)
    )


def serialize_operation_results(
    operations: Sequence[OperationRequest],
    results: Sequence[Any],
    get_expiry: ExpiryLookup,
    revision: int | None = None,
) -> list[OperationResponse]:
    """Serialize the result of each operation.

    ``revision`` is the revision that all operations share, or None if each has its own, as in a batch.
    """
    responses = [
        _serialize_result(operation, result, get_expiry, revision)
        for operation, result in zip(operations, results, strict=True)
    ]
    omit_restarted_ttls(responses)
    return responses


def omit_restarted_ttls(
    responses: Sequence[OperationResponse], touched_keys: set[bytes] | None = None
) -> None:
    """Remove the expiry from the items that were read before a touch, because it is only known afterwards."""
    touched_keys = set() if touched_keys is None else touched_keys
    for response in reversed(responses):
        if response.txn:
            omit_restarted_ttls(response.txn.results or (), touched_keys)
        elif response.touch and response.touch.item:
            touched_keys.add(response.touch.item.key)
        elif touched_keys and isinstance(found := response.get, GetOpResult | RangeOpResult):
            for item in found.items if isinstance(found, RangeOpResult) else [found.item]:
                if isinstance(item, KeyValueItem) and item.key in touched_keys:
                    item.remaining_ms = item.ttl_ms = UNSET


def _serialize_result(
    operation: OperationRequest,
    result: OperationResult | FailureResult | OperationResponse,
    get_expiry: ExpiryLookup,
    revision: int | None,
) -> OperationResponse:
    match result:
        case PutResult():
            reported_revision = result.revision if revision is None else revision
            version = result.version
            return OperationResponse(
                PutOpResult(reported_revision, version, version == 1, result.lease or UNSET)
            )

        # In a sharded store, another Raft group has run this operation, and already serialized its result.
        case OperationResponse():
            return result
        case GetResult():
            item = result.item
            selector = operation.get or operation.touch
            assert selector is not UNSET
            key = to_stored_key(selector.decoded_key or b"")
            found = GetOpResult(None if item is None else KeyValueItem.from_item(key, item, get_expiry))
            return OperationResponse(get=found) if operation.get else OperationResponse(touch=found)
        case RangeResult(items=items, more=more):
            assert isinstance(operation.get, GetOperation)
            listed_items = build_listed_items(items, get_expiry, keys_only=operation.get.keys_only is True)
            return OperationResponse(get=RangeOpResult(listed_items, more))
        case DeleteResult(deleted=deleted):
            return OperationResponse(delete=DeleteOpResult(deleted))
        case IncrementResult(value=value, version=version):
            return OperationResponse(increment=IncrementOpResult(value, version))
        case ClaimResult(claimed=claimed):
            return OperationResponse(
                claim=GetOpResult(None if claimed is None else KeyValueItem.from_item(*claimed, get_expiry))
            )
        case TxnResult():
            assert isinstance(operation.txn, TxnRequest)
            return OperationResponse(txn=serialize_txn_result(operation.txn, result, get_expiry, revision))
        case ConditionNotMet() | MalformedResult() | RejectedResult():
            error = rejection_to_error(result)
            add_keys_to_increment_error(error, operation.operation)
            return OperationResponse(error=OperationError(error.code, error.detail))
        case _:
            assert_never(result)


def add_keys_to_increment_error(error: RaftkvError, operation: AnyOperation) -> None:
    """Add the key to an increment's error message, or the candidate keys if several are incremented.

    The state machine knows the exact key, but must not add it: the message is stored for idempotent retries
    and counts toward their storage limit, so it must be identical in all releases.
    """
    # The error of a comparison already names its key.
    if isinstance(error.result, RejectedResult) and error.result.reason is RejectionCode.NOT_COMPARABLE:
        return
    if isinstance(error, NotANumber | NumberTooLarge):
        keys = list(dict.fromkeys(_iter_incremented_keys(operation)))
        quoted_keys = [repr(key.decode("utf-8", "backslashreplace")) for key in keys[:_MAX_KEYS_IN_ERROR]]
        ellipsis = ", ..." if len(keys) > _MAX_KEYS_IN_ERROR else ""
        label = "key" if len(keys) == 1 else "one of the keys"
        problem, period, advice = error.detail.partition(". ")
        error.detail = f"{problem} ({label} {', '.join(quoted_keys)}{ellipsis}){period}{advice}"


def _iter_incremented_keys(operation: AnyOperation) -> Iterator[bytes]:
    if isinstance(operation, IncrementOperation):
        yield operation.decoded_key or b""
    elif isinstance(operation, TxnRequest):
        for nested in (*operation.then, *operation.otherwise):
            yield from _iter_incremented_keys(nested.operation)
