"""The operations on keys. Each is a command by itself, and can be a part of a transaction or batch.

Each operation has ``spans``, the keys that it reads and writes, and a ``cost``: the steps that it takes
whatever the store holds (``cost.py``). To add one, define it here, list it in ``Operation``, and give it a
level in ``features.py``. Then mypy names each place that must handle it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Annotated, Any, assert_never

from msgspec import Meta

from raftkv.state_machine.commands.base import CommandStruct, KeySpan
from raftkv.state_machine.commands.cost import CHANGE_COST, GRANT_COST, OPERATION_COST, RANGE_COST, write_cost
from raftkv.state_machine.store.lease import MAX_TTL_MS
from raftkv.state_machine.store.store import prefix_end

# Transactions can be nested this deeply.
MAX_DEPTH = 8
# An increment can't go beyond this number.
MAX_NUMBER = (1 << 63) - 1
# One operation returns at most this many keys.
MAX_RANGE_KEYS = 10_000
CLAIM_SUFFIX = b"/claim"
WAITER_PREFIX = b"waiting/"
RECEIPT_PREFIX = b"handed/"
MAX_RECEIPT_BYTES = 2 << 10


class ConditionKind(IntEnum):
    EXISTS = 1  # If-Match: *
    REVISION_IN = 2  # If-Match: "1", "2"; ?if_revision=1
    ABSENT = 3  # If-None-Match: *; ?if_absent=true
    REVISION_NOT_IN = 4  # If-None-Match: "1"


class Condition(CommandStruct, frozen=True):
    """A condition on the key's current ``mod_revision`` (0 if the key doesn't exist)."""

    kind: ConditionKind
    revisions: tuple[int, ...] = ()

    def is_met(self, mod_revision: int) -> bool:
        match self.kind:
            case ConditionKind.EXISTS:
                return mod_revision != 0
            case ConditionKind.ABSENT:
                return mod_revision == 0
            case ConditionKind.REVISION_IN:
                return mod_revision in self.revisions
            case ConditionKind.REVISION_NOT_IN:
                return mod_revision not in self.revisions
            case _:
                assert_never(self.kind)

    def describe(self) -> dict[str, Any]:
        return {"kind": self.kind.name.lower(), "revisions": list(self.revisions)}


class CompareTarget(IntEnum):
    """What is compared. For a key that doesn't exist all numbers are 0, and comparing the value fails."""

    VALUE = 1
    VERSION = 2
    CREATE_REVISION = 3
    MOD_REVISION = 4
    LEASE = 5
    # The operand is 1 if the key must exist, and 0 if it must not.
    EXISTS = 6


class CompareOperator(IntEnum):
    EQUAL = 1
    NOT_EQUAL = 2
    LESS = 3
    GREATER = 4


class Compare(CommandStruct, frozen=True):
    """Compares ``target`` of ``key`` with ``operand``: bytes for VALUE, else a number. With ``end``, all keys
    from ``key`` up to, but not including, ``end`` must satisfy it (b"": to the last key). An empty range
    counts as one key that doesn't exist, as in etcd.
    """

    key: bytes
    target: CompareTarget
    relation: CompareOperator
    operand: bytes | int
    end: bytes | None = None

    def __post_init__(self) -> None:
        if isinstance(self.operand, bytes) != (self.target == CompareTarget.VALUE):
            raise ValueError("a value can only be compared with bytes, and a number with a number")

    @property
    def span(self) -> KeySpan:
        if self.end is None:
            return KeySpan.for_key(self.key, reads=True)
        return KeySpan(self.key, self.end or None, reads=True)

    def describe(self) -> dict[str, Any]:
        return {name: value for name, value in super().describe().items() if name != "op"}


class Put(CommandStruct, frozen=True, tag=1):
    """Set a key, and attach it to ``lease`` if given.

    ``ttl_ms`` instead creates a lease for this key only.
    """

    key: bytes
    value: bytes
    content_type: str | None = None
    condition: Condition | None = None
    lease: int = 0
    ttl_ms: Annotated[int, Meta(ge=0, le=MAX_TTL_MS)] = 0

    def spans(self) -> Iterator[KeySpan]:
        yield KeySpan.for_key(self.key, writes=True)
        if self.lease:
            yield KeySpan.for_key(self.key, writes=True, lease=self.lease)

    @property
    def cost(self) -> int:
        return OPERATION_COST + write_cost(self.value) + (GRANT_COST if self.ttl_ms else 0)


class Delete(CommandStruct, frozen=True, tag=2):
    """Delete a key, if it exists."""

    key: bytes
    condition: Condition | None = None

    def spans(self) -> Iterator[KeySpan]:
        yield KeySpan.for_key(self.key, writes=True)

    @property
    def cost(self) -> int:
        return OPERATION_COST + CHANGE_COST


class Get(CommandStruct, frozen=True, tag=5):
    """Read a key."""

    key: bytes

    def spans(self) -> Iterator[KeySpan]:
        yield KeySpan.for_key(self.key, reads=True)

    @property
    def cost(self) -> int:
        return OPERATION_COST


