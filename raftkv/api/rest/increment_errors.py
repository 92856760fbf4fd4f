"""Finds the key of an ``out_of_bounds`` error.

The state machine's result has only a message, which must be identical in all releases. So the node that has
the request looks for the increment that would cause this message.
"""

from collections.abc import Iterator, Sequence

from msgspec import UNSET

from raftkv.api.rest.operations import IncrementOperation, OperationRequest, TxnRequest
from raftkv.api.rest.txn_results import OperationResponse, add_keys_to_increment_error
from raftkv.errors import OutOfBounds, RaftkvError
from raftkv.protocol.json_bytes import encode_text_or_base64
from raftkv.state_machine.commands.counters import describe_exceeded_bound
from raftkv.state_machine.commands.operations import MAX_INT64, BoundedIncrement
from raftkv.state_machine.store.row import to_stored_key


def name_failed_increment(error: RaftkvError, txn: TxnRequest) -> None:
    """If an increment of ``txn`` has caused ``error``, add its key."""
    add_keys_to_increment_error(error, txn)
    if isinstance(error, OutOfBounds) and (key := _find_key(error.detail, [OperationRequest(txn=txn)])):
        error.extra |= encode_text_or_base64("key", key)


def name_keys_out_of_bounds(
    operations: Sequence[OperationRequest], responses: Sequence[OperationResponse]
) -> None:
    """Add the key to each such error among the results of a batch."""
    for operation, response in zip(operations, responses, strict=True):
        if response.error is not UNSET and response.error.code == OutOfBounds.code:
            response.error.key = _find_key(response.error.detail, [operation]) or UNSET


def _find_key(detail: str, operations: Sequence[OperationRequest]) -> bytes | None:
    """Return the failed increment's key, or None if the message's shortened key fits several."""
    keys = {each.decoded_key or b"" for each in _iter_increments(operations) if _describe(each) == detail}
    return keys.pop() if len(keys) == 1 else None


def _describe(operation: IncrementOperation) -> str | None:
    """Return the message with which the increment would fail."""
    minimum = None if operation.min is UNSET else operation.min
    maximum = None if operation.max is UNSET else operation.max
    increment = BoundedIncrement(
        to_stored_key(operation.decoded_key or b""), operation.by, minimum, maximum, 0
    )
    return describe_exceeded_bound(increment, new_value=operation.by * (MAX_INT64 + 1))


def _iter_increments(operations: Sequence[OperationRequest]) -> Iterator[IncrementOperation]:
    for operation in operations:
        if operation.increment is not UNSET:
            yield operation.increment
        elif operation.txn is not UNSET:
            yield from _iter_increments([*operation.txn.then, *operation.txn.otherwise])
