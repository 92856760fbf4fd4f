"""Estimates the work of a request before it enters the log. The state machine counts the rest:
``kv/work.py``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from raftkv.api.operations import named, range_of
from raftkv.kv.work import GRANT, MAX_WORK, OPERATION, PLAIN

# A part of a batch delays other requests on the leader, and again on the followers that acknowledge them.
# So it may do less than a command that must be applied at once.
_PART_WORK = MAX_WORK // 8

_LEASE_FIELDS = ("lease", "ttl")
_KEY_FIELDS = ("key", "key_base64")


def split_batch(operations: Sequence[Mapping[str, Any]]) -> Iterator[Sequence[Mapping[str, Any]]]:
    """Split a batch into parts that delay other requests only briefly, as far as this can be estimated."""
    if len(operations) * (PLAIN + OPERATION + GRANT) <= _PART_WORK:
        yield operations
        return
    begin = work = 0
    for index, operation in enumerate(operations):
        cost = _work_of(operation)
        if work + cost > _PART_WORK:
            yield operations[begin:index]
            begin, work = index, 0
        work += cost
    yield operations[begin:]


def _work_of(operation: Mapping[str, Any]) -> int:
    name, fields = named(operation)
    if _is_plain(name, fields):
        return PLAIN
    return PLAIN + OPERATION + (GRANT if "ttl" in fields else 0)


def _is_plain(name: str, fields: Mapping[str, Any]) -> bool:
    if name == "put":
        return not any(each in fields for each in _LEASE_FIELDS)
    return name in {"get", "delete"} and any(each in fields for each in _KEY_FIELDS)


def certain_deletions(txn: Mapping[str, Any]) -> list[tuple[bytes, bytes | None]]:
    """The ranges that a transaction deletes in any case."""
    if txn.get("if"):
        return []
    operations = [named(each) for each in txn.get("then", ())]
    deletions = [fields for name, fields in operations if name == "delete"]
    return [range_of(fields) for fields in deletions if not _is_plain("delete", fields)]
