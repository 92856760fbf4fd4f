"""The data model of a history: the operations that clients performed, with their times and results.

Times are in seconds, on a clock that all clients share. An operation takes effect at some instant between its
call and its return, inclusive. Unless documented otherwise, a result field that is None was not observed and
isn't checked.

The store's *revision* counts its changes. A key's ``create_revision`` and ``mod_revision`` are the revisions
at which it was created and last changed.
"""

# ``jsonl`` chooses the parser of each field by the text of its annotation.
from __future__ import annotations

import math
import operator
import re
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

_COUNTER = re.compile(rb"-[0-9]{1,19}|[0-9]{1,20}")
_RELATIONS = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}


class RecordedOutcome(StrEnum):
    """What the client learned about whether its operation took effect."""

    # The operation completed with a result: an applied write, a failed condition, or a read.
    OK = "ok"
    # The operation did not take effect, and never will.
    FAIL = "fail"
    # The operation may have taken effect, or may still do so.
    UNKNOWN = "unknown"


class ConditionKind(StrEnum):
    EXISTS = "exists"
    REVISION_IN = "revision_in"
    ABSENT = "absent"
    REVISION_NOT_IN = "revision_not_in"


@dataclass(frozen=True, slots=True)
class Condition:
    """A condition on a key's ``mod_revision``, which is 0 if the key doesn't exist."""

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


@dataclass(frozen=True, slots=True)
class Put:
    key: bytes
    value: bytes
    condition: Condition | None = None


@dataclass(frozen=True, slots=True)
class Delete:
    key: bytes
    condition: Condition | None = None


@dataclass(frozen=True, slots=True)
class Get:
    """A read of one key. With ``stale``, any past state is allowed, not only the latest."""

    key: bytes
    stale: bool = False


@dataclass(frozen=True, slots=True)
class Cas:
    """Compare-and-set: set the value if it is ``expected``. For ``models.Register`` only."""

    key: bytes
    expected: bytes
    value: bytes


@dataclass(frozen=True, slots=True)
class Increment:
    """An addition to a decimal integer. ``min`` limits a decrease, and ``max`` an increase.

    With ``if_op``, such as ">=", it is in a transaction that first compares the counter with ``if_value``.
    """

    key: bytes
    by: int = 1
    min: int | None = None
    max: int | None = None
    if_op: str | None = None
    if_value: int = 0

    def __post_init__(self) -> None:
        if self.if_op not in (None, *_RELATIONS):
            raise ValueError(f"'if_op' can't be {self.if_op!r}; it is one of {', '.join(_RELATIONS)}")

    def apply(self, value: bytes | None) -> bytes | None:
        """Return the value that follows ``value`` (None: the key is absent), or None if it is refused."""
        if value is not None and not _COUNTER.fullmatch(value):
            return None
        old = int(value or 0)
        new = old + self.by
        is_refused = (
            (self.if_op is not None and not _RELATIONS[self.if_op](old, self.if_value))
            or (self.min is not None and new < min(old, self.min))
            or (self.max is not None and new > max(old, self.max))
            or abs(new) >= 2**63
        )
        return None if is_refused else b"%d" % new


@dataclass(frozen=True, slots=True)
class List:
    """A read of one page: up to ``limit`` keys with ``start <= key < end``. ``end=None`` is unbounded."""

    start: bytes = b""
    end: bytes | None = None
    limit: int = 100
    reverse: bool = False
    stale: bool = False


Action = Put | Delete | Get | Cas | Increment | List


# -- results; ``revision`` is the store's revision when the operation took effect ----------------------------


@dataclass(frozen=True, slots=True)
class Item:
    """An existing key's state. ``0 < create_revision <= mod_revision``; ``version`` counts puts from 1."""

    value: bytes | None = None
    create_revision: int | None = None
    mod_revision: int | None = None
    version: int | None = None

    def fill_missing_from(self, other: Item) -> Item:
        """Return a copy of this item in which the None fields are taken from ``other``."""
        pairs = ((getattr(self, name), getattr(other, name)) for name in Item.__slots__)
        return Item(*(theirs if ours is None else ours for ours, theirs in pairs))


@dataclass(frozen=True, slots=True)
class WriteResult:
    """The put or compare-and-set was applied, at ``revision``."""

    revision: int | None = None
    version: int | None = None