class GetRange(CommandStruct, frozen=True, tag=6):
    """Read the first ``limit`` keys from ``start`` to before ``end`` (None: to the last)."""

    start: bytes
    end: bytes | None
    limit: Annotated[int, Meta(gt=0, le=MAX_RANGE_KEYS)]
    reverse: bool = False
    keys_only: bool = False

    def spans(self) -> Iterator[KeySpan]:
        yield KeySpan(self.start, self.end, reads=True)

    @property
    def cost(self) -> int:
        return OPERATION_COST + RANGE_COST


class DeleteRange(CommandStruct, frozen=True, tag=7):
    """Delete the keys from ``start`` to before ``end`` (None: to the last).

    Only the first ``limit`` keys are deleted. With a limit of 0, all keys are deleted, or none if that is too
    costly.
    """

    start: bytes
    end: bytes | None
    limit: Annotated[int, Meta(ge=0)] = 0

    def spans(self) -> Iterator[KeySpan]:
        yield KeySpan(self.start, self.end, writes=True)

    @property
    def cost(self) -> int:
        return OPERATION_COST + RANGE_COST


class Increment(CommandStruct, frozen=True, tag=8):
    """Add to a value that is a decimal number in ASCII. A key that doesn't exist counts as 0."""

    key: bytes
    by: int

    def spans(self) -> Iterator[KeySpan]:
        # An increment also reads the key, because it returns the new value.
        yield KeySpan.for_key(self.key, reads=True, writes=True)

    @property
    def cost(self) -> int:
        return OPERATION_COST + CHANGE_COST


class Claim(CommandStruct, frozen=True, tag=20):
    """Claim the first key from ``start`` to before ``end`` (None: to the last) that has no claim.

    A claim is an empty key that is attached to ``lease``. Its name is that of the claimed key with ``CLAIM_SUFFIX``
    added. The claimed key is returned, and written again as it is, so its version counts its claims.

    With a name as ``waiter``, a lease that gets nothing waits: the empty key ``start + WAITING + waiter`` is
    attached to it, until it gets something. A command without a lease hands a key over to the first waiter,
    and returns it without its value. That waiter may have died, so it only gets a key that was never claimed:
    a crash of many waiters must not make a key look as though it had killed one after the other.

    A waiter learns of its key from a receipt: the key ``start + RECEIPT_PREFIX`` and the id of its lease, to which it
    is attached. It holds the key's length in digits, a colon, the key and its value. If the last two have
    more than ``MAX_RECEIPT_BYTES``, it is empty.
    """

    start: bytes
    end: bytes | None
    lease: int = 0
    waiter: bytes = b""

    def __post_init__(self) -> None:
        if self.waiter and not self.lease:
            raise ValueError("a waiter needs a lease")
        # This ensures that a key is only attached to another client's lease if that client has asked for such
        # keys.
        if self.uses_waiters and not (self.end and self.end <= (prefix_end(self.start) or b"")):
            raise ValueError("for waiters, all keys of the range must begin with its start")

    @property
    def uses_waiters(self) -> bool:
        return bool(self.waiter or not self.lease)

    @property
    def waiter_prefix(self) -> bytes:
        """The prefix of the waiters' keys, which are never claimed."""
        return self.start + WAITER_PREFIX

    @property
    def receipt_prefix(self) -> bytes:
        """The prefix of the receipts' keys, which are never claimed."""
        return self.start + RECEIPT_PREFIX

    def spans(self) -> Iterator[KeySpan]:
        yield KeySpan(self.start, self.end, reads=True, writes=True)
        if self.lease:
            yield KeySpan(self.start, self.end, writes=True, lease=self.lease)
        if self.uses_waiters:
            yield KeySpan(self.waiter_prefix, prefix_end(self.waiter_prefix), reads=True, writes=True)
        if not self.lease:
            yield KeySpan(self.receipt_prefix, prefix_end(self.receipt_prefix), writes=True)

    @property
    def cost(self) -> int:
        return OPERATION_COST + RANGE_COST + 2 * CHANGE_COST + (RANGE_COST + CHANGE_COST) * self.uses_waiters


class Txn(CommandStruct, frozen=True, tag=9):
    """Execute ``then`` if all ``compares`` hold, and else ``otherwise``: all of the branch, or nothing."""

    compares: Sequence[Compare]
    then: Sequence[Operation]
    otherwise: Sequence[Operation]

    def __post_init__(self) -> None:
        if self._nesting_depth() > MAX_DEPTH:
            raise ValueError(f"transactions are nested deeper than {MAX_DEPTH}")

    def _nesting_depth(self) -> int:
        inner = [each._nesting_depth() for each in (*self.then, *self.otherwise) if type(each) is Txn]
        return 1 + max(inner, default=0)

    def spans(self) -> Iterator[KeySpan]:
        """Yields the spans of the comparisons and of both branches."""
        yield from (compare.span for compare in self.compares)
        for operation in (*self.then, *self.otherwise):
            yield from operation.spans()

    @property
    def cost(self) -> int:
        """The cost without the operations of the branches. ``min_cost`` includes them."""
        return OPERATION_COST * (1 + len(self.compares))


Operation = Put | Delete | Get | GetRange | DeleteRange | Increment | Claim | Txn


def min_cost(operation: Operation) -> int:
    """The steps that ``operation`` takes at least, with the cheaper branch of each transaction."""
    if not isinstance(operation, Txn):
        return operation.cost
    branches = (operation.then, operation.otherwise) if operation.compares else (operation.then,)
    return operation.cost + min(sum(map(min_cost, branch)) for branch in branches)
