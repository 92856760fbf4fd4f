"""Reads and writes histories as JSON lines: one operation per line, in any order. docs/internals/verify.md
has the format.

Strict: a field that is unknown, missing or of the wrong type is a ``BadHistory`` that names the line, because
a typo must not disable a check.
"""

from __future__ import annotations

import dataclasses
import json
import math
import re
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator
from typing import Any

from raftkv.verify.history import (
    RESULT_TYPES,
    Action,
    Condition,
    ConditionKind,
    ConditionNotMet,
    DeleteResult,
    History,
    Item,
    ListResult,
    Operation,
    ReadResult,
    RecordedOutcome,
    Result,
)

_NUMBER = (int, float)
_REQUIRED = object()
_ACTIONS = {kind.__name__.lower(): kind for kind in RESULT_TYPES}
_LONE_SURROGATE = re.compile("[\ud800-\udfff]")


class BadHistory(ValueError):
    """The text is not a valid history; the message names the line (from 1)."""


def read_history(lines: Iterable[str]) -> History:
    """Returns the operations of all non-empty lines. Raises ``BadHistory``."""
    history = []
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            history.append(_parse_operation(_JsonFieldReader(json.loads(line), "the line")))
        except (ValueError, OverflowError, RecursionError) as error:
            raise BadHistory(f"line {number}: {error}") from None
    return history


def write_history(history: Iterable[Operation]) -> Iterator[str]:
    """Yields one line per operation, including the newline."""
    for operation in history:
        yield json.dumps(_operation_to_json(operation), ensure_ascii=False) + "\n"


class _JsonFieldReader:
    """Takes fields from a JSON object; ``reject_unknown_fields`` raises if any are left."""

    def __init__(self, value: Any, what: str) -> None:
        if not isinstance(value, dict):
            raise ValueError(f"{what} is not a JSON object")
        self._fields = dict(value)
        self._description = what

    def pop(self, name: str, types: type | tuple[type, ...], default: Any = _REQUIRED) -> Any:
        value = self._fields.pop(name, None)
        if value is None:
            if default is _REQUIRED:
                raise ValueError(f"{self._description} has no {name!r}")
            return default
        # NB: in Python, True is an int; it isn't accepted as a number here.
        if not isinstance(value, types) or (isinstance(value, bool) and types is not bool):
            raise ValueError(f"{name!r} can't be {json.dumps(value)[:80]}")
        # A lone surrogate is valid in JSON, but can't be printed.
        if isinstance(value, str) and _LONE_SURROGATE.search(value):
            raise ValueError(f"{name!r} has half a character: {json.dumps(value)[:80]}")
        return value

    def pop_non_negative_int(self, name: str, default: Any = None) -> Any:
        """Takes a non-negative integer."""
        number = self.pop(name, int, default)
        if isinstance(number, int) and number < 0:
            raise ValueError(f"{name!r} can't be {number}")
        return number

    def pop_bytes(self, name: str, default: Any = _REQUIRED) -> Any:
        """Takes bytes, from the field ``name`` as text or from ``name_base64``."""
        encoded = self.pop(f"{name}_base64", str, None)
        if encoded is None:
            text = self.pop(name, str, default)
            return text.encode() if isinstance(text, str) else text
        return b64decode(encoded, validate=True)

    def reject_unknown_fields(self) -> None:
        if extra := [name for name, value in self._fields.items() if value is not None]:
            raise ValueError(f"{self._description} has an unknown field {extra[0]!r}")


def _parse_operation(fields: _JsonFieldReader) -> Operation:
    client = fields.pop("client", str)
    call = float(fields.pop("call", _NUMBER))
    text = fields.pop("outcome", str)
    if text not in list(RecordedOutcome):
        raise ValueError(f"'outcome' can't be {text!r}; it is one of {', '.join(RecordedOutcome)}")
    outcome = RecordedOutcome(text)
    end = float(fields.pop("return", _NUMBER, _REQUIRED if outcome is RecordedOutcome.OK else math.inf))
    name = fields.pop("op", str)
    if name not in _ACTIONS:
        raise ValueError(f"'op' can't be {name!r}; it is one of {', '.join(_ACTIONS)}")
    action = _parse_dataclass(_ACTIONS[name], fields)
    answer = fields.pop("result", dict, None)
    result = None if answer is None else _parse_result(_ACTIONS[name], _JsonFieldReader(answer, "the result"))
    fields.reject_unknown_fields()
    return Operation(client, action, call, end, outcome, result)


