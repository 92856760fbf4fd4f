"""The results of the operations of a transaction or batch, as documents."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Annotated, Any, assert_never

from msgspec import UNSET, UnsetType

from raftkv.api.http.documents import (
    Document,
    Envelope,
    ErrorCode,
    LeaseId,
    Listed,
    Natural,
    Positive,
    any_of,
    listed,
)
from raftkv.api.rest.operations import Fields, GetFields, IncrementFields, OneOperation, Transaction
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
    TxnResult,
)
from raftkv.state_machine.store.row import to_stored_key

# An error message names at most this many keys.
_NAMED_KEYS = 5


class Written(Document):
    """The result of a `put`. `created` is true if the key didn't exist before."""

    revision: Natural
    version: Positive
    created: bool
    lease: LeaseId | UnsetType = UNSET


class FoundItem(Document):
    """The result of a `get` of one key, or of a `claim`. `item` is `null` if no key was found."""

    item: Envelope | None


class FoundItems(Document):
    """The result of a `get` of a range. `more` is true if the range has further keys."""

    items: list[Listed]
    more: bool


class DeletedKeys(Document):
    """The result of a `delete`: the number of deleted keys."""

    deleted: Natural


class Incremented(Document):
    """The result of an `increment`: the key's new value and version."""

    value: int
    version: Positive


class Branch(Document):
    """Whether the comparisons held, and the results of the operations that ran."""

    succeeded: bool
    results: list[Outcome] | None


class Failed(Document):
    """The error of an operation that wasn't applied."""

    code: ErrorCode
    detail: str


class Outcome(Document):
    """The result of an operation, in the field that is named like the operation.

    If the operation wasn't applied, the reason is in `error`.
    """

    put: Written | UnsetType = UNSET
    get: Annotated[Any, any_of(FoundItem, FoundItems)] = UNSET
    delete: DeletedKeys | UnsetType = UNSET
    increment: Incremented | UnsetType = UNSET
    claim: FoundItem | UnsetType = UNSET
    txn: Branch | UnsetType = UNSET
    error: Failed | UnsetType = UNSET


def branch(requested: Transaction, result: TxnResult, revision: int | None = None) -> Branch:
    """Return the document for the branch that ran. ``revision`` is that of the enclosing transaction."""
    if result.results is None:
        return Branch(result.succeeded, None)
    operations = requested.then if result.succeeded else requested.otherwise
    # NB: if nothing was changed in the end, a put's own revision will belong to another request.
    applied_at = result.revision if revision is None else revision
    return Branch(result.succeeded, outcomes(operations, result.results, applied_at))


def outcomes(
    operations: Sequence[OneOperation], results: Sequence[Any], revision: int | None = None
) -> list[Outcome]:
    """Return the outcome of each operation. ``revision`` is their common one, or None if each has its own."""
    return [_outcome(each, result, revision) for each, result in zip(operations, results, strict=True)]


def _outcome(
    operation: OneOperation, result: OperationResult | FailureResult | Outcome, revision: int | None
) -> Outcome:
    match result:
        case PutResult(applied_at, version, lease):
            at = applied_at if revision is None else revision
            return Outcome(put=Written(at, version, version == 1, lease or UNSET))

        # Another group has already built this outcome.
        case Outcome():
            return result
        case GetResult(item=item):
            assert isinstance(operation.get, GetFields)
            key = to_stored_key(operation.get.given_key or b"")
            return Outcome(get=FoundItem(None if item is None else Envelope.of(key, item)))
        case RangeResult(items=items, more=more):
            assert isinstance(operation.get, GetFields)
            found = listed(items, keys_only=operation.get.keys_only is True)
            return Outcome(get=FoundItems(found, more))
        case DeleteResult(deleted=deleted):
            return Outcome(delete=DeletedKeys(deleted))
        case IncrementResult(value=value, version=version):
            return Outcome(increment=Incremented(value, version))
        case ClaimResult(claimed=claimed):
            return Outcome(claim=FoundItem(None if claimed is None else Envelope.of(*claimed)))
        case TxnResult():
            assert isinstance(operation.txn, Transaction)
            return Outcome(txn=branch(operation.txn, result, revision))
        case ConditionNotMet() | MalformedResult() | RejectedResult():
            error = rejection_to_error(result)
            name_keys(error, operation.fields)
            return Outcome(error=Failed(error.code, error.detail))
        case _:
            assert_never(result)


def name_keys(error: RaftkvError, requested: Fields) -> None:
    """Add the key to the error of an increment, or the candidates if the operation increments several.

    NB: the state machine knows the key, but can't add it. The error's text is stored for retries and counts
    toward their limit, so it must be the same in all releases.
    """
    if isinstance(error, NotANumber | NumberTooLarge):
        keys = list(dict.fromkeys(_incremented(requested)))
        shown = [repr(key.decode("utf-8", "backslashreplace")) for key in keys[:_NAMED_KEYS]]
        more = ", ..." if len(keys) > _NAMED_KEYS else ""
        error.detail += f" ({'key' if len(keys) == 1 else 'one of the keys'} {', '.join(shown)}{more})"


def _incremented(requested: Fields) -> Iterator[bytes]:
    if isinstance(requested, IncrementFields):
        yield requested.given_key or b""
    elif isinstance(requested, Transaction):
        for each in (*requested.then, *requested.otherwise):
            yield from _incremented(each.fields)