@dataclass(frozen=True, slots=True)
class IncrementResult(WriteResult):
    """The increment was applied, and resulted in ``value``."""

    value: int | None = None


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of a delete. ``deleted`` is 1 if it deleted the key, and 0 if there was none."""

    deleted: int
    revision: int | None = None


@dataclass(frozen=True, slots=True)
class ConditionNotMet:
    """The condition failed for the key's ``mod_revision`` (0: absent), or an increment was refused."""

    mod_revision: int | None = None
    revision: int | None = None


@dataclass(frozen=True, slots=True)
class ReadResult:
    """The result of a get. ``item`` is None if the key doesn't exist."""

    item: Item | None
    revision: int | None = None


@dataclass(frozen=True, slots=True)
class ListResult:
    """The result of a list: one page. ``more`` says whether the range has more keys."""

    items: tuple[tuple[bytes, Item], ...]
    more: bool | None = None
    revision: int | None = None


Result = WriteResult | DeleteResult | ConditionNotMet | ReadResult | ListResult

# The possible result types of each action. The first is the result if no condition fails.
RESULT_TYPES: Mapping[type[Action], tuple[type[Result], ...]] = frozendict(
    {
        Put: (WriteResult, ConditionNotMet),
        Delete: (DeleteResult, ConditionNotMet),
        Cas: (WriteResult, ConditionNotMet),
        Increment: (IncrementResult, ConditionNotMet),
        Get: (ReadResult,),
        List: (ListResult,),
    }
)


@dataclass(frozen=True, slots=True)
class Operation:
    """One client request, with its outcome and result.

    ``call`` is the time of the request. ``end`` is the time of the response, or infinity if no response
    revealed the outcome.

    Raises ValueError if the fields contradict each other.
    """

    client: str
    action: Action
    call: float
    end: float
    outcome: RecordedOutcome
    result: Result | None = None

    def __post_init__(self) -> None:
        # Unlike ``end < call``, the negated comparison also rejects an ``end`` of NaN.
        if not math.isfinite(self.call) or not self.end >= self.call:
            raise ValueError(f"the operation returns at {self.end}, before its call at {self.call}")
        if (self.outcome is RecordedOutcome.OK) != (self.result is not None):
            needs = "needs a" if self.result is None else "can't have a"
            raise ValueError(f"an operation with the outcome {self.outcome} {needs} result")
        if self.outcome is RecordedOutcome.OK and math.isinf(self.end):
            raise ValueError("an operation with the outcome ok needs a finite return time")
        if self.result is not None and not isinstance(self.result, RESULT_TYPES[type(self.action)]):
            raise ValueError(f"'result' is not valid for a {type(self.action).__name__.lower()}")

    @property
    def key(self) -> bytes | None:
        """The action's key, or None for a ``List``, which covers a range of keys."""
        return None if isinstance(self.action, List) else self.action.key

    @property
    def is_stale_read(self) -> bool:
        return isinstance(self.action, Get | List) and self.action.stale

    @property
    def is_read_only(self) -> bool:
        return isinstance(self.action, Get | List)

    @property
    def revision(self) -> int | None:
        """The store's revision according to the response."""
        return None if self.result is None else self.result.revision

    @property
    def has_changed_store(self) -> bool:
        """Whether the store was changed according to the response."""
        result = self.result
        return isinstance(result, WriteResult) or (isinstance(result, DeleteResult) and result.deleted == 1)


History = list[Operation]


def split_keys_at_page_end(
    page: List, result: ListResult, keys: Sequence[bytes]
) -> tuple[list[bytes], list[bytes]]:
    """Split the ``keys`` within a page's range into ``(covered by the page, beyond its last key)``.

    ``keys`` must be in ascending order. A page that isn't full covers its whole range.
    """
    start = bisect_left(keys, page.start)
    end = len(keys) if page.end is None else max(start, bisect_left(keys, page.end))
    if not result.items or len(result.items) < page.limit:
        return list(keys[start:end]), []
    last_key, _ = result.items[-1]
    position = bisect_left(keys, last_key) if page.reverse else bisect_right(keys, last_key)
    split = min(max(start, position), end)
    lower_keys = list(keys[start:split])
    upper_keys = list(keys[split:end])
    return (upper_keys, lower_keys) if page.reverse else (lower_keys, upper_keys)