def _parse_result(action: type[Action], fields: _JsonFieldReader) -> Result:
    refused = fields.pop("refused", bool, False)
    result: Result = _parse_dataclass(ConditionNotMet if refused else RESULT_TYPES[action][0], fields)
    fields.reject_unknown_fields()
    if isinstance(result, DeleteResult) and result.deleted > 1:
        raise ValueError(f"'deleted' can't be {result.deleted}")
    return result


def _parse_dataclass(kind: type, fields: _JsonFieldReader) -> Any:
    """Read an object of a dataclass. The types of its fields determine how they are read."""
    return kind(**{field.name: _parse_field(field, fields) for field in dataclasses.fields(kind)})


def _parse_field(field: dataclasses.Field[Any], fields: _JsonFieldReader) -> Any:
    default = _REQUIRED if field.default is dataclasses.MISSING else field.default
    match str(field.type).removesuffix(" | None"):
        case "bytes":
            return fields.pop_bytes(field.name, default)
        case "int":
            return fields.pop_non_negative_int(field.name, default)
        case "bool":
            return fields.pop(field.name, bool, default)
        case "Condition":
            return _parse_condition(fields)
        case "Item":
            return _parse_dataclass(Item, fields) if fields.pop("found", bool) else None
    entries = [_JsonFieldReader(entry, "an item") for entry in fields.pop(field.name, list)]
    items = tuple((entry.pop_bytes("key"), _parse_dataclass(Item, entry)) for entry in entries)
    for entry in entries:
        entry.reject_unknown_fields()
    return items


def _parse_condition(fields: _JsonFieldReader) -> Condition | None:
    kind = fields.pop("condition", str, None)
    revisions = fields.pop("revisions", list, [])
    if kind is None and not revisions:
        return None
    if kind is None or not all(type(revision) is int for revision in revisions):
        raise ValueError("'revisions' must be integers, and need a 'condition'")
    return Condition(ConditionKind(kind), tuple(revisions))


def _operation_to_json(operation: Operation) -> dict[str, Any]:
    action = operation.action
    result = operation.result
    document = {"client": operation.client, "op": type(action).__name__.lower()} | _dataclass_to_json(action)
    document |= {"call": operation.call, "outcome": operation.outcome.value}
    if math.isfinite(operation.end):
        document["return"] = operation.end
    if result is not None:
        document["result"] = _result_to_json(result)
    return document


def _result_to_json(result: Result) -> dict[str, Any]:
    document: dict[str, Any] = {}
    match result:
        case ConditionNotMet():
            document["refused"] = True
        case ReadResult(item):
            document["found"] = item is not None
            document |= {} if item is None else _dataclass_to_json(item)
        case ListResult(items):
            document["items"] = [_field_to_json("key", key) | _dataclass_to_json(item) for key, item in items]
    return document | {
        name: value for name, value in _dataclass_to_json(result).items() if name not in ("item", "items")
    }


def _dataclass_to_json(value: Any) -> dict[str, Any]:
    parts: dict[str, Any] = {}
    for name in type(value).__slots__:
        parts |= _field_to_json(name, getattr(value, name))
    return parts


def _field_to_json(name: str, value: Any) -> dict[str, Any]:
    match value:
        case None | False if name != "more":
            return {}
        case bytes():
            try:
                return {name: value.decode()}
            except UnicodeDecodeError:
                return {f"{name}_base64": b64encode(value).decode()}
        case Condition(kind, revisions):
            return {"condition": kind.value, "revisions": list(revisions)}
    return {} if value is None else {name: value}
