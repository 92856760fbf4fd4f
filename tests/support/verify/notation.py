"""A compact notation for histories: ``put("c1", "a=1", 0, 3, rev=1)`` starts at time 0 and returns at 3."""

import math

from raftkv.verify.history import (
    Action,
    Condition,
    ConditionKind,
    ConditionNotMet,
    Delete,
    DeleteResult,
    Get,
    Item,
    List,
    ListResult,
    Operation,
    Put,
    ReadResult,
    RecordedOutcome,
    Result,
    WriteResult,
)

LOST = math.inf  # the end time of an operation that received no response
ABSENT = Condition(ConditionKind.ABSENT)


def at_revision(*revisions: int) -> Condition:
    return Condition(ConditionKind.REVISION_IN, revisions)


def operation(client: str, action: Action, call: float, end: float, result: Result | None) -> Operation:
    return Operation(
        client, action, call, end, RecordedOutcome.UNKNOWN if result is None else RecordedOutcome.OK, result
    )


def put(
    client: str,
    spec: str,
    call: float,
    end: float,
    rev: int | None = None,
    *,
    given: Condition | None = None,
    version: int | None = None,
    refused_at: int | None = None,
) -> Operation:
    """Build a put from a ``spec`` such as ``a=1``.

    ``refused_at`` is the mod_revision in a 412 response. An ``end`` of ``LOST`` makes the outcome unknown.
    """
    key, value = spec.encode().split(b"=")
    result: Result | None = (
        WriteResult(rev, version) if refused_at is None else ConditionNotMet(refused_at, rev)
    )
    return operation(client, Put(key, value, given), call, end, None if end == LOST else result)


def delete(
    client: str, key: str, call: float, end: float, rev: int | None = None, *, deleted: int = 1
) -> Operation:
    result = None if end == LOST else DeleteResult(deleted, rev)
    return operation(client, Delete(key.encode()), call, end, result)


def get(
    client: str,
    spec: str,
    call: float,
    end: float,
    rev: int | None = None,
    *,
    mod: int | None = None,
    version: int | None = None,
    stale: bool = False,
) -> Operation:
    """Build a read. The ``spec`` ``a=1`` means that it returned 1, and ``a`` that the key was absent."""
    key, separator, value = spec.encode().partition(b"=")
    item = Item(value, None, mod, version) if separator else None
    return operation(client, Get(key, stale), call, end, ReadResult(item, rev))


def list_page(
    client: str, spec: str, call: float, end: float, rev: int, *, limit: int = 100, more: bool = False
) -> Operation:
    """Build a listing of the whole key range that returned the items in ``spec``, such as ``a=1 b=2``."""
    pairs = [word.encode().split(b"=") for word in spec.split()]
    items = tuple((key, Item(value)) for key, value in pairs)
    return operation(client, List(limit=limit), call, end, ListResult(items, more, rev))
