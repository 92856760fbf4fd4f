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
    RESULTS,
    Action,
    Condition,
    ConditionKind,
    ConditionNotMet,
    Deleted,
    History,
    Item,
    Listed,
    Operation,
    Read,
    RecordedOutcome,
    Result,
)

_NUMBER = (int, float)
_REQUIRED = object()
_ACTIONS = {kind.__name__.lower(): kind for kind in RESULTS}
_HALF_CHARACTER = re.compile("[\ud800-\udfff]")


class BadHistory(ValueError):
    """The text is not a valid history; the message names the line (from 1)."""


def read_history(lines: Iterable[str]) -> History:
    """Returns the operations of all non-empty lines. Raises ``BadHistory``."""
    history = []
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            history.append(_operation(_Fields(json.loads(line), "the line")))
        except (ValueError, OverflowError, RecursionError) as error:
            raise BadHistory(f"line {number}: {error}") from None
    return history


def write_history(history: Iterable[Operation]) -> Iterator[str]:
    """Yields one line per operation, including the newline."""
    for operation in history:
        yield json.dumps(_document(operation), ensure_ascii=False) + "\n"


class _Fields:
    """Takes fields from a JSON object; ``done`` raises if any are left."""

    def __init__(self, value: Any, what: str) -> None:
        if not isinstance(value, dict):
            raise ValueError(f"{what} is not a JSON object")
        self._fields = dict(value)
        self._what = what

    def take(self, name: str, types: type | tuple[type, ...], default: Any = _REQUIRED) -> Any:
        value = self._fields.pop(name, None)
        if value is None:
            if default is _REQUIRED:
                raise ValueError(f"{self._what} has no {name!r}")
            return default
        # NB: in Python, True is an int; it isn't accepted as a number here.
        if not isinstance(value, types) or (isinstance(value, bool) and types is not bool):
            raise ValueError(f"{name!r} can't be {json.dumps(value)[:80]}")
        # A lone surrogate is valid in JSON, but can't be printed.
        if isinstance(value, str) and _HALF_CHARACTER.search(value):
            raise ValueError(f"{name!r} has half a character: {json.dumps(value)[:80]}")
        return value

    def count(self, name: str, default: Any = None) -> Any:
        """Takes a non-negative integer."""
        number = self.take(name, int, default)
        if isinstance(number, int) and number < 0:
            raise ValueError(f"{name!r} can't be {number}")
        return number

    def raw(self, name: str, default: Any = _REQUIRED) -> Any:
        """Takes bytes, from the field ``name`` as text or from ``name_base64``."""
        encoded = self.take(f"{name}_base64", str, None)
        if encoded is None:
            text = self.take(name, str, default)
            return text.encode() if isinstance(text, str) else text
        return b64decode(encoded, validate=True)

    def done(self) -> None:
        if extra := [name for name, value in self._fields.items() if value is not None]:
            raise ValueError(f"{self._what} has an unknown field {extra[0]!r}")


def _operation(fields: _Fields) -> Operation:
    client = fields.take("client", str)
    call = float(fields.take("call", _NUMBER))
    text = fields.take("outcome", str)
    if text not in list(RecordedOutcome):
        raise ValueError(f"'outcome' can't be {text!r}; it is one of {', '.join(RecordedOutcome)}")
    outcome = RecordedOutcome(text)
    end = float(fields.take("return", _NUMBER, _REQUIRED if outcome is RecordedOutcome.OK else math.inf))
    name = fields.take("op", str)
    if name not in _ACTIONS:
        raise ValueError(f"'op' can't be {name!r}; it is one of {', '.join(_ACTIONS)}")
    action = _read(_ACTIONS[name], fields)
    answer = fields.take("result", dict, None)
    result = None if answer is None else _result(_ACTIONS[name], _Fields(answer, "the result"))
    fields.done()
    return Operation(client, action, call, end, outcome, result)


def _result(action: type[Action], fields: _Fields) -> Result:
    refused = fields.take("refused", bool, False)
    result: Result = _read(ConditionNotMet if refused else RESULTS[action][0], fields)
    fields.done()
    if isinstance(result, Deleted) and result.deleted > 1:
        raise ValueError(f"'deleted' can't be {result.deleted}")
    return result


def _read(kind: type, fields: _Fields) -> Any:
    """Read an object of a dataclass. The types of its fields determine how they are read."""
    return kind(**{field.name: _value(field, fields) for field in dataclasses.fields(kind)})


def _value(field: dataclasses.Field[Any], fields: _Fields) -> Any:
    default = _REQUIRED if field.default is dataclasses.MISSING else field.default
    match str(field.type).removesuffix(" | None"):
        case "bytes":
            return fields.raw(field.name, default)
        case "int":
            return fields.count(field.name, default)
        case "bool":
            return fields.take(field.name, bool, default)
        case "Condition":
            return _condition(fields)
        case "Item":
            return _read(Item, fields) if fields.take("found", bool) else None
    entries = [_Fields(entry, "an item") for entry in fields.take(field.name, list)]
    items = tuple((entry.raw("key"), _read(Item, entry)) for entry in entries)
    for entry in entries:
        entry.done()
    return items


def _condition(fields: _Fields) -> Condition | None:
    kind = fields.take("condition", str, None)
    revisions = fields.take("revisions", list, [])
    if kind is None and not revisions:
        return None
    if kind is None or not all(type(revision) is int for revision in revisions):
        raise ValueError("'revisions' must be integers, and need a 'condition'")
    return Condition(ConditionKind(kind), tuple(revisions))


def _document(operation: Operation) -> dict[str, Any]:
    action = operation.action
    result = operation.result
    document = {"client": operation.client, "op": type(action).__name__.lower()} | _parts(action)
    document |= {"call": operation.call, "outcome": operation.outcome.value}
    if math.isfinite(operation.end):
        document["return"] = operation.end
    if result is not None:
        document["result"] = _answer(result)
    return document


def _answer(result: Result) -> dict[str, Any]:
    document: dict[str, Any] = {}
    match result:
        case ConditionNotMet():
            document["refused"] = True
        case Read(item):
            document["found"] = item is not None
            document |= {} if item is None else _parts(item)
        case Listed(items):
            document["items"] = [_shown("key", key) | _parts(item) for key, item in items]
    return document | {name: value for name, value in _parts(result).items() if name not in ("item", "items")}


def _parts(value: Any) -> dict[str, Any]:
    parts: dict[str, Any] = {}
    for name in type(value).__slots__:
        parts |= _shown(name, getattr(value, name))
    return parts


def _shown(name: str, value: Any) -> dict[str, Any]:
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
