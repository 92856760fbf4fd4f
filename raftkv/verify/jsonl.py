"""The JSON Lines format of histories: one operation per line, in any order.

Parsing is strict, so that a typo can't silently disable a check. An unknown, missing or mistyped field raises
``BadHistory`` with the line number.
"""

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

_NUMBER_TYPES = (int, float)
# Passed as a field's default to make the field mandatory.
_REQUIRED = object()
# The action classes, by their name in the "op" field.
_ACTION_TYPES_BY_NAME = {cls.__name__.lower(): cls for cls in RESULT_TYPES}
# The integer fields that may be negative: those of an increment and its result.
_SIGNED_FIELDS = ("by", "min", "max", "if_value", "value")
_LONE_SURROGATE = re.compile("[\ud800-\udfff]")


class BadHistory(ValueError):
    """The text is not a valid history. The message has the 1-based line number."""


def read_history(lines: Iterable[str]) -> History:
    """Parse one operation from each non-empty line. Raises ``BadHistory``."""
    history = []
    for line_number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            fields = json.loads(line, object_pairs_hook=_to_unique_fields)
            history.append(_parse_operation(_JsonFieldReader(fields, "the line")))
        except (ValueError, OverflowError, RecursionError) as error:
            raise BadHistory(f"line {line_number}: {error}") from None
    return history


def _to_unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(fields := dict(pairs)) < len(pairs):
        raise ValueError("a field occurs twice in one object")
    return fields


def write_history(history: Iterable[Operation]) -> Iterator[str]:
    """Yield one line per operation, including the newline."""
    for operation in history:
        yield json.dumps(_operation_to_json(operation), ensure_ascii=False) + "\n"


class _JsonFieldReader:
    """A reader that pops and type-checks the fields of a JSON object. A null field counts as absent.

    Call ``reject_unknown_fields`` at the end to detect fields that were never popped.
    """

    def __init__(self, value: Any, description: str) -> None:
        if not isinstance(value, dict):
            raise ValueError(f"{description} is not a JSON object")
        self._fields = dict(value)
        self._description = description

    def pop(self, name: str, types: type | tuple[type, ...], default: Any = _REQUIRED) -> Any:
        value = self._fields.pop(name, None)
        if value is None:
            if default is _REQUIRED:
                raise ValueError(f"{self._description} has no {name!r}")
            return default
        # ``bool`` is a subclass of ``int``, but must not be accepted as a number.
        if not isinstance(value, types) or (isinstance(value, bool) and types is not bool):
            raise ValueError(f"{name!r} can't be {json.dumps(value)[:80]}")
        # A lone surrogate is valid in JSON, but can't be printed.
        if isinstance(value, str) and _LONE_SURROGATE.search(value):
            raise ValueError(f"{name!r} has an unpaired surrogate: {json.dumps(value)[:80]}")
        return value

    def pop_non_negative_int(self, name: str, default: Any = None) -> Any:
        number = self.pop(name, int, default)
        if isinstance(number, int) and number < 0:
            raise ValueError(f"{name!r} can't be {number}")
        return number

    def pop_bytes(self, name: str, default: Any = _REQUIRED) -> Any:
        """Pop bytes that are stored as text in ``name``, or as base64 in ``{name}_base64``."""
        encoded = self.pop(f"{name}_base64", str, None)
        if encoded is None:
            text = self.pop(name, str, default)
            return text.encode() if isinstance(text, str) else text
        return b64decode(encoded, validate=True)

    def reject_unknown_fields(self) -> None:
        if unknown_names := [name for name, value in self._fields.items() if value is not None]:
            raise ValueError(f"{self._description} has an unknown field {unknown_names[0]!r}")


