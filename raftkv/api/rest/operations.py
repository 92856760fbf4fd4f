"""Encodes the operations of a transaction or batch as commands.

An operation is ``{"put": {...}}``, or flat, ``{"op": "put", ...}``. Unknown fields are errors. Raises
``BadRequest`` and ``TooLarge``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import inf
from typing import Any, TypeVar

from raftkv.api.http.formats import bytes_of
from raftkv.api.http.limits import ApiLimits
from raftkv.api.http.parameters import check_content_type, parse_key, ttl_ms
from raftkv.api.http.schema import (
    FLAG,
    KEY_FIELD,
    LEASE_FIELD,
    TTL_FIELD,
    Schema,
    array,
    component,
    number,
    or_null,
    record,
    ref,
    text,
)
from raftkv.database import prefix_end
from raftkv.database.batches import PART_OPERATIONS, BatchPart
from raftkv.database.deletions import Range
from raftkv.errors import BadRequest, TooCostly, TooLarge
from raftkv.kv.commands import cost
from raftkv.kv.commands.commands import Batch
from raftkv.kv.commands.operations import (
    MAX_DEPTH,
    MAX_NUMBER,
    Compare,
    Delete,
    DeleteRange,
    Get,
    GetRange,
    Increment,
    Operation,
    Put,
    Relation,
    Target,
    Txn,
)
from raftkv.kv.store.claims import ELECTION, LOCK
from raftkv.kv.store.lease import MAX_ID, MIN_ID
from raftkv.kv.store.row import FIRST_KEY

Choice = TypeVar("Choice")

_RANGE_FIELDS = ("prefix", "prefix_base64", "start", "start_base64", "end", "end_base64")
_KEY_FIELDS = ("key", "key_base64")
_FIELDS: Mapping[str, tuple[str, ...]] = {
    "put": (*_KEY_FIELDS, "value", "value_base64", "content_type", "lease", "ttl"),
    "get": (*_KEY_FIELDS, *_RANGE_FIELDS, "limit", "reverse", "keys_only"),
    "delete": (*_KEY_FIELDS, *_RANGE_FIELDS),
    "increment": (*_KEY_FIELDS, "by"),
    "txn": ("if", "then", "else"),
}
_COMPARE_FIELDS = (*_KEY_FIELDS, "end", "end_base64", "target", "op", "value", "value_base64")
_TARGETS = {target.name.lower(): target for target in Target}
_RELATIONS = {
    "==": Relation.EQUAL,
    "!=": Relation.NOT_EQUAL,
    "<": Relation.LESS,
    ">": Relation.GREATER,
}
_MAX_ITEMS = 1_000
# A part of a batch is followed by the next one at once. So it may do less than a single command.
_PART_STEPS = cost.MAX_WORK // 5


class Encoder:
    """Encodes and counts the operations of one request, and estimates their cost."""

    def __init__(self, limits: ApiLimits) -> None:
        self._limits = limits
        self._operations = 0
        self._txn_until = inf  # within a transaction: the number of the last operation that it may have
        self._items = 0
        self._least_steps = 0  # whatever the store holds
        self._most_steps = 0  # without the rows that ranges compare or delete
        self.adds_bytes = 0  # of keys and values that it may store
        self.deletes: list[Range] = []  # the ranges that it deletes in any case

    def txn(self, document: Mapping[str, Any]) -> Operation:
        """Encode ``{"if": [...], "then": [...], "else": [...]}``; all fields are optional. Raises
        ``TooCostly`` if no branch is within the budget.
        """
        self._spend(cost.OPERATION)
        command = self._txn(document, 0)
        if self._least_steps > self._limits.work_budget:
            raise TooCostly(cost.too_costly(self._limits.work_budget, self._least_steps))
        return command

    def _txn(self, document: Mapping[str, Any], depth: int) -> Operation:
        _check_fields("a transaction", document, _FIELDS["txn"])
        if depth == MAX_DEPTH:
            raise BadRequest(f"transactions are nested deeper than {MAX_DEPTH}")
        if not depth:
            self._txn_until = float(self._operations + self._limits.max_txn_operations)
        compares = [self._compare(each) for each in _objects(document, "if")]
        least_steps, deletes = self._least_steps, len(self.deletes)
        then = [self.operation(each, depth) for each in _objects(document, "then")]
        then_steps, self._least_steps = self._least_steps, least_steps
        deletes = deletes if compares else len(self.deletes)
        otherwise = [self.operation(each, depth) for each in _objects(document, "else")]
        self._least_steps = min(then_steps, self._least_steps) if compares else then_steps
        del self.deletes[deletes:]
        if not depth:
            self._txn_until = inf
        return Txn(compares, then, otherwise)

    def batch(self, documents: Sequence[Mapping[str, Any]]) -> Iterator[BatchPart]:
        """Encode independent operations, in parts that delay other requests only briefly."""
        for start in range(0, len(documents) or 1, PART_OPERATIONS):
            some = documents[start : start + PART_OPERATIONS]
            if (puts := self._plain_puts(some)) is not None:
                yield BatchPart(Batch([Put(key, value) for key, value in puts]), len(some))
                continue
            commands: list[Operation] = []
            until_steps = self._most_steps + _PART_STEPS
            for each in some:
                steps, command = self._most_steps, self.operation(each)
                if commands and self._most_steps > until_steps:
                    yield BatchPart(Batch(commands), len(commands))
                    commands, until_steps = [], steps + _PART_STEPS
                commands.append(command)
            yield BatchPart(Batch(commands), len(commands))

    def _plain_puts(self, documents: Sequence[Mapping[str, Any]]) -> Iterable[tuple[bytes, bytes]] | None:
        """The keys and values, if all ``documents`` are valid puts of short text without options, as usual;
        None: they must be encoded one by one.
        """
        if self._operations + len(documents) > self._limits.max_batch_operations:
            return None
        try:
            puts = [document["put"] for document in documents]
            keys, values = [put["key"].encode() for put in puts], [put["value"].encode() for put in puts]
        except (KeyError, TypeError, AttributeError, UnicodeEncodeError):
            return None
        if set(map(len, documents)) != {1} or set(map(len, puts)) != {2} or min(keys) < FIRST_KEY:
            return None
        key_sizes, value_sizes = list(map(len, keys)), list(map(len, values))
        if max(key_sizes) > self._limits.max_key_bytes or max(value_sizes) > self._limits.max_value_bytes:
            return None
        if cost.WRITTEN * cost.steps_of(sum(value_sizes)) > _PART_STEPS // 2:
            return None
        self._operations += len(documents)
        self.adds_bytes += sum(key_sizes) + sum(value_sizes)
        return zip(keys, values, strict=True)

    def operation(self, document: Mapping[str, Any], depth: int = -1) -> Operation:
        """``depth``: the number of transactions around it, minus one."""
        self._count()
        name, fields = named(document)
        _check_fields(name, fields, _FIELDS[name])
        self._spend(_steps_of(name, fields, in_batch=depth < 0))
        match name:
            case "put":
                return self._put(fields)
            case "get":
                return self._get(fields)
            case "delete":
                if "key" in fields or "key_base64" in fields:
                    _check_fields("delete of one key", fields, _KEY_FIELDS)
                    return Delete(self._key(fields))
                self.deletes.append(range_of(fields))
                return DeleteRange(*self.deletes[-1])
            case "increment":
                key = self._key(fields)
                self.adds_bytes += len(key)
                return Increment(key, _number(fields, "by", 1, -MAX_NUMBER, MAX_NUMBER))
            case _:
                return self._txn(fields, depth + 1)

    def _put(self, fields: Mapping[str, Any]) -> Operation:
        key, value = self._key(fields), bytes_of(fields, "value")
        if value is None:
            raise BadRequest("a put needs a value, or value_base64")
        if len(value) > self._limits.max_value_bytes:
            limit = self._limits.max_value_bytes
            raise TooLarge(f"a value has {len(value)} bytes; at most {limit} are allowed (--max-value-bytes)")
        self.adds_bytes += len(key) + len(value)
        content_type = fields.get("content_type")
        if content_type is not None:
            check_content_type(content_type)
        if "lease" in fields and "ttl" in fields:
            raise BadRequest("give lease or ttl, not both")
        lease = _number(fields, "lease", 0, MIN_ID, MAX_ID)
        if "lease" in fields and not lease:
            raise BadRequest("lease must be the id of a lease, got 0")
        lasts_ms = ttl_ms(fields["ttl"]) if "ttl" in fields else 0
        self._spend(cost.WRITTEN * cost.steps_of(len(value)))
        return Put(key, value, content_type, lease=lease, ttl_ms=lasts_ms)

    def _get(self, fields: Mapping[str, Any]) -> Operation:
        if "key" in fields or "key_base64" in fields:
            _check_fields("get of one key", fields, _KEY_FIELDS)
            return Get(self._key(fields))
        limit = _number(fields, "limit", 100, 1, _MAX_ITEMS)
        self._items += limit
        self._most_steps += (cost.VISITED + cost.TAKEN) * limit
        if self._items > (most := self._limits.max_read_items):
            raise TooLarge(f"at most {most} items can be read at once: give smaller limits")
        start, end = range_of(fields)
        return GetRange(
            start, end, limit, reverse=_flag(fields, "reverse"), keys_only=_flag(fields, "keys_only")
        )

    def _compare(self, document: Mapping[str, Any]) -> Compare:
        self._count()
        self._spend(cost.OPERATION)
        _check_fields("a compare", document, _COMPARE_FIELDS)
        target = _chosen(document, "target", _TARGETS, "value")
        relation = _chosen(document, "op", _RELATIONS, "==")
        end = bytes_of(document, "end")
        key = bytes_of(document, "key") or b""
        if end is not None:
            key = max(FIRST_KEY, key)
            self._most_steps += cost.RANGE
        elif not key.startswith((LOCK, ELECTION)):  # the key that was returned with a lock is allowed, too
            key = self._key(document)
        operand: bytes | int | None
        if target is Target.VALUE:
            operand = bytes_of(document, "value")
        elif target is Target.EXISTS:
            operand = int("value" not in document or _flag(document, "value"))
        else:
            low = MIN_ID if target is Target.LEASE else 0  # clients of etcd's API may choose any id
            operand = _number(document, "value", 0, low, MAX_NUMBER) if "value" in document else None
        if operand is None:
            raise BadRequest("a compare needs a value to compare with")
        return Compare(key, target, relation, operand, end)

    def _key(self, fields: Mapping[str, Any]) -> bytes:
        key = bytes_of(fields, "key")
        if key is None:
            raise BadRequest("a key is missing: give key, or key_base64")
        return parse_key(key, self._limits)

    def _spend(self, steps: int) -> None:
        self._least_steps += steps
        self._most_steps += steps

    def _count(self) -> None:
        self._operations += 1
        if self._operations > self._txn_until:
            raise TooLarge(
                f"a transaction can have {self._limits.max_txn_operations} conditions and operations, and "
                f"fewer if they write. Nothing was changed. {cost.ADVICE}"
            )
        if self._operations > (most := self._limits.max_batch_operations):
            raise TooLarge(f"a batch can have {most} operations. Nothing was changed. Split it")


def _steps_of(name: str, fields: Mapping[str, Any], *, in_batch: bool) -> int:
    """The work of an operation, without its values, rows and inner operations."""
    if "key" not in fields and "key_base64" not in fields:
        return cost.OPERATION if name == "txn" else cost.OPERATION + cost.RANGE
    if in_batch and name != "increment" and "lease" not in fields and "ttl" not in fields:
        return cost.PLAIN
    return cost.OPERATION + cost.CHANGED * (name != "get") + cost.GRANT * ("ttl" in fields)


def named(document: Mapping[str, Any]) -> tuple[str, Mapping[str, Any]]:
    """The name of an operation, and its fields."""
    name: Any = None
    fields: Any = None
    if "op" in document:
        name, fields = document["op"], {field: value for field, value in document.items() if field != "op"}
    elif len(document) == 1:
        ((name, fields),) = document.items()
    if not isinstance(name, str) or name not in _FIELDS:
        raise BadRequest(f'unknown operation; use {", ".join(_FIELDS)}, as in {{"put": {{...}}}}')
    if not isinstance(fields, dict):
        raise BadRequest(f'{name} needs an object with its fields, as in {{"{name}": {{...}}}}')
    return name, fields


def range_of(fields: Mapping[str, Any]) -> tuple[bytes, bytes | None]:
    """See ``key_range``."""
    prefix, start, end = (bytes_of(fields, name) for name in ("prefix", "start", "end"))
    return key_range(prefix, start, end)


def key_range(prefix: bytes | None, start: bytes | None, end: bytes | None) -> tuple[bytes, bytes | None]:
    """The first key of a range, and the first one after it (None: no end), without reserved keys. Requires
    ``prefix``, ``start`` or ``end``.
    """
    if prefix is None and start is None and end is None:
        raise BadRequest("missing key range: specify prefix (empty for all keys), or start and end")
    if end == b"":
        raise BadRequest("end is empty, and no key is before it: leave it out to select all from start on")
    if prefix is not None:
        if start is not None or end is not None:
            raise BadRequest("give either prefix, or start and end")
        if prefix.startswith(b"\0"):
            raise BadRequest("a key can't begin with a NUL byte")
        return max(FIRST_KEY, prefix), prefix_end(prefix)
    return max(FIRST_KEY, start or b""), end


def _objects(document: Mapping[str, Any], name: str) -> list[Mapping[str, Any]]:
    found = document.get(name, [])
    if not isinstance(found, list) or not all(isinstance(each, dict) for each in found):
        raise BadRequest(f"{name} must be a list of objects")
    return found


def _check_fields(what: str, document: Mapping[str, Any], allowed: tuple[str, ...]) -> None:
    for name in document:
        if name not in allowed:
            raise BadRequest(f"{what} has no field {name!r}; it may have {', '.join(allowed)}")


def _number(document: Mapping[str, Any], name: str, default: int, low: int, high: int) -> int:
    value = document.get(name, default)
    if name in document and (type(value) is not int or not low <= value <= high):
        raise BadRequest(f"{name} must be a whole number from {low} to {high}, got {value!r}")
    return int(value)


def _flag(document: Mapping[str, Any], name: str) -> bool:
    value = document.get(name, False)
    if type(value) is not bool:
        raise BadRequest(f"{name} must be true or false, got {value!r}")
    return value


def _chosen(document: Mapping[str, Any], name: str, choices: Mapping[str, Choice], default: str) -> Choice:
    value = document.get(name, default)
    if not isinstance(value, str) or value not in choices:
        raise BadRequest(f"{name} must be one of {', '.join(choices)}, got {value!r}")
    return choices[value]


# -- in the OpenAPI document -------------------------------------------------------------------------------

_BRANCHES = {"if": array(ref("Compare")), "then": array(ref("Operation")), "else": array(ref("Operation"))}
_RANGES: list[tuple[Schema, Schema]] = [
    ({"prefix": text()}, {}),
    ({"start": text()}, {"end": text()}),
    ({"end": text()}, {}),
]


def _operation(name: str, fields: Schema, data: Schema, optional_data: Schema | None = None) -> list[Schema]:
    """An operation nested, ``{"put": {...}}``, and flat, ``{"op": "put", ...}``."""
    exclusive = [("lease", "ttl")] if "ttl" in fields else []
    nested, flat = (
        record(required, fields, data=data, optional_data=optional_data, exclusive=exclusive)
        for required in ({}, {"op": {"const": name}})
    )
    return [record({name: nested}), flat]


def _operations() -> Schema:
    put_fields = {"content_type": or_null(text(maxLength=256)), "lease": LEASE_FIELD, "ttl": TTL_FIELD}
    range_fields = {"limit": number(1, _MAX_ITEMS, default=100), "reverse": FLAG, "keys_only": FLAG}
    kinds = [
        *_operation("put", put_fields, {"key": KEY_FIELD, "value": text()}),
        *_operation("increment", {"by": number(-MAX_NUMBER, MAX_NUMBER, default=1)}, {"key": KEY_FIELD}),
        *_operation("get", {}, {"key": KEY_FIELD}),
        *_operation("delete", {}, {"key": KEY_FIELD}),
    ]
    for data, optional_data in _RANGES:
        kinds += _operation("get", range_fields, data, optional_data)
        kinds += _operation("delete", {}, data, optional_data)
    kinds.append(record({"txn": ref("Transaction")}))
    kinds.append(record({"op": {"const": "txn"}}, _BRANCHES))
    return {"anyOf": kinds}


def _compares() -> Schema:
    relation: Schema = {"op": text(enum=list(_RELATIONS), default="==")}
    numbers = text(enum=["version", "create_revision", "mod_revision"])
    shapes: list[tuple[Schema, Schema, Schema]] = [
        ({}, {"target": {"const": "value"}, **relation}, {"value": text()}),
        ({"target": numbers, "value": number(0, MAX_NUMBER)}, relation, {}),
        ({"target": {"const": "lease"}, "value": number(MIN_ID, MAX_ID)}, relation, {}),
        ({"target": {"const": "exists"}}, {"value": FLAG, **relation}, {}),
    ]
    kinds = [record(required, more, data={"key": KEY_FIELD, **data}) for required, more, data in shapes]
    kinds += [
        record(required, more, data={"end": text(), **data}, optional_data={"key": text()})
        for required, more, data in shapes
    ]
    return {"anyOf": kinds}


OPERATION = component("Operation", _operations())
component("Compare", _compares())
TRANSACTION = component("Transaction", record({}, _BRANCHES))