def _parse_operation(reader: _JsonFieldReader) -> Operation:
    client = reader.pop("client", str)
    called_at_s = float(reader.pop("call", _NUMBER_TYPES))
    raw_outcome = reader.pop("outcome", str)
    if raw_outcome not in list(RecordedOutcome):
        raise ValueError(f"'outcome' can't be {raw_outcome!r}; it is one of {', '.join(RecordedOutcome)}")
    outcome = RecordedOutcome(raw_outcome)
    # An operation that got no response has no return time, which is represented as infinity.
    returned_at_s = float(
        reader.pop("return", _NUMBER_TYPES, _REQUIRED if outcome is RecordedOutcome.OK else math.inf)
    )
    op_name = reader.pop("op", str)
    if op_name not in _ACTION_TYPES_BY_NAME:
        raise ValueError(f"'op' can't be {op_name!r}; it is one of {', '.join(_ACTION_TYPES_BY_NAME)}")
    action = _parse_dataclass(_ACTION_TYPES_BY_NAME[op_name], reader)
    raw_result = reader.pop("result", dict, None)
    result = None
    if raw_result is not None:
        result = _parse_result(_ACTION_TYPES_BY_NAME[op_name], _JsonFieldReader(raw_result, "the result"))
    reader.reject_unknown_fields()
    return Operation(client, action, called_at_s, returned_at_s, outcome, result)


def _parse_result(action_type: type[Action], reader: _JsonFieldReader) -> Result:
    # In the file format, "refused" marks a write whose condition didn't hold.
    condition_failed = reader.pop("refused", bool, default=False)
    success_type = RESULT_TYPES[action_type][0]
    result: Result = _parse_dataclass(ConditionNotMet if condition_failed else success_type, reader)
    reader.reject_unknown_fields()
    if isinstance(result, DeleteResult) and result.deleted > 1:
        raise ValueError(f"'deleted' can't be {result.deleted}")
    return result


def _parse_dataclass(cls: type, reader: _JsonFieldReader) -> Any:
    """Build an instance of the dataclass ``cls``, parsing each field according to its annotation."""
    return cls(**{field.name: _parse_field(field, reader) for field in dataclasses.fields(cls)})


def _parse_field(field: dataclasses.Field[Any], reader: _JsonFieldReader) -> Any:
    """Pop a dataclass field's value. A ``Condition`` or ``Item`` is flattened into the same object."""
    default = _REQUIRED if field.default is dataclasses.MISSING else field.default
    match str(field.type).removesuffix(" | None"):
        case "bytes":
            return reader.pop_bytes(field.name, default)
        case "int" if field.name in _SIGNED_FIELDS:
            return reader.pop(field.name, int, default)
        case "str":
            return reader.pop(field.name, str, default)
        case "int":
            return reader.pop_non_negative_int(field.name, default)
        case "bool":
            return reader.pop(field.name, bool, default)
        case "Condition":
            return _parse_condition(reader)
        case "Item":
            return _parse_dataclass(Item, reader) if reader.pop("found", bool) else None
    # The only remaining field is ``ListResult.items``.
    item_readers = [_JsonFieldReader(entry, "an item") for entry in reader.pop(field.name, list)]
    items = tuple(
        (item_reader.pop_bytes("key"), _parse_dataclass(Item, item_reader)) for item_reader in item_readers
    )
    for item_reader in item_readers:
        item_reader.reject_unknown_fields()
    return items


def _parse_condition(reader: _JsonFieldReader) -> Condition | None:
    kind = reader.pop("condition", str, None)
    revisions = reader.pop("revisions", list, [])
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
            if item is not None:
                document |= _dataclass_to_json(item)
        case ListResult(items):
            document["items"] = [_field_to_json("key", key) | _dataclass_to_json(item) for key, item in items]
    return document | {
        name: value for name, value in _dataclass_to_json(result).items() if name not in ("item", "items")
    }


def _dataclass_to_json(value: Any) -> dict[str, Any]:
    document: dict[str, Any] = {}
    for field in dataclasses.fields(value):
        document |= _field_to_json(field.name, getattr(value, field.name))
    return document


def _field_to_json(name: str, value: Any) -> dict[str, Any]:
    """Return the JSON fields for one dataclass field.

    None and False are omitted. The exception is False for ``ListResult.more`` (no more keys follow), which
    must stay distinct from None (not observed).
    """
    if value is None or (value is False and name != "more"):
        return {}
    match value:
        case bytes():
            try:
                return {name: value.decode()}
            except UnicodeDecodeError:
                return {f"{name}_base64": b64encode(value).decode()}
        case Condition(kind, revisions):
            return {"condition": kind.value, "revisions": list(revisions)}
    return {name: value}
